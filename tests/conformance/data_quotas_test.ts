// The quotas that bound the journal.
import { equal, match, rejects } from "node:assert/strict";
import { type Client, connect } from "../../client/mod.ts";
import { scrape, startDaemon, temporaryDirectory } from "../support/daemon/daemon.ts";

/** One account can use three quarters: six values, or six locks, of about 1 KB. */
const LIMIT = ["--data-bytes-max", "9000"];
const LONG = "x".repeat(1_000);

function setValue(client: Client, name: string, value: string): Promise<void> {
  return client.request(name, (lock) => lock.setValue(value));
}

async function fillValues(client: Client): Promise<void> {
  for (let index = 0; index < 6; index++) await setValue(client, `doc/${index}`, LONG);
}

Deno.test("[P-146] [I-11] values have a quota, which a deletion frees", async () => {
  await using daemon = await startDaemon({ flags: LIMIT });
  await using client = await connect(daemon.url);
  await fillValues(client);

  await rejects(setValue(client, "more", LONG), { code: "LIMIT", message: /--data-bytes-max/ });
  await setValue(client, "doc/0", "y".repeat(1_000));
  await setValue(client, "doc/1", "");
  await setValue(client, "more", LONG);
});

Deno.test("[P-146] a refused value is counted in the metrics", async () => {
  await using daemon = await startDaemon({ requires: "one server", flags: ["--data-bytes-max", "0"] });
  await using client = await connect(daemon.url);

  await rejects(setValue(client, "doc", LONG), { code: "LIMIT" });

  equal((await scrape(daemon.httpPort)).get('distrilock_limit_refusals_total{limit="values"}'), 1);
});

Deno.test("[P-146] [I-23] values still count against their account after a restart", async () => {
  using directory = temporaryDirectory();
  {
    await using before = await startDaemon({ directory: directory.path, flags: LIMIT });
    await using client = await connect(before.url);
    await fillValues(client);
  }
  await using after = await startDaemon({ directory: directory.path, flags: LIMIT });
  await using client = await connect(after.url);

  await rejects(setValue(client, "more", LONG), {
    code: "LIMIT",
    message: /127.0.0.1 has reached its quota/,
  });
});

Deno.test("[P-146] [I-11] long names and metadata have a quota, which ordinary locks do not need", async () => {
  await using daemon = await startDaemon({ flags: LIMIT });
  await using client = await connect(daemon.url);
  const first = await client.acquire(`0${LONG}`);
  for (let index = 1; index < 7; index++) await client.acquire(`${index}${LONG}`);

  const refusal = await client.acquire(`7${LONG}`).catch((error) => error);
  equal(refusal.code, "LIMIT");
  match(refusal.message, /--data-bytes-max/);
  await rejects(client.acquire("pool", { slots: 100, take: 100 }), { code: "LIMIT" });
  for (let index = 0; index < 100; index++) await client.acquire(`invoice/${index}`, { reason: "rebill" });
  await first.release();
  await rejects(client.acquire(["漢".repeat(300), "字".repeat(100)]), { code: "LIMIT" });
  await client.acquire(`7${LONG}`);
});
