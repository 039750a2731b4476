/**
 * On a real file server: the store suite, reporting of remote holders, and a two-host stress test.
 *
 * @module
 */
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { LockBusyError, type Party } from "../../../../client/mod.ts";
import { NFS_RETRY_MS_MAX } from "../../../../server/store/directory/nfs/worker_locks.ts";
import { storeSuite } from "../../../conformance/store_suite.ts";
import { eventually } from "../../../support/eventually.ts";
import { checkHistory, type History } from "../../../support/history.ts";
import { randomFrom } from "../../../support/random.ts";
import { severalDaemonsSuite } from "../../../support/several_daemons_suite.ts";
import { DirectoryHarness } from "../../../support/store_harness.ts";
import { StormClient, StormDaemons } from "../../../support/storm.ts";
import { runTool } from "../../../support/tools.ts";
import { twoHosts } from "./holds.ts";
import { exportedDirectory, type Host, mountOf, partitionHost, startOn } from "./fixture.ts";

storeSuite(
  "DirectoryStore on an NFS mount",
  () => new DirectoryHarness({ mount: mountOf("a"), over: "nfs" }),
);
severalDaemonsSuite({
  title: "on two hosts",
  options: { over: "nfs" },
  mounts: [mountOf("a"), mountOf("b")],
  handOverMs: NFS_RETRY_MS_MAX + 1,
});

Deno.test("[P-26] [P-40] [P-57] who, explain and blockedBy name a holder on the other host, and metrics count the cost", async () => {
  await using hosts = await twoHosts();
  const { one, other, a, b } = hosts;
  await using _held = await a.acquire("report", { reason: "the books of May" });
  const assertIsHolder = (party: Party | undefined) => {
    deepEqual([party?.client?.name, party?.reason, party?.mode], ["a", "the books of May", "EX"]);
    equal(party?.daemon, `host-a[${one.pid}]`);
  };
  const { external, externalHolder } = await eventually("the holder note is written", async () => {
    const report = await b.who("report");
    return report.externalHolder ? report : undefined;
  });
  equal(external, "EX");
  assertIsHolder(externalHolder);
  const waiting = b.acquire("report", { wait: 3_000 });
  const refusal = waiting.then(() => undefined, (error) => error);
  await eventually("the request is queued", async () => (await b.who("report")).waitingCount === 1);
  const [explained] = await b.explain("report");
  equal(explained?.external, "EX");
  assertIsHolder(explained?.externalHolder);
  equal(explained?.waiting[0]?.client?.name, "b");
  const error = await refusal;
  ok(error instanceof LockBusyError, `${error}`);
  assertIsHolder(error.blockedBy[0]);
  const metrics = await (await fetch(`http://127.0.0.1:${other.httpPort}/metrics`)).text();
  match(metrics, /^distrilock_store_operations_total\{operation="lock",result="refused"\} [1-9]/m);
  match(metrics, /^distrilock_store_operation_seconds_count\{operation="read"\} [1-9]/m);
});

Deno.test("[I-1] [I-2] the documented NFS cleanup removes only old files of free names, and tokens keep increasing", async () => {
  await using hosts = await twoHosts();
  const { a, b, directory } = hosts;
  await using _held = await a.acquire("held");
  await using _shared = await a.acquire("shared", { mode: "CR" });
  const free = await a.acquire("free");
  await free.release();
  await a.request("recent", () => {});
  await eventually("host B sees the release", async () => (await b.who("free")).external === null);
  // A later holder note would update the files' modification times.
  for (const name of ["held", "shared"]) {
    await eventually("the holder note is written", async () => (await b.who(name)).externalHolder);
  }
  const path = mountOf("b") + directory;
  for (const name of ["held", "shared", "free"]) Deno.utimeSync(`${path}/${name}.lck`, 0, 0);
  const page = Deno.readTextFileSync(new URL("../../../../docs/deployment/nfs.md", import.meta.url));
  const [command] = /^find \/srv\/locks.*/m.exec(page)!;
  equal((await runTool("sh", ["-c", command.replace("/srv/locks", path)]))?.code, 0);
  const files = [...Deno.readDirSync(path)].map(({ name }) => name).filter((name) => name.endsWith(".lck"));
  deepEqual(files.sort(), ["held.lck", "recent.lck", "shared.lck"]);
  await using next = await b.acquire("free");
  ok(next.token > free.token);
  await rejects(a.acquire("free", { wait: 1_000 }), LockBusyError);
});

Deno.test("[I-1] [I-2] [P-22] a two-host stress test with kills and disconnects causes no conflicting grants", async () => {
  const seed = Number(Deno.env.get("STORM_SEED") ?? crypto.getRandomValues(new Uint32Array(1))[0]);
  console.log(`storm with seed ${seed}`);
  const directory = exportedDirectory();
  await using daemons = new StormDaemons((index) =>
    startOn((["a", "b"] as Host[])[index % 2] as Host, directory)
  );
  await daemons.start();
  await daemons.start();
  const history: History = { holds: [], requests: [] };
  const [clients, requests, kills] = [8, 60, 3];
  // On a slow CPU, a new daemon's first call to the file server can take longer than a try waits.
  const toleratedCodes = ["STORE_UNAVAILABLE"] as const;
  {
    await using stack = new AsyncDisposableStack();
    const stormClients = Array.from({ length: clients }, (_, index) => {
      return stack.use(
        new StormClient(daemons, { random: randomFrom(seed + index), history, toleratedCodes }),
      );
    });
    const workloads = stormClients.map((client) => client.play(requests));
    const killing = async () => {
      for (let count = 1; count <= kills; count++) {
        const due = count * clients * requests / (kills + 1);
        await eventually(`${due} requests`, () => history.requests.length >= due, 120_000);
        await daemons.replace(count % 2);
      }
    };
    await Promise.all([...workloads, killing()]);
  }
  deepEqual(checkHistory(history), []);
  console.log(
    `${history.requests.length} requests, ${history.holds.length} locks, ${daemons.killed} daemons killed`,
  );
  ok(history.holds.length > history.requests.length / 5, "enough locks were granted for a meaningful check");
});

Deno.test("[P-101] [P-108] each host sees the other's job runs at once, despite NFS caches", async () => {
  await using hosts = await twoHosts();
  const { a, b } = hosts;
  for (const [index, [one, other]] of ([[a, b], [b, a], [a, b]] as const).entries()) {
    equal((await other.jobs())[0]?.runs.length ?? 0, index);
    await one.once("job", { schedule: "@yearly", force: true }, async () => {
      equal((await other.jobs())[0]?.status, "running");
    });
    equal((await other.once("job", { schedule: "@yearly" }, () => {})).ran, false);
    equal((await other.jobs())[0]?.status, "ok");
  }
  // The timeout shows that the event loop is not blocked.
  await using _partition = await partitionHost("a");
  await rejects(a.jobs(), { code: "STORE_UNAVAILABLE" });
});
