/**
 * Fencing tokens keep increasing whatever happens to their files.
 *
 * @module
 */
import fc from "fast-check";
import { deepEqual, equal, fail, match, ok, throws } from "node:assert/strict";
import { type Mode, MODE_BIT, MODES } from "../../../../../client/protocol/modes.ts";
import { ERRNO } from "../../../../../ffi/errno.ts";
import type { FileCalls } from "../../../../../ffi/file_calls.ts";
import { AssertionError } from "../../../../../server/runtime/assert.ts";
import { DirectoryError, LIMIT_STEP } from "../../../../../server/store/directory/errors.ts";
import { TOKENS_RESERVED } from "../../../../../server/store/directory/ledger.ts";
import {
  LINE_BYTES,
  readMode,
  readNumber,
  readOrigin,
  type TokenRecord,
  writeLine,
} from "../../../../../server/store/format/record.ts";
import { nextToken } from "../../../../../server/store/directory/tokens.ts";
import { DurableFiles, restoreDirectory, snapshotDirectory } from "../../../../support/durable_files.ts";
import { areCompatible } from "../../../../support/lock_model_state.ts";
import { type FixtureDaemon, StoreFixture } from "../../../../support/store_fixture.ts";
import { IS_SHORT } from "../../../../support/short_run.ts";

const NAMES = ["a", "b", "c/d"];
const LEDGER = ".distrilock/ledger";

/** Acquires and releases each name in several modes, and asserts that its tokens increase. */
class TokenChecker {
  readonly #last = new Map<string, number>();
  #id = 0;

