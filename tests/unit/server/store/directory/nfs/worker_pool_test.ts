// Real worker threads on a nonexistent directory: results and crash reporting.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { Libc } from "../../../../../../ffi/libc.ts";
import {
  type Operation,
  type Reply,
  ThreadPool,
  type WorkerSetup,
} from "../../../../../../server/store/directory/nfs/worker_pool.ts";
import { within } from "../../../../../support/eventually.ts";

function setup(more: Partial<WorkerSetup> = {}): WorkerSetup {
  using libc = Libc.open();
  const limits = { lockFilesMax: 10, idleFilesMax: 10 };
  return { directory: "/nowhere/at/all", workerIndex: 0, run: 1, libc: libc.path, limits, ...more };
}

Deno.test("ThreadPool runs each worker's jobs in order", async () => {
  const calls: string[] = [];
  const pool = new ThreadPool(setup(), {
    workerCount: 2,
    onBroken: (error) => reportError(error),
    onCall: ({ operation, outcome }) => calls.push(`${operation} ${outcome}`),
  });
  const results: string[] = [];
  const allReplied = Promise.withResolvers<void>();
  pool.onReply = (worker: number, { id, result: answer }: Reply) => {
    results.push(`${worker} ${id} ${answer.type}`);
    if (results.length === 5) allReplied.resolve();
  };
  const operations: readonly (readonly [worker: number, Operation])[] = [
    [0, { op: "admit", name: "x", mode: "EX", union: "EX", graceMs: 0, reportsHolder: true }],
    [0, { op: "drop", name: "x" }],
    [1, { op: "sign", text: "{}" }],
    [2, { op: "heartbeat", descriptors: [1_000_000] }],
    [0, { op: "close" }],
  ];
  operations.forEach(([worker, operation], id) => pool.send(worker, { id, operation }));
  await within("every job has a result", allReplied.promise);
  // Each result reads "<worker> <job id> <type>". Only the order within a worker is defined.
  deepEqual(results.filter((one) => one.startsWith("0")), ["0 0 refused", "0 1 done", "0 4 done"]);
  deepEqual(results.filter((one) => !one.startsWith("0")).sort(), ["1 2 refused", "2 3 heartbeat"]);
  ok(calls.includes("open ok"), "a missing file does not count as a failed call");
  ok(calls.includes("read failed"), `${calls}`);
  pool.end();
});

Deno.test("ThreadPool reports a crashed worker", async () => {
  const broken = Promise.withResolvers<unknown>();
  const pool = new ThreadPool(setup({ libc: "/nowhere/libc.so.6" }), {
    workerCount: 1,
    onBroken: broken.resolve,
    onCall: () => {},
  });
  const error = await within("the crash is reported", broken.promise);
  match(String(error), /NFS worker \d crashed: .*Cannot open the C library/);
  pool.end();
});

Deno.test("checkWorkersAllowed names the missing permission", async () => {
  const module = new URL("../../../../../../server/store/directory/nfs/worker_pool.ts", import.meta.url).href;
  const code = `import { checkWorkersAllowed } from ${JSON.stringify(module)}; checkWorkersAllowed();`;
  const run = async (...permissions: string[]) => {
    const file = Deno.makeTempFileSync({ suffix: ".ts" });
    Deno.writeTextFileSync(file, code);
    const args = ["run", "--quiet", "--no-prompt", ...permissions, file];
    const { code: exit, stderr } = await new Deno.Command(Deno.execPath(), { args, stderr: "piped" })
      .output();
    Deno.removeSync(file);
    return { exit, text: new TextDecoder().decode(stderr) };
  };
  equal((await run("--allow-read")).exit, 0);
  match(
    (await run()).text,
    /Cannot serve a directory on NFS: the workers need permission to read .* to --allow-read/,
  );
});
