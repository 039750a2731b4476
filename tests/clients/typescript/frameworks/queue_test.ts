// Queues and pools run one task in the async context of another, which must not make its request nested.
import { deepEqual } from "node:assert/strict";
import { startDaemon } from "../../../support/daemon/daemon.ts";
import { createApplication } from "./project.ts";

/** Two deposits into one account. The first logs through a queue, which then runs the second. */
const DEPOSITS = `
  import { createClient } from "@distrilock/client";
  import PQueue from "p-queue";

  const client = createClient();
  const queue = new PQueue({ concurrency: 1 });
  let balance = 0;

  function deposit(amount, beforeWrite = () => {}) {
    return client.request("account/1", async () => {
      const before = balance;
      await beforeWrite();
      balance = before + amount;
    });
  }

  let onLogging, onQueued, isSecondDone = false;
  const isLogging = new Promise((resolve) => onLogging = resolve);
  const isQueued = new Promise((resolve) => onQueued = resolve);
  const first = deposit(100, async () => {
    void queue.add(() => isQueued);
    onLogging();
    while (!isSecondDone && (await client.who("account/1")).waitingCount === 0);
  });
  await isLogging;
  const second = queue.add(() => deposit(10)).finally(() => isSecondDone = true);
  onQueued();

  const results = await Promise.allSettled([first, second]);
  console.log(JSON.stringify({ balance, results: results.map(({ status, reason }) => reason?.code ?? status) }));
  await client.close();`;

Deno.test("[I-24] a task that p-queue runs in the context of an unrelated body waits for its lock", async () => {
  await using daemon = await startDaemon();
  using app = await createApplication({ "main.js": DEPOSITS });

  const output = await app.run(["node", "main.js"], { DISTRILOCK_SERVER: daemon.url });

  deepEqual(JSON.parse(output), { balance: 110, results: ["fulfilled", "fulfilled"] });
});