  checkGrants(daemon: FixtureDaemon, modes: readonly Mode[] = ["EX", "PR", "CR", "EX", "CW"]): void {
    for (const name of NAMES) {
      let previousMode: Mode | undefined;
      for (const mode of modes) {
        const token = daemon.grant(++this.#id, mode, { name });
        const last = this.#last.get(name) ?? 0;
        const minimum = previousMode === "PR" && mode === "CR" ? last : last + 1;
        ok(token >= minimum, `[P-24] ${name} in ${mode}: ${token} after ${last}`);
        this.#last.set(name, token);
        previousMode = mode;
        daemon.release(this.#id);
      }
    }
  }
}

Deno.test("[P-24] tokens increase across a restart and a kill", () => {
  using fixture = new StoreFixture();
  const checker = new TokenChecker();
  for (const end of ["close", "kill", "kill", "close"] as const) {
    const daemon = fixture.daemon();
    checker.checkGrants(daemon);
    checker.checkGrants(daemon);
    daemon[end]();
  }
  checker.checkGrants(fixture.daemon());
});

Deno.test("[P-24] tokens increase when daemons alternate", () => {
  using fixture = new StoreFixture();
  const checker = new TokenChecker();
  const daemons = [fixture.daemon(), fixture.daemon(), fixture.daemon()];
  for (let round = 0; round < 30; round++) checker.checkGrants(daemons[round % 3] as FixtureDaemon);
  daemons[0]?.kill();
  checker.checkGrants(fixture.daemon());
  for (const daemon of daemons.slice(1)) checker.checkGrants(daemon);
});

Deno.test("[P-24] tokens increase after unheld lock files are deleted, overwritten or truncated", () => {
  const damages: ((path: string) => void)[] = [
    (path) => Deno.removeSync(path),
    (path) => Deno.writeTextFileSync(path, ""),
    (path) => Deno.writeTextFileSync(path, "4711\n"),
    (path) => Deno.writeTextFileSync(path, "x".repeat(500)),
    (path) => Deno.truncateSync(path, LINE_BYTES - 3),
    (path) => Deno.truncateSync(path, 1),
  ];
  for (const damage of damages) {
    for (const restart of [false, true]) {
      using fixture = new StoreFixture();
      const checker = new TokenChecker();
      let daemon = fixture.daemon({ keepFiles: true });
      for (let round = 0; round < 3; round++) {
        checker.checkGrants(daemon);
        if (restart) daemon.close();
        for (const file of fixture.lockFiles()) damage(fixture.path(file));
        if (restart) daemon = fixture.daemon({ keepFiles: true });
      }
      checker.checkGrants(daemon);
    }
  }
});

Deno.test("[P-24] tokens increase after lock files are restored from a backup while no daemon runs", () => {
  using fixture = new StoreFixture();
  const checker = new TokenChecker();
  const first = fixture.daemon({ keepFiles: true });
  checker.checkGrants(first);
  const backup = snapshotDirectory(fixture.directory);
  checker.checkGrants(first);
  first.close();
  // Only the lock files go back in time. The ledger stays current.
  const ledger = Deno.readFileSync(fixture.path(LEDGER));
  restoreDirectory(fixture.directory, new Map([...backup, [LEDGER, ledger]]));
  checker.checkGrants(fixture.daemon());
});

/** Simulates a power failure, after which only the given snapshot remains on disk. */
function simulatePowerFailure(restore: (durable: DurableFiles, fixture: StoreFixture) => void): void {
  using fixture = new StoreFixture();
  const durable = new DurableFiles(fixture.directory);
  const checker = new TokenChecker();
  const wrap = durable.wrap.bind(durable);
  for (let run = 0; run < 4; run++) {
    const daemons = [fixture.daemon({ wrap }), fixture.daemon({ wrap })] as const;
    for (let round = 0; round < 6; round++) checker.checkGrants(daemons[round % 2] as FixtureDaemon);
    for (const daemon of daemons) daemon.kill();
    restore(durable, fixture);
  }
  checker.checkGrants(fixture.daemon({ wrap }));
  ok(durable.syncs >= 4);
}

Deno.test("[P-24] tokens increase after a power failure reverts everything to the last fsync", () => {
  simulatePowerFailure((durable, fixture) => restoreDirectory(fixture.directory, durable.synced));
});

Deno.test("[P-24] tokens increase after a power failure reverts the ledger and loses all lock files", () => {
  simulatePowerFailure((durable, fixture) => {
    restoreDirectory(fixture.directory, new Map([...durable.synced].filter(([path]) => path === LEDGER)));
  });
});

Deno.test("[P-24] tokens increase after a power failure reverts only the ledger", () => {
  simulatePowerFailure((durable, fixture) => {
    const files = snapshotDirectory(fixture.directory);
    const ledger = durable.synced.get(LEDGER);
    ok(ledger);
    restoreDirectory(fixture.directory, files.set(LEDGER, ledger));
  });
});

Deno.test("[P-24] the ledger syncs a new limit before tokens pass the old one", () => {
  using fixture = new StoreFixture();
  const durable = new DurableFiles(fixture.directory);
  const wrap = durable.wrap.bind(durable);
  const daemon = fixture.daemon({ wrap });
  const first = daemon.grant(1, "EX");
  daemon.release(1);
  // As if some 16 million tokens had been given since.
  const line = new Uint8Array(LINE_BYTES);
  writeLine(line, 0, { letter: "T", number: first + LIMIT_STEP, mode: "EX", origin: "d" });
  const file = Deno.openSync(fixture.path("x.lck"), { write: true });
  file.writeSync(line);
  file.close();
  const syncs = durable.syncs;
  const token = daemon.grant(2, "EX");
  equal(durable.syncs, syncs + 1);
  daemon.kill();
  // Simulate a power failure that leaves only the synced ledger.
  restoreDirectory(fixture.directory, new Map([...durable.synced].filter(([path]) => path === LEDGER)));
  ok(fixture.daemon().grant(1, "EX") > token);
});

Deno.test("[P-24] no token is issued under a limit that may not be durable", () => {
  using fixture = new StoreFixture();
  const durable = new DurableFiles(fixture.directory);
  const wrap = durable.wrap.bind(durable);
  const [daemon, other] = [fixture.daemon({ wrap }), fixture.daemon({ wrap })];
  const first = daemon.grant(1, "EX");
  daemon.release(1);
  // Forge a token record past the ledger's limit, so that the next grant must raise the limit.
  const line = new Uint8Array(LINE_BYTES);
  writeLine(line, 0, { letter: "T", number: first + LIMIT_STEP, mode: "EX", origin: "d" });
  const file = Deno.openSync(fixture.path("x.lck"), { write: true });
  file.writeSync(line);
  file.close();
  daemon.calls.fail({ errno: ERRNO.EIO, kind: "sync", times: Infinity });
  equal(daemon.refusal(2, "EX"), "STORE_UNAVAILABLE");
  equal(
    daemon.refusal(3, "EX"),
    "STORE_UNAVAILABLE",
    "the next request does not trust the unsynced limit",
  );
  daemon.calls.heal();
  const token = other.grant(1, "EX");
  for (const one of [daemon, other]) one.kill();
  // Simulate a power failure that leaves only the synced ledger.
  restoreDirectory(fixture.directory, new Map([...durable.synced].filter(([path]) => path === LEDGER)));
  ok(fixture.daemon().grant(1, "EX") > token, "the other daemon synced the limit before its grant");
});

Deno.test("a new name never waits for another daemon's fsync", () => {
  using fixture = new StoreFixture();
  const first = fixture.daemon();
  let syncs = 0;
  // The first daemon grants a new name in the middle of each fsync of the second.
  const wrap = (calls: FileCalls): FileCalls =>
    new Proxy(calls, {
      get(target, key: keyof FileCalls) {
        if (key !== "sync") return target[key].bind(target);
        return (fd: number) => {
          first.grant(++syncs, "EX", { name: `new/${syncs}` });
          return target.sync(fd);
        };
      },
    });
  const second = fixture.daemon({ wrap });
  second.grant(1, "EX");
  ok(syncs > 0, "the second daemon synced the ledger");
});

Deno.test("[P-24] tokens increase after the directory is wiped, thanks to the clock", () => {
  using fixture = new StoreFixture();
  const checker = new TokenChecker();
  for (let run = 0; run < 3; run++) {
    const daemon = fixture.daemon();
    checker.checkGrants(daemon);
    checker.checkGrants(daemon);
    daemon.close();
    restoreDirectory(fixture.directory, new Map());
    fixture.nowMs += 2_000;
  }
  checker.checkGrants(fixture.daemon());
});

Deno.test("[P-24] tokens increase after the wall clock steps back", () => {
  using fixture = new StoreFixture();
  const checker = new TokenChecker();
  for (let run = 0; run < 3; run++) {
    const daemon = fixture.daemon();
    checker.checkGrants(daemon);
    daemon.kill();
    fixture.wallOffsetMs -= 86_400_000;
  }
  checker.checkGrants(fixture.daemon());
});

Deno.test("STORE_UNAVAILABLE when the ledger is deleted under a running daemon, and no lock is lost", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon();
  daemon.grant(1, "EX", { name: "held" });
  daemon.wait(2, "EX", { name: "held" });
  Deno.removeSync(fixture.path(LEDGER));
  equal(daemon.refusal(3, "EX", { name: "new" }), "STORE_UNAVAILABLE");
  const response = daemon.responseTo(3);
  ok(response?.type === "refused");
  match(
    response.message,
    /^Cannot use .*ledger: it was deleted or moved while in use\. Restart all servers/,
  );
  ok(daemon.holds(1, "s"));
  equal(daemon.effects.some((effect) => effect.type === "lost"), false);
  daemon.release(1);
  daemon.check();
});

Deno.test("[P-24] startup fails if the ledger is unreadable or tokens are exhausted", () => {
  for (const content of ["x".repeat(4_096), "4711\n"]) {
    using fixture = new StoreFixture();
    Deno.writeTextFileSync(fixture.path(LEDGER), content);
    throws(() => fixture.daemon(), (error) => {
      return error instanceof DirectoryError && /the file is corrupt/.test(error.message);
    });
  }
  // A ledger whose limit is the largest safe integer has no tokens left.
  using fixture = new StoreFixture();
  const line = new Uint8Array(LINE_BYTES);
  writeLine(line, 0, { letter: "L", number: Number.MAX_SAFE_INTEGER, mode: "NL", origin: "d" });
  Deno.writeFileSync(fixture.path(LEDGER), line);
  throws(() => fixture.daemon(), DirectoryError);
});

Deno.test("[P-24] tokens survive one corrupt ledger line", () => {
  for (const offset of [0, 512, 1024, 1536]) {
    using fixture = new StoreFixture();
    const checker = new TokenChecker();
    const daemon = fixture.daemon();
    checker.checkGrants(daemon);
    daemon.close();
    const file = Deno.openSync(fixture.path(LEDGER), { write: true });
    file.seekSync(offset, Deno.SeekMode.Start);
    file.writeSync(new TextEncoder().encode("torn"));
    file.close();
    checker.checkGrants(fixture.daemon());
  }
});

Deno.test("[P-24] an impossibly high token record is ignored", () => {
  for (const number of [Number.MAX_SAFE_INTEGER, Number.MAX_SAFE_INTEGER - 1]) {
    using fixture = new StoreFixture();
    const line = new Uint8Array(LINE_BYTES);
    writeLine(line, 0, { letter: "T", number, mode: "PR", origin: "d" });
    Deno.writeFileSync(fixture.path("x.lck"), line);
    const daemon = fixture.daemon();
    const tokens = (["EX", "PR", "NL", "CW"] as const).map((mode, index) => {
      const token = daemon.grant(index + 1, mode);
      daemon.release(index + 1);
      return token;
    });
    ok(tokens.every((token) => token < Number.MAX_SAFE_INTEGER / 2), String(tokens));
  }
});

Deno.test("[P-24] a busy name continues above its old tokens after its file is deleted", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon();
  let last = 0;
  // Use up several of the token ranges that a name reserves in the ledger.
  for (let id = 1; id <= 5 * TOKENS_RESERVED; id++) {
    last = daemon.grant(id, "EX");
    daemon.release(id);
  }
  Deno.removeSync(fixture.path("x.lck"));
  ok(fixture.daemon().grant(1, "EX") > last);
});

