// Requests inside the body of another. None of these has a rival, because the result must not depend on one.
import { equal, notEqual, ok, rejects } from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { type Client, connect, type RequestOptions } from "../../../client/mod.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";

const DEADLOCK = { code: "DEADLOCK" };
const SHARED = { mode: "shared" } as const;
const TREE = { tree: true };
const SEMAPHORE = { slots: 5 };

type Request = readonly [names: string | string[], options?: RequestOptions];
type Outcome = "shares the lock" | "fails" | "gets its own lock";

function test(title: string, body: (client: Client) => Promise<void>, prefix = ""): void {
  Deno.test(title, async () => {
    await using daemon = await startDaemon();
    await using client = await connect(daemon.url, { prefix });
    await body(client);
  });
}

function nested(title: string, { outer, inner }: Record<"outer" | "inner", Request>, outcome: Outcome): void {
  test(`${title} ${outcome}`, async (client) => {
    await client.request(outer[0], outer[1] ?? {}, async (outerLock) => {
      const request = client.request(inner[0], inner[1] ?? {}, (lock) => lock);
      if (outcome === "fails") await rejects(request, DEADLOCK);
      else equal(await request === outerLock, outcome === "shares the lock");
    });
  });
}

nested("an exclusive lock in itself", { outer: ["a"], inner: ["a"] }, "fails");
nested("a lock in itself with a time limit", { outer: ["a"], inner: ["a", { wait: "1m" }] }, "fails");
nested("a reentrant lock in itself", { outer: ["a"], inner: ["a", { reentrant: true }] }, "shares the lock");
nested("a reader in a reader", { outer: ["a", SHARED], inner: ["a", SHARED] }, "shares the lock");
nested("a reader in a writer", { outer: ["a"], inner: ["a", SHARED] }, "fails");
nested("a writer in a reader", { outer: ["a", SHARED], inner: ["a", { reentrant: true }] }, "fails");
nested("a stronger, compatible mode", { outer: ["a", { mode: "CR" }], inner: ["a", SHARED] }, "fails");
nested("a reader of more names", { outer: ["a", SHARED], inner: [["a", "b"], SHARED] }, "fails");
nested("a semaphore in itself", { outer: ["a", SEMAPHORE], inner: ["a", SEMAPHORE] }, "fails");
nested("a path beside the outer path", { outer: ["r/a", TREE], inner: ["r/b", TREE] }, "fails");
nested("a path in another tree", { outer: ["r/a", TREE], inner: ["s/a", TREE] }, "gets its own lock");
nested("an ordinary name below a path", { outer: ["r", TREE], inner: ["r/a"] }, "gets its own lock");
nested("another name", { outer: ["a"], inner: ["b"] }, "gets its own lock");
nested(
  "any of the outer and another name",
  { outer: ["a"], inner: [["a", "b"], { any: 1 }] },
  "gets its own lock",
);
nested("a lock in a placeholder", { outer: ["a", { mode: "NL" }], inner: ["a"] }, "gets its own lock");

test("a client's prefix puts all its paths into one tree", async (client) => {
  await client.request("r", TREE, () => rejects(client.acquire("s", TREE), DEADLOCK));
}, "billing/");

test("a reader in a reader is not blocked by a writer that queues between them", async (client) => {
  const isInside = Promise.withResolvers<void>();
  const writer = isInside.promise.then(() => client.request("a", () => {}));

  await client.request("a", SHARED, async () => {
    isInside.resolve();
    await eventually("the writer is queued", async () => (await client.who("a")).waitingCount === 1);
    await client.request("a", SHARED, () => {});
    await rejects(client.acquire("a", SHARED), DEADLOCK);
  });

  await writer;
});

test("every kind of body encloses every kind of request", async (client) => {
  const expectDeadlocks = async () => {
    await rejects(client.acquire("a"), DEADLOCK);
    await rejects(client.owner("task").request("a", () => {}), DEADLOCK);
    await rejects(client.lease("a", { ttl: "1m" }), DEADLOCK);
    await rejects(client.once("a", { every: "1d" }, () => {}), DEADLOCK);
    await rejects(client.lead("a", () => {}), DEADLOCK);
    equal(await client.tryAcquire("a"), null);
  };
  const election = new AbortController();
  let term: Promise<void> | undefined;

  await client.request("a", () => client.request("between", expectDeadlocks));
  ok((await client.once("a", { every: "1d" }, expectDeadlocks)).ran);
  await client.lead(
    "a",
    { signal: election.signal },
    () => term = expectDeadlocks().finally(() => election.abort()),
  );

  await term;
});

test("a lock that its body has released encloses nothing", async (client) => {
  await client.request("a", SHARED, async (outer) => {
    await outer.release();
    notEqual(await client.request("a", SHARED, (lock) => lock), outer);
  });
});

Deno.test("a lock encloses no request of another client, which may use another server", async () => {
  await using first = await startDaemon();
  await using second = await startDaemon();
  await using client = await connect(first.url);
  await using other = await connect(second.url);

  await client.request("a", () => other.request("a", () => {}));
});

test("work that leaves the body's context queues for the lock", async (client) => {
  const outsideLocks = AsyncLocalStorage.snapshot();

  const { token, followUp } = await client.request("a", ({ token }) => {
    return { token, followUp: outsideLocks(() => client.request("a", (lock) => lock.token)) };
  });

  ok(await followUp > token);
});
