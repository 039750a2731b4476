import { equal } from "node:assert/strict";
import { NO_ETCD } from "../support/etcd/etcd_cluster.ts";
import { CLIENTS } from "./clients.ts";
import type { Driver } from "./driver.ts";
import { TYPESCRIPT } from "./drivers/typescript.ts";
import { FencedCounter } from "./fenced_counter.ts";
import { Stage } from "./stage.ts";

/** Each program makes at least this many increments before the failover, and as many after it. */
const INCREMENTS = 100;

const ignore = NO_ETCD !== undefined || !CLIENTS.every((client) => client.isInstalled());
if (ignore) console.warn("skipped: the counter test requires etcd and the toolchains of all clients");

Deno.test(
  "[I-1] [I-2] programs in all languages increment one counter through a failover",
  { ignore },
  async () => {
    await using counter = new FencedCounter();
    await using stages = new AsyncDisposableStack();
    const { active, standby } = await stages.use(new Stage(TYPESCRIPT)).cluster();
    const drivers: Driver[] = [];
    for (const client of CLIENTS) drivers.push(await stages.use(new Stage(client)).driver([active, standby]));

    let confirmed = 0;
    let readyForFailover = 0;
    async function increment(driver: Driver, times: number): Promise<void> {
      for (let done = 0; done < times; done++) {
        await driver.send("increment", { name: "counter", url: counter.url }).succeeds();
        confirmed++;
      }
    }
    await Promise.all(drivers.map(async (driver) => {
      await increment(driver, INCREMENTS);
      // The slowest program triggers the crash, while the others hold or await the lock.
      readyForFailover++;
      if (readyForFailover === drivers.length) active.kill("SIGKILL");
      while (readyForFailover < drivers.length) await increment(driver, 1);
      await increment(driver, INCREMENTS);
    }));
    equal(counter.value, confirmed);
  },
);