Deno.test("[P-24] tokens increase however two daemons' grants and file deletions alternate", () => {
  // A step is a daemon, a name, a number of grants, and whether the file is then deleted.
  const step = fc.tuple(fc.nat(1), fc.constantFrom(...NAMES), fc.constantFrom(1, 2, 40), fc.boolean());
  const property = fc.property(fc.array(step, { minLength: 30 }), (steps) => {
    using fixture = new StoreFixture();
    const daemons = [fixture.daemon(), fixture.daemon()];
    const last = new Map<string, number>();
    let id = 0;
    for (const [index, name, grants, deletes] of steps) {
      for (let count = 0; count < grants; count++) {
        const token = daemons[index]!.grant(++id, "EX", { name });
        ok(token > (last.get(name) ?? 0));
        last.set(name, token);
        daemons[index]!.release(id);
      }
      if (deletes) Deno.removeSync(fixture.path(`${encodeURIComponent(name)}.lck`));
    }
  });
  fc.assert(property, { numRuns: IS_SHORT ? 10 : 100, endOnFailure: true });
});

Deno.test("[P-24] a joining daemon continues the token sequence, whichever daemons remain", () => {
  using fixture = new StoreFixture();
  const tokens: number[] = [];
  let previous: FixtureDaemon | undefined;
  // A rolling restart: each daemon starts before its predecessor stops.
  for (let index = 0; index < 4; index++) {
    const daemon = fixture.daemon();
    tokens.push(daemon.grant(1, "EX"));
    daemon.release(1);
    previous?.close();
    previous = daemon;
  }
  const [first = 0] = tokens;
  ok(tokens.every((token, index) => index === 0 || token > (tokens[index - 1] ?? 0)), String(tokens));
  ok(tokens.every((token) => token < first + LIMIT_STEP), "no daemon made a cold start");
});

