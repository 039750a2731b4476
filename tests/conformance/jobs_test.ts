// Scheduled jobs on every store. Where a store can be shared, the two clients use different daemons.
import { deepEqual, equal, fail, match, ok, rejects } from "node:assert/strict";
import { finishJob, startJob } from "../../client/job.ts";
import { type Client, connect } from "../../client/mod.ts";
import { JobFiles } from "../../server/store/job_files.ts";
import { jobTable } from "../../server/store/job_store.ts";
import { createTestServer } from "../../server/testing/mod.ts";
import { testAccessKey, writeAccessKeys } from "../support/access_keys.ts";
import { ON_DIRECTORY, ONE_SERVER, startDaemon, startOnEtcd, temporaryDirectory } from "../support/daemon.ts";
import { eventually } from "../support/eventually.ts";
import { FakeEtcd } from "../support/fake_etcd.ts";
import { SimulatedJob } from "../support/job_calendar.ts";

const YEARLY = { schedule: "@yearly" };
const [work, never] = [() => {}, () => fail("the job must not run")];

function test(name: string, body: (one: Client, other: Client) => Promise<void>): void {
  for (const store of ["directory", "standalone", "etcd", "test server"]) {
    Deno.test(`${name} (${store})`, async () => {
      await using stack = new AsyncDisposableStack();
      const [{ path }, etcd] = [stack.use(temporaryDirectory()), new FakeEtcd()];
      const memory = store === "test server" && stack.use(await createTestServer());
      const sole = store === "standalone" && stack.use(await startDaemon(path, ["--standalone"]));
      const open = async (host: string) => {
        if (memory) return await memory.connect({ host });
        const { url } = sole ||
          stack.use(await (store === "etcd" ? startOnEtcd({ etcd }) : startDaemon(path, [ON_DIRECTORY])));
        return stack.use(await connect(url, { host }));
      };
      await body(await open("app1"), await open("app2"));
    });
  }
}

async function summary(client: Client): Promise<string[]> {
  return (await client.jobs()).flatMap((
    { status, runs },
  ) => [status, ...runs.map((run) => `${run.outcome} ${run.host}`)]);
}

test(
  "[P-101] [P-102] a failed job is retried, succeeds once, and can be forced and removed",
  async (one, other) => {
    const name = "../Büro 1";
    await rejects(one.once(name, { schedule: "soon" }, never), { name: "InvalidRequestError" });
    deepEqual(await other.jobs(), []);
    await rejects(one.once(name, YEARLY, () => fail("disk full")), /disk full/);
    deepEqual(await summary(other), ["failed", "failed app1"]);
    const results = await Promise.all(
      [one, other, one, other].map((client) => client.once(name, YEARLY, work)),
    );
    equal(results.filter(({ ran }) => ran).length, 1);
    deepEqual(await other.once(name, { ...YEARLY, force: true }, () => 7), { ran: true, result: 7 });
    const { status, runs, lastSuccess, nextDue } = (await one.jobs())[0]!;
    deepEqual([status, runs.length, lastSuccess], ["ok", 3, runs[0]]);
    deepEqual(await one.once(name, YEARLY, never), { ran: false, lastSuccess, nextDue });
    deepEqual([await one.removeJob(name), await other.removeJob(name), await other.jobs()], [
      true,
      false,
      [],
    ]);
  },
);

test("[P-108] a run whose lock ends without an outcome has died, and is repeated", async (one, other) => {
  const lock = await one.acquire("job");
  for (const _retry of [1, 2]) ok((await startJob(lock, YEARLY, performance.now())).run);
  deepEqual(await summary(other), ["running", "running app1"]);
  await rejects(other.removeJob("job"), { code: "BUSY" });
  await one.close();
  await eventually("the death shows", async () => (await summary(other)).join() === "failed,died app1");
  await other.once("job", YEARLY, work);
  deepEqual(await summary(other), ["ok", "succeeded app2", "died app1"]);
});

test("[P-101] a job needs an exclusive lock on one name", async (one) => {
  for (const [names, options] of [["a", { mode: "PR" }], ["b", { slots: 2 }], [["c", "d"], {}]] as const) {
    await rejects(startJob(await one.acquire(names, options), YEARLY, 0), { code: "BAD_REQUEST" });
  }
});

