/**
 * Runs several directory stores in one process, on real files with a manual clock. The stores use OFD locks,
 * so the kernel treats them like separate processes.
 *
 * @module
 */
import { BatchClock } from "../../server/runtime/clock.ts";
import { Timers } from "../../server/runtime/deadlines.ts";
import { deepEqual, equal, ok } from "node:assert/strict";
import { existsSync } from "node:fs";
import type { FileCalls } from "../../ffi/file_calls.ts";
import { Libc } from "../../ffi/libc.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Fenced } from "../../client/protocol/messages.ts";
import type { Acquire, Effect, Granted, SessionId } from "../../server/lock/commands.ts";
import { checkInvariants } from "../../server/lock/table_check.ts";
import { startExclusiveTerm } from "../../server/store/directory/local/election.ts";
import { DirectoryStore, type LocalStoreOptions } from "../../server/store/directory/directory_store.ts";
import { PRIVATE_DIRECTORY } from "../../server/store/directory/private_directory.ts";
import type { Adopted } from "../../server/store/store.ts";
import type { Term } from "../../server/store/election.ts";
import { MemoryStore, type MemoryStoreOptions } from "../../server/store/memory_store.ts";
import type { TableStore } from "../../server/store/table_store.ts";
import { OPEN_ACCESS, OPEN_GATE } from "../../server/session/access.ts";
import { Secret } from "../../server/session/session.ts";
import { Sessions } from "../../server/session/sessions.ts";
import { SILENT_LOG } from "../../server/runtime/log.ts";
import { FaultyFiles } from "./faulty_files.ts";
import { type InlineWorkerPool, openedDirect } from "./inline_worker_pool.ts";
import { inlineNfsStore } from "./inline_nfs_store.ts";
import { IS_SHORT } from "./short_run.ts";

/** Overrides for a daemon's defaults. */
export interface FixtureOptions {
  readonly keepFiles?: boolean;
  readonly lockFilesMax?: number;
  readonly locksMax?: number;
  readonly idleFilesMax?: number;
  readonly queueLengthMax?: number;
  /** Enables the journal for sessions with a grace period. */
  readonly saves?: boolean;
  readonly onBroken?: (error: Error) => void;
  /** The kind of directory. Default: local. NFS jobs run on the calling thread. */
  readonly over?: "local" | "nfs";
  /** The number of workers over NFS. Default: 1. */
  readonly workerCount?: number;
  /** Intercepts the daemon's file calls. */
  readonly wrap?: (calls: FileCalls) => FileCalls;
  /** Connects the store to an enclosing fixture, which then drives it. */
  readonly wiring?: Pick<LocalStoreOptions, "effects" | "clock" | "timers" | "limits" | "daemon">;
  /** Without lock files: opens the journal. */
  readonly openRecordFile?: (path: string) => Deno.FsFile;
}

/** Overrides for the default acquire: name `x`, no waiting, session `s`. */
export interface FixtureAcquire {
  readonly name?: string;
  readonly waitMs?: number;
  readonly session?: string;
  /** The grace period, if the session is new. Default: none. */
  readonly graceMs?: number;
  /** The account, if the session is new. By default all sessions share one account. */
  readonly account?: string;
  readonly params?: Partial<Pick<Acquire, "reason" | "ttlMs" | "yieldNotice" | "names" | "slots" | "take">>;
}

/** The initial wall clock time: 2026-06-01T00:00:00Z. */
export const FIXTURE_START_MS = 1_780_272_000_000;

/** The simulated NFS server's lease time. */
export const FIXTURE_NFS_LEASE_MS = 10_000;

/** Shared, because a sweep creates thousands of fixtures. */
export const LIBC = Libc.open();
/** Skips fsync, which on a single machine only matters after a power failure. */
export const UNSYNCED_LIBC: Libc = Object.assign(Libc.open(), { sync: () => 0 });

/** A short run keeps its lock directories on tmpfs, where creating and deleting files is cheaper. */
const SCRATCH = IS_SHORT && existsSync("/dev/shm") ? { dir: "/dev/shm" } : {};

