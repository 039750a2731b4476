/**
 * Machines on which tests run the runbook's commands, while clients hold and contend for locks.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { type Client, connect, LockError } from "../../../client/mod.ts";
import type { ConnectOptions } from "../../../client/typescript/connect.ts";
import type { ActiveDaemon } from "../../../server/store/election.ts";
import { GrpcCalls } from "../../../server/store/etcd/grpc_calls.ts";
import { etcdKeys } from "../../../server/store/etcd/traits.ts";
import { decodeValue } from "../../../server/store/kv/keys.ts";
import { temporaryDirectory } from "../daemon/daemon.ts";
import { eventually, within } from "../eventually.ts";
import { holdCommand, Machines } from "../machines.ts";
import { checkHistory, type Hold } from "../model/history.ts";

const LONG_MS = 60_000;
/** Ends the runbook's `until` loops if the cluster never becomes healthy. */
const SCRIPT_TIMEOUT = "4m";

/** Two clients that take turns on one name, and a job that holds its lock on `app1`. */
export interface Load {
  readonly holds: readonly Hold[];
  /** Checks that locks are being granted, and that none has been lost. */
  assertIntact(): Promise<void>;
  /** Stops the clients, and checks that the contenders have never overlapped. */
  finish(): Promise<void>;
}

/** The test process cannot resolve the servers' names, so scripts get their addresses instead. */
export class RunbookLab extends AsyncDisposableStack {
  readonly #directory = this.use(temporaryDirectory()).path;
  readonly #servers: readonly string[];
  readonly machines: Machines;

  constructor(servers: readonly string[]) {
    super();
    this.#servers = servers;
    this.machines = this.use(new Machines(this.#directory, servers, ["app1"]));
  }

  /** Installs the binary and etcd. */
  async install(): Promise<void> {
    await this.machines.installBinary([...this.#servers, "app1"]);
    for (const name of this.#servers) {
      Deno.symlinkSync(name, `${this.#directory}/${this.address(name)}`);
      await this.must(`scp "$(command -v etcd)" root@${name}:/usr/local/bin/`);
    }
  }

  address(name: string): string {
    return this.machines.network(name).host;
  }

  run(script: string): ReturnType<Machines["run"]> {
    const text = script.replaceAll(/\block\d\b/g, (name) => this.address(name)).replaceAll("'", "'\\''");
    return this.machines.run(`timeout ${SCRIPT_TIMEOUT} sh -ec '${text}'`);
  }

  /** Like `run`, but requires success and returns the output. */
  async must(script: string): Promise<string> {
    const { code, output, errors } = await this.run(script);
    equal(code, 0, `${script}\n${output.slice(-2_000)}${errors.slice(-2_000)}`);
    return output;
  }

  /** Waits until a server's journal matches a regular expression. */
  async logged(host: string, pattern: string): Promise<void> {
    const search = `ssh root@${host} journalctl -u distrilock --since=-30s | grep '${pattern}'`;
    await eventually(search, async () => (await this.run(search)).code === 0, LONG_MS);
  }

  clientConfig(name: string): { servers: string[]; accessKey: string; ca: string } {
    return JSON.parse(this.#secret(`clients/${name}.json`));
  }

  /** Connects with a client's file, which is read again for each connection. */
  connect(name: string, options: ConnectOptions = {}) {
    const config = () => this.clientConfig(name);
    return connect(config().servers, {
      accessKey: () => config().accessKey,
      ca: () => config().ca,
      ...options,
    });
  }

  /** Returns the servers whose etcd members vote, and fails if there are other members. */
  async voters(): Promise<string[]> {
    await using admin = await this.connect("admin");
    const { etcdMembers } = await admin.administrator.health();
    deepEqual(etcdMembers.filter(({ role }) => role === "learner" || role === "down"), []);
    return etcdMembers.map(({ name }) => this.#servers.find((each) => name === `${this.address(each)}:2379`)!)
      .sort();
  }

  /** Reads the key with which standbys authenticate from etcd. */
  async forwardingKey(): Promise<string> {
    const host = this.address("lock1");
    const [cert, key] = ["cert", "key"].map((name) => this.#secret(`servers/${host}/${name}.pem`));
    const tls = () => ({ ca: this.#secret("ca.pem"), cert, key });
    const calls = new GrpcCalls({ endpoints: [`https://${host}:2379`], callMs: 5_000, tls });
    const { active } = etcdKeys("distrilock/");
    const { entries } = await calls.list({ key: active, end: `${active}\0`, limit: 1 }).finally(() =>
      calls.close()
    );
    return decodeValue<ActiveDaemon>(entries[0]!.value)!.key;
  }

  async startLoad({ hasHolder = true } = {}): Promise<Load> {
    const [holds, stop] = [[] as Hold[], new AbortController()];
    const job = hasHolder ? this.machines.run(`ssh root@app1 '${holdCommand("job")}'`) : undefined;
    const hasBegun = async () => !job || (await this.run("ssh root@app1 test -e /tmp/begun")).code === 0;
    await eventually("the job runs", hasBegun, LONG_MS);
    const clients = [this.use(await this.connect("app1")), this.use(await this.connect("app1"))];
    const locks = hasHolder
      ? await Promise.all(clients.map((client, index) => client.acquire(`kept/${index}`)))
      : [];
    const contending = Promise.all(clients.map((client) => contend(client, holds, stop.signal)));
    this.defer(() => stop.abort());
    return {
      holds,
      async assertIntact() {
        const count = holds.length;
        await eventually("the contenders get their lock", () => holds.length > count + 1, LONG_MS);
        for (const lock of locks) await lock.verify();
        deepEqual(holds.filter(({ lost }) => lost), []);
      },
      finish: async () => {
        stop.abort();
        await within("the contenders stop", contending, LONG_MS);
        deepEqual(checkHistory({ holds, requests: [] }), []);
        for (const client of clients) await client.close();
        if (!job) return;
        await this.must("ssh root@app1 touch /tmp/end");
        const { code, errors } = await job;
        equal(code, 0, errors);
      },
    };
  }

  #secret(name: string): string {
    return Deno.readTextFileSync(`${this.#directory}/project/secrets/${name}`);
  }
}

async function contend(client: Client, holds: Hold[], signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    await client.request("contended", async ({ name, mode, token, signal }) => {
      const hold = { name, mode, token, lives: [], fromMs: performance.now(), toMs: Infinity, lost: false };
      holds.push(hold);
      await sleep(100, undefined, { signal }).finally(() => {
        hold.toMs = performance.now();
        hold.lost = signal.aborted;
      });
    }).catch(async (error) => {
      ok(error instanceof LockError || error.name === "AbortError", error);
      await sleep(100);
    });
  }
}
