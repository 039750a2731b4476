/**
 * A client cannot know whether an unresponsive daemon is still the active one.
 *
 * @module
 */
import { equal, ok } from "node:assert/strict";
import { connect, LockLostError } from "../../../../client/mod.ts";
import { startDaemonProcess } from "../../../support/daemon/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { within } from "../../../support/eventually.ts";

const VALIDITY_MS = 3_000;

Deno.test({
  name:
    "[P-18] [I-1] [I-12] when its daemon stalls, a client without a grace period reports its locks lost before the next grant",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start({ members: 1 });
    // Disable heartbeats, so that only the validity period can reveal the loss.
    const flags = ["--etcd", cluster.urls, "--cluster-validity", `${VALIDITY_MS}ms`, "--heartbeat", "0ms"];
    await using one = await startDaemonProcess({ flags });
    await using two = await startDaemonProcess({ flags });
    await using holder = await connect(one.url, { grace: 0, name: "bound", reconnect: false });
    await using other = await connect(two.url, { name: "other", reconnect: false });
    const held = await holder.acquire("x");
    await new Promise((resolve) => setTimeout(resolve, 2 * VALIDITY_MS));
    ok(!held.signal.aborted, "the lock stays valid while the daemon responds");
    ok(held.remaining() <= VALIDITY_MS, `${held.remaining()}`);
    const lost = new Promise<number>((resolve) =>
      held.signal.addEventListener("abort", () => resolve(performance.now()))
    );
    const next = other.acquire("x").then((lock) => ({ lock, ms: performance.now() }));
    const fromMs = performance.now();
    one.kill("SIGSTOP");
    const { lock, ms } = await within("the waiter gets the lock", next, 10 * VALIDITY_MS);
    const lostMs = await within("the holder reports the loss", lost, VALIDITY_MS);
    ok(ms > lostMs, `the next grant came ${lostMs - ms} ms before the holder reported the loss`);
    ok(lock.token > held.token);
    equal((held.signal.reason as LockLostError).reason, "store");
    console.log(
      `daemon stalled: lost after ${Math.round(lostMs - fromMs)} ms, next holder after ${
        Math.round(ms - fromMs)
      } ms`,
    );
  },
});
