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
  once: ["once", "nightly", "--every", "20h"],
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

for (const store of ["directory", "etcd"]) {
  Deno.test({
    name: `[P-101] a long job runs exactly once per period, ${store}`,
    ignore: store === "etcd" && NO_ETCD !== undefined,
    async fn() {
      using directory = temporaryDirectory();
      await using cluster = store === "etcd" ? await EtcdCluster.start({ members: 1 }) : undefined;
      await using daemon = await startDaemon(directory.path, cluster ? ["--etcd", cluster.urls] : []);
      await using client = await connect(daemon.url);
      const once = () => client.once("nightly", { every: "20h" }, () => {});
      const hoursAgo = (hours: number) => new Date(Date.now() - hours * 3_600_000).toISOString();
      const record = `due ${hoursAgo(24)}, done ${hoursAgo(18)} by app1`;
      await client.request("nightly", (lock) => lock.setValue(record));
      equal((await once()).ran, true);
      const found = await once();
      ok(!found.ran && found.done.due! <= found.done.at, "due and done just now");
      deepEqual((await client.who("nightly")).done, found.done);
      await client.request("nightly", async (lock) => {
        const waiting = once();
        await eventually("the wait", async () => (await client.who("nightly")).waitingCount === 1);
        // Add a second of margin, because the daemon's clock differs from the test's by milliseconds.
        await lock.setValue(`due ${hoursAgo(24)}, done ${hoursAgo(-1 / 3_600)} by app1`);
        await lock.release();
        equal((await waiting).ran, false, "what was done while it waited need not be done again");
      });
    },
  });
}

Deno.test("[P-101] a job is due at its command's start time, even if no daemon was running then", async () => {
  using directory = temporaryDirectory();
  const nobody = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const { port } = nobody.addr;
  await using command = startCommand(`distrilock://127.0.0.1:${port}`, [
    ...["once", "nightly", "--every", "20h"],
    ...["--", "true"],
  ]);
  (await nobody.accept()).close();
  nobody.close();
  const askedMs = Date.now();
  await using daemon = await startDaemonProcess(directory.path, [`--address=127.0.0.1:${port}`]);
  equal((await command.status).code, 0, command.errors);
  await using client = await connect(daemon.url);
  const found = await client.once("nightly", { every: "20h" }, () => {});
  ok(!found.ran && found.done.due! <= askedMs, "not when it reached the daemon");
});

Deno.test("[P-101] a job retries an unavailable store for the configured time", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  const ledger = `${directory.path}/.distrilock/ledger`;
  await runCommand(daemon.url, ["lock", "known", "--", "true"]);
  Deno.renameSync(ledger, `${ledger}.away`);
  let count = 0;
  const once = (...options: readonly string[]) =>
    startCommand(daemon.url, ["once", `job${++count}`, "--every", "20h", ...options, "--", "true"]);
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

Deno.test("[P-101] a failed job is left to the next host, and a completed job is skipped silently", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  const once = (...command: readonly string[]) =>
    runCommand(daemon.url, ["once", "nightly", "--every", "1d", "--", ...command]);
  equal((await once("sh", "-c", "exit 3")).code, 3);
  deepEqual(await once("echo", "ran"), { code: 0, output: "ran\n", errors: "" });
  deepEqual(await once("echo", "ran"), { code: 0, output: "", errors: "" });
  equal((await runCommand(daemon.url, ["once", "nightly", "--", "true"])).code, 64);
  match((await runCommand(daemon.url, ["value", "nightly"])).output, /^due \S+Z, done \S+Z by \S/);
});

Deno.test("[P-101] once skips a completed job and waits for a running one", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  await using client = await connect(daemon.url, { name: "app1" });
  await using other = await connect(daemon.url, { name: "app2" });
  const order: string[] = [];
  const begun = Promise.withResolvers<void>();
  const end = Promise.withResolvers<void>();
  const first = client.once("nightly", { every: "20h" }, async () => {
    begun.resolve();
    await end.promise;
    order.push("first");
    throw new Error("disk full");
  });
  await begun.promise;
  await rejects(other.once("nightly", { every: "20h", wait: 0 }, () => {}), { code: "BUSY" });
  const others = [1, 2].map((result) =>
    other.once("nightly", { every: 72_000_000 }, () => {
      order.push("second");
      return result;
    })
  );
  end.resolve();
  await rejects(first, /disk full/);
  const [second, third] = await Promise.all(others);
  deepEqual(second, { ran: true, result: 1 });
  ok(third?.ran === false && third.done.by.startsWith("app2"));
  deepEqual(order, ["first", "second"]);
  await rejects(other.once("nightly", { every: "soon" }, () => {}), InvalidRequestError);
});