/**
 * Model-checks the token rule: all legal sequences of up to `GRANTS` grants by two daemons, with every
 * interleaving of their steps (kernel lock, read, write), and releases and crashes at every point.
 */
const GRANTS = IS_SHORT ? 4 : 5;

/** A grant in progress. `above` and `least` are the bounds that earlier grants put on its token. */
interface Attempt {
  readonly mode: Mode;
  readonly above: number;
  readonly least: number;
  /** The record, once it has been read. */
  readonly read: TokenRecord | null;
}

interface State {
  readonly left: number;
  readonly record: TokenRecord;
  /** The modes currently held. */
  readonly held: readonly Mode[];
  /** The greatest token that was granted in each mode so far. */
  readonly issued: Readonly<Record<Mode, number>>;
  readonly attempts: readonly [Attempt | null, Attempt | null];
}

const NEVER = -1_000;

function withAttempt(
  { attempts: [a, b] }: State,
  daemon: number,
  attempt: Attempt | null,
): State["attempts"] {
  return daemon === 0 ? [attempt, b] : [a, attempt];
}

function* begin(state: State, daemon: number): Generator<State> {
  const locked = [...state.held, ...state.attempts.flatMap((attempt) => attempt ? [attempt.mode] : [])];
  for (const mode of MODES) {
    if (!locked.every((other) => areCompatible(other, mode))) continue;
    const conflicting = MODES.filter((other) => !areCompatible(other, mode)).map((other) =>
      state.issued[other]
    );
    const above = Math.max(NEVER, ...conflicting);
    const least = Math.max(...MODES.map((other) => state.issued[other]));
    const attempts = withAttempt(state, daemon, { mode, above, least, read: null });
    yield { ...state, left: state.left - 1, attempts };
  }
}

