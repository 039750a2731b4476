/**
 * Injects every kind of failure into every file call of a scenario, like SQLite's system call tests. In each
 * case, every granted lock must have its kernel lock and grace mark, no lock may leak, and every request must
 * get exactly one response.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { ERRNO, type ErrnoName } from "../../../../../ffi/errno.ts";
import { LOCK_UNLOCK } from "../../../../../ffi/file_calls.ts";
import { covers, type Mode, MODE_BIT, MODES } from "../../../../../client/protocol/modes.ts";
import { FIELD, lockRange } from "../../../../../server/store/directory/lock_files.ts";
import { lockFileName } from "../../../../../server/store/directory/file_names.ts";
import {
  CLEANUP_INTERVAL_MS,
  IDLE_FILE_MS,
  RETRY_MS_MAX,
  YIELD_BACKOFF_MS,
} from "../../../../../server/store/directory/local_arbiter.ts";
import { HEAD_BYTES, MARK_CELLS } from "../../../../../server/store/format/record.ts";
import { graceOf, type Mark, readMark } from "../../../../../server/store/directory/grace_marks.ts";
import { DirectoryError } from "../../../../../server/store/directory/errors.ts";
import { type Fault, FaultyFiles } from "../../../../support/faulty_files.ts";
import { areCompatible } from "../../../../support/lock_model_state.ts";
import { type FixtureDaemon, StoreFixture } from "../../../../support/store_fixture.ts";
import { STRIDE } from "../../../../support/short_run.ts";

const ERRORS = ["EINTR", "EAGAIN", "EACCES", "ENOLCK", "EBADF", "EIO", "ENOSPC", "EMFILE"] as const;
const NAMES = ["x", "y", "z"];
/**
 * The sessions' grace periods in milliseconds, short enough that a leftover mark expires within the scenario.
 */
const GRACE_MS_BY_SESSION: Readonly<Record<string, number>> = { a: 10, b: 20, s: 20 };

/** Two daemons, with faults injected into the first. */
class FaultScenario implements Disposable {
  readonly fixture = new StoreFixture();
  readonly calls = new FaultyFiles(this.fixture.libc);
  readonly healthy: FixtureDaemon;
  faulty!: FixtureDaemon;
  #id = 0;
  /** The activity count at the last invariant check. */
  #checkedActivity = -1;

  constructor() {
    this.healthy = this.fixture.daemon();
  }

