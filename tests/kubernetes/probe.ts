/**
 * An application with default options, which runs in a pod. It holds a lock, leads, and keeps connecting new
 * clients. Each line of its output is a {@link ProbeEvent}.
 *
 * @module
 */
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { createClient } from "../../client/mod.ts";

export type ProbeEvent =
  /** A new client has taken a lock. */
  | { readonly event: "round"; readonly ms: number; readonly token: number }
  /** A promise was broken. */
  | { readonly event: "fault"; readonly message: string };

const ROUND_MS = 2_000;

const report = (event: ProbeEvent) => console.log(JSON.stringify(event));
const reportFault = (error: unknown) =>
  report({ event: "fault", message: `${new Date().toISOString()} ${error}` });

Deno.addSignalListener("SIGTERM", () => void client.close().then(() => Deno.exit()));
const client = createClient();
const held = await client.acquire("probe/held");
held.signal.addEventListener("abort", () => reportFault(held.signal.reason));
client.lead("probe/leader", {}, async ({ signal }) => {
  await once(signal, "abort");
  reportFault(signal.reason);
}).catch(reportFault);

for (let lastToken = 0;; await sleep(ROUND_MS)) {
  const startMs = performance.now();
  try {
    await using rival = createClient();
    const token = await rival.request("probe/round", (lock) => lock.token);
    report({ event: "round", ms: Math.round(performance.now() - startMs), token });
    if (token <= lastToken) reportFault(`Token ${token} came after ${lastToken}.`);
    lastToken = token;
    // A failover may fail this request, which does not wait for one.
    const stolen = await rival.tryAcquire("probe/held").catch(() => null);
    if (stolen) reportFault("The held lock was granted again.");
  } catch (error) {
    reportFault(error);
  }
}
