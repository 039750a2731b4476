/**
 * Simulates an incident with real processes: a convoy behind a slow holder, a killed holder, a break, and a
 * crash of the server, among routine work. It takes about 25 steps.
 *
 * To investigate one by hand, run `deno run -A tests/support/faults/incident.ts`.
 *
 * @module
 */
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { type Client, connect, LockBusyError } from "../../../mod.ts";
import { type DaemonProcess, startDaemonProcess, temporaryDirectory } from "../daemon/daemon.ts";
import { freePorts } from "../ports.ts";

const LIBRARY = new URL("../../../client/mod.ts", import.meta.url);

export interface Incident extends AsyncDisposable {
  /** The daemon after its restart. */
  readonly daemon: DaemonProcess;
  /** A Unix time in milliseconds at which the convoy was waiting. */
  readonly convoyMs: number;
  readonly brokenToken: number;
}

interface Scenario {
  readonly url: string;
  client(name: string, host: string): Promise<Client>;
  pause(steps: number): Promise<void>;
}

export async function simulateIncident(stepMs: number): Promise<Incident> {
  await using stack = new AsyncDisposableStack();
  const { path } = stack.use(temporaryDirectory());
  const flags = [`--address=127.0.0.1:${freePorts(1)[0]}`, "--server-name=locks1"];
  const first = stack.use(await startDaemonProcess({ directory: path, flags }));
  await using clients = new AsyncDisposableStack();
  const scenario: Scenario = {
    url: first.url,
    client: async (name, host) => clients.use(await connect(first.url, { name, host, grace: "1m" })),
    pause: (steps) => sleep(steps * stepMs),
  };
  const routine = routineWork(scenario);
  const convoyMs = await convoy(scenario);
  await killHolder(scenario);
  const brokenToken = await breakHolder(scenario);
  await routine;
  const reports = await scenario.client("reports", "app1");
  const survivor = await reports.acquire("ledger/eu", { reason: "daily totals" });
  await scenario.pause(1);
  await reports.history();
  await first[Symbol.asyncDispose]();
  await scenario.pause(1);
  const daemon = stack.use(await startDaemonProcess({ directory: path, flags }));
  await scenario.pause(2);
  await survivor.release();
  const started = stack.move();
  return { daemon, convoyMs, brokenToken, [Symbol.asyncDispose]: () => started.disposeAsync() };
}

async function routineWork({ client, pause }: Scenario): Promise<void> {
  const shop = await client("shop", "shop-7d9f8b6c5d-x2x9k");
  for (let order = 4_100; order < 4_220; order++) {
    await shop.request(`order/${order}`, () => pause(0.02));
    await pause(0.12);
  }
}

async function convoy({ client, pause }: Scenario): Promise<number> {
  const slow = await (await client("export", "batch1")).acquire("ledger/eu", { reason: "year-end export" });
  const waits = [];
  for (const host of ["app1", "app2", "app3"]) {
    await pause(1);
    waits.push((await client("billing", host)).request("ledger/eu", { reason: "post" }, () => pause(1)));
  }
  await pause(1);
  const convoyMs = Date.now();
  await (await client("refunds", "app4")).acquire("ledger/eu", { wait: "1.5s" }).catch((error) => {
    if (!(error instanceof LockBusyError)) throw error;
  });
  await pause(1.5);
  await slow.release();
  await Promise.all(waits);
  return convoyMs;
}

async function killHolder({ url, client, pause }: Scenario): Promise<void> {
  const program = `
    import { connect } from "${LIBRARY}";
    const client = await connect("${url}", { name: "import", host: "batch2", grace: "2s" });
    await client.acquire("ledger/eu", { reason: "bank statements" });
    Deno.kill(Deno.pid, "SIGKILL");`;
  const cwd = fileURLToPath(new URL(".", LIBRARY));
  await new Deno.Command(Deno.execPath(), { args: ["eval", program], cwd }).output();
  await (await client("billing", "app1")).request("ledger/eu", { reason: "post" }, () => pause(1));
}

async function breakHolder({ client, pause }: Scenario): Promise<number> {
  const { token } = await (await client("reconcile", "batch1")).acquire("ledger/eu", {
    reason: "matching payments",
  });
  await pause(1);
  const wait = (await client("billing", "app2")).request("ledger/eu", { reason: "post" }, () => pause(1));
  await pause(3);
  await (await client("anna", "laptop")).break("ledger/eu", { token, reason: "hangs, ticket 812" });
  await wait;
  return token;
}

if (import.meta.main) {
  await using incident = await simulateIncident(1_000);
  const { daemon, convoyMs, brokenToken } = incident;
  console.log(
    `Requests were slow at ${new Date(convoyMs).toISOString()}, and token ${brokenToken} was rejected.`,
  );
  console.log(`Investigate at ${daemon.url} or http://127.0.0.1:${daemon.httpPort}/. Press Ctrl-C to stop.`);
  await new Promise<void>((resolve) => Deno.addSignalListener("SIGINT", resolve));
}
