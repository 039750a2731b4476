// Dead waiters and limits, with real processes and default options.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { runCommand, startCommand } from "../../support/daemon/command.ts";
import { startDaemonProcess } from "../../support/daemon/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";

const LONG_MS = 30_000;

const KINDS = {
  lock: ["lock", "x"],
  semaphore: ["lock", "x", "--slots", "2", "--take", "2"],
  job: ["once", "x", "--every", "1d"],
  leader: ["lead", "x"],
};

Deno.test("[P-206] [I-14] a killed or frozen waiter delays a lock, semaphore, job or leader by seconds (L1)", async () => {
  await using daemon = await startDaemonProcess();
  await using client = await connect(daemon.url);
  await using commands = new AsyncDisposableStack();
  const queue = async (kind: keyof typeof KINDS, signal: "SIGKILL" | "SIGSTOP") => {
    const name = `${kind}-${signal}`;
    const lock = await client.acquire(name, kind === "semaphore" ? { slots: 2 } : {});
    const start = async (waitingCount: number) => {
      const command = commands.use(
        startCommand(daemon.url, [...KINDS[kind].with(1, name), "--", "echo", "ran"]),
      );
      await eventually(
        `${name} waits`,
        async () => (await client.who(name)).waitingCount === waitingCount,
        LONG_MS,
      );
      return command;
    };
    return { name, signal, lock, dead: await start(1), next: await start(2) };
  };
  const queues = [await queue("job", "SIGSTOP")];
  for (const kind of ["lock", "semaphore", "job", "leader"] as const) {
    queues.push(await queue(kind, "SIGKILL"));
  }
  await Promise.all(queues.map(async ({ name, signal, lock, dead, next }) => {
    dead.kill(signal);
    // A frozen client, like a dead host, closes no connection. It is noticed after 5 s of silence.
    if (signal === "SIGSTOP") await new Promise((resolve) => setTimeout(resolve, 6_000));
    else await eventually("it is detached", async () => (await client.who(name)).waiting[0]?.detachedUntil);
    await lock.release();
    await eventually(`the next ${name} runs`, () => next.output.includes("ran"), 9_000);
    equal(dead.output, "");
    dead.kill("SIGKILL");
  }));
});

Deno.test("[P-207] limit changes a running pool, and the other commands show that (L3)", async () => {
  await using daemon = await startDaemonProcess();
  await using client = await connect(daemon.url);
  const run = (...args: string[]) => runCommand(daemon.url, args);
  const holder = await client.acquire("api", { slots: 8 });
  match(
    (await run("limit", "api", "0")).errors,
    /Paused "api"\. In use: 1, waiting: 0\. Holders keep their slots/,
  );
  await using worker = startCommand(daemon.url, ["lock", "api", "--slots", "8", "--", "true"]);
  await eventually(
    "it says why it waits",
    () => /paused \(limit 0\) by \S+, with 1 in use/.test(worker.errors),
    LONG_MS,
  );
  for (const command of ["ls", "who"]) match((await run(command, "api")).output, /^api +paused +\d+s +\S+/m);
  for (const command of ["explain", "limit"]) {
    match((await run(command, "api")).output, /^api was paused \(limit 0\) by /);
  }
  const raised = await run("limit", "api", "2", "-o", "json");
  deepEqual(JSON.parse(raised.output), { name: "api", limit: 2, previous: 0 });
  equal((await within("the worker runs", worker.status)).code, 0);
  match((await run("limit", "api", "9")).errors, /request 8 slots, and a limit cannot raise that/);
  await holder.release();
  match((await run("limit", "api", "--clear")).errors, /Cleared the limit of 9 on "api"/);
  equal((await run("limit", "api")).code, 1);
  match((await run("limit", "apj", "1")).errors, /No semaphore of exactly this name is in use/);
  match(
    (await run("history", "api")).output,
    /limit set to 0\n.*paused \(limit 0\) by .*\n.*to 2\n.*to 9\n.*limit cleared\n/,
  );
  const audited = daemon.log.filter(({ event }) => event.startsWith("audit.limit."));
  deepEqual(
    audited.map(({ event, name, limit, previous }) =>
      [event.replace("audit.", ""), name, limit, previous].join()
    ),
    ["limit.set,api,0,", "limit.set,api,2,0", "limit.set,api,9,2", "limit.clear,api,,9", "limit.set,apj,1,"],
  );
  for (const args of [["-1"], ["1.5"], ["10001"], ["none"], [""], ["3", "--clear"]]) {
    equal((await run("limit", "api", ...args)).code, 64, args.join());
  }
});

Deno.test("[P-208] a command that a rate refuses says when to retry (L4)", async () => {
  await using daemon = await startDaemonProcess();
  const rate = ["api", "--slots", "1", "--at-least", "1h", "-n"];
  equal((await runCommand(daemon.url, ["lock", ...rate, "--", "true"])).code, 0);
  const { code, errors } = await runCommand(daemon.url, ["lock", ...rate, "--", "true"]);
  ok(code === 75 && / Retry in 1h\.\n$/.test(errors), errors);
});