/** A directory and the daemons that share it. */
export class StoreFixture implements Disposable {
  readonly libc: Libc;
  /** The directory's path on each host. Daemons are assigned to hosts round-robin. */
  readonly directories: readonly string[];
  readonly daemons: FixtureDaemon[] = [];
  nowMs = 0;
  /** Wall clock time minus monotonic time. */
  wallOffsetMs: number = FIXTURE_START_MS;
  /** The simulated boot id. */
  boot = "first";

  /** `mounts` lists each host's mount point of one NFS export. Omit it for a local directory. */
  constructor(readonly mounts?: readonly [string, ...string[]]) {
    this.libc = mounts ? LIBC : UNSYNCED_LIBC;
    const prefix = "distrilock-store-";
    const first = Deno.makeTempDirSync(mounts ? { prefix, dir: mounts[0] } : { prefix, ...SCRATCH });
    this.directories = mounts?.map((mount) => mount + first.slice(mounts[0].length)) ?? [first];
    Deno.mkdirSync(`${first}/${PRIVATE_DIRECTORY}`);
  }

  /** The directory as the first host sees it. */
  get directory(): string {
    return this.directories[0] as string;
  }

  /** Starts a daemon. */
  daemon(options: FixtureOptions = {}): FixtureDaemon {
    const daemon = new FixtureDaemon(this, options);
    this.daemons.push(daemon);
    return daemon;
  }

