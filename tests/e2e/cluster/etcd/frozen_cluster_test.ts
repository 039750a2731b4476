// Stops every process of a cluster at once, as a paused hypervisor does.
import { ok } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../../../client/mod.ts";
import { startDaemonProcess } from "../../../support/daemon/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";

const FREEZE_MS = 10_000;

Deno.test("[I-6] [P-17] with default options, no holder loses its lock while the whole cluster is frozen", {
  ignore: NO_ETCD !== undefined,
}, async () => {
  await using stack = new AsyncDisposableStack();
  const etcd = stack.use(await EtcdCluster.start({ members: 3 }));
  const start = async () => stack.use(await startDaemonProcess({ flags: ["--etcd", etcd.urls] }));
  const daemons = [await start(), await start(), await start()];
  const addresses = daemons.map(({ url }) => url);
  const locks = await Promise.all(addresses.map(async (first) => {
    const client = stack.use(await connect([first, ...addresses.filter((other) => other !== first)]));
    return await client.acquire(`held at ${first}`);
  }));
  const signalAll = (signal: "SIGSTOP" | "SIGCONT") => {
    for (const member of etcd.members) member.signal(signal);
    for (const daemon of daemons) daemon.kill(signal);
  };

  signalAll("SIGSTOP");
  await sleep(FREEZE_MS);
  signalAll("SIGCONT");

  for (const lock of locks) ok(await lock.verify(), String(lock.signal.reason));
});
