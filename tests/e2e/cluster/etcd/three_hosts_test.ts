/**
 * Every kind of holder, with default options, keeps its lock through the loss of the host that has both the
 * active daemon and the etcd leader.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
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
import { NO_MACHINES } from "../../../support/machines.ts";
import { hasTool } from "../../../support/tools.ts";
import { runProgram } from "../../../clients/typescript/runtimes/toolbox.ts";

/** Longer than the default grace period, so that no holder survives by waiting for the host to return. */
const FAULT_MS = 12_000;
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
};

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

const hasTools = hasTool("haproxy") && hasTool("tofu");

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
