// No failover keeps the locks unless it has lost nothing, and each condition of the proof is needed [P-176].
import { deepEqual, equal, ok } from "node:assert/strict";
import { relative } from "node:path";
import { fileURLToPath } from "node:url";
import { temporaryDirectory } from "../support/daemon/daemon.ts";
import { slowTest } from "../support/short_run.ts";
import { explore, type Scenario } from "./interleavings.ts";
import type { Machine } from "./modelled_driver.ts";

const SOURCE = new URL("../../server/store/kv/failover/", import.meta.url);

const PAIR = { daemons: ["A", "B"], listed: ["B"], ticks: [], writes: 3, promotions: 1, changes: 0 };
const SCENARIOS = {
  "two standbys": { ...PAIR, daemons: ["A", "B", "C"], listed: ["B", "C"] },
  "a new daemon": { ...PAIR, daemons: ["A", "B", "C"], ticks: [1, 1] },
  "a change or a lost response": { ...PAIR, ticks: [1, 1], changes: 1 },
  "two changes": { ...PAIR, listed: [], writes: 4, changes: 2 },
  "a slow acknowledgement": { ...PAIR, listed: [], ticks: [2], writes: 4, changes: 1 },
  "a standby's lost response": { ...PAIR, changes: 2 },
  "no replica seen": { ...PAIR, listed: [], hasSeenReplica: false },
  "two promotions": { ...PAIR, writes: 5, promotions: 2 },
  "two promotions and a new daemon": { ...PAIR, listed: [], ticks: [2, 7], writes: 4, promotions: 2 },
} satisfies Record<string, Scenario>;

/**
 * Each drops one condition. `FILE: text => replacement`, and the scenario that must then find a violation.
 */
const PLANTED: Record<string, [edit: string, scenario: keyof typeof SCENARIOS]> = {
  "unlisted daemons do not wait": ["proof: Math.max(0, guard.ms - sinceMs) => 0", "a new daemon"],
  "a later head of another daemon is ignored": [
    "proof:  || isOvertaken(survivor.head, head) => ",
    "two standbys",
  ],
  "an unguarded head counts": [
    "proof: copy, guard: guardOf(head) } => copy, guard: head.guard ? guardOf(head) : { ms: 1, standbys: [] } }",
    "no replica seen",
  ],
  "a released head counts": [
    "proof: [survivor.guard, guardOf(head)] => [survivor.guard, head.guard]",
    "two changes",
  ],
  "the standbys of a head in doubt are not asked": [
    "proof: [...earlier.standbys, ...later.standbys] => earlier.standbys",
    "two changes",
  ],
  "there is no time limit": ["proof: elapsedMs < DRIFT_FACTOR * guard.ms => true", "a new daemon"],
  "the time counts from the acknowledgement": [
    "machine: onAcknowledged(state, event => onAcknowledged({ ...state, sentAt: now }, event",
    "a slow acknowledgement",
  ],
  "the first promotion's claim also counts for the second": [
    "proof:  && !hasIdentityChanged(survivor.sighting.identity, identity) => ",
    "two promotions and a new daemon",
  ],
  "a silent standby counts as an answer": [
    "proof: answers.length === claim.standbys.length => true",
    "two standbys",
  ],
  "a report from before the promotion counts": ["proof: hasLeft || (epoch => true || (epoch", "two standbys"],
  "a standby's takeover is ignored": [
    "proof: triedSequence >= survivor!.head.sequence => false",
    "two standbys",
  ],
  "a takeover with an unknown outcome counts as refused": [
    'standby: === "unknown") return act(state) => === "unknown") return act({ ...ended, triedSequence: 0 })',
    "a standby's lost response",
  ],
  "a survivor without a copy trusts a replica that lags": [
    "proof: !survivor.copy && !hasOwnHead => false",
    "two standbys",
  ],
  "a takeover in flight is not reported": [
    "news: triedSequence: triedSequenceOf(state) => triedSequence: state.triedSequence",
    "a standby's lost response",
  ],
  "a standby takes over after it has left": [
    "standby: before.hasLeft ||  => ",
    "a change or a lost response",
  ],
};

/** Imports the state machine, or a copy of it with an edit. */
async function load(edit?: string): Promise<Machine> {
  using copy = temporaryDirectory();
  const [, file, text, replacement] = edit?.match(/^(\w+): (.*) => (.*)$/) ?? [];
  for (const { name } of edit ? Deno.readDirSync(SOURCE) : []) {
    let source = Deno.readTextFileSync(new URL(name, SOURCE)).replaceAll('from "../', `from "${SOURCE}../`);
    if (name === `${file}.ts`) {
      equal(source.split(text!).length, 2, `${name} has "${text}" once`);
      source = source.replace(text!, replacement!);
    }
    Deno.writeTextFileSync(`${copy.path}/${name}`, source);
  }
  const folder = edit ? `${copy.path}/` : fileURLToPath(SOURCE);
  const paths = ["state", "machine", "news", "heads"].map((name) => `${folder}${name}.ts`);
  return Object.assign(
    {},
    ...await Promise.all(
      paths.map((path) => import(new URL("./" + relative(import.meta.dirname!, path), import.meta.url).href)),
    ),
  );
}

for (const [name, scenario] of Object.entries<Scenario>(SCENARIOS)) {
  slowTest(`[P-176] no interleaving loses a grant unnoticed: ${name}`, async () => {
    const { violation, provenTimelines } = explore(await load(), scenario);
    deepEqual(violation, undefined);
    // A machine that never finds a proof would be safe too.
    const expected = scenario.hasSeenReplica === false ? [] : [2, 3].slice(0, scenario.promotions);
    deepEqual(provenTimelines, expected);
  });
}

for (const [name, [edit, scenario]] of Object.entries(PLANTED)) {
  slowTest(`[P-176] an interleaving loses a grant if ${name}`, async () => {
    const { violation, states } = explore(await load(edit), SCENARIOS[scenario]);
    ok(violation, `${states} states have no violation`);
  });
}
