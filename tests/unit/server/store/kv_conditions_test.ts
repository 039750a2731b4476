// Each condition of the proof is needed, and the interleavings in tests/sim/ notice if one is dropped
// [P-176].
import { deepEqual, equal, ok } from "node:assert/strict";
import { pathToFileURL } from "node:url";
import { stampOf } from "../../../../server/store/kv/failover/heads.ts";
import { step } from "../../../../server/store/kv/failover/machine.ts";
import { reportOf } from "../../../../server/store/kv/failover/news.ts";
import { initialState } from "../../../../server/store/kv/failover/state.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { slowTest } from "../../../support/short_run.ts";
import { explore } from "../../../sim/interleavings.ts";
import type { Machine } from "../../../sim/modelled_driver.ts";
import { LARGE_SCENARIO, SCENARIOS as SMALL_SCENARIOS } from "../../../sim/scenarios.ts";

const SCENARIOS = { ...SMALL_SCENARIOS, "two promotions and a new daemon": LARGE_SCENARIO };
const SOURCE = new URL("../../../../server/store/kv/failover/", import.meta.url);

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
  "there is no time limit": [
    "proof: elapsedMs(survivor, now) < DRIFT_FACTOR * guard.ms => true",
    "a new daemon",
  ],
  "the time counts from the acknowledgement": [
    "machine: onAcknowledged(state, event => onAcknowledged({ ...state, sentAt: now }, event",
    "a slow acknowledgement",
  ],
  "the first promotion's claim also counts for the second": [
    "proof:  && !hasIdentityChanged(survivor.sighting.identity, identity) => ",
    "two promotions and a new daemon",
  ],
  "a proof outlasts the pause of a recovery": [
    "proof: >= DRIFT_FACTOR * pauseMs => < 0",
    "twin replicas and a new daemon",
  ],
  "answers about one replica count for its twin": [
    "standby: isTwin ? distrust => false ? distrust",
    "twin replicas",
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

/** Imports a copy of the state machine with an edit. */
async function load(edit: string): Promise<Machine> {
  using copy = temporaryDirectory();
  const [, file, text, replacement] = edit.match(/^(\w+): (.*) => (.*)$/)!;
  for (const { name } of Deno.readDirSync(SOURCE)) {
    let source = Deno.readTextFileSync(new URL(name, SOURCE)).replaceAll('from "../', `from "${SOURCE}../`);
    if (name === `${file}.ts`) {
      equal(source.split(text!).length, 2, `${name} has "${text}" once`);
      source = source.replace(text!, replacement!);
    }
    Deno.writeTextFileSync(`${copy.path}/${name}`, source);
  }
  const entry = ["state", "machine", "news", "heads"].map((name) => `export * from "./${name}.ts";\n`);
  Deno.writeTextFileSync(`${copy.path}/mod.ts`, entry.join(""));
  return await import(new URL("./mod.ts", pathToFileURL(`${copy.path}/`)).href);
}

for (const [name, [edit, scenario]] of Object.entries(PLANTED)) {
  slowTest(`[P-176] an interleaving loses a grant if ${name}`, async () => {
    const { violation, states } = explore(await load(edit), SCENARIOS[scenario]);
    ok(violation, `${states} states have no violation`);
  });
}

slowTest("[P-176] no interleaving of two promotions and a new daemon loses a grant unnoticed", () => {
  const { violation, provenTimelines } = explore({ initialState, step, reportOf, stampOf }, LARGE_SCENARIO);
  deepEqual([violation, provenTimelines], [undefined, [2, 3]]);
});
