// The guard and the proof, in the cases that tests/sim/interleavings_test.ts has no clocks or texts for
// [P-176].
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { FORMAT } from "../../../../server/store/journal/format.ts";
import { stampOf } from "../../../../server/store/kv/failover/heads.ts";
import type { Action, Event } from "../../../../server/store/kv/failover/events.ts";
import { step } from "../../../../server/store/kv/failover/machine.ts";
import { afterRead, afterSend, claimOf, survivorOf } from "../../../../server/store/kv/failover/proof.ts";
import { initialState } from "../../../../server/store/kv/failover/state.ts";
import { JournalCopy } from "../../../../server/store/kv/journal_copy.ts";
import type { Head } from "../../../../server/store/kv/keys.ts";
import { TOKENS_PER_SECOND } from "../../../../server/store/token_floor.ts";

const GUARD = { ms: 15_000, standbys: ["listed"] };
const DAY_MS = 86_400_000;
const at = (timeline: number) => ({ clusterId: "a", timeline });

function headOf(fields: Partial<Head> = {}): Head {
  const position = { first: 0, end: 0, snapshotWeight: 0, sequence: 5, firstSequence: 3, token: 9, atMs: 0 };
  return { ...FORMAT, ...at(1), ...position, term: "t", daemon: "active", guard: GUARD, ...fields };
}

/** One daemon's state machine. Each event returns its last action. */
class Machine {
  state;

  constructor(daemon: string, hasLosslessFailover = false) {
    this.state = initialState({
      daemon,
      name: daemon,
      graceMs: 30_000,
      hasReplicas: true,
      hasLosslessFailover,
    });
  }

  on(event: Event, ms = 0): Action | undefined {
    const { state, actions } = step(this.state, event, { ms, wallMs: ms });
    this.state = state;
    return actions.at(-1);
  }

  read(head: Head, ms = 0, identity = at(1)): Action | undefined {
    this.on({ type: "polling" }, ms);
    return this.on({ type: "read", identity, head, tokenFloor: 0, hasAddress: true, term: "next" }, ms);
  }
}

interface Failover {
  readonly acknowledged?: Partial<Head>;
  readonly unknown?: Partial<Head>;
  readonly found?: Partial<Head>;
  readonly monotonicMs?: number;
  readonly wallMs?: number;
}

function claimAfter({ acknowledged, unknown, found, monotonicMs: ms = 2_000, wallMs = 2_000 }: Failover) {
  let survivor = survivorOf(headOf(acknowledged), { ms: 0, wallMs: 0 }, new JournalCopy());
  if (unknown) survivor = afterSend(survivor, headOf({ sequence: 6, ...unknown }));
  const head = headOf({ sequence: 4, ...found });
  const sighted = afterRead(survivor, at(2), head, { ms, wallMs });
  // Only the first sight counts.
  return claimOf(sighted && afterRead(sighted, at(2), head, { ms: ms + DAY_MS, wallMs }));
}

Deno.test("[P-176] a proof needs the answer of every standby that any head in doubt has listed", () => {
  deepEqual(claimAfter({ monotonicMs: 14_600 }), GUARD);
  deepEqual(claimAfter({ unknown: { guard: { ...GUARD, standbys: ["new"] } } }), {
    ms: GUARD.ms,
    standbys: ["listed", "new"],
  });
  deepEqual(claimAfter({ found: { daemon: "predecessor", sequence: 2 } }), GUARD);
});

Deno.test("[P-176] there is no proof if another daemon could have taken over", () => {
  const cases: [Failover, RegExp][] = [
    [{ acknowledged: { guard: undefined } }, /free to take over/],
    [{ acknowledged: { isReleased: true } }, /free to take over/],
    [{ unknown: { guard: undefined } }, /free to take over/],
    [{ unknown: { isReleased: true } }, /free to take over/],
    [{ unknown: { guard: { ...GUARD, ms: 2_000 } } }, /it took 2 s/],
    [{ monotonicMs: 14_800 }, /it took 15 s, which requires a --default-grace of 34 s/],
    [{ wallMs: 14_800 }, /it took 15 s/],
    [{ found: { daemon: "other", sequence: 6 } }, /stopped or restarted/],
  ];
  for (const [failover, expected] of cases) {
    const claim = claimAfter(failover);
    ok("obstacle" in claim, JSON.stringify(failover));
    match(claim.obstacle, expected);
  }
});

