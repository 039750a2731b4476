// Listings and backups of more names than fit in one page, while the table changes.
import { deepEqual, equal } from "node:assert/strict";
import { connect } from "../../client/mod.ts";
import { startDaemon } from "../support/daemon/daemon.ts";

function namesUpTo(count: number): string[] {
  return Array.from({ length: count }, (_, index) => `held/${index}`);
}

Deno.test("a listing has the names that were locked since the previous one, and not the released ones", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  const list = () => Array.fromAsync(client.list(), ({ name }) => name);
  const names = namesUpTo(1_500);
  const [first] = await Promise.all(names.map((name) => client.acquire(name)));
  deepEqual(await list(), names.toSorted());
  await first!.release();
  await client.acquire("held/5-later");
  await client.acquire("pool", { slots: 3, take: 2 });
  deepEqual(await list(), [...names.slice(1), "held/5-later", "pool"].sort());
});

Deno.test("a list of sessions has those that were opened since the previous one", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  const count = async () => (await Array.fromAsync(client.administrator.sessions())).length;
  await Promise.all(namesUpTo(20).map((name) => client.lease(name, { ttl: "1m" })));
  const before = await count();
  await client.lease("later", { ttl: "1m" });
  equal(await count(), before + 1);
});

Deno.test("[P-141] a backup has every held name", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  await Promise.all(namesUpTo(4_500).map((name) => client.acquire(name)));
  equal((await client.administrator.backup()).heldCount, 4_500);
});
