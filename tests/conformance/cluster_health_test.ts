import { deepEqual, equal, rejects } from "node:assert/strict";
import { connect } from "../../client/mod.ts";
import { startOnEtcd } from "../support/daemon/daemon.ts";
import { eventually } from "../support/eventually.ts";
import { FakeEtcd } from "../support/etcd/fake_etcd.ts";
import { startWebhook } from "../support/daemon/webhook.ts";

Deno.test("[P-144] [P-145] a missing server is remembered across a failover, and announced until it is removed", async () => {
  await using webhook = startWebhook();
  const etcd = new FakeEtcd();
  const start = (name: string) =>
    startOnEtcd({ etcd, healthIntervalMs: 200, flags: ["--server-name", name, "--notify-url", webhook.url] });
  await using first = await start("a");
  await using second = await start("b");
  await using client = await connect(second.url);
  const { administrator } = client;
  const roles = async () => (await administrator.health()).servers.map(({ name, role }) => `${name} ${role}`);
  deepEqual(await roles(), ["a active", "b standby"]);
  equal(await administrator.removeServer("b"), false);
  await rejects(administrator.addServer("c"), { code: "UNSUPPORTED" });

  await first.daemon.stop();
  await webhook.received(1);
  deepEqual(await eventually("the client has reconnected", () => roles().catch(() => undefined)), [
    "a down",
    "b active",
  ]);
  equal(await administrator.removeServer("a"), true);
  deepEqual(await roles(), ["b active"]);
  deepEqual((await webhook.received(2)).map(({ event, text }) => [event, text]), [
    ["health.alert", "distrilock needs attention. Server a is down."],
    ["health.recovered", "distrilock is healthy again."],
  ]);
});
