/**
 * One use of each feature, through the TypeScript client, the HTTP API and the CLI. Runs in `application.ts`.
 * `interfaces.ts` says what the size of each feature is.
 *
 * @module
 */
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import process from "node:process";
import { promisify } from "node:util";
import type { Client } from "../../client/mod.ts";
import { HttpClient } from "./http_client.ts";
import type { Section } from "./lock_services.ts";

export type Feature =
  | "lock"
  | "lease"
  | "names"
  | "tree"
  | "semaphore"
  | "slot"
  | "value"
  | "job"
  | "leader"
  | "watch"
  | "list";

/** Prepares the features that an interface has. */
export type Features = { readonly [F in Feature]?: (size: number) => Section | Promise<Section> };

/** With this variable, Node would parse all root certificates at every start. */
const ENV = { ...process.env, NODE_EXTRA_CA_CERTS: undefined };

const body = () => {};
const times = <T>(count: number, make: (index: number) => T) =>
  Array.from({ length: count }, (_, at) => make(at));
const namesFor = (name: string, count: number) => times(count, (index) => `${name}/${index}`);
const pathFor = (name: string, depth: number) => name + "/dir".repeat(depth - 2);
let jobSerial = 0;
const jobFor = (count: number) => `job/${jobSerial++ % count}`;

export function clientFeatures(client: Client): Features {
  return {
    lock: () => (name) => client.request(name, body),
    lease: () => async (name) => await (await client.lease(name, { ttl: "30s" })).release(),
    names: (size) => (name) => client.request(namesFor(name, size), body),
    tree: (size) => (name) => client.request(pathFor(name, size), { tree: true }, body),
    semaphore: (size) => (name) => client.request(name, { slots: size, take: size / 2 }, body),
    async slot(slots) {
      const name = `pool/${crypto.randomUUID()}`;
      await Promise.all(times(slots / 2, () => client.acquire(name, { slots })));
      return () => client.request(name, { slots }, body);
    },
    value: (size) => () => client.request("value/1", (lock) => lock.setValue("x".repeat(size))),
    job: (size) => () => client.once(jobFor(size), { every: "1h", force: true }, body),
    leader: (size) => (name) => {
      const resign = new AbortController();
      return client.lead(name, { value: "x".repeat(size), signal: resign.signal }, () => resign.abort());
    },
    async watch(size) {
      const watches = times(size, () => client.watch("watched/"));
      await Promise.all(watches.map(({ ready }) => ready));
      const streams = watches.map((watch) => watch[Symbol.asyncIterator]());
      return async (name) => {
        await client.request(`watched/${name}`, body);
        for (const events of streams) await events.next().then(() => events.next());
      };
    },
    list: () => async () => {
      for await (const _ of client.list({ prefix: "held/" }));
    },
  };
}

/** Every lock over HTTP is a lease. */
export function httpFeatures(http: HttpClient): Features {
  type Grant = { lock: string; key: string; version: number };
  async function hold(
    fields: object,
    use?: (path: string, key: string, version: number) => Promise<unknown>,
  ) {
    const { lock, key, version } = await http.call<Grant>("POST", "/v1/locks", fields);
    await use?.(`/v1/locks/${lock}`, key, version);
    await http.call("DELETE", `/v1/locks/${lock}`, undefined, key);
  }
  return {
    lock: () => (name) => hold({ name }),
    names: (size) => (name) => hold({ names: namesFor(name, size) }),
    tree: (size) => (name) => hold({ name: pathFor(name, size), tree: true }),
    semaphore: (size) => (name) => hold({ name, slots: size, take: size / 2 }),
    value: (size) => () =>
      hold({ name: "value/1" }, (path, key, version) => {
        return http.call("PUT", `${path}/value`, { value: "x".repeat(size), version }, key);
      }),
    job: (size) => () =>
      hold({ name: jobFor(size), kind: "job" }, async (path, key) => {
        await http.call("POST", `${path}/start`, { every: "1h", force: true }, key);
        await http.call("POST", `${path}/finish`, { outcome: "succeeded" }, key);
      }),
    leader: (size) => (name) => hold({ name, kind: "leader", reason: "x".repeat(size) }),
    async watch(size) {
      const streams = await Promise.all(times(size, () => http.stream("/v1/events?name=watched/")));
      return async (name) => {
        const seen = streams.map(async (stream) => {
          while (!String(await once(stream, "data")).includes("released"));
        });
        await Promise.all([hold({ name: `watched/${name}` }), ...seen]);
      };
    },
    list: () => async () => {
      for (let after: string | null = ""; after !== null;) {
        const path: string = `/v1/names?prefix=held/&limit=1000&after=${encodeURIComponent(after)}`;
        after = (await http.call<{ next: string | null }>("GET", path)).next;
      }
    },
  };
}

/** Uses one long-lived lease per task, as etcd's `concurrency.Session` does. */
export function etcdGatewayFeatures(http: HttpClient): Features {
  const leases: string[] = [];
  return {
    lock: () => async (name, task) => {
      const lease = leases[task] ??=
        (await http.call<{ ID: string }>("POST", "/v3/lease/grant", { TTL: 900 })).ID;
      const { key } = await http.call<{ key: string }>("POST", "/v3/lock/lock", { name: btoa(name), lease });
      await http.call("POST", "/v3/lock/unlock", { key });
    },
  };
}

/** Runs a program to its end. Rejects if it fails. */
export function run(program: string, ...args: string[]): Promise<{ stdout: string }> {
  return promisify(execFile)(program, args, { maxBuffer: Infinity, env: ENV });
}

export function cliFeatures(program: string, server: string): Features {
  const cli = (command: string, ...args: string[]) => run(program, command, `--server=${server}`, ...args);
  const lock = (...args: string[]) => cli("lock", ...args, "--", "true");
  return {
    lock: () => (name) => lock(name),
    lease: () => async (name) => {
      const { stdout } = await cli("acquire", name, "--ttl=30s");
      await cli("release", `--key=${/KEY='?([\w-]+)/.exec(stdout)![1]}`);
    },
    // `lead` runs until it gets a signal.
    leader: (size) => async (name) => {
      const args = ["lead", `--server=${server}`, name, `--value=${"x".repeat(size)}`, "--", "echo"];
      const child = spawn(program, args, { stdio: ["ignore", "pipe", "ignore"], env: ENV });
      await once(child.stdout, "data");
      child.kill();
      await once(child, "exit");
    },
    names: (size) => (name) => lock(...namesFor(name, size)),
    tree: (size) => (name) => lock(pathFor(name, size), "--tree"),
    semaphore: (size) => (name) => lock(name, `--slots=${size}`, `--take=${size / 2}`),
    value: (size) => () => cli("value", "value/1", "x".repeat(size)),
    job: (size) => () => cli("once", jobFor(size), "--every=1h", "--force", "--", "true"),
    list: () => () => cli("ls", "held/"),
  };
}
