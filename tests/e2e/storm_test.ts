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
    await eventually(`${due} requests`, () => history.asks.length >= due, TIMEOUT_MS);
    await daemons.replace(count % 2);
  }
}

/** Checks that every name is free by acquiring it at each daemon in turn. */
async function assertAllFree(daemons: StormDaemons, history: History): Promise<void> {
  const names = new Set(history.holds.map(({ name }) => name));
  for (const { daemon } of daemons.entries) {
    await using client = await connect(daemon.url);
    await eventually("the daemon has nothing left", async () => {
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
  console.log(`storm of seed ${seed} (STORM_SEED=${seed} repeats its choices, not its timing)`);
  using directory = temporaryDirectory();
  await using daemons = new StormDaemons(() => startDaemonProcess(directory.path));
  await daemons.start();
  await daemons.start();
  const history: History = { holds: [], asks: [] };
  {
    await using clients = new AsyncDisposableStack();
    const players = Array.from({ length: CLIENTS }, (_, index) => {
      return clients.use(new StormClient(daemons, { random: randomFrom(seed + index), history }));
    });
    const playing = players.map((player) => player.play(REQUESTS_EACH));
    await within("the end of the storm", Promise.all([...playing, kill(daemons, history)]), TIMEOUT_MS);
  }
  deepEqual(checkHistory(history), []);
  console.log(
    `${history.asks.length} requests, ${history.holds.length} locks, ${daemons.killed} daemons killed`,
  );
  ok(history.holds.length > history.asks.length / 4, "a storm in which little is granted shows little");
  ok(history.holds.some(({ lost }) => lost), "somebody lost a lock");

  await assertAllFree(daemons, history);
  deepEqual(lockedFiles(directory.path), []);
  const [{ daemon } = daemons.entries[0]!] = daemons.entries;
  await using client = await connect(daemon.url);
  await using _lock = await client.acquire("seen");
  deepEqual(lockedFiles(directory.path), ["seen.lck"]);
});
