// Verifies that the history checker detects violations without false positives.
import { deepEqual, equal, match } from "node:assert/strict";
import type { Mode } from "../../../client/protocol/modes.ts";
import { checkHistory, type Hold, type Lifetime } from "../../support/model/history.ts";

const lifetime = (what: string, endedMs = Infinity): Lifetime => ({ what, endedMs });

function hold(
  [fromMs, toMs]: readonly [number, number],
  token: number,
  { mode = "EX" as Mode, name = "a", lives = [lifetime("daemon")], lost = false }: Partial<Hold> = {},
): Hold {
  return { name, mode, token, lives, fromMs, toMs, lost };
}

function violations(...holds: Hold[]): string[] {
  return checkHistory({ holds, requests: [] });
}

Deno.test("checkHistory accepts sequential holds recorded in any order", () => {
  deepEqual(violations(hold([4, 6], 2), hold([1, 4], 1), hold([0, 9], 1, { name: "b" })), []);
});

Deno.test("checkHistory reports overlapping holds only if their modes conflict", () => {
  match(violations(hold([1, 4], 1), hold([3.9, 6], 2))[0] ?? "", /overlaps/);
  match(violations(hold([1, 9], 1, { mode: "PR" }), hold([3, 4], 2, { mode: "CW" }))[0] ?? "", /overlaps/);
  deepEqual(violations(hold([1, 9], 1, { mode: "PR" }), hold([3, 4], 1, { mode: "CR" })), []);
});

Deno.test("checkHistory reports an overlap between non-adjacent holds", () => {
  const reader = { mode: "CR" as Mode };
  equal(
    violations(hold([1, 9], 1, { mode: "PR" }), hold([2, 3], 1, reader), hold([4, 5], 2, { mode: "PW" }))
      .length,
    1,
  );
});

Deno.test("checkHistory requires a higher token for a conflicting grant", () => {
  match(violations(hold([1, 2], 5), hold([3, 4], 5))[0] ?? "", /no greater token/);
  match(violations(hold([1, 2], 5, { mode: "PR" }), hold([3, 4], 4))[0] ?? "", /no greater token/);
  deepEqual(violations(hold([1, 2], 5, { mode: "PR" }), hold([3, 4], 5, { mode: "PR" })), []);
});

Deno.test("checkHistory ends a hold when its daemon or connection dies", () => {
  const killed = { lives: [lifetime("daemon", 3), lifetime("connection")], lost: true };
  deepEqual(violations(hold([1, 9], 1, killed), hold([3.1, 5], 2)), []);
  match(violations(hold([1, 9], 1, killed), hold([2.9, 5], 2))[0] ?? "", /overlaps/);
});

Deno.test("checkHistory accepts a late grant from a dead daemon if the loss is reported", () => {
  const dead = { lives: [lifetime("daemon", 3)] };
  deepEqual(violations(hold([4, 5], 1, { ...dead, lost: true }), hold([3.5, 6], 2)), []);
  match(violations(hold([4, 5], 1, dead))[0] ?? "", /not lost/);
});

Deno.test("checkHistory reports unexplained losses and unfinished holds", () => {
  match(violations(hold([1, 2], 1, { lost: true }))[0] ?? "", /no reason/);
  match(violations(hold([1, Infinity], 1))[0] ?? "", /no end/);
});

Deno.test("checkHistory requires exactly one outcome per request", () => {
  const requests = [0, 1, 2].map((outcomes) => ({ what: `request ${outcomes}`, outcomes }));
  deepEqual(checkHistory({ holds: [], requests }), ["request 0 has 0 outcomes", "request 2 has 2 outcomes"]);
});
