/**
 * Every kind of holder, with default options, keeps its lock through the loss of the host that has both the
 * active daemon and the etcd leader, and while that host is slow.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { type Client, connect, LockError } from "../../../../client/mod.ts";
import { packClient } from "../../../../tools/pack.ts";
import { moveSingleServer } from "../../../support/daemon/backup.ts";
import { ClusterLab, type LabHost } from "../../../support/etcd/cluster_lab.ts";
import { commandArgv, runCommand } from "../../../support/daemon/command.ts";
import { NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { NO_ETCDCTL } from "../../../support/etcd/etcd_operator.ts";
import { eventually, within } from "../../../support/eventually.ts";
import { checkHistory, type Hold } from "../../../support/model/history.ts";
import type { Health } from "../../../../client/protocol/messages.ts";
import { NO_MACHINES } from "../../../support/machines.ts";
import { slowDisk, slowNetwork } from "../../../support/faults/slow_host.ts";
import { hasTool } from "../../../support/tools.ts";
import { runProgram } from "../../../clients/typescript/runtimes/toolbox.ts";

/** Longer than the default grace period, so that no holder survives by waiting for the host to return. */
const FAULT_MS = 12_000;
/** Longer than the default grace period. */
const SLOW_MS = 35_000;
/** How soon after a total packet loss a lock must be granted. */
const RESUME_MS = 5_000;
/** Each holder keeps its lock until this file exists, and exits with 0 if it has not lost the lock. */
const DONE = "done";
const WAIT_UNTIL_DONE = `until [ -e ${DONE} ]; do sleep 0.2; done`;

const NODE_HOLDER = `
  const { connect } = require("./package/commonjs/mod.js");
  connect().then(async (client) => {
    await client.request(process.argv[1], async ({ signal }) => {
      while (!fs.existsSync("${DONE}")) await timers.promises.setTimeout(200, undefined, { signal });
    });
    await client.close();
  });`;

const PYTHON_HOLDER = `
import distrilock, os, sys, time
with distrilock.connect() as client, client.lock(sys.argv[1]) as lock:
    while not os.path.exists("${DONE}"):
        assert lock.held
        time.sleep(0.2)`;

const FAULTS: Record<string, (host: LabHost, lab: ClusterLab) => Promise<void>> = {
  async "a rolling restart"(_host, lab) {
    for (const host of lab.hosts) {
      await within("the daemon stops", host.systemctl("stop"), 30_000);
      equal(await host.systemctl("show -P ExecMainStatus"), "0\n");
      await within("the daemon starts", host.systemctl("start"), 60_000);
      await lab.untilHealthy();
    }
  },
  async "a crash"(host) {
    host.space.cut();
    await host.systemctl("kill -s KILL");
    // Cancel the automatic restart.
    await host.systemctl("stop");
    await sleep(FAULT_MS);
    host.space.heal();
    await within("the daemon starts", host.systemctl("start"), 60_000);
  },
  async "a freeze"(host) {
    await host.systemctl("kill -s STOP");
    await sleep(FAULT_MS);
    await host.systemctl("kill -s CONT");
  },
  async "a partition"({ space }) {
    space.cut();
    await sleep(FAULT_MS);
    space.heal();
  },
  // The kernel retransmits after about 6, 13 and 26 s.
  "total packet loss for 8 s": (_host, lab) => dropAllPackets(lab, 8_000),
  "total packet loss for 15 s": (_host, lab) => dropAllPackets(lab, 15_000),
  async "[P-161] a slow disk"(host, lab) {
    await using _fault = slowDisk(host.space, 700);
    await Promise.all([expectRelief(host, lab, "disk"), sleep(SLOW_MS)]);
  },
  async "[P-161] a slow network"(host, lab) {
    await using _fault = slowNetwork(host.space, 600);
    await Promise.all([expectRelief(host, lab, "network"), sleep(SLOW_MS)]);
  },
  "[P-161] slow disks on all hosts": (_host, lab) => expectNoFlapping(lab, (space) => slowDisk(space, 700)),
  "[P-161] slow networks on all hosts": (_host, lab) =>
    expectNoFlapping(lab, (space) => slowNetwork(space, 300)),
  async "[P-162] a server stops as soon as the check passes after a long partition"(host, lab) {
    host.space.cut();
    await sleep(32_000);
    host.space.heal();
    const isReported = async () => /was interrupted/.test((await host.run("distrilock status")).output);
    await eventually("the interruption is reported", isReported, 30_000);
    await untilCheckPasses(host);
    // The host that was cut off now needs its connections to the one that is not the leader.
    const { etcdMembers } = await healthAt(host);
    const leader = etcdMembers.find(({ role }) => role === "leader")!;
    const stopped = lab.hosts.find(({ space }) => leader.name.startsWith(`${space.host}:`))!;
    await stopped.systemctl("stop");
    // The key on a server can only monitor.
    const { code, errors } = await host.run(
      `echo ${lab.client.accessKey} | timeout 8 distrilock lock other --access-key-file /dev/stdin -- true`,
    );
    await stopped.systemctl("start");
    equal(code, 0, errors);
  },
  async "[P-163] a member in a crash loop"(host, lab) {
    const readiness = async ({ space }: LabHost) =>
      await lab.request("GET /readyz", { base: `https://${space.host}:13124` });
    for (let crashes = 0; crashes < 3; crashes++) {
      await host.run("until pkill -KILL -x etcd; do sleep 0.1; done");
      await sleep(1_500);
    }
    await eventually("the member runs again", async () => (await host.run("pgrep -x etcd")).code === 0);
    match((await readiness(host)).text, /^\[-\]member failed/m);
    for (const other of lab.hosts.filter((other) => other !== host)) {
      equal((await readiness(other)).status, 200);
    }
  },
};

