// The ledger reports overlapping holds and falling tokens, and tolerates messages that arrive late.
import { deepEqual, match } from "node:assert/strict";
import { RealWorld } from "../world.ts";
import { Ledger, type Mode } from "./ledger.ts";

function setUp() {
  const world = new RealWorld(0);
  const ledger = new Ledger(world);
  const request = (id: string, mode: Mode = "exclusive") => ledger.expectGrant({ id, name: "a", mode });
  return { ledger, request, violations: world.violations };
}

Deno.test("the ledger reports a holder that confirms its lock after a conflicting grant", async () => {
  const { ledger, request, violations } = setUp();
  const reader = request("reader", "shared")(1);
  request("second reader", "shared")(2);
  await ledger.confirm(reader, () => true);
  deepEqual(violations, []);
  request("writer")(3);
  await ledger.confirm(reader, () => true);
  match(violations.join(), /reader still holds a with token 1 after writer got 3/);
});

Deno.test("the ledger reports a token that falls or repeats", () => {
  const { request, violations } = setUp();
  const grantConcurrent = request("concurrent");
  request("first")(5);
  request("later")(4);
  grantConcurrent(5);
  deepEqual(violations, [
    "[I-2] later got token 4 for a after first got 5",
    "[I-2] concurrent got token 5 for a after first got 5",
  ]);
});

Deno.test("the ledger reports a job that succeeds twice in a period", () => {
  const { ledger, violations } = setUp();
  ledger.jobSucceeded("first", "job", 2030);
  ledger.jobSucceeded("second", "job", 2031);
  ledger.jobSucceeded("third", "job", 2031);
  deepEqual(violations, ["[P-101] third and second have both run job in 2031"]);
});

Deno.test("the ledger tolerates a grant or a confirmation that arrives after the next grant", async () => {
  const { ledger, request, violations } = setUp();
  const grantLate = request("late");
  const prompt = request("prompt")(2);
  await ledger.confirm(grantLate(1), () => false);
  await ledger.confirm(prompt, () => {
    request("next")(3);
    return true;
  });
  deepEqual(violations, []);
});

Deno.test("[I-27] the ledger counts the holders that confirm their slots after a later grant", async () => {
  const violations: string[] = [];
  const ledger = new Ledger({ log() {}, check: (condition, text) => condition || violations.push(text) });
  ledger.limits = { highestAt: (token) => token < 4 ? Infinity : 0 };
  const grant = (token: number, slots: number) =>
    ledger.expectGrant({ id: `r${token}`, name: "pool", mode: "exclusive", slots })(token);
  const [first, second] = [grant(1, 3), grant(2, 3)];
  grant(3, 2);
  await ledger.confirm(first, () => true);
  await ledger.confirm(second, () => false);
  deepEqual(violations, []);
  await ledger.confirm(second, () => true);
  grant(4, 3);
  deepEqual(violations, [
    "[I-27] r3 was granted with room for 2, to make r3,r1,r2",
    "[I-27] r4 was granted with room for 0, to make r4",
  ]);
});