Deno.test("[P-176] only a daemon that a guarded head does not list waits, from its first read", () => {
  const phaseAt = (ms: number, daemon: string, fields: Partial<Head> = {}) => {
    const machine = new Machine(daemon);
    machine.read(headOf({ sequence: 4 }), 0);
    for (const readMs of [1_000, 2_000]) machine.read(headOf(fields), readMs);
    machine.on({ type: "followed", isOverdue: true }, ms);
    return machine.state.phase.name;
  };
  deepEqual([phaseAt(15_999, "new"), phaseAt(16_000, "new")], ["awaiting-guard", "taking-over"]);
  const exempt = [
    ["listed"],
    ["active"],
    ["new", { isReleased: true }],
    ["new", { guard: undefined }],
  ] as const;
  for (const [daemon, fields] of exempt) equal(phaseAt(2_000, daemon, fields), "taking-over");
});

Deno.test("a takeover is withdrawn if its daemon has learnt of a later timeline since its read", () => {
  const machine = new Machine("listed");
  machine.read(headOf());
  machine.on({ type: "followed", isOverdue: true });
  machine.on({ type: "epoch-found", epoch: { ...at(2), repairedAtMs: 0, sinceMs: 0 } });
  equal(machine.on({ type: "surveyed", hasRival: false, term: "next" })?.do, "wait");
});

Deno.test("only a head that is known to have been acknowledged proves a rollback", () => {
  const phaseAfter = (sequence: number) => {
    const machine = new Machine("listed", true);
    machine.read(headOf({ sequence: 8, acknowledged: { term: "t", sequence: 5, token: 9 } }));
    machine.read(headOf({ sequence }));
    return machine.state.phase.name;
  };
  deepEqual([5, 4].map(phaseAfter), ["following", "deferring"]);
});

Deno.test("heads are guarded for a day after a replica was last seen", () => {
  const machine = new Machine("active");
  equal(stampOf(machine.state, 0).guard, undefined);
  machine.on({ type: "replica-seen" }, 1_000);
  deepEqual([DAY_MS, DAY_MS + 1_000].map((wallMs) => stampOf(machine.state, wallMs).guard?.ms), [
    15_000,
    undefined,
  ]);
});

Deno.test("[I-2] the tokens after a loss grow with the time since the last head that a daemon has reported", () => {
  const tokenAt = (ms: number) => {
    const machine = new Machine("listed");
    const lost = headOf({ sequence: 9, token: 10 ** 15, writtenAtMs: 0 });
    machine.read(headOf());
    const own = { daemon: "active", name: "active", epoch: undefined, address: undefined, isServing: false };
    machine.on({
      type: "response",
      term: "t",
      response: { ...own, confirmed: lost, triedSequence: 0, hasLeft: true },
    });
    for (const readMs of [ms - 10_000, ms]) machine.read(headOf(), readMs, at(2));
    const action = machine.on({ type: "surveyed", hasRival: false, term: "next" }, ms);
    ok(action?.do === "take-over");
    return action.head.token;
  };
  ok(tokenAt(200_000) >= tokenAt(100_000) + 100 * TOKENS_PER_SECOND);
});

Deno.test("[P-176] a survivor is awaited while it responds, for as long as the pause would last", () => {
  const takeoverMs = (respondsUntilMs: number, guardMs = GUARD.ms) => {
    const machine = new Machine("listed");
    const head = headOf({ guard: { ...GUARD, ms: guardMs } });
    const own = { daemon: "active", name: "active", epoch: undefined, address: undefined, isServing: false };
    const response = { ...own, confirmed: headOf({ sequence: 9 }), triedSequence: 0, hasLeft: false };
    for (let ms = 0; ms < DAY_MS; ms += 1_000) {
      if (machine.read(head, ms, at(2))?.do === "survey") return ms;
      machine.on({ type: "response", term: "t", response: ms <= respondsUntilMs ? response : "silent" }, ms);
    }
    return Infinity;
  };
  deepEqual(
    [takeoverMs(-1), takeoverMs(20_000), takeoverMs(DAY_MS), takeoverMs(DAY_MS, 75_000)],
    [8_000, 25_000, 60_000, 150_000],
  );
});
