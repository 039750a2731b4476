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
import { type Mode, MODES } from "../../../../../client/protocol/modes.ts";
import { claimRange, FIELD } from "../../../../../server/store/directory/lock_files.ts";
import { lockFileName } from "../../../../../server/store/file_names.ts";
import {
  CLEANUP_INTERVAL_MS,
  IDLE_FILE_MS,
  RETRY_MS_MAX,
  YIELD_BACKOFF_MS,
} from "../../../../../server/store/directory/local_arbiter.ts";
import { HEAD_BYTES, MARK_SLOTS } from "../../../../../server/store/directory/record.ts";
import { graceOf, type Mark, readMark } from "../../../../../server/store/directory/grace_marks.ts";
import { covers, MODE_BIT } from "../../../../../server/lock/mode.ts";
import { LedgerError } from "../../../../../server/store/directory/ledger.ts";
import { type Fault, FaultyFiles } from "../../../../support/faulty_files.ts";
import { areCompatible } from "../../../../support/lock_model_state.ts";
import { type FixtureDaemon, StoreFixture } from "../../../../support/store_fixture.ts";
import { STRIDE } from "../../../../support/short_run.ts";

const ERRORS = ["EINTR", "EAGAIN", "EACCES", "ENOLCK", "EBADF", "EIO", "ENOSPC", "EMFILE"] as const;
const NAMES = ["x", "y", "z"];
/**
 * The sessions' grace periods in milliseconds, short enough that a leftover mark expires within the scenario.
 */
const GRACES: Readonly<Record<string, number>> = { a: 10, b: 20, s: 20 };

/** Two daemons, with faults injected into the first. */
class FaultScenario implements Disposable {
  readonly fixture = new StoreFixture();
  readonly calls = new FaultyFiles(this.fixture.libc);
  readonly healthy: FixtureDaemon;
  troubled!: FixtureDaemon;
  #id = 0;
  /** The activity count at the last invariant check. */
  #looked = -1;

  constructor() {
    this.healthy = this.fixture.daemon();
  }

  /** Runs the scenario. Returns false if the faulty daemon could not start. */
  run(): boolean {
    try {
      this.troubled = this.fixture.daemon({ wrap: () => this.calls, idleFilesMax: 1 });
    } catch (error) {
      ok(error instanceof LedgerError);
      return false;
    }
    const { fixture, healthy, troubled } = this;
    const cr = this.#ask(troubled, "CR", "a");
    for (const mode of ["PW", "CW", "PR"] as const) {
      const id = this.#ask(troubled, mode, "b");
      this.#ask(healthy, "CR", "s", { waitMs: 0 });
      this.#release(troubled, id, "b");
    }
    const waits = this.#ask(healthy, "EX", "s");
    this.#pass(3);
    this.#release(troubled, cr, "a");
    this.#pass(60);
    const [reader, writer] = [this.#ask(troubled, "PR", "a"), this.#ask(troubled, "EX", "b")];
    const short = this.#ask(troubled, "PR", "c", { waitMs: 20 });
    this.#pass(30);
    for (const id of [waits, ...Array(waits).keys()]) this.#release(healthy, id, "s");
    this.#pass(60);
    this.#release(troubled, reader, "a");
    this.#release(troubled, short, "c");
    this.#pass(2);
    const other = this.#ask(troubled, "EX", "a", { name: "y" });
    Deno.removeSync(fixture.path("y.lck"));
    this.#release(troubled, other, "a");
    this.#ask(troubled, "PR", "a", { name: "y" });
    this.#ask(troubled, "PR", "c", { name: "z", waitMs: 0 });
    this.#release(troubled, writer, "b");
    this.#pass(3);
    troubled.end("a");
    this.#jump();
    this.#believe();
    return true;
  }

  /** Stops injecting faults, and asserts that both daemons recover. */
  recover(): void {
    const { fixture, healthy, troubled } = this;
    this.calls.heal();
    this.#pass(60);
    for (const session of ["a", "b", "c"]) troubled.end(session);
    healthy.end("s");
    this.#jump();
    equal(troubled.store.resources.size, 0);
    equal(troubled.store.lockCount, 0);
    for (const daemon of [healthy, troubled]) {
      for (const name of NAMES) this.#ask(daemon, "EX", "last", { name });
      // Long enough for the fairness backoff plus a few retries.
      this.#pass(YIELD_BACKOFF_MS + 4 * RETRY_MS_MAX);
      for (const name of NAMES) {
        ok(daemon.store.resources.get(name)?.heldModes === MODE_BIT.EX, `${name} can be had in EX`);
      }
      this.#believe();
      daemon.end("last");
      this.#jump();
    }
    for (const daemon of [healthy, troubled]) this.#answeredOnce(daemon);
    fixture.daemon(); // another one can start
    for (const daemon of fixture.daemons) daemon.close();
    deepEqual(this.calls.openDescriptors, []);
  }

  [Symbol.dispose](): void {
    this.fixture[Symbol.dispose]();
  }

  #ask(daemon: FixtureDaemon, mode: Mode, session: string, { name = "x", waitMs = Infinity } = {}): number {
    const id = ++this.#id;
    daemon.acquire(id, mode, { name, session, waitMs, graceMs: GRACES[session] ?? 0 });
    // The scenario deletes this file, so it must exist.
    if (name === "y") Deno.writeTextFileSync(this.fixture.path("y.lck"), "", { append: true });
    this.#believe();
    return id;
  }

