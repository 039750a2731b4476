// Runs Verrou's published store suite against the store in the guide.
import { equal, match } from "node:assert/strict";
import { startDaemonProcess, temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { openToolbox } from "../runtimes/toolbox.ts";
import { type Application, createApplication, recipes } from "./project.ts";

const SUITE = `
import { createClient } from "@distrilock/client";
import { assert } from "@japa/assert";
import { configure, run, test } from "@japa/runner";
import { E_LOCK_NOT_OWNED } from "@verrou/core";
import { registerStoreTestSuite } from "@verrou/core/test_suite";
import { distrilockStore } from "./distrilock_store.js";

function register(group) {
  let client;
  // The suite reuses its names and leaves locks behind, so each test has its own prefix.
  group.each.setup(() => {
    client = createClient({ prefix: crypto.randomUUID() + "/" });
    return () => client.close();
  });
  const createStore = () => distrilockStore(client).factory();
  registerStoreTestSuite({ test, createStore });

  test("only the owner can extend a lock", async () => {
    await createStore().save("foo", "alice", null);
    await createStore().extend("foo", "bob", 1000);
  }).throws(E_LOCK_NOT_OWNED.message, E_LOCK_NOT_OWNED);

  test("an owner that waits for its own lock does not keep it from expiring", async () => {
    const store = createStore();
    await store.save("foo", "alice", 500);
    while (!await store.save("foo", "alice", 500));
  });

  test("forceDelete tolerates a free lock and a concurrent call", async ({ assert }) => {
    const store = createStore();
    await store.forceDelete("foo");
    await store.save("foo", "alice", null);
    await Promise.all([store.forceDelete("foo"), store.forceDelete("foo")]);
    assert.isFalse(await store.exists("foo"));
  });
}

configure({
  files: ["suite.js"],
  importer: () => void test.group("distrilock", register),
  plugins: [assert()],
  reporters: { activated: ["spec"], list: [(await import("@japa/runner/reporters")).spec()] },
  timeout: 10_000,
});
await run();`;

/** Compiles the recipe in strict mode, which also checks the store against Verrou's types. */
async function compiledApplication(): Promise<Application> {
  const sources = recipes("distrilock_store.ts", "verrou.ts");
  using stack = new DisposableStack();
  const app = stack.use(await createApplication({ ...sources, "suite.js": SUITE }));
  const { packages } = await openToolbox();
  const options = ["--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2022"];
  await app.run(["node", `${packages}/typescript/bin/tsc`, ...options, ...Object.keys(sources)]);
  stack.move();
  return app;
}

async function checkStore(server: string, restart?: () => Promise<void>): Promise<void> {
  using app = await compiledApplication();
  const env = { DISTRILOCK_SERVER: server };
  // 25 tests are Verrou's.
  match(await app.run(["node", "suite.js"], env), /\b28 passed \(28\)/);

  const evaluate = (code: string) =>
    app.run(["node", "--input-type=module", "--eval", `import { verrou } from "./verrou.js"; ${code}`], env);
  const serialized = await evaluate(`const lock = verrou.createLock("export", "1m");
    await lock.acquire();
    console.log(JSON.stringify(lock.serialize()));`);
  const states = await evaluate(`const lock = verrou.restoreLock(${serialized});
    const before = await lock.isLocked();
    await lock.release();
    console.log(before, await lock.isLocked());`);
  equal(states, "true false\n", "a lock outlives its process, and another process releases it");

  await evaluate(`await verrou.createLock("export", "1m").acquire();`);
  await restart?.();
  const forced = await evaluate(`const lock = verrou.createLock("export", "1m");
    const before = await lock.isLocked();
    await lock.forceRelease();
    console.log(before, await lock.acquireImmediately());`);
  equal(forced, "true true\n", "a lock is visible and can be broken, also after a restart");
}

Deno.test("the Verrou store passes Verrou's suite on one server", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess({ directory: directory.path });
  await using stack = new AsyncDisposableStack();
  await checkStore(daemon.url, async () => {
    await daemon[Symbol.asyncDispose]();
    stack.use(
      await startDaemonProcess({
        directory: directory.path,
        flags: [`--address=127.0.0.1:${daemon.tcpPort}`],
      }),
    );
  });
});

Deno.test(
  "the Verrou store passes Verrou's suite on a cluster",
  { ignore: NO_ETCD !== undefined },
  async () => {
    await using cluster = await EtcdCluster.start();
    await using active = await startDaemonProcess({ flags: ["--etcd", cluster.urls] });
    await using standby = await startDaemonProcess({ flags: ["--etcd", cluster.urls] });
    await checkStore(`${standby.url},${active.url}`);
  },
);