/** Cuts every host off, as when a switch reboots, and checks that grants resume soon afterwards. */
async function dropAllPackets(lab: ClusterLab, ms: number): Promise<void> {
  for (const { space } of lab.hosts) space.cut();
  await sleep(ms);
  for (const { space } of lab.hosts) space.heal();
  const healedMs = performance.now();
  const isGranted = async () => {
    const request = {
      base: `https://${lab.hosts[0]!.space.host}:13124`,
      body: { name: crypto.randomUUID() },
    };
    return (await lab.request("POST /v1/locks", request)).status === 201;
  };
  await eventually("grants resume", isGranted, RESUME_MS);
  console.log(`grants resumed after ${Math.round(performance.now() - healedMs)} ms`);
}

async function healthAt(host: LabHost): Promise<Health> {
  const { code, output, errors } = await host.run("distrilock status -o json");
  equal(code, 0, errors);
  return JSON.parse(output).health;
}

async function untilCheckPasses(host: LabHost): Promise<void> {
  const { code } = await host.run("timeout 90 sh -c 'until distrilock status --check; do sleep 1; done'");
  equal(code, 0, "status --check passes");
}

/** Resolves to the log lines about takeovers and moves of etcd's leadership. */
function roleChanges(lab: ClusterLab): Promise<string[]> {
  const script = "journalctl -u distrilock -o cat | grep -E 'cluster.active\"|etcd.leader_moved'";
  return Promise.all(lab.hosts.map(async (host) => (await host.run(script)).output));
}

/** Slows every host down, and checks that no role moves, either then or when the hosts recover. */
async function expectNoFlapping(
  lab: ClusterLab,
  slowDown: (space: LabHost["space"]) => AsyncDisposable,
): Promise<void> {
  const before = await roleChanges(lab);
  {
    await using faults = new AsyncDisposableStack();
    for (const { space } of lab.hosts) faults.use(slowDown(space));
    await sleep(20_000);
  }
  await sleep(5_000);
  deepEqual(await roleChanges(lab), before);
}

/** Checks that a slow host has lost both of its roles, and that only it is blamed. */
async function expectRelief(slow: LabHost, lab: ClusterLab, part: string): Promise<void> {
  await sleep(SLOW_MS - 12_000);
  const { problems, servers, etcdMembers } = await healthAt(lab.hosts.find((host) => host !== slow)!);
  const isAboutSlowHost = (text: string) => text.includes(slow.name) || text.includes(`${slow.space.host}:`);
  ok(problems.includes(`Server ${slow.name}: its ${part} is slow.`), problems.join("\n"));
  deepEqual(problems.filter((text) => !isAboutSlowHost(text)), []);
  equal(servers.find(({ name }) => name === slow.name)?.role, "standby");
  ok(!isAboutSlowHost(etcdMembers.find(({ role }) => role === "leader")!.name));
}

/** Starts the holders. Each promise resolves to an exit code. The keys are the names of their locks. */
async function startHolders(lab: ClusterLab): Promise<Map<string, Promise<number>>> {
  const holders = new Map<string, Promise<number>>();
  const add = (name: string, argv: readonly string[], servers?: readonly string[]) =>
    holders.set(name, lab.spawn(argv, servers).status.then(({ code }) => code));
  await runProgram("tar", ["xzf", await packClient(lab.directory)], { cwd: lab.directory });
  for (const [route, servers] of Object.entries({ direct: [], balanced: [lab.balancerUrl] })) {
    add(`node/${route}`, ["node", "-e", NODE_HOLDER, `node/${route}`], servers);
    add(`python/${route}`, ["python3", "-c", PYTHON_HOLDER, `python/${route}`], servers);
    add(`cli/${route}`, commandArgv(["lock", `cli/${route}`, "--", "sh", "-c", WAIT_UNTIL_DONE]), servers);
  }
  const states = lab.use(Deno.serve(
    { hostname: "127.0.0.1", port: 0, onListen() {} },
    ({ method }) => new Response(null, { status: method === "GET" ? 404 : 200 }),
  ));
  Deno.writeTextFileSync(
    `${lab.directory}/main.tf`,
    `terraform {
      backend "http" {
        address        = "http://127.0.0.1:${states.addr.port}"
        lock_address   = "${lab.httpUrl}/terraform/prod"
        unlock_address = "${lab.httpUrl}/terraform/prod"
        username       = "app"
        password       = "${lab.client.accessKey}"
      }
    }
    resource "terraform_data" "slow" {
      provisioner "local-exec" { command = "${WAIT_UNTIL_DONE}" }
    }`,
  );
  add("terraform/prod", ["sh", "-c", "tofu init -input=false && exec tofu apply -auto-approve -input=false"]);
  return holders.set("rest", holdOverRest(lab));
}

