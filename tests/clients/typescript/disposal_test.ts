// What the end of an `await using` block reports.
import { equal, ok, rejects } from "node:assert/strict";
import { type Client, connect, type Lock, LockLostError } from "../../../client/mod.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";

function test(title: string, body: (client: Client) => Promise<void>): void {
  Deno.test(title, async () => {
    await using daemon = await startDaemon();
    await using client = await connect(daemon.url);
    await body(client);
  });
}

async function breakLock(client: Client, { name, token }: Pick<Lock, "name" | "token">): Promise<void> {
  await client.break(name, { token, reason: "test" });
}

test("a block that has lost its lock or lease throws at its end", async (client) => {
  for (const acquire of [() => client.acquire("a"), () => client.lease("a", { ttl: "1m" })]) {
    await rejects(async () => {
      await using held = await acquire();
      await breakLock(client, held);
    }, LockLostError);
  }
});

test("a block throws a loss that its program has only been signalled", async (client) => {
  await rejects(async () => {
    await using lock = await client.acquire("a", { maxHold: "100ms" });
    await eventually("the lock is lost", () => lock.signal.reason);
  }, { name: "LockLostError", reason: "max-hold" });
});

test("a loss that the lock or lease has already thrown is not thrown again", async (client) => {
  const uses: ((lock: Lock) => unknown)[] = [
    (lock) => lock.assertHeld(),
    (lock) => lock.signal.throwIfAborted(),
    (lock) => lock.release(),
    (lock) => lock.renew(),
    (lock) => lock.setValue("x"),
    (lock) => lock.convert("PR"),
  ];
  for (const use of uses) {
    await rejects(async () => {
      await using lock = await client.acquire("a");
      // A request is in flight when the loss arrives, and the other calls come afterwards.
      const broken = breakLock(client, lock);
      await Promise.all([use(lock), broken]).then(() => use(lock));
    }, LockLostError);
  }
  for (const method of ["renew", "release"] as const) {
    await rejects(async () => {
      await using lease = await client.lease("a", { ttl: "1m" });
      await breakLock(client, lease);
      await lease[method]();
    }, LockLostError);
  }
});

test("a block's own error survives a loss", async (client) => {
  const failure = new Error("the work has failed");
  const work = async (lock: Lock) => {
    await breakLock(client, lock);
    throw failure;
  };
  await rejects(client.request("a", work), failure);
  await rejects(async () => {
    await using lock = await client.acquire("a");
    await work(lock);
  }, (error: unknown) => {
    ok(error instanceof SuppressedError && error.error instanceof LockLostError);
    equal(error.suppressed, failure);
    return true;
  });
});
