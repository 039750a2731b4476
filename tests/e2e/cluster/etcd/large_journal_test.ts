// A takeover of as much data as the default limits admit from one account, with 5 ms to etcd.
import { equal, ok } from "node:assert/strict";
import { connect as connectTcp, createServer } from "node:net";
import { type Client, connect, LockError } from "../../../../client/mod.ts";
import { startDaemonProcess } from "../../../support/daemon/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { eventually } from "../../../support/eventually.ts";
import { freePorts } from "../../../support/ports.ts";
import { RestPeer } from "../../../support/daemon/rest_peer.ts";

const LATENCY_MS = 5;
const BATCH = 500;
const TAKEOVER_MS_MAX = 60_000;

/** Forwards `port` to `targetPort`, and delays the responses. */
function delayedProxy(port: number, targetPort: number): AsyncDisposable {
  const server = createServer({ noDelay: true }, (near) => {
    const far = connectTcp({ host: "127.0.0.1", port: targetPort, noDelay: true });
    near.on("error", () => {}).on("close", () => far.destroy()).pipe(far);
    far.on("error", () => {}).on("data", (bytes) => setTimeout(() => near.write(bytes), LATENCY_MS));
  }).listen(port, "127.0.0.1");
  return {
    [Symbol.asyncDispose]: () => new Promise((resolve) => server.close(() => setTimeout(resolve, 50))),
  };
}

/** Stores random values of 1 KB until the server refuses one. Returns how many it has certainly accepted. */
async function fillValues(client: Client): Promise<number> {
  const store = (index: number) =>
    client.request(
      `doc/${index}`,
      (lock) => lock.setValue(crypto.getRandomValues(new Uint8Array(750)).toBase64()),
    );
  for (let count = 0; count < 100_000; count += BATCH) {
    const results = await Promise.allSettled(
      Array.from({ length: BATCH }, (_, index) => store(count + index)),
    );
    const refusal = results.find((result) => result.status === "rejected");
    if (!refusal) continue;
    equal((refusal.reason as LockError).code, "LIMIT");
    return count;
  }
  throw new Error("Values have no quota.");
}

Deno.test({
  name: "[I-23] [P-146] the next daemon restores all values that the default quota admits, with 5 ms to etcd",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start({ members: 1 });
    const [port = 0] = await freePorts(1);
    await using _proxy = delayedProxy(port, Number(new URL(cluster.urls).port));
    const flags = ["--etcd", `http://127.0.0.1:${port}`];
    await using old = await startDaemonProcess({ flags });
    await using next = await startDaemonProcess({ flags });
    const rest = new RestPeer(next);
    await using writer = await connect(old.url, { grace: "2m" });
    const count = await fillValues(writer);
    await writer.close();
    ok(count >= 60_000, `${count} values`);

    old.kill("SIGKILL");
    const isServing = async () =>
      (await rest.request("GET /v1/who?name=doc/0").catch(() => undefined))?.status === 200;
    await eventually("the next daemon serves", isServing, TAKEOVER_MS_MAX);

    const { value } = await rest.acquire({ name: `doc/${count - 1}` });
    equal(value.text.length, 1_000);
  },
});
