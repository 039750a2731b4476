/**
 * Runs the successive daemons of a local directory in one process, on real files with a manual clock.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { existsSync } from "node:fs";
import type { Mode } from "../../../client/protocol/modes.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { Libc } from "../../../ffi/libc.ts";
import type { Acquire, Effect, SessionId } from "../../../server/lock/commands.ts";
import { BatchClock } from "../../../server/runtime/clock.ts";
import { Timers } from "../../../server/runtime/deadlines.ts";
import { DEFAULT_LIMITS } from "../../../server/runtime/limits.ts";
import { SILENT_LOG } from "../../../server/runtime/log.ts";
import { NO_AUTHENTICATION, OPEN_ACCESS } from "../../../server/auth/access.ts";
import { Secret } from "../../../server/session/session.ts";
import { Sessions } from "../../../server/session/sessions.ts";
import { LocalJournal } from "../../../server/store/directory/local/journal.ts";
import { ownDirectory, pathOf } from "../../../server/store/directory/local/owner.ts";
import { LocalLockFiles } from "../../../server/store/directory/lock_files/lock_files.ts";
import { PRIVATE_DIRECTORY } from "../../../server/store/directory/private_directory.ts";
import { Store } from "../../../server/store/store.ts";
import { IS_SHORT } from "../short_run.ts";

/** Overrides for a daemon's defaults. */
export interface FixtureOptions {
  readonly keepFiles?: boolean;
  readonly locksMax?: number;
  readonly idleFilesMax?: number;
  /** The system calls for lock files. */
  readonly calls?: FileCalls;
  /** Opens the journal. */
  readonly openRecordFile?: (path: string) => Deno.FsFile;
}

/** Overrides for the default acquire: name `x`, no waiting, session `s`. */
export interface FixtureAcquire {
  readonly name?: string;
  readonly waitMs?: number;
  readonly session?: string;
  /** The grace period, if the session is new. Default: none. */
  readonly graceMs?: number;
  readonly params?: Partial<Pick<Acquire, "reason">>;
}

/** The initial wall clock time: 2026-06-01T00:00:00Z. */
export const FIXTURE_START_MS = 1_780_272_000_000;

/** Shared, because the suites create thousands of fixtures. */
export const LIBC = Libc.open();

/** A short run keeps its lock directories on tmpfs, where creating and deleting files is cheaper. */
const SCRATCH = IS_SHORT && existsSync("/dev/shm") ? { dir: "/dev/shm" } : {};

/** A directory and its daemons, of which only the last one runs. */
export class StoreFixture implements Disposable {
  readonly directory = Deno.makeTempDirSync({ prefix: "distrilock-store-", ...SCRATCH });
  readonly daemons: FixtureDaemon[] = [];
  nowMs = 0;
  /** Wall clock time minus monotonic time. */
  wallOffsetMs: number = FIXTURE_START_MS;
  /** The simulated boot id. */
  boot = "first";

  constructor() {
    Deno.mkdirSync(this.path(PRIVATE_DIRECTORY));
  }

  /** Kills the running daemon, if any, and starts another, which restores its sessions. */
  async restart(options: FixtureOptions = {}): Promise<FixtureDaemon> {
    this.daemons.at(-1)?.kill();
    const daemon = new FixtureDaemon(this);
    await daemon.start(options);
    this.daemons.push(daemon);
    return daemon;
  }

  /** The path of a file in the directory. */
  path(file: string): string {
    return `${this.directory}/${file}`;
  }

  /** The names of the lock files. */
  lockFiles(): string[] {
    return [...Deno.readDirSync(this.directory)].map((entry) => entry.name).filter((name) => {
      return name !== PRIVATE_DIRECTORY;
    }).sort();
  }

  /** Advances the clock in 1 ms steps, running the daemon's due timers. */
  pass(ms: number): void {
    for (let step = 0; step < ms; step++) {
      this.nowMs++;
      this.daemons.at(-1)?.tick();
    }
  }