  #release(daemon: FixtureDaemon, id: number, session: string): void {
    if (daemon.holds(id, session)) daemon.release(id, session);
    this.#believe();
  }

  #pass(ms: number): void {
    for (let step = 0; step < ms; step++) {
      this.fixture.pass(1);
      // Most steps have no activity and need no check.
      if (this.#happened !== this.#looked) this.#believe();
    }
  }

  /** The total number of file calls and effects so far. */
  get #happened(): number {
    const { healthy, troubled } = this;
    return healthy.calls.calls + healthy.effects.length + troubled.calls.calls + troubled.effects.length;
  }

  /** Long enough for idle files to be closed. */
  #jump(): void {
    this.fixture.nowMs += IDLE_FILE_MS + 2 * CLEANUP_INTERVAL_MS;
    this.fixture.pass(1);
  }

  /** Asserts that the daemons' locks are compatible and enforced by the kernel. */
  #believe(): void {
    this.#looked = this.#happened;
    const held: { daemon: FixtureDaemon; name: string; mode: Mode; graceMs: number }[] = [];
    for (const daemon of [this.healthy, this.troubled]) {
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
      this.#kernelHas(one);
      if (one.graceMs > 0 && one.mode !== "NL") this.#isMarked(one);
    }
  }

  #kernelHas({ name, mode }: { name: string; mode: Mode }): void {
    const { libc } = this.fixture;
    const fd = libc.open(this.fixture.path(lockFileName(name)), "existing");
    ok(fd >= 0 || mode === "NL", `the file of ${name} is there`);
    for (const wanted of MODES) {
      if (wanted === "NL" || areCompatible(wanted, mode)) continue;
      const { type, start, length } = claimRange(wanted, FIELD + 4_711);
      ok(libc.conflicting(fd, type, start, length) !== LOCK_UNLOCK, `${mode} of ${name} keeps ${wanted} out`);
    }
    libc.close(fd);
  }

  #isMarked({ name, mode, graceMs }: { name: string; mode: Mode; graceMs: number }): void {
    const head = new Uint8Array(HEAD_BYTES);
    const { libc } = this.fixture;
    const fd = libc.open(this.fixture.path(lockFileName(name)), "existing");
    libc.read(fd, head, 0);
    libc.close(fd);
    const does = (mark: Mark | undefined) => mark && covers(mark.mode, mode) && graceOf(mark) >= graceMs;
    ok(
      Array.from({ length: MARK_SLOTS }, (_, slot) => readMark(head, slot)).some(does),
      `${mode} of ${name} is marked`,
    );
  }

  #answeredOnce(daemon: FixtureDaemon): void {
    const answers = new Map<number, string[]>();
    for (const effect of daemon.effects) {
      if (effect.type !== "granted" && effect.type !== "refused") continue;
      answers.set(effect.request, [...answers.get(effect.request) ?? [], effect.type]);
    }
    for (const [id, words] of answers) equal(words.length, 1, `request ${id} of ${words}`);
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
    using problem = new FaultScenario();
    problem.calls.fail({ ...fault, from });
    let at = "starting";
    try {
      const started = problem.run();
      if (problem.calls.failed === 0) return from - stride;
      at = "recovering";
      if (started) problem.recover();
      else deepEqual(problem.calls.openDescriptors, []);
    } catch (cause) {
      const kind = problem.calls.trace[from - 1];
      throw new Error(`${at} from call ${from} (${kind}) with ${JSON.stringify(fault)}`, { cause });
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
