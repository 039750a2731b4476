// A short cron job runs once across hosts with skewed clocks, on both stores, even if the daemon restarts
// meanwhile.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { connect, InvalidRequestError } from "../../client/mod.ts";
import { runCommand, startCommand } from "../support/command.ts";
import { startDaemon, startDaemonProcess, temporaryDirectory } from "../support/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../support/etcd_cluster.ts";
import { eventually, within } from "../support/eventually.ts";

/** CLI arguments for each way to run a job once. The job records its runs in a file. */
const WAYS: Readonly<Record<string, readonly string[]>> = {
  once: ["once", "nightly", "--schedule", "@yearly"],
  least: ["lock", "rotate", "-n", "-E", "0", "--at-least", "10m"],
};

/** Simulates cron starting both jobs on several hosts. */
async function runCronJobs(url: string, directory: string, hosts: number): Promise<void> {
  const runs = Object.entries(WAYS).flatMap(([way, words]) =>
    Array.from(
      { length: hosts },
      () => runCommand(url, [...words, "--", "sh", "-c", `echo ran >> ${directory}/${way}`]),
    )
  );
  for (const { code, errors } of await within("the night", Promise.all(runs), 60_000)) equal(code, 0, errors);
}

for (const store of ["directory", "etcd"]) {
  for (const signal of ["SIGKILL", "SIGTERM"] as const) {
    Deno.test({
      name:
        `[P-100] [P-101] a short job runs once despite staggered starts and a ${signal} of the daemon, ${store}`,
      ignore: store === "etcd" && NO_ETCD !== undefined,
      async fn() {
        using directory = temporaryDirectory();
        await using cluster = store === "etcd" ? await EtcdCluster.start({ members: 1 }) : undefined;
        const flags = cluster ? ["--etcd", cluster.urls] : [];
        await using daemon = await startDaemonProcess(directory.path, flags);
        await runCronJobs(daemon.url, directory.path, 2);
        // Simulate hosts whose clocks are behind.
        await runCronJobs(daemon.url, directory.path, 1);
        daemon.kill(signal);
        // Shutdown does not wait for minimum holds.
        await within("the end of the daemon", daemon.status, 20_000);
        await using again = await startDaemonProcess(directory.path, flags);
        await runCronJobs(again.url, directory.path, 1);
        for (const way of Object.keys(WAYS)) {
          equal(Deno.readTextFileSync(`${directory.path}/${way}`), "ran\n", way);
        }
      },
    });
  }
}

Deno.test("[P-101] a job is due at its command's start time, even if no daemon was running then", async () => {
  using directory = temporaryDirectory();
  const nobody = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const { port } = nobody.addr;
  await using command = startCommand(`distrilock://127.0.0.1:${port}`, [
    ...["once", "nightly", "--every", "100ms", "--connect-timeout", "1m"],
    ...["--", "true"],
  ]);
  (await nobody.accept()).close();
  nobody.close();
  const askedMs = Date.now();
  await using daemon = await startDaemonProcess(directory.path, [`--address=127.0.0.1:${port}`]);
  equal((await command.status).code, 0, command.errors);
  await using client = await connect(daemon.url);
  const [job] = await client.jobs();
  // An invocation may be early by a twentieth of the period [P-107].
  ok(job!.lastSuccess!.due <= askedMs + 5, "not when it reached the daemon");
});

Deno.test("[P-101] a job retries an unavailable store for the configured time", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  const ledger = `${directory.path}/.distrilock/ledger`;
  await runCommand(daemon.url, ["lock", "known", "--", "true"]);
  Deno.renameSync(ledger, `${ledger}.away`);
  let count = 0;
  const once = (...options: readonly string[]) =>
    startCommand(daemon.url, ["once", `job${++count}`, "--schedule", "@yearly", ...options, "--", "true"]);
  await within(
    "the refusal",
    eventually("the store refuses", async () => {
      await using impatient = once("-n", "--connect-timeout", "100ms");
      return (await impatient.status).code === 69;
    }),
    30_000,
  );
  await using patient = once();
  Deno.renameSync(`${ledger}.away`, ledger);
  equal((await within("its turn", patient.status, 30_000)).code, 0);
});