/** Renews after a third of the TTL, and retries until `expiresIn` has passed. */
async function holdOverRest(lab: ClusterLab): Promise<number> {
  const { lock, key, expiresIn } = JSON.parse(
    (await lab.request("POST /v1/locks", { body: { name: "rest" } })).text,
  );
  const headers = { "distrilock-key": key };
  for (
    let untilMs = performance.now() + expiresIn;
    !existsSync(`${lab.directory}/${DONE}`);
    await sleep(500)
  ) {
    const sentMs = performance.now();
    if (sentMs > untilMs) return 1;
    if (untilMs - sentMs > expiresIn * 2 / 3) continue;
    const { status, text } = await lab.request(`POST /v1/locks/${lock}/renew`, { headers });
    if (status === 200) untilMs = sentMs + JSON.parse(text).expiresIn;
    else if (status !== 0 && status !== 503) return status;
  }
  return (await lab.request(`DELETE /v1/locks/${lock}`, { headers })).status === 200 ? 0 : 1;
}

/** Takes turns on one name with other clients, and records each hold. */
async function contend(client: Client, holds: Hold[], signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    await client.request("contended", async ({ name, mode, token, signal }) => {
      const hold = { name, mode, token, lives: [], fromMs: performance.now(), toMs: Infinity, lost: false };
      holds.push(hold);
      await sleep(50, undefined, { signal }).finally(() => hold.toMs = performance.now());
    }).catch((error) => ok(error instanceof LockError || error.name === "AbortError", error));
  }
}

const hasTools = hasTool("haproxy") && hasTool("tofu") && hasTool("strace");

Deno.test({
  name: "[I-1] [I-6] [I-18] [I-20] holders keep their locks when a cluster behind HAProxy loses a host",
  ignore: !hasTools || (NO_ETCD ?? NO_ETCDCTL ?? NO_MACHINES) !== undefined,
  // esbuild, which packs the client, keeps a worker.
  sanitizeResources: false,
  async fn(test) {
    await using lab = new ClusterLab();
    await lab.start();
    const { servers, ...options } = lab.client;
    const routes = [servers, servers.toReversed(), [lab.balancerUrl], [lab.balancerUrl]];
    const clients = await Promise.all(routes.map(async (urls) => lab.use(await connect(urls, options))));
    const rival = lab.use(await connect(servers, options));
    await test.step("a single server's data moves into the cluster", () =>
      moveSingleServer({
        client: rival,
        run: (args) => runCommand("", [...args, "--client-config", `${lab.secrets}/clients/admin.json`]),
      }));
    const holders = await startHolders(lab);
    const ended: string[] = [];
    const waits = [];
    for (const [name, code] of holders) {
      void code.then((code) => ended.push(`the holder of ${name} exited with ${code}`));
      await eventually(`${name} is held`, async () => (await rival.who(name)).heldCount === 1, 60_000);
      waits.push(
        rival.acquire(name).then(
          () => ended.push(`${name} was granted again`),
          (error) => ended.push(`${error}`),
        ),
      );
    }
    const [holds, stop] = [[] as Hold[], new AbortController()];
    const contending = Promise.all(clients.map((client) => contend(client, holds, stop.signal)));
    lab.defer(() => stop.abort());
    for (const [title, inject] of Object.entries(FAULTS)) {
      await test.step(title, async () => {
        const host = await lab.colocateLeaders();
        const first = Math.max(0, holds.length - 1);
        await inject(host, lab);
        await lab.untilHealthy();
        await sleep(2_000);
        const times = [...holds.slice(first).map(({ fromMs }) => fromMs), performance.now()];
        const pauseMs = Math.max(...times.slice(1).map((ms, index) => ms - times[index]!));
        console.log(`${title}: no contended grant for ${Math.round(pauseMs)} ms`);
        deepEqual(ended.splice(0), []);
      });
    }
    stop.abort();
    await within("the contenders stop", contending, 30_000);
    deepEqual(checkHistory({ holds, requests: [] }), []);
    Deno.writeTextFileSync(`${lab.directory}/${DONE}`, "");
    const codes = await within("the holders exit", Promise.all(holders.values()), 30_000);
    deepEqual(codes, codes.map(() => 0), [...holders.keys()].join());
    await within("the rival gets every lock", Promise.all(waits));
  },
});