  /** Starts a daemon without lock files, which restores the sessions of its predecessor. */
  async withoutLockFiles(options: FixtureOptions = {}): Promise<FixtureDaemon> {
    const daemon = new FixtureDaemon(this, options, true);
    this.daemons.push(daemon);
    await daemon.restored;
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

  /** Advances the clock in 1 ms steps, running each daemon's due timers. */
  pass(ms: number): void {
    for (let step = 0; step < ms; step++) {
      this.nowMs++;
      for (const daemon of this.daemons) daemon.tick();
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
    for (const daemon of this.daemons) daemon.kill();
    Deno.removeSync(this.directory, { recursive: true });
  }
}

/** The secret of every session without lock files. */
const SECRET = "secret";
let lastAttempt = 0;

/** A simulated daemon: a store, its file calls and its recorded effects. */
export class FixtureDaemon {
  readonly calls: FaultyFiles;
  readonly timers = new Timers(() => this.runningMs());
  /** The clock that advances within a command. */
  runningMs = () => 0;
  readonly clock: BatchClock;
  store!: TableStore;
  /** Without lock files: resolves when {@link store} is ready. */
  readonly restored: Promise<void> | undefined;
  /** The worker pool, on NFS only. */
  readonly pool: InlineWorkerPool | undefined;
  readonly effects: Effect[] = [];
  /** Recorded log events. */
  readonly reports: string[] = [];
  readonly #fixture: StoreFixture;
  readonly #sessions = new Set<string>();
  readonly #hasTerm: boolean;
  /** Without lock files: ends the restored sessions that are not resumed. */
  #restored: Sessions | undefined;
  #alive = true;

  constructor(fixture: StoreFixture, options: FixtureOptions, hasTerm = false) {
    this.#fixture = fixture;
    const { libc, mounts, directories } = fixture;
    this.calls = new FaultyFiles(options.wrap?.(libc) ?? (mounts ? openedDirect(libc) : libc));
    const index = fixture.daemons.length;
    const directory = directories[index % directories.length] as string;
    // Offset each daemon by 1 ms, because notes with the same timestamp are indistinguishable.
    const wallMs = () => fixture.wallOffsetMs + fixture.nowMs + index;
    const clock = this.clock = new BatchClock({ now: () => fixture.nowMs, wallMs });
    const limits = {
      locksPerSessionMax: 10_000,
      waitersPerSessionMax: 10_000,
      queueLengthMax: options.queueLengthMax ?? 10_000,
      lockFilesMax: options.lockFilesMax ?? 1_000,
      locksMax: options.locksMax ?? Infinity,
      idleFilesMax: options.idleFilesMax ?? 100,
    };
    const effects = (effect: Effect) => this.effects.push(effect);
    const { timers } = this;
    const common = {
      directory,
      effects,
      clock,
      timers,
      limits,
      daemon: `daemon-${index}`,
      ...options.wiring,
    };
    const { calls } = this;
    const log = { ...SILENT_LOG, warn: (event: string) => void this.reports.push(event) };
    const saving = options.saves ? { log, boot: fixture.boot, bootMs: () => fixture.nowMs } : undefined;
    this.#hasTerm = hasTerm;
    if (hasTerm) {
      const boot = { id: fixture.boot, uptimeMs: () => fixture.nowMs };
      this.restored = this.#restore(startExclusiveTerm({ ...options, directory, clock, log, boot }), common);
      return;
    }
    if (options.over !== "nfs") {
      const { keepFiles = false, onBroken } = options;
      const onUnmarked = () => void this.reports.push("unmarked");
      this.store = DirectoryStore.local({
        ...common,
        calls,
        libc,
        keepFiles,
        onCellsExhausted: onUnmarked,
        onBroken,
        saving,
      });
      return;
    }
    const revalidate = (path: string) => void (mounts && libc.close(libc.openForReading(path)));
    const nfsLeaseMs = FIXTURE_NFS_LEASE_MS;
    const nfs = inlineNfsStore({
      ...options,
      ...common,
      calls,
      nfsLeaseMs,
      saving,
      reports: this.reports,
      revalidate,
    });
    this.pool = nfs.pool;
    this.store = nfs.store;
  }

  async #restore(term: Term, options: MemoryStoreOptions): Promise<void> {
    const { timers, clock } = this;
    const persistence = await term.recover({ timers, pause: () => Promise.resolve() });
    const store = this.store = new MemoryStore({ ...options, persistence });
    const ids = { newId: () => "", newSecret: () => "" };
    const limits = {
      graceMsMax: Infinity,
      detachedSessionsMax: 100,
      lossesPerSessionMax: 100,
      watchesPerSessionMax: 0,
      outputBytesMax: 2 ** 20,
    };
    this.#restored = new Sessions({ store, timers, clock, gate: OPEN_GATE, limits, audit() {}, ...ids });
    this.#restored.restore(await store.restoreAll(() => Promise.resolve()));
    this.work();
  }

  /** Resumes a session that the daemon has restored, and returns whether it still exists. */
  resume(session = "s"): boolean {
    const options = { attempt: ++lastAttempt, access: OPEN_ACCESS, transport: "tcp" };
    const listener = { unsentBytes: 0, onEffect() {}, disconnect() {} };
    const isResumed = !!this.#restored?.resume(listener, { session, secret: SECRET }, options);
    if (isResumed) this.#sessions.add(session);
    this.work();
    return isResumed;
  }

  /** Requests a lock. Returns the resulting effect, or undefined if the request is waiting. */
  acquire(request: number, mode: Mode, overrides: FixtureAcquire = {}): Effect | undefined {
    const { name = "x", waitMs = 0, session = "s", graceMs = 0, account } = overrides;
    this.#open(session, graceMs, account);
    const command = {
      session: session as SessionId,
      request,
      names: [name],
      mode,
      waitMs,
      ...overrides.params,
    };
    this.store.acquire(command, this.#fixture.nowMs);
    this.work();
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
    this.store.release(
      { session: session as SessionId, request: 1_000_000 + lock, lock },
      this.#fixture.nowMs,
    );
    this.work();
    ok(this.effects.findLast((one) => one.type === "released" && one.lock === lock));
  }

  /** Requests several names in EX mode, or any `take` of them. */
  acquireAll(
    request: number,
    names: readonly string[],
    waitMs: number,
    { graceMs = 0, take, slots }: { graceMs?: number; take?: number; slots?: number } = {},
  ): Effect | undefined {
    this.#open("s", graceMs);
    const overrides = { session: "s" as SessionId, request, names, mode: "EX", waitMs, take, slots } as const;
    this.store.acquire(overrides, this.#fixture.nowMs);
    this.work();
    return this.responseTo(request);
  }

  setValue(lock: number, value: string, session = "s"): void {
    const request = 2_000_000 + lock;
    this.store.setValue({ session: session as SessionId, request, lock, value });
    this.work();
    const response = this.effects.findLast((one) => "request" in one && one.request === request);
    equal(response?.type, "value-set");
  }

  /** Verifies a lock. Returns its token, or undefined on failure. */
  verified(lock: number, session = "s"): number | undefined {
    const request = 3_000_000 + lock;
    this.store.verify({ session: session as SessionId, request, lock }, this.#fixture.nowMs);
    this.work();
    const response = this.effects.findLast((one) => "request" in one && one.request === request);
    ok(response?.type === "verified" || response?.type === "refused");
    return response.type === "verified" ? response.token : undefined;
  }

  end(session = "s"): void {
    this.#sessions.delete(session);
    this.store.endSession(session as SessionId, this.#fixture.nowMs);
    this.work();
  }

  /** Finds the response to an acquire. */
  responseTo(request: number, session = "s"): Effect | undefined {
    return this.effects.findLast((one) =>
      (one.type === "granted" || one.type === "refused") && one.session === session && one.request === request
    );
  }

  /** All grants of a name, in their order. */
  grants(name = "x"): (Granted & Fenced)[] {
    return this.effects.filter((one) => one.type === "granted").flatMap((grant) =>
      grant.fenced.filter((one) => one.name === name).map((one) => ({ ...grant, ...one }))
    );
  }

  /** Whether the store considers the lock held. */
  holds(request: number, session = "s"): boolean {
    return this.store.sessions.get(session as SessionId)?.requests.get(request)?.state === "held";
  }

  /** The strongest mode that others hold. */
  external(name = "x"): Mode | null {
    this.store.who("s" as SessionId, 999_999, name, this.#fixture.nowMs);
    this.work();
    const response = this.effects.pop();
    ok(response?.type === "described");
    return response.external;
  }

  tick(): void {
    if (this.#alive) this.#tick();
    this.work();
  }

  /** Runs all pending NFS jobs and delivers their results. Does nothing on a local directory. */
  work(): void {
    do {
      while (this.#alive && this.pool?.work()) this.#tick();
      if (this.#alive) this.store.commit();
    } while (this.#alive && this.pool?.hasPendingJobs);
  }

  /** Resumes a dead daemon's session. Undefined if there is none. */
  adopt(session = "s"): Adopted | undefined {
    let adopted: Adopted | undefined;
    this.adoptFault = undefined;
    this.store.adoptSession(session as SessionId, { isAuthentic: () => true }, (found) => {
      if (found && "code" in found) this.adoptFault = found.code;
      else adopted = found;
    });
    this.work();
    if (adopted) this.#sessions.add(session);
    return adopted;
  }

  /** The retryable error from the last `adopt`, if any. */
  adoptFault: string | undefined;

  /** The next timer deadline. */
  get nextDueMs(): number {
    return Math.min(this.timers.nextMs(), this.store.nextDueMs);
  }

  #tick(): void {
    this.timers.run(this.#fixture.nowMs);
    this.store.tick(this.#fixture.nowMs);
  }

  /** Checks the lock table's invariants. `waitsExternally` allows waiters blocked by another daemon. */
  check(waitsExternally = true): void {
    checkInvariants(this.store, () => waitsExternally);
  }

  close(): void {
    this.#alive = false;
    void this.store.close();
  }

  /** Simulates SIGKILL by closing the descriptors without cleanup. */
  kill(): void {
    if (this.#hasTerm && this.#alive) {
      // Its descriptors are private, so close the store and undo what that wrote.
      const paths = ["owner", "journal"].map((name) => this.#fixture.path(`${PRIVATE_DIRECTORY}/${name}`));
      const files = paths.filter(existsSync).map((path) => [path, Deno.readFileSync(path)] as const);
      this.close();
      for (const [path, bytes] of files) Deno.writeFileSync(path, bytes);
    }
    this.#alive = false;
    this.calls.heal();
    for (const fd of this.calls.openDescriptors) this.calls.close(fd);
  }

  #open(session: string, graceMs: number, account?: string): void {
    if (this.#sessions.has(session)) return;
    this.#sessions.add(session);
    const credentials = this.#hasTerm && graceMs > 0 &&
      { digest: new Secret(SECRET).digest, subject: OPEN_ACCESS.subject };
    const params = { graceMs, account, ...credentials };
    this.store.openSession(session as SessionId, { name: session }, this.#fixture.nowMs, params);
  }
}