Deno.test("[P-108] jobs are listed in pages, under the client's prefix", async () => {
  await using server = await createTestServer();
  const client = await server.connect({ prefix: "shop/" });
  const names = Array.from({ length: 101 }, (_, index) => `job${index}`).sort();
  await Promise.all(names.map((name) => client.once(name, { every: "1h" }, work)));
  deepEqual((await client.jobs()).map(({ name }) => name), names);
});

Deno.test("[P-101] [P-108] jobs have a quota, and permissions apply", async () => {
  using directory = temporaryDirectory();
  const keys = `${directory.path}/keys`;
  writeAccessKeys(keys, { root: "read,acquire,break:*", anonymous: "read,acquire:a/*" });
  await using daemon = await startDaemon(directory.path, [ONE_SERVER, "--access-keys", keys, "--jobs-max=2"]);
  await using root = await connect(daemon.url, { accessKey: testAccessKey("root") });
  await using guest = await connect(daemon.url);
  for (const name of ["a/1", "secret"]) await root.once(name, YEARLY, work);
  deepEqual((await guest.jobs()).map(({ name }) => name), ["a/1"]);
  await rejects(guest.jobs({ prefix: "secret" }), { code: "DENIED" });
  await rejects(guest.once("secret", YEARLY, never), { code: "DENIED" });
  await rejects(guest.removeJob("a/1"), { code: "DENIED" });
  const metrics = await (await fetch(`http://127.0.0.1:${daemon.httpPort}/metrics`)).text();
  match(metrics, /job_status\{name="a\/1",status="ok"\} 1/);
  ok(!metrics.includes("secret"));
  await rejects(guest.once("a/2", YEARLY, never), { code: "LIMIT" });
  await root.removeJob("secret");
  ok((await guest.once("a/2", YEARLY, work)).ran);
});

Deno.test("the documented Prometheus key receives the metrics that the job alerts use", async () => {
  const reference = Deno.readTextFileSync(new URL("../../docs/reference/metrics.md", import.meta.url));
  const [, prometheus = ""] = /access-key new prometheus '(.+)'/.exec(reference) ?? [];
  using directory = temporaryDirectory();
  const keys = `${directory.path}/keys`;
  writeAccessKeys(keys, { prometheus, anonymous: "acquire:*" });
  await using daemon = await startDaemon(directory.path, [ONE_SERVER, "--access-keys", keys]);
  await using client = await connect(daemon.url);
  await client.once("nightly", YEARLY, work);
  const headers = { authorization: `Bearer ${testAccessKey("prometheus")}` };
  const response = await fetch(`http://127.0.0.1:${daemon.httpPort}/metrics`, { headers });
  match(await response.text(), /job_status\{name="nightly"/);
});

for (const flags of [[], ["--standalone"]]) {
  Deno.test(`[P-102] a success is confirmed only once its file and folder are synced ${flags}`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemon(directory.path, [ON_DIRECTORY, ...flags]);
    await using client = await connect(daemon.url);
    const lock = await client.acquire("job");
    await startJob(lock, YEARLY, performance.now());
    const [{ prototype }, synced] = [Deno.FsFile, [] as string[]];
    const { sync } = prototype;
    using _restore = { [Symbol.dispose]: () => void (prototype.sync = sync) };
    prototype.sync = async function () {
      // The daemon keeps serving during a sync.
      await client.who("job");
      if (synced.push(this.statSync().isFile ? "file" : "folder") === 2) throw new Error("I/O error");
      await sync.call(this);
    };
    await finishJob(lock, "succeeded");
    deepEqual(synced, ["file", "folder", "file", "folder"]);
    equal([...Deno.readDirSync(`${directory.path}/.distrilock/jobs`)].length, 1);
  });
}

Deno.test("[P-102] a former holder's late write does not replace a newer record", async () => {
  using directory = temporaryDirectory();
  // Daemons of different users can share a directory through its group.
  Deno.chmodSync(directory.path, 0o770);
  const job = new SimulatedJob(YEARLY);
  job.invoke(Date.now());
  for (const store of [new JobFiles(`${directory.path}/jobs`), jobTable(new Map())]) {
    for (const token of [10, 9]) await store.write({ ...job.record!, token });
    deepEqual([await store.read("job"), ...await store.list()].map((record) => record?.token), [10, 10]);
  }
  equal(Deno.statSync(`${directory.path}/jobs`).mode! & 0o777, 0o770);
});