function finish(
  state: State,
  daemon: number,
  { mode, above, least, read }: Attempt & { read: TokenRecord },
): State {
  const { token, write } = nextToken(mode, read);
  const record = write ?? state.record;
  const rules = {
    "a token is above all that its grant conflicts with": token > above,
    "tokens never go down": token >= least,
    "the record is not below a token that was given": record.number >= token,
  };
  for (const [rule, holds] of Object.entries(rules)) {
    if (!holds) fail(`[P-24] ${rule}: ${token} for ${mode} after ${JSON.stringify(state)}`);
  }
  const issued = { ...state.issued, [mode]: Math.max(state.issued[mode], token) };
  return {
    ...state,
    record,
    issued,
    held: [...state.held, mode].sort(),
    attempts: withAttempt(state, daemon, null),
  };
}

function* steps(state: State): Generator<State> {
  for (const daemon of [0, 1]) {
    const attempt = state.attempts[daemon];
    if (!attempt) {
      if (state.left > 0) yield* begin(state, daemon);
      continue;
    }
    const { read } = attempt;
    if (read) yield finish(state, daemon, { ...attempt, read });
    else yield { ...state, attempts: withAttempt(state, daemon, { ...attempt, read: state.record }) };
    // The daemon crashes, before or after its write, and loses its kernel lock.
    yield { ...state, attempts: withAttempt(state, daemon, null) };
    const write = read && nextToken(attempt.mode, read).write;
    if (write) yield { ...state, record: write, attempts: withAttempt(state, daemon, null) };
  }
  for (const mode of new Set(state.held)) {
    yield { ...state, held: state.held.toSpliced(state.held.indexOf(mode), 1) };
  }
}

/** Returns a state's canonical key, ignoring token offsets and the order of daemons. */
function keyOf({ left, record, held, issued, attempts }: State): string {
  // A character for each field: there are millions of these keys.
  const number = (number: number) => number === NEVER ? 0 : 64 + number - record.number;
  const mode = (mode: Mode) => MODE_BIT[mode];
  const [a = "", b = ""] = attempts.map((attempt) => {
    if (!attempt) return "";
    const { above, least, read } = attempt;
    const [readNumber, readMode] = read ? [number(read.number), mode(read.mode)] : [0, 0];
    return String.fromCharCode(mode(attempt.mode), number(above), number(least), readNumber, readMode);
  });
  const tokens = MODES.map((mode) => number(issued[mode]));
  const rest = String.fromCharCode(left, mode(record.mode), ...tokens, held.length, ...held.map(mode));
  return a < b ? rest + a + b : rest + b + a;
}

Deno.test(`[P-24] nextToken orders all sequences of ${GRANTS} grants by two daemons, however their steps interleave`, () => {
  const visited = new Set<string>();
  const issued = { NL: NEVER, CR: NEVER, CW: NEVER, PR: NEVER, PW: NEVER, EX: NEVER };
  const start: State = {
    left: GRANTS,
    record: { number: 0, mode: "NL" },
    held: [],
    issued,
    attempts: [null, null],
  };
  const unexplored: State[] = [start];
  // Visit every reachable state. `finish` checks the token rules at each grant.
  for (let state = unexplored.pop(); state; state = unexplored.pop()) {
    for (const next of steps(state)) {
      const key = keyOf(next);
      if (visited.has(key)) continue;
      visited.add(key);
      unexplored.push(next);
    }
  }

  ok(visited.size > (IS_SHORT ? 40_000 : 400_000), `${visited.size} situations`);
});