  /** Runs the scenario. Returns false if the faulty daemon could not start. */
  run(): boolean {
    try {
      this.faulty = this.fixture.daemon({ wrap: () => this.calls, idleFilesMax: 1 });
    } catch (error) {
      ok(error instanceof DirectoryError);
      return false;
    }
    const { fixture, healthy, faulty } = this;
    // Upgrade and downgrade the kernel lock while a CR lock stays held.
    const cr = this.#acquire(faulty, "CR", "a");
    for (const mode of ["PW", "CW", "PR"] as const) {
      const id = this.#acquire(faulty, mode, "b");
      this.#acquire(healthy, "CR", "s", { waitMs: 0 });
      this.#release(faulty, id, "b");
    }
    // Hand the name to the healthy daemon and back, while one wait times out.
    const remoteWriter = this.#acquire(healthy, "EX", "s");
    this.#pass(3);
    this.#release(faulty, cr, "a");
    this.#pass(60);
    const [reader, writer] = [this.#acquire(faulty, "PR", "a"), this.#acquire(faulty, "EX", "b")];
    const shortWait = this.#acquire(faulty, "PR", "c", { waitMs: 20 });
    this.#pass(30);
    for (const id of [remoteWriter, ...Array(remoteWriter).keys()]) this.#release(healthy, id, "s");
    this.#pass(60);
    this.#release(faulty, reader, "a");
    this.#release(faulty, shortWait, "c");
    this.#pass(2);
    // Delete a held lock file, and acquire its name again.
    const other = this.#acquire(faulty, "EX", "a", { name: "y" });
    Deno.removeSync(fixture.path("y.lck"));
    this.#release(faulty, other, "a");
    this.#acquire(faulty, "PR", "a", { name: "y" });
    this.#acquire(faulty, "PR", "c", { name: "z", waitMs: 0 });
    this.#release(faulty, writer, "b");
    this.#pass(3);
    faulty.end("a");
    this.#closeIdleFiles();
    this.#checkLocks();
    return true;
  }

  /** Stops injecting faults, and asserts that both daemons recover. */
  recover(): void {
    const { fixture, healthy, faulty } = this;
    this.calls.heal();
    this.#pass(60);
    for (const session of ["a", "b", "c"]) faulty.end(session);
    healthy.end("s");
    this.#closeIdleFiles();
    equal(faulty.store.resources.size, 0);
    equal(faulty.store.lockCount, 0);
    for (const daemon of [healthy, faulty]) {
      for (const name of NAMES) this.#acquire(daemon, "EX", "last", { name });
      // Long enough for the fairness backoff plus a few retries.
      this.#pass(YIELD_BACKOFF_MS + 4 * RETRY_MS_MAX);
      for (const name of NAMES) {
        ok(daemon.store.resources.get(name)?.heldModes === MODE_BIT.EX, `${name} is granted in EX`);
      }
      this.#checkLocks();
      daemon.end("last");
      this.#closeIdleFiles();
    }
    for (const daemon of [healthy, faulty]) this.#checkResponses(daemon);
    fixture.daemon(); // A new daemon can still start.
    for (const daemon of fixture.daemons) daemon.close();
    deepEqual(this.calls.openDescriptors, []);
  }

  [Symbol.dispose](): void {
    this.fixture[Symbol.dispose]();
  }

  #acquire(
    daemon: FixtureDaemon,
    mode: Mode,
    session: string,
    { name = "x", waitMs = Infinity } = {},
  ): number {
    const id = ++this.#id;
    daemon.acquire(id, mode, { name, session, waitMs, graceMs: GRACE_MS_BY_SESSION[session] ?? 0 });
    // The scenario deletes this file, so it must exist.
    if (name === "y") Deno.writeTextFileSync(this.fixture.path("y.lck"), "", { append: true });
    this.#checkLocks();
    return id;
  }

