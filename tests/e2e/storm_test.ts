// Stress test: a fixed number of random requests with disconnects and daemon kills, checked against the
// invariants.
import { deepEqual, ok } from "node:assert/strict";
import { connect } from "../../client/mod.ts";
import { startDaemonProcess, temporaryDirectory } from "../support/daemon.ts";
import { eventually, within } from "../support/eventually.ts";
import { checkHistory, type History } from "../support/history.ts";
import { lockedFiles } from "../support/kernel_locks.ts";
import { randomFrom } from "../support/random.ts";
import { StormClient, StormDaemons } from "../support/storm.ts";

const CLIENTS = 24;
const REQUESTS_EACH = 300;
const KILLS = 10;
const TIMEOUT_MS = 60_000;

/** Kills daemons in turn, spread evenly over the requests. */
async function kill(daemons: StormDaemons, history: History): Promise<void> {
  for (let count = 1; count <= KILLS; count++) {
    const due = count * CLIENTS * REQUESTS_EACH / (KILLS + 1);
    await eventually(`${due} requests`, () => history.requests.length >= due, TIMEOUT_MS);
    await daemons.replace(count % 2);
  }
}

/** Checks that every name is free by acquiring it at each daemon in turn. */
async function assertAllFree(daemons: StormDaemons, history: History): Promise<void> {
  const names = new Set(history.holds.map(({ name }) => name));
  for (const { daemon } of daemons.running) {
    await using client = await connect(daemon.url);
    await eventually("the daemon lists no locks", async () => {
      return (await Array.fromAsync(client.list())).length === 0;
    });
    for (const name of names) {
      // A leftover wait note may still make this daemon yield to another.
      const lock = await eventually(`${name} is free`, () => client.tryAcquire(name));
      await lock.release();
    }
  }
}

Deno.test("[I-1] [I-2] [P-22] [P-24] random requests, disconnects and kills cause no conflicting grants or lost requests", async () => {
  const seed = Number(Deno.env.get("STORM_SEED") ?? crypto.getRandomValues(new Uint32Array(1))[0]);
  console.log(`storm with seed ${seed} (STORM_SEED=${seed} repeats its choices, not its timing)`);
  using directory = temporaryDirectory();
  await using daemons = new StormDaemons(() => startDaemonProcess(directory.path));
  await daemons.start();
  await daemons.start();
  const history: History = { holds: [], requests: [] };
  {
    await using clients = new AsyncDisposableStack();
    const stormClients = Array.from({ length: CLIENTS }, (_, index) => {
      return clients.use(new StormClient(daemons, { random: randomFrom(seed + index), history }));
    });
    const workloads = stormClients.map((client) => client.play(REQUESTS_EACH));
    await within("the workloads finish", Promise.all([...workloads, kill(daemons, history)]), TIMEOUT_MS);
  }
  deepEqual(checkHistory(history), []);
  console.log(
    `${history.requests.length} requests, ${history.holds.length} locks, ${daemons.killed} daemons killed`,
  );
  ok(history.holds.length > history.requests.length / 4, "enough locks were granted for a meaningful check");
  ok(history.holds.some(({ lost }) => lost), "the faults caused at least one loss");

  await assertAllFree(daemons, history);
  deepEqual(lockedFiles(directory.path), []);
  const { daemon } = daemons.running[0]!;
  await using client = await connect(daemon.url);
  await using _lock = await client.acquire("seen");
  deepEqual(lockedFiles(directory.path), ["seen.lck"]);
});
