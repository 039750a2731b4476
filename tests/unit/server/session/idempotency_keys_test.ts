import { deepEqual, equal } from "node:assert/strict";
import { IdempotencyKeys, RETENTION_MS } from "../../../../server/session/leases/idempotency_keys.ts";

Deno.test("[H-9] IdempotencyKeys finds active and recently ended keys", () => {
  const keys = new IdempotencyKeys({ endedMax: 10 });
  equal(keys.find("k", 0), undefined);
  keys.begin("k", "params", { id: "lock" });
  deepEqual(keys.find("k", 0), { fingerprint: "params", active: { id: "lock" } });
  deepEqual(keys.find("k", 10 * RETENTION_MS), { fingerprint: "params", active: { id: "lock" } });
  keys.end("k", { account: "a", now: 100 });
  deepEqual(keys.find("k", 99 + RETENTION_MS), { fingerprint: "params", active: undefined });
  equal(keys.find("k", 100 + RETENTION_MS), undefined);
  equal(keys.size, 0);
});

Deno.test("[H-9] IdempotencyKeys evicts the oldest ended keys, and never active ones", () => {
  for (const endedMax of [0, 1, 3]) {
    const keys = new IdempotencyKeys({ endedMax });
    // Keys 0 to 4 end in order, and keys 5 to 9 stay active.
    for (let key = 0; key < 10; key++) keys.begin(`${key}`, "params", { id: `${key}` });
    for (let key = 0; key < 5; key++) keys.end(`${key}`, { account: "a", now: key });
    const known = Array.from({ length: 10 }, (_, key) => key).filter((key) => keys.find(`${key}`, 5));
    deepEqual(known, [...[0, 1, 2, 3, 4].slice(5 - endedMax), 5, 6, 7, 8, 9]);
    equal(keys.size, endedMax + 5);
  }
});

Deno.test("[H-9] [I-11] IdempotencyKeys does not let one client evict another's only key", () => {
  const keys = new IdempotencyKeys({ endedMax: 10 });
  const end = (key: string, account: string) => {
    keys.begin(key, "params", { id: "lock" });
    keys.end(key, { account, now: 0 });
  };
  end("polite", "ana");
  for (let key = 0; key < 100; key++) end(`${key}`, "eve");
  equal(keys.size, 10);
  deepEqual(["polite", "90", "91", "99"].filter((key) => keys.find(key, 0)), ["polite", "91", "99"]);
});
