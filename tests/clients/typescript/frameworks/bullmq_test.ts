// Runs the lease guide's producer and worker on BullMQ and Redis.
import { deepEqual, equal, ok } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import { startDaemonProcess, temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { eventually } from "../../../support/eventually.ts";
import { REDIS_SERVER, startRedis } from "../../../support/fencing/redis_server.ts";
import { createApplication, type Program, recipes } from "./project.ts";

/**
 * The application around the recipe. Each write waits for SIGUSR2, and then succeeds, or throws if FAIL
 * is "once" or "always".
 */
const APP = `
import { once } from "node:events";
export const connection = { path: process.env.REDIS_SOCKET };
export async function writeExport(id, token) {
  const signalled = once(process, "SIGUSR2");
  console.log("writing with token " + token);
  await signalled;
  if (process.env.FAIL) {
    if (process.env.FAIL === "once") delete process.env.FAIL;
    throw new Error("The export failed.");
  }
}`;

const RUN_PRODUCER = `
import { requestExport } from "./export_producer.js";
console.log(await requestExport(42).then(() => "queued", (error) => error.name));
process.exit(0);`;

const RUN_WORKER = `
import { worker } from "./export_worker.js";
worker.on("completed", () => console.log("completed"));
worker.on("failed", (_job, error) => console.log("failed: " + error.name));
worker.on("error", (error) => console.log("error: " + error.message));`;

/** BullMQ's defaults would take a minute to notice a stall. */
const QUICK_STALLS = "{ connection, lockDuration: 1000, stalledInterval: 500 }";

async function startScene(stack: AsyncDisposableStack) {
  const { path } = stack.use(temporaryDirectory());
  stack.use(await startRedis(path));
  const daemon = stack.use(await startDaemonProcess());
  const sources = recipes("export_producer.js", "export_worker.js");
  const app = stack.use(
    await createApplication({
      ...sources,
      "export_worker.js": sources["export_worker.js"]!.replace(
        "runExport, { connection }",
        `runExport, ${QUICK_STALLS}`,
      ),
      "app.js": APP,
      "run_producer.js": RUN_PRODUCER,
      "run_worker.js": RUN_WORKER,
    }),
  );
  const env = { DISTRILOCK_SERVER: daemon.url, REDIS_SOCKET: `${path}/redis.sock` };
  return {
    observer: stack.use(await connect(daemon.url)),
    requestExport: async () => (await app.run(["node", "run_producer.js"], env)).trim(),
    startWorker: (more = {}) => stack.use(app.start(["node", "run_worker.js"], { ...env, ...more })),
  };
}

/** Waits until a worker has begun `count` writes, and returns the token of the last. */
async function tokenOfWrite(worker: Program, count = 1): Promise<number> {
  await worker.printed(new RegExp(`(writing with token [^]*){${count}}`));
  return Number([...worker.output().matchAll(/token (\d+)/g)][count - 1]![1]);
}

Deno.test("BullMQ: a stalled worker has a lower token, and cannot release its successor's lease", {
  ignore: !REDIS_SERVER,
}, async () => {
  await using stack = new AsyncDisposableStack();
  const { observer, requestExport, startWorker } = await startScene(stack);
  equal(await requestExport(), "queued");
  const stalled = startWorker();
  const stalledToken = await tokenOfWrite(stalled);

  stalled.kill("SIGSTOP");
  const successor = startWorker();
  const successorToken = await tokenOfWrite(successor);
  stalled.kill("SIGCONT");
  stalled.kill("SIGUSR2");
  await stalled.printed(/moveToDelayed|moveToFinished|retryJob|failed: /);

  ok(successorToken > stalledToken);
  deepEqual((await observer.who("export/42")).held.map(({ token }) => token), [successorToken]);
  equal(await requestExport(), "LockBusyError");
  successor.kill("SIGUSR2");
  await successor.printed(/completed/);
  equal(await requestExport(), "queued");
});

Deno.test(
  "BullMQ: the retry of a failed job finds the lease still held",
  { ignore: !REDIS_SERVER },
  async () => {
    await using stack = new AsyncDisposableStack();
    const { observer, requestExport, startWorker } = await startScene(stack);
    await requestExport();
    const worker = startWorker({ FAIL: "once" });
    const firstToken = await tokenOfWrite(worker);

    worker.kill("SIGUSR2");
    const retryToken = await tokenOfWrite(worker, 2);
    worker.kill("SIGUSR2");

    await worker.printed(/failed: Error[^]*completed/);
    ok(retryToken > firstToken);
    await eventually("the lease is released", async () => (await observer.who("export/42")).heldCount === 0);
  },
);

Deno.test("BullMQ: only the last failure releases the lease", { ignore: !REDIS_SERVER }, async () => {
  await using stack = new AsyncDisposableStack();
  const { observer, requestExport, startWorker } = await startScene(stack);
  await requestExport();
  const worker = startWorker({ FAIL: "always" });
  for (const attempt of [1, 2, 3]) {
    await tokenOfWrite(worker, attempt);
    equal(await requestExport(), "LockBusyError");
    worker.kill("SIGUSR2");
  }
  await eventually("the lease is released", async () => (await observer.who("export/42")).heldCount === 0);
  equal(await requestExport(), "queued");
});

Deno.test(
  "BullMQ: a job that has stalled too often releases the lease",
  { ignore: !REDIS_SERVER },
  async () => {
    await using stack = new AsyncDisposableStack();
    const { observer, requestExport, startWorker } = await startScene(stack);
    await requestExport();
    for (let stalls = 0; stalls < 2; stalls++) {
      const worker = startWorker();
      await tokenOfWrite(worker);
      worker.kill("SIGKILL");
    }
    await startWorker().printed(/failed: UnrecoverableError/);
    await eventually("the lease is released", async () => (await observer.who("export/42")).heldCount === 0);
  },
);