  #release(daemon: FixtureDaemon, id: number, session: string): void {
    if (daemon.holds(id, session)) daemon.release(id, session);
    this.#checkLocks();
  }

  #pass(ms: number): void {
    for (let step = 0; step < ms; step++) {
      this.fixture.pass(1);
      // Most steps have no activity and need no check.
      if (this.#activity !== this.#checkedActivity) this.#checkLocks();
    }
  }

  /** The total number of file calls and effects so far. */
  get #activity(): number {
    const { healthy, faulty } = this;
    return healthy.calls.calls + healthy.effects.length + faulty.calls.calls + faulty.effects.length;
  }

  /** Long enough for idle files to be closed. */
  #closeIdleFiles(): void {
    this.fixture.nowMs += IDLE_FILE_MS + 2 * CLEANUP_INTERVAL_MS;
    this.fixture.pass(1);
  }

  /** Asserts that the daemons' locks are compatible and enforced by the kernel. */
  #checkLocks(): void {
    this.#checkedActivity = this.#activity;
    const held: { daemon: FixtureDaemon; name: string; mode: Mode; graceMs: number }[] = [];
    for (const daemon of [this.healthy, this.faulty]) {
      daemon.check();
      for (const [name, resource] of daemon.store.resources) {
        for (const { mode, graceMs } of resource.held) held.push({ daemon, name, mode, graceMs });
      }
    }
    for (const one of held) {
      for (const other of held) {
        if (one.daemon === other.daemon || one.name !== other.name || one.name === "y") continue;
        ok(
          areCompatible(one.mode, other.mode),
          `${one.mode} and ${other.mode} of ${one.name} by two daemons`,
        );
      }
      if (one.name === "y") continue;
      this.#checkKernelLock(one);
      if (one.graceMs > 0 && one.mode !== "NL") this.#checkMark(one);
    }
  }

  #checkKernelLock({ name, mode }: { name: string; mode: Mode }): void {
    const { libc } = this.fixture;
    const fd = libc.open(this.fixture.path(lockFileName(name)), "existing");
    ok(fd >= 0 || mode === "NL", `the file of ${name} exists`);
    for (const requested of MODES) {
      if (requested === "NL" || areCompatible(requested, mode)) continue;
      const { type, start, length } = lockRange(requested, FIELD + 4_711);
      ok(
        libc.conflicting(fd, type, start, length) !== LOCK_UNLOCK,
        `${mode} of ${name} keeps ${requested} out`,
      );
    }
    libc.close(fd);
  }

  #checkMark({ name, mode, graceMs }: { name: string; mode: Mode; graceMs: number }): void {
    const head = new Uint8Array(HEAD_BYTES);
    const { libc } = this.fixture;
    const fd = libc.open(this.fixture.path(lockFileName(name)), "existing");
    libc.read(fd, head, 0);
    libc.close(fd);
    const isSufficient = (mark: Mark | undefined) =>
      mark && covers(mark.mode, mode) && graceOf(mark) >= graceMs;
    ok(
      Array.from({ length: MARK_CELLS }, (_, cell) => readMark(head, cell)).some(isSufficient),
      `${mode} of ${name} is marked`,
    );
  }

  #checkResponses(daemon: FixtureDaemon): void {
    const responses = new Map<number, string[]>();
    for (const effect of daemon.effects) {
      if (effect.type !== "granted" && effect.type !== "refused") continue;
      responses.set(effect.request, [...responses.get(effect.request) ?? [], effect.type]);
    }
    for (const [id, types] of responses) {
      equal(types.length, 1, `request ${id} got these responses: ${types}`);
    }
    let last = 0;
    for (const { token, mode } of daemon.grants("x")) {
      ok(token >= last || mode === "NL", "[P-24] tokens never go down");
      last = token;
    }
  }
}

/**
 * Fails each call in turn until the scenario finishes without reaching the fault, and returns the last failed
 * call's number. In a short run each fault starts at a different call, so that together they cover all calls.
 */
function sweep(fault: Fault, offset = 0, stride = STRIDE): number {
  for (let from = 1 + offset % stride;; from += stride) {
    using scenario = new FaultScenario();
    scenario.calls.fail({ ...fault, from });
    let phase = "starting";
    try {
      const started = scenario.run();
      if (scenario.calls.failed === 0) return from - stride;
      phase = "recovering";
      if (started) scenario.recover();
      else deepEqual(scenario.calls.openDescriptors, []);
    } catch (cause) {
      const kind = scenario.calls.trace[from - 1];
      throw new Error(`${phase} from call ${from} (${kind}) with ${JSON.stringify(fault)}`, { cause });
    }
  }
}

for (const [index, name] of ERRORS.entries()) {
  const errno = ERRNO[name satisfies ErrnoName];
  Deno.test(`DirectoryStore survives ${name} of any one file call`, () => {
    ok(sweep({ errno }, index) > 100);
  });
}

Deno.test("DirectoryStore survives any one file call that takes effect but reports failure", () => {
  ok(sweep({ errno: ERRNO.EIO, effect: "done" }) > 100);
});

Deno.test("DirectoryStore recovers after all file calls fail from any point", () => {
  ok(sweep({ errno: ERRNO.EIO, times: Infinity }) > 100);
});

Deno.test("DirectoryStore survives running out of descriptors at any point", () => {
  ok(sweep({ errno: ERRNO.EMFILE, kind: "open", times: Infinity }, 0, 1) >= 4);
});