Deno.test("[P-102] [P-108] a failure shows on stderr, in the log, in metrics and in jobs", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(directory.path);
  const run = (...words: string[]) => runCommand(daemon.url, words);
  const once = (...words: string[]) => run("once", "nightly", "--schedule", "@yearly", ...words);
  const errors = 'distrilock: Job "nightly" failed with exit code 3.\n';
  deepEqual(await once("--", "sh", "-c", "exit 3"), { code: 3, output: "", errors });
  await eventually(
    "the log",
    () => daemon.log.some(({ event, exitCode }) => event === "job.failed" && exitCode === 3),
  );
  const metrics = await (await fetch(`http://127.0.0.1:${daemon.httpPort}/metrics`)).text();
  match(metrics, /job_status\{name="nightly",status="failed"\} 1[^]*job_runs_total\{outcome="failed"\} 1/);
  equal((await run("jobs", "--check")).code, 1);
  deepEqual(await once("--", "echo", "ran"), { code: 0, output: "ran\n", errors: "" });
  deepEqual(await once("--", "echo", "ran"), { code: 0, output: "", errors: "" });
  deepEqual(await run("jobs", "--check"), { code: 0, output: "", errors: "" });
  match((await run("jobs", "nightly")).output, /nightly +ok[^]*succeeded.*\n.*failed with exit code 3/);
  match((await once("--force", "--tz=Asia/Tokyo", "--", "true")).errors, /same schedule and time zone/);
  equal(JSON.parse((await run("jobs", "-o", "json")).output)[0].runs.length, 3);
  equal((await run("jobs", "nightly", "--remove")).code, 0);
  for (const flags of [[], ["--schedule=61 * * * *"]]) {
    const { code, output } = await run("once", "nightly", ...flags, "--", "echo", "ran");
    deepEqual([code, output], [64, ""]);
  }
  equal((await run("jobs", "nightly")).code, 1);
});

Deno.test("[P-102] a job that traps SIGTERM and exits with 0 is interrupted, and runs elsewhere", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  const script = "trap 'exit 0' TERM; echo ready; while :; do sleep 0.1; done";
  await using command = startCommand(daemon.url, [...WAYS.once!, "--", "sh", "-c", script]);
  await eventually("the job runs", () => command.output === "ready\n", 60_000);
  command.kill("SIGTERM");
  equal((await command.status).code, 143);
  match(command.errors, /Job "nightly" was interrupted by SIGTERM/);
  await using client = await connect(daemon.url);
  ok((await client.once("nightly", { schedule: "@yearly" }, () => {})).ran);
  deepEqual((await client.jobs())[0]?.runs.map(({ outcome }) => outcome), ["succeeded", "interrupted"]);
});

Deno.test("[P-101] once skips a completed job and waits for a running one", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  await using client = await connect(daemon.url, { name: "app1" });
  await using other = await connect(daemon.url, { name: "app2" });
  const order: string[] = [];
  const begun = Promise.withResolvers<void>();
  const end = Promise.withResolvers<void>();
  const first = client.once("nightly", { schedule: "@yearly" }, async () => {
    begun.resolve();
    await end.promise;
    order.push("first");
    throw new Error("disk full");
  });
  await begun.promise;
  await rejects(other.once("nightly", { schedule: "@yearly", wait: 0 }, () => {}), { code: "BUSY" });
  const others = [1, 2].map((result) =>
    other.once("nightly", { schedule: "@yearly" }, () => {
      order.push("second");
      return result;
    })
  );
  end.resolve();
  await rejects(first, /disk full/);
  const [second, third] = await Promise.all(others);
  deepEqual(second, { ran: true, result: 1 });
  ok(third?.ran === false && third.lastSuccess.by.startsWith("app2"));
  deepEqual(order, ["first", "second"]);
  await rejects(other.once("nightly", { every: "soon" }, () => {}), InvalidRequestError);
});
