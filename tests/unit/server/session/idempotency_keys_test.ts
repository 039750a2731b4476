import { deepEqual, equal } from "node:assert/strict";
import { IdempotencyKeys, RETENTION_MS } from "../../../../server/session/idempotency_keys.ts";

Deno.test("[H-9] IdempotencyKeys finds active and recently ended keys", () => {
  const replays = new IdempotencyKeys({ endedMax: 10 });
  equal(replays.find("k", 0), undefined);
  replays.begin("k", "asked", { id: "lock" });
  deepEqual(replays.find("k", 0), { fingerprint: "asked", active: { id: "lock" } });
  deepEqual(replays.find("k", 10 * RETENTION_MS), { fingerprint: "asked", active: { id: "lock" } });
  replays.end("k", { account: "a", now: 100 });
  deepEqual(replays.find("k", 99 + RETENTION_MS), { fingerprint: "asked", active: undefined });
  equal(replays.find("k", 100 + RETENTION_MS), undefined);
  equal(replays.size, 0);
});

Deno.test("[H-9] IdempotencyKeys evicts the oldest ended keys, and never active ones", () => {
  for (const endedMax of [0, 1, 3]) {
    const replays = new IdempotencyKeys({ endedMax });
    for (let key = 0; key < 10; key++) replays.begin(`${key}`, "asked", { id: `${key}` });
    for (let key = 0; key < 5; key++) replays.end(`${key}`, { account: "a", now: key });
    const known = Array.from({ length: 10 }, (_, key) => key).filter((key) => replays.find(`${key}`, 5));
    deepEqual(known, [...[0, 1, 2, 3, 4].slice(5 - endedMax), 5, 6, 7, 8, 9]);
    equal(replays.size, endedMax + 5);
  }
});

Deno.test("[H-9] [I-11] IdempotencyKeys does not let one client evict another's only key", () => {
  const replays = new IdempotencyKeys({ endedMax: 10 });
  const end = (key: string, account: string) => {
    replays.begin(key, "asked", { id: "lock" });
    replays.end(key, { account, now: 0 });
  };
  end("polite", "ana");
  for (let key = 0; key < 100; key++) end(`${key}`, "eve");
  equal(replays.size, 10);
  deepEqual(["polite", "90", "91", "99"].filter((key) => replays.find(key, 0)), ["polite", "91", "99"]);
});
