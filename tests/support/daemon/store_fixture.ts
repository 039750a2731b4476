/**
 * Runs the successive daemons of a local directory in one process, on real files with a manual clock.
 *
 * @module
 */
import { equal, ok } from "node:assert/strict";
import { existsSync } from "node:fs";
import type { ValueBlock } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import { Libc } from "../../../ffi/libc.ts";
import type { Effect, Refused, SessionId } from "../../../server/lock/commands.ts";
import { BatchClock } from "../../../server/runtime/clock.ts";
import { Timers } from "../../../server/runtime/deadlines.ts";
import { DEFAULT_LIMITS } from "../../../server/runtime/limits.ts";
import { SILENT_LOG } from "../../../server/runtime/log.ts";
import { NO_AUTHENTICATION, OPEN_ACCESS } from "../../../server/auth/access.ts";
import { Secret } from "../../../server/session/session.ts";
import { Sessions } from "../../../server/session/sessions.ts";
import { LocalJournal } from "../../../server/store/directory/local/journal.ts";
import { ownDirectory, pathOf, PRIVATE_DIRECTORY } from "../../../server/store/directory/local/owner.ts";
import { LocalLockFiles } from "../../../server/store/directory/lock_files/lock_files.ts";
import { Store } from "../../../server/store/store.ts";
import { IS_SHORT } from "../short_run.ts";

/** Overrides for a daemon's defaults. */
export interface FixtureOptions {
  readonly locksMax?: number;
  /** Opens the journal. */
  readonly openRecordFile?: (path: string) => Deno.FsFile;
}

/** A session, which is opened on its first acquire. */
export interface FixtureSession {
  readonly id: string;
  readonly graceMs?: number;
  readonly isConnectionless?: boolean;
}

/** Overrides for the default acquire: mode EX, no waiting, in a session without a grace period. */
export interface FixtureAcquire {
  readonly mode?: Mode;
  readonly waitMs?: number;
  readonly session?: FixtureSession;
  readonly reason?: string;
  /** Reuses a request id. */
  readonly id?: number;
}

/** Identifies a lock or wait, at any daemon of the directory. */
export interface LockId {
  readonly session: SessionId;
  readonly lock: number;
}

export interface Grant extends LockId {
  readonly token: number;
  readonly value?: ValueBlock | undefined;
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
let lastRequestId = 0;

/** A simulated daemon: a store with its journal and lock files, and its recorded effects. */
export class FixtureDaemon {
  store!: Store;
  /** Recorded log events. */
  readonly reports: string[] = [];
  readonly #effects: Effect[] = [];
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
    const { locksMax = Infinity } = options;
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
      idleFilesMax: 100,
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
    const persistence = await this.#journal.recover({ timers, pause }).catch((error) => {
      this.#journal.close();
      throw error;
    });
    const store = this.store = new Store({
      effects: (effect) => this.#effects.push(effect),
      clock,
      timers,
      limits,
      persistence,
      openLockFiles: (host) =>
        new LocalLockFiles(host, {
          ...limits,
          calls: LIBC,
          directory,
          keepLockFiles: false,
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
    const restored = await store.restoreAll(pause);
    store.recovery.start(() => {});
    for (const session of restored) this.#restored.restore(session);
    this.#restored.finishRestore();
    store.commit();
  }

  /** Lets the journal see the table, so that it records the time while locks are held. */
  serve(): void {
    const gate = { mark: 0, release() {}, releasePongs() {} };
    this.#journal.serve({ commit() {}, hasChanges: false, lockCount: 1, gate });
  }

  /** Resumes a session that the daemon has restored, and returns whether it still exists. */
  resume({ id: session }: FixtureSession): boolean {
    const options = { resumeId: ++lastRequestId, access: OPEN_ACCESS, transport: "tcp" };
    const listener = { unsentBytes: 0, onEffect() {}, disconnect() {} };
    const resume = { session, secret: SECRET };
    if (!this.#restored.resumable(resume, options)) return false;
    this.#restored.resume(listener, resume, options);
    this.#sessions.add(session);
    this.store.commit();
    return true;
  }

  /** Requests a lock, without writing to the journal yet. */
  submit(name: string, options: FixtureAcquire = {}): LockId {
    const { mode = "EX", waitMs = 0, reason, id: request = ++lastRequestId } = options;
    const session = this.#open(options.session ?? { id: "default" });
    this.store.table.acquire({ session, request, names: [name], mode, waitMs, reason }, this.#fixture.nowMs);
    return { session, lock: request };
  }

  /** Requests a lock, and asserts that it is granted. */
  grant(name: string, options?: FixtureAcquire): Grant {
    const id = this.submit(name, options);
    const response = this.#commit(id.lock);
    ok(response?.type === "granted", `"${name}" is granted: ${JSON.stringify(response)}`);
    const [{ token, value }] = response.fenced;
    return { ...id, token, value };
  }

  /** Requests a lock, and asserts that it is refused. */
  refusal(name: string, options?: FixtureAcquire): Refused {
    const response = this.#commit(this.submit(name, options).lock);
    ok(response?.type === "refused", `"${name}" is refused: ${JSON.stringify(response)}`);
    return response;
  }

  /** Requests a lock, and asserts that the request waits. */
  wait(name: string, options?: FixtureAcquire): LockId {
    const id = this.submit(name, { waitMs: Infinity, ...options });
    equal(this.#commit(id.lock), undefined);
    return id;
  }

  release({ session, lock }: LockId): void {
    const request = ++lastRequestId;
    this.store.table.release({ session, request, lock }, this.#fixture.nowMs);
    equal(this.#commit(request)?.type, "released");
  }

  /** Sets a value, and asserts the response: "value-set" or an error code. */
  setValue({ session, lock }: LockId, value: string, { expected = "value-set" } = {}): void {
    const request = ++lastRequestId;
    this.store.table.setValue({ session, request, lock, value });
    const response = this.#commit(request);
    equal(response?.type === "refused" ? response.code : response?.type, expected);
  }

  /** Returns the value that a new holder of the name receives. */
  readValue(name: string): ValueBlock | undefined {
    return this.grant(name, { mode: "NL" }).value;
  }

  /** Verifies a lock, and returns its token. */
  verify({ session, lock }: LockId): number {
    const request = ++lastRequestId;
    this.store.verify({ session, request, lock });
    const response = this.#commit(request);
    ok(response?.type === "verified", JSON.stringify(response));
    return response.token;
  }

  end({ id }: FixtureSession): void {
    this.#sessions.delete(id);
    this.store.table.endSession(id as SessionId, this.#fixture.nowMs);
    this.store.commit();
  }

  holds(id: LockId): boolean {
    return this.store.table.lockOf(id) !== undefined;
  }

  /** Writes the changes to the journal, and returns the response to a request if there is one. */
  #commit(request: number): Effect | undefined {
    this.store.commit();
    return this.#effects.findLast((effect) => "request" in effect && effect.request === request);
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

  #open({ id, graceMs = 0, isConnectionless = false }: FixtureSession): SessionId {
    const session = id as SessionId;
    if (this.#sessions.has(id)) return session;
    this.#sessions.add(id);
    const credentials = graceMs > 0 && { digest: new Secret(SECRET).digest, subject: OPEN_ACCESS.subject };
    const params = { graceMs, isConnectionless, ...credentials };
    this.store.table.openSession(session, { name: id }, this.#fixture.nowMs, params);
    return session;
  }
}
