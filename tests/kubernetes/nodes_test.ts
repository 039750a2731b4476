// Fails whole nodes, so it must run on its own. Only the cluster's owner knows how to do that, and supplies a
// program that takes "crash", "boot", "cut" or "heal", and the name of a node.
import { ok } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { Installation } from "./installation.ts";

const NODE_COMMAND = Deno.env.get("TEST_NODE_COMMAND");
/** Longer than the grace period, and than Kubernetes takes to notice. */
const OUTAGE_MS = 70_000;
/**
 * The guarantees allow a pause of 6 s. A new client may first try the dead pod, and a round also connects.
 */
const ROUND_MS_MAX = 15_000;

/** Returns the active server's node, once that is not the probe's. */
async function activeNode(installation: Installation): Promise<string> {
  const nodeOf = (pod: string) => installation.field(`pod/${pod}`, ".spec.nodeName");
  for (;;) {
    await installation.untilHealthy();
    const pod = await installation.activePod();
    if (await nodeOf(pod) !== await nodeOf("probe")) return await nodeOf(pod);
    await installation.must(`kubectl delete pod ${pod}`);
  }
}

for (const store of ["PostgreSQL", "managed etcd"] as const) {
  Deno.test(`with ${store}, losing the active server's node costs no lock`, {
    ignore: NODE_COMMAND === undefined,
  }, async (test) => {
    await using installation = new Installation();
    await installation.start();
    if (store === "PostgreSQL") await installation.createDatabase();
    await installation.install(store);
    await installation.startProbe();

    for (const [fail, recover] of [["crash", "boot"], ["cut", "heal"]]) {
      await test.step(fail!, async () => {
        const node = await activeNode(installation);
        const { length } = await installation.checkProbe();
        await installation.must(`${NODE_COMMAND} ${fail} ${node}`);
        try {
          await sleep(OUTAGE_MS);
          await installation.checkProbe();
        } finally {
          await installation.must(`${NODE_COMMAND} ${recover} ${node}`);
        }
        await installation.untilHealthy();
        const longestMs = Math.max(...(await installation.checkProbe()).slice(length).map(({ ms }) => ms));
        console.log(`The slowest new client took ${longestMs} ms to get a lock.`);
        ok(longestMs < ROUND_MS_MAX);
      });
    }
  });
}
