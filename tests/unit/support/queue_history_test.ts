// Verifies that the queue checker detects violations without false positives.
import { deepEqual, match } from "node:assert/strict";
import type { Mode } from "../../../client/protocol/modes.ts";
import { checkQueues, type Observation, type QueuedRequest } from "../../support/queue_history.ts";

const NOW_MS = 100_000;

function queued(id: string, [sentMs, respondedMs, freeMs = respondedMs]: readonly number[], options: {
  readonly token?: number;
  readonly leftMs?: number;
  readonly waitDeadlineMs?: number;
  readonly mode?: Mode;
  readonly names?: readonly string[];
} = {}): QueuedRequest {
  const { token, leftMs, waitDeadlineMs, mode = "EX", names = ["a"] } = options;
  return {
    ...{ id, what: id, outcomes: 1, names, mode, sentMs: sentMs ?? 0 },
    ...{ respondedMs: respondedMs ?? Infinity, freeMs: freeMs ?? Infinity },
    ...(token === undefined ? {} : { tokens: new Map(names.map((name) => [name, token])) }),
    ...(leftMs === undefined ? {} : { leftMs }),
    ...(waitDeadlineMs === undefined ? {} : { waitDeadlineMs }),
  };
}

const waiting = (id: string, observedMs: number): Observation => ({ what: "waiting", id, observedMs });
const granted = (id: string, token: number): Observation => ({ what: "granted", id, token, observedMs: 0 });

function violations(
  requests: QueuedRequest[],
  observations: Observation[],
  faultIntervals: { fromMs: number; toMs: number }[] = [],
): string[] {
  return checkQueues({ requests, observations, faultIntervals }, NOW_MS);
}

Deno.test("checkQueues reports overtaking, except by concurrent, compatible or unrelated requests", () => {
  const first = queued("first", [1, 20, 21], { token: 9 });
  const check = (later: QueuedRequest) => violations([first, later], [waiting("first", 5)]);
  match(check(queued("later", [6, 8, 10], { token: 7 }))[0] ?? "", /later .* passed request first/);
  deepEqual(check(queued("later", [6, 30, 31], { token: 12 })), []);
  // Sent before the first request was seen waiting, so their order is unknown.
  deepEqual(check(queued("later", [4, 8, 10], { token: 7 })), []);
  deepEqual(check(queued("later", [6, 8, 10], { token: 7, mode: "NL" })), []);
  deepEqual(check(queued("later", [6, 8, 10], { token: 7, names: ["b"] })), []);
});

Deno.test("checkQueues reports overtaking a waiter that later gave up or is still waiting", () => {
  const later = queued("later", [6, 8, 10], { token: 7 });
  const check = (first: QueuedRequest) => violations([first, later], [waiting("first", 5)]);
  match(check(queued("first", [1, 20], { leftMs: 19 }))[0] ?? "", /passed/);
  deepEqual(check(queued("first", [1, 9], { leftMs: 7 })), []);
  match(check(queued("first", [1, Infinity]))[0] ?? "", /passed/);
  // The request failed at an unknown time.
  deepEqual(check(queued("first", [1, 20])), []);
});

Deno.test("checkQueues allows overtaking a waiter whose timeout elapsed before its response", () => {
  const check = (waitDeadlineMs: number, respondedMs: number) =>
    violations(
      [
        queued("first", [1, respondedMs], { token: 9, waitDeadlineMs }),
        queued("later", [6, 8, 10], { token: 7 }),
      ],
      [waiting("first", 5)],
    );
  deepEqual(check(7, 20), []);
  match(check(8, 20)[0] ?? "", /passed/);
  // The response arrived before the timeout, so the request never left the queue.
  match(check(7, 7)[0] ?? "", /passed/);
});

Deno.test("checkQueues reports a grant to a request that was already rejected", () => {
  const gone = queued("gone", [1, 5], { leftMs: 4 });
  const witness = queued("witness", [6, 7, 8], { token: 10 });
  const check = (token: number, faultIntervals: { fromMs: number; toMs: number }[] = []) =>
    violations([gone, witness], [granted("gone", token)], faultIntervals);
  match(check(11)[0] ?? "", /gone .* was granted token 11 after that/);
  deepEqual(check(9), [], "a grant before the rejection is allowed");
  deepEqual(check(11, [{ fromMs: 0, toMs: 2 }]), []);
  match(check(11, [{ fromMs: 6, toMs: 9 }])[0] ?? "", /granted/);
});

Deno.test("checkQueues reports a lost wake-up", () => {
  const holder = queued("holder", [1, 2, 50], { token: 5 });
  const check = (respondedMs: number, faultIntervals: { fromMs: number; toMs: number }[] = []) =>
    violations(
      [holder, queued("waiter", [3, respondedMs], respondedMs === Infinity ? {} : { token: 6 })],
      [waiting("waiter", 4)],
      faultIntervals,
    );
  deepEqual(check(10_000), []);
  match(check(10_051)[0] ?? "", /waiter .* was forgotten from 50/);
  match(check(Infinity)[0] ?? "", /was forgotten/);
  deepEqual(check(10_051, [{ fromMs: 40, toMs: 60 }]), [], "time during a fault does not count");
  deepEqual(
    violations([queued("waiter", [3, Infinity])], []),
    [],
    "the request was never observed in the queue",
  );
});

Deno.test("checkQueues allows waiting for earlier requests only", () => {
  const waiter = queued("waiter", [3, 20_000, 20_001], { token: 6 });
  deepEqual(violations([queued("before", [1, 2, 19_000], { token: 5 }), waiter], [waiting("waiter", 4)]), []);
  match(
    violations([queued("after", [5, 30_000, 40_000], { token: 7 }), waiter], [waiting("waiter", 4)])[0] ?? "",
    /was forgotten/,
  );
});