Deno.test("[P-24] nextToken shares a token only among consecutive grants in the same shared mode", () => {
  const record = { number: 7, mode: "PR" } as const;
  ok(nextToken("PR", record).token === 7 && nextToken("PR", record).write === undefined);
  ok(nextToken("CW", record).token === 8);
  ok(nextToken("EX", record).token === 8 && nextToken("EX", record).write?.number === 9);
});

/** The line format, including torn and overwritten lines. */
const text = new TextDecoder();
const lines = fc.record({
  letter: fc.constantFrom("T", "W", "L"),
  number: fc.maxSafeNat(),
  mode: fc.constantFrom(...MODES),
  origin: fc.constantFrom("d" as const, "f" as const),
});

function written(line: Parameters<typeof writeLine>[2]): Uint8Array {
  const bytes = new Uint8Array(LINE_BYTES);
  writeLine(bytes, 0, line);
  return bytes;
}

Deno.test("readNumber, readMode and readOrigin round-trip writeLine at any offset", () => {
  fc.assert(fc.property(lines, fc.nat(100), (line, offset) => {
    // The filler byte 0x55 reveals any write outside the line.
    const bytes = new Uint8Array(offset + LINE_BYTES + 5).fill(0x55);
    writeLine(bytes, offset, line);
    equal(readNumber(bytes, offset, line.letter), line.number);
    equal(readMode(bytes, offset), line.mode);
    equal(readOrigin(bytes, offset), line.origin);
    ok(bytes.subarray(0, offset).every((byte) => byte === 0x55), "the bytes before the line are unchanged");
    ok(
      bytes.subarray(offset + LINE_BYTES).every((byte) => byte === 0x55),
      "the bytes after the line are unchanged",
    );
  }));
});

Deno.test("writeLine writes one line of text", () => {
  const line = text.decode(written({ letter: "T", number: 1_805_234_567, mode: "PR", origin: "d" }));
  equal(line.length, LINE_BYTES);
  ok(/^T0000001805234567 PR d [0-9a-f]{8}\n$/.test(line), line);
});

Deno.test("writeLine rejects numbers that cannot be read back", () => {
  for (const number of [-1, 1.5, NaN, 2 ** 53]) {
    throws(() => written({ letter: "T", number, mode: "EX", origin: "d" }), AssertionError);
  }
});

Deno.test("readNumber rejects a truncated line or a single wrong byte", () => {
  const whole = written({ letter: "T", number: 4_711, mode: "EX", origin: "d" });
  for (let at = 0; at < LINE_BYTES; at++) {
    for (const byte of [0, 0x20, 0x30, 0x31, 0x64, 0xff]) {
      const torn = whole.slice();
      torn[at] = byte;
      equal(readNumber(torn, 0, "T"), torn[at] === whole[at] ? 4_711 : -1, `byte ${at} is ${byte}`);
    }
    const cut = whole.slice();
    cut.fill(0, at);
    equal(readNumber(cut, 0, "T"), -1, `cut at ${at}`);
  }
});

Deno.test("readNumber rejects a torn write", () => {
  fc.assert(fc.property(lines, lines, fc.integer({ min: 1, max: LINE_BYTES - 1 }), (old, fresh, at) => {
    const [before, after] = [written(old), written(fresh)];
    // Only the first `at` bytes of the new line have replaced the old line.
    const mixed = Uint8Array.of(...after.subarray(0, at), ...before.subarray(at));
    const number = readNumber(mixed, 0, fresh.letter);
    const equalsMixed = (one: Uint8Array) => one.every((byte, index) => byte === mixed[index]);
    if (!equalsMixed(before) && !equalsMixed(after)) equal(number, -1);
  }));
});

Deno.test("readNumber rejects foreign and empty content", () => {
  fc.assert(fc.property(fc.uint8Array({ minLength: LINE_BYTES, maxLength: LINE_BYTES }), (bytes) => {
    equal(readNumber(bytes, 0, "T"), -1);
  }));
  deepEqual(["T", "W", "L"].map((letter) => readNumber(new Uint8Array(LINE_BYTES), 0, letter)), [-1, -1, -1]);
  equal(readNumber(new TextEncoder().encode("4711\n"), 0, "T"), -1);
  equal(readNumber(new Uint8Array(0), 0, "T"), -1);
});

Deno.test("readNumber checks the type letter", () => {
  equal(readNumber(written({ letter: "W", number: 5, mode: "EX", origin: "d" }), 0, "T"), -1);
});