  /** Advances the clock until `holds()` is true, and returns the elapsed time. Fails after `withinMs`. */
  until(holds: () => boolean, withinMs: number): number {
    for (let ms = 0; ms <= withinMs; ms++) {
      if (holds()) return ms;
      this.pass(1);
    }
    throw new Error(`the condition was not met within ${withinMs} ms`);
  }

  [Symbol.dispose](): void {
    this.daemons.at(-1)?.kill();
    Deno.removeSync(this.directory, { recursive: true });
  }
}

/** The secret of every session. */
const SECRET = "secret";
let lastAttempt = 0;

/** A simulated daemon: a store with its journal and lock files, and its recorded effects. */
export class FixtureDaemon {
  store!: Store;
  readonly effects: Effect[] = [];
  /** Recorded log events. */
  readonly reports: string[] = [];
  readonly #timers = new Timers();
  readonly #fixture: StoreFixture;
  readonly #sessions = new Set<string>();
  #journal!: LocalJournal;
  /** Ends the restored sessions that are not resumed. */
  #restored!: Sessions;
  #isAlive = true;

  constructor(fixture: StoreFixture) {
    this.#fixture = fixture;
  }

  async start(options: FixtureOptions): Promise<void> {
    const { calls = LIBC, keepFiles = false, locksMax = Infinity, idleFilesMax = 100 } = options;
    const [fixture, timers, { directory }] = [this.#fixture, this.#timers, this.#fixture];
    const clock = new BatchClock({
      now: () => fixture.nowMs,
      wallMs: () => fixture.wallOffsetMs + fixture.nowMs,
    });
    const log = { ...SILENT_LOG, warn: (event: string) => void this.reports.push(event) };
    const boot = { id: fixture.boot, uptimeMs: () => fixture.nowMs };
    const limits = {
      ...DEFAULT_LIMITS,
      locksMax,
      lockFilesMax: 10_000,
      idleFilesMax,
      dataBytesMax: Infinity,
    };
    const pause = () => Promise.resolve();
    this.#journal = new LocalJournal({
      ...options,
      directory,
      clock,
      log,
      boot,
      owner: ownDirectory(directory),
    });
    const store = this.store = new Store({
      effects: (effect) => this.effects.push(effect),
      clock,
      timers,
      limits,
      persistence: await this.#journal.recover({ timers, pause }),
      openLockFiles: (host) =>
        new LocalLockFiles(host, {
          ...limits,
          calls,
          directory,
          keepFiles,
          entries: LIBC.list(directory),
          log,
        }),
    });
    const ids = { newId: () => "", newSecret: () => "" };
    this.#restored = new Sessions({
      store,
      timers,
      clock,
      authenticator: NO_AUTHENTICATION,
      dispatch() {},
      limits,
      audit() {},
      ...ids,
    });
    this.#restored.restore(await store.restoreAll(pause));
    store.commit();
  }

  /** Lets the journal see the table, so that it records the time while locks are held. */
  serve(): void {
    const gate = { mark: 0, release() {}, releasePongs() {} };
    this.#journal.serve({ commit() {}, hasChanges: false, lockCount: 1, gate });
  }

  /** Resumes a session that the daemon has restored, and returns whether it still exists. */
  resume(session = "s"): boolean {
    const options = { attempt: ++lastAttempt, access: OPEN_ACCESS, transport: "tcp" };
    const listener = { unsentBytes: 0, onEffect() {}, disconnect() {} };
    const resume = { session, secret: SECRET };
    if (!this.#restored.resumable(resume, options)) return false;
    this.#restored.resume(listener, resume, options);
    this.#sessions.add(session);
    this.store.commit();
    return true;
  }

  /** Requests a lock. Returns the resulting effect, or undefined if the request is waiting. */
  acquire(request: number, mode: Mode, overrides: FixtureAcquire = {}): Effect | undefined {
    const { name = "x", waitMs = 0, session = "s", graceMs = 0 } = overrides;
    this.#open(session, graceMs);
    const command = {
      session: session as SessionId,
      request,
      names: [name],
      mode,
      waitMs,
      ...overrides.params,
    };
    this.store.table.acquire(command, this.#fixture.nowMs);
    this.store.commit();
    return this.responseTo(request, session);
  }

  /** Requests a lock, asserts a grant, and returns the token. */
  grant(request: number, mode: Mode, overrides: FixtureAcquire = {}): number {
    const response = this.acquire(request, mode, overrides);
    ok(response?.type === "granted", `request ${request} in ${mode} is granted: ${JSON.stringify(response)}`);
    return response.fenced[0].token;
  }

  /** Requests a lock, asserts a refusal, and returns the error code. */
  refusal(request: number, mode: Mode, overrides: FixtureAcquire = {}): string {
    const response = this.acquire(request, mode, overrides);
    ok(response?.type === "refused", `request ${request} in ${mode} is refused: ${JSON.stringify(response)}`);
    return response.code;
  }

  /** Requests a lock and asserts that the request waits. */
  wait(request: number, mode: Mode, overrides: FixtureAcquire = {}): void {
    deepEqual(this.acquire(request, mode, { waitMs: Infinity, ...overrides }), undefined);
  }

  release(lock: number, session = "s"): void {
    this.store.table.release(
      { session: session as SessionId, request: 1_000_000 + lock, lock },
      this.#fixture.nowMs,
    );
    this.store.commit();
    ok(this.effects.findLast((one) => one.type === "released" && one.lock === lock));
  }

  setValue(lock: number, value: string, session = "s"): void {
    const request = 2_000_000 + lock;
    this.store.table.setValue({ session: session as SessionId, request, lock, value });
    this.store.commit();
    const response = this.effects.findLast((one) => "request" in one && one.request === request);
    equal(response?.type, "value-set");
  }

  /** Verifies a lock. Returns its token, or undefined on failure. */
  verified(lock: number, session = "s"): number | undefined {
    const request = 3_000_000 + lock;
    this.store.verify({ session: session as SessionId, request, lock });
    this.store.commit();
    const response = this.effects.findLast((one) => "request" in one && one.request === request);
    ok(response?.type === "verified" || response?.type === "refused");
    return response.type === "verified" ? response.token : undefined;
  }

  end(session = "s"): void {
    this.#sessions.delete(session);
    this.store.table.endSession(session as SessionId, this.#fixture.nowMs);
    this.store.commit();
  }

  /** Finds the response to an acquire. */
  responseTo(request: number, session = "s"): Effect | undefined {
    return this.effects.findLast((one) =>
      (one.type === "granted" || one.type === "refused") && one.session === session && one.request === request
    );
  }

  /** Whether the store considers the lock held. */
  holds(request: number, session = "s"): boolean {
    return this.store.table.sessions.get(session as SessionId)?.requests.get(request)?.state === "held";
  }

  tick(): void {
    if (this.#isAlive) this.#timers.run(this.#fixture.nowMs);
    if (this.#isAlive) this.store.commit();
  }

  close(): void {
    this.#isAlive = false;
    this.store.close();
    this.#journal.close();
  }

  /**
   * Simulates SIGKILL. The descriptors are private, so this closes the journal and undoes what that wrote.
   */
  kill(): void {
    if (!this.#isAlive) return;
    const paths = (["owner", "journal"] as const).map((name) => pathOf(this.#fixture.directory, name));
    const files = paths.filter(existsSync).map((path) => [path, Deno.readFileSync(path)] as const);
    this.close();
    for (const [path, bytes] of files) Deno.writeFileSync(path, bytes);
  }

  #open(session: string, graceMs: number): void {
    if (this.#sessions.has(session)) return;
    this.#sessions.add(session);
    const credentials = graceMs > 0 && { digest: new Secret(SECRET).digest, subject: OPEN_ACCESS.subject };
    this.store.table.openSession(session as SessionId, { name: session }, this.#fixture.nowMs, {
      graceMs,
      ...credentials,
    });
  }
}
