/**
 * The CLI against daemons on an etcd cluster.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import { runCommand, startCommand } from "../../../support/daemon/command.ts";
import { scrape, startDaemonProcess, startOnEtcd, WITHOUT_FFI } from "../../../support/daemon/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { eventually, within } from "../../../support/eventually.ts";
import { FakeEtcd } from "../../../support/etcd/fake_etcd.ts";
import { sendOverTcp } from "../../../support/faults/hostile_input.ts";
import { Relay } from "../../../support/faults/relay.ts";

Deno.test({
  name:
    "[P-18] a command without a grace period keeps running on a healthy cluster, even with a short validity period",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start({ members: 1 });
    await using daemon = await startDaemonProcess({
      flags: ["--etcd", cluster.urls],
      ...["--cluster-validity", "4s"],
    });
    // Longer than two validity periods.
    const args = ["lock", "job", "--grace", "0", "--kill-after", "2s", "--", "sleep", "9"];
    await using command = startCommand(daemon.url, args);
    const { code } = await within("the command exits", command.status, 30_000);
    equal(code, 0, command.errors);
  },
});

Deno.test({
  name: "commands started during an etcd outage report it once and get their locks afterwards",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start({ members: 1 });
    const [member] = cluster.members;
    await using daemon = await startDaemonProcess({ flags: ["--etcd", cluster.urls] });
    member!.signal("SIGSTOP");
    await using commands = new AsyncDisposableStack();
    const started = [
      ["lock", "deploy", "--", "true"],
      ["lock", "rotate", "-n", "--", "true"],
      ["once", "nightly", "--every", "24h", "--", "true"],
      ["acquire", "ci", "--ttl", "1m"],
    ].map((args) => commands.use(startCommand(daemon.url, args)));
    await eventually("three commands report the outage", () => {
      return started.filter(({ errors }) => errors.includes("Still trying.\n")).length >= 3;
    }, 30_000);
    deepEqual(started.map(({ errors }) => errors.match(/Still trying\.\n/g)?.length ?? 0), [1, 1, 0, 1]);
    member!.signal("SIGCONT");
    for (const command of started) {
      const { code } = await within("the command exits", command.status, 30_000);
      equal(code, 0, command.errors);
    }
  },
});

Deno.test({
  name: "renew and acquire detect an ended lock while one daemon is down",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start({ members: 1 });
    await using daemon = await startDaemonProcess({ flags: ["--etcd", cluster.urls] });
    const keyFile = `${daemon.directory}/job.key`;
    Deno.writeTextFileSync(keyFile, "DISTRILOCK_KEY=ended.secret\n");
    const dead = "distrilock://127.0.0.1:1";
    const commands = [["renew"], ["acquire", "job", "--ttl", "1m"], ["release"]];
    const codes: number[] = [];
    for (const args of commands) {
      const { code } = await runCommand(`${dead},${daemon.url}`, [...args, "--key-file", keyFile]);
      codes.push(code);
    }
    deepEqual(codes, [76, 0, 0]);
  },
});

Deno.test({
  name: "lock does not warn about daemons in the same cluster",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start({ members: 1 });
    const start = () => startDaemonProcess({ flags: ["--etcd", cluster.urls] });
    await using one = await start();
    await using other = await start();
    await using command = startCommand(`${one.url},${other.url}`, ["lock", "job", "--", "cat"]);
    await eventually("the command has queried both daemons", async () => {
      const samples = await scrape(one.httpPort);
      return samples.get("distrilock_sessions_opened_total") === 3 &&
        samples.get('distrilock_sessions{transport="tcp",state="connected"}') === 1;
    });
    await command.feed("");
    const { code } = await within("the command exits", command.status);
    deepEqual([code, command.errors], [0, ""]);
  },
});

Deno.test({
  name: "[P-13] requests piped to nc get responses even if nc half-closes before etcd responds",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start({ members: 1 });
    await using daemon = await startDaemonProcess({ flags: ["--etcd", cluster.urls] });
    const piped = async (...lines: string[]) => {
      const text = await sendOverTcp(daemon, [new TextEncoder().encode(`${lines.join("\n")}\n`)]);
      return text.trimEnd().split("\n");
    };
    const succeededIds = async (...requests: object[]) => {
      const all = [{ op: "hello", version: 1 }, ...requests];
      const responses = await piped(...all.map((request, at) => JSON.stringify({ id: at + 1, ...request })));
      return responses.map((response) => JSON.parse(response)).filter((response) => response.ok).map((
        { id },
      ) => id);
    };
    const isFree = async (name: string) =>
      (await runCommand(daemon.url, ["lock", name, "--", "true"])).code === 0;
    ok(await isFree("x"));
    const [who, acquire] = [{ op: "who", name: "x" }, { op: "acquire", name: "x" }];
    deepEqual(await succeededIds(who), [1, 2]);
    deepEqual(await succeededIds(who, { op: "bye" }), [1, 2, 3]);
    deepEqual(await succeededIds(acquire, { op: "release", lock: 2 }), [1, 2, 3]);
    deepEqual(await succeededIds(acquire, { op: "bye" }), [1, 2, 3]);
    deepEqual(await succeededIds(acquire), [1, 2]);
    match((await piped("TRY y 60000 n1")).join(), /^GIVE n1 \d+$/);
    ok(await isFree("x") && await isFree("y"));
  },
});

Deno.test("a command that exits while its daemon is unresponsive releases at another daemon", async () => {
  const etcd = new FakeEtcd();
  await using home = await startOnEtcd({ etcd });
  await using other = await startOnEtcd({ etcd });
  await using client = await connect(other.url);
  using relay = await Relay.open(home.tcpPort);
  const servers = `distrilock://127.0.0.1:${relay.port},${other.url}`;
  // With this grace period, an unresponsive daemon is detected after 12 to 16 s.
  const args = ["lock", "job", "--grace", "36s", "--", "sh", "-c", "echo runs; cat"];
  await using command = startCommand(servers, args);
  await eventually("the command is running", () => command.output === "runs\n");
  relay.freeze();
  relay.mute();
  await command.feed("");
  equal((await within("the command exits", command.status, 30_000)).code, 0);
  equal((await client.who("job")).heldCount, 0, command.errors);
});

Deno.test({
  name: "--etcd works without FFI",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start({ members: 1 });
    await using daemon = await startDaemonProcess({
      flags: ["--etcd", cluster.urls],
      permissions: WITHOUT_FFI,
    });
    await using client = await connect(daemon.url);
    await using lock = await client.acquire("a");
    deepEqual([await lock.verify(), await client.tryAcquire("a")], [true, null]);
  },
});
