// Requests inside the body of another, and unrelated requests that have only inherited its async context.
import { deepEqual, doesNotMatch, equal, match, notEqual, ok, rejects } from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import {
  type Client,
  connect,
  type Lock,
  LockBusyError,
  LockLostError,
  type RequestOptions,
} from "../../../client/mod.ts";
import { WebLocks } from "../../../client/typescript/web_locks.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";
import { untilWaiting } from "../stage.ts";

const BRIEFLY = { wait: 20 };
const SEEMS_NESTED = { name: "LockBusyError", code: "TIMEOUT", message: /seems to be nested/ };
const INVALID = { name: "InvalidRequestError", code: "BAD_REQUEST" };
const SHARED = { mode: "shared" } as const;
const TREE = { tree: true };
const SEMAPHORE = { slots: 5 };

type Request = readonly [names: string | string[], options?: RequestOptions];
type Pair = Record<"outer" | "inner", Request>;
type Outcome = "shares the lock" | "waits" | "waits behind a writer" | "gets its own lock";

function test(title: string, body: (client: Client) => Promise<void>, prefix = ""): void {
  Deno.test(title, async () => {
    await using daemon = await startDaemon();
    await using client = await connect(daemon.url, { prefix });
    await body(client);
  });
}

function never(): never {
  throw new Error("The body must not run.");
}

/** Collects the warnings of the client, instead of printing them. */
function captureWarnings(): Disposable & { readonly messages: string[] } {
  const { emitWarning } = process;
  const messages: string[] = [];
  process.emitWarning = (message) => void messages.push(String(message));
  return { messages, [Symbol.dispose]: () => void (process.emitWarning = emitWarning) };
}

/** Starts a request whose body runs until `finish` is called. */
function start(client: Client, name: string, options: RequestOptions) {
  const entered = Promise.withResolvers<Lock>();
  const mayFinish = Promise.withResolvers<void>();
  const result = client.request(name, options, (lock) => {
    entered.resolve(lock);
    return mayFinish.promise;
  });
  result.catch(entered.reject);
  const finish = () => {
    mayFinish.resolve();
    return result;
  };
  return { entered: entered.promise, finish };
}

async function isHeld(client: Client, name: string): Promise<boolean> {
  return (await client.who(name)).heldCount > 0;
}

function nested(title: string, { outer, inner }: Pair, outcome: Outcome, prefix = ""): void {
  test(`${title} ${outcome}`, async (client) => {
    let writer: Promise<void> | undefined;
    await client.request(outer[0], outer[1] ?? {}, async (outerLock) => {
      if (outcome === "waits behind a writer") {
        // A client's prefix is the root of all its paths.
        const root = outerLock.name.split("/")[0]!;
        writer = client.request(
          prefix ? [root, inner[0]].flat() : root,
          { tree: outer[1]?.tree },
          () => {},
        );
        await untilWaiting(client, root, 1);
      }
      const request = client.request(inner[0], { ...BRIEFLY, ...inner[1] }, (lock) => lock);
      if (outcome.startsWith("waits")) await rejects(request, SEEMS_NESTED);
      else equal((await request).id === outerLock.id, outcome === "shares the lock");
    });
    await writer;
  }, prefix);
}

nested("an exclusive lock in itself", { outer: ["a"], inner: ["a"] }, "waits");
nested("a reader in a reader", { outer: ["a", SHARED], inner: ["a", SHARED] }, "shares the lock");
nested("a reader in a writer", { outer: ["a"], inner: ["a", SHARED] }, "waits");
nested("a writer in a reader", { outer: ["a", SHARED], inner: ["a"] }, "waits");
nested("an updater in an updater", { outer: ["a", { mode: "PW" }], inner: ["a", { mode: "PW" }] }, "waits");
nested("a semaphore of one in itself", { outer: ["a", { slots: 1 }], inner: ["a", { slots: 1 }] }, "waits");

const COMPATIBLE: Readonly<Record<string, Pair>> = {
  "a stronger, compatible mode": { outer: ["a", { mode: "CR" }], inner: ["a", SHARED] },
  "a reader of more names": { outer: ["a", SHARED], inner: [["a", "b"], SHARED] },
  "a path beside the outer path": { outer: ["r/a", TREE], inner: ["r/b", TREE] },
  "a reader in another owner's reader": { outer: ["a", { ...SHARED, owner: "job" }], inner: ["a", SHARED] },
};
for (const [title, pair] of Object.entries(COMPATIBLE)) {
  nested(title, pair, "gets its own lock");
  nested(title, pair, "waits behind a writer");
}
nested(
  "a path under a prefix",
  { outer: ["r", TREE], inner: ["s", TREE] },
  "waits behind a writer",
  "billing/",
);
nested("a semaphore in itself", { outer: ["a", SEMAPHORE], inner: ["a", SEMAPHORE] }, "gets its own lock");
nested("a path in another tree", { outer: ["r/a", TREE], inner: ["s/a", TREE] }, "gets its own lock");
nested("an ordinary name below a path", { outer: ["r", TREE], inner: ["r/a"] }, "gets its own lock");
nested("another name", { outer: ["a"], inner: ["b"] }, "gets its own lock");
nested(
  "any of the outer and another name",
  { outer: ["a"], inner: [["a", "b"], { any: 1 }] },
  "gets its own lock",
);
nested("a lock in a placeholder", { outer: ["a", { mode: "NL" }], inner: ["a"] }, "gets its own lock");

// Requests that only seem nested

test("[I-24] a task that a queue runs in the context of a body waits for that body", async (client) => {
  // Like most queues, this one starts a task from the continuation of the previous task.
  const tasks: (() => Promise<unknown>)[] = [];
  const drain = async () => {
    while (tasks.length > 0) await tasks.shift()!();
  };
  const steps: string[] = [];
  const isLogging = Promise.withResolvers<void>();
  const isQueued = Promise.withResolvers<void>();
  let draining: Promise<void> | undefined;

  const first = client.request("account", async () => {
    tasks.push(() => isQueued.promise);
    draining = drain();
    isLogging.resolve();
    await Promise.race([draining, untilWaiting(client, "account", 1)]);
    steps.push("first");
  });
  await isLogging.promise;
  tasks.push(() => client.request("account", () => steps.push("second")));
  isQueued.resolve();

  await Promise.all([first, draining]);
  deepEqual(steps, ["first", "second"]);
});

test("[I-24] a follow-up that a body starts through an event runs after that body", async (client) => {
  let followUp: Promise<number> | undefined;
  const events = new EventEmitter().on("saved", () => followUp = client.request("a", ({ token }) => token));

  const token = await client.request("a", ({ token }) => events.emit("saved") && token);

  ok(await followUp! > Number(token));
});

test("a timeout in every kind of body and request names both locks and the remedy", async (client) => {
  const expectHints = async () => {
    const message = /for "a" seems to be nested in the body that holds "a".*\{ within: lock \}/;
    await rejects(client.acquire("a", BRIEFLY), { ...SEEMS_NESTED, message });
    await rejects(client.owner("task").request("a", BRIEFLY, never), SEEMS_NESTED);
    await rejects(client.lease("a", { ...BRIEFLY, ttl: "1m" }), SEEMS_NESTED);
    await rejects(client.once("a", { ...BRIEFLY, every: "1d" }, never), SEEMS_NESTED);
    await rejects(client.acquire(["a", "b"], BRIEFLY), (error: LockBusyError) => {
      match(error.message, /for "a", "b" seems to be nested in the body that holds "a".*all the names/);
      return error.blockedBy.length === 1;
    });
    await rejects(client.acquire("a", { wait: 0 }), (error: Error) => !/nested/.test(error.message));
  };
  const election = new AbortController();
  let term: Promise<void> | undefined;

  await client.request("a", () => client.request("between", expectHints));
  ok((await client.once("a", { every: "1d" }, expectHints)).ran);
  await client.lead(
    "a",
    { signal: election.signal },
    () => term = expectHints().finally(() => election.abort()),
  );

  await term;
});

test("requests that seem nested warn once per outer lock, after two seconds, and keep waiting", async (client) => {
  using warnings = captureWarnings();
  const election = new AbortController();

  const body = async () => {
    const waiters = [
      client.request("a", () => {}),
      client.request("a", () => {}),
      new WebLocks(client).request("b", () => {}),
      client.lead("c", { signal: election.signal }, () => election.abort()),
    ];
    await rejects(client.acquire("a", BRIEFLY), SEEMS_NESTED);
    await sleep(1_000);
    equal(warnings.messages.length, 0);
    await eventually("the warnings", () => warnings.messages.length >= 3);
    await sleep(2_200);
    return waiters;
  };
  const waiters = await client.request(
    ["a", "d"],
    () => client.request("b", () => client.request("c", body)),
  );

  await Promise.all(waiters);
  deepEqual(warnings.messages.map((text) => /for "(.)"/.exec(text)?.[1]).sort(), ["a", "b", "c"]);
  match(warnings.messages[0]!, /nested in the body that holds "a", "d".*within: lock/);
});

test("a request gets no hint once the body has finished, or if it waits for another name", async (client) => {
  using warnings = captureWarnings();
  await using _other = await client.acquire("b");
  const timeOut = (name: string) => client.acquire(name, { wait: 2_300 }).then(never, String);

  const { sharer, followUp } = await client.request("a", (lock) => ({
    sharer: start(client, "a", { within: lock }),
    followUp: timeOut("a"),
  }));
  const unrelated = client.request("c", () => timeOut("b"));

  for (const message of [await followUp, await unrelated]) doesNotMatch(message, /nested/);
  deepEqual(warnings.messages, []);
  await sharer.finish();
});

test("an aborted request that seems nested rejects with the signal's own reason", async (client) => {
  await client.request("a", async () => {
    const reason = await client.acquire("a", BRIEFLY).catch((error) => error);
    await rejects(client.acquire("a", { signal: AbortSignal.abort(reason) }), (error) => error === reason);
  });
});

Deno.test("a lock encloses no request of another client, which may use another server", async () => {
  await using first = await startDaemon();
  await using second = await startDaemon();
  await using client = await connect(first.url);
  await using other = await connect(second.url);

  await client.request("a", SHARED, async (outer) => {
    notEqual(await other.request("a", SHARED, (lock) => lock.session), outer.session);
  });
});

// Readers that share a lock implicitly

test("[I-16] a reader in a reader is not blocked by a writer that queues between them", async (client) => {
  const isInside = Promise.withResolvers<void>();
  const writer = isInside.promise.then(() => client.request("a", () => {}));

  await client.owner("job").request("a", SHARED, async () => {
    isInside.resolve();
    await untilWaiting(client, "a", 1);
    await client.owner("job").request("a", { ...SHARED, ...BRIEFLY }, () => {});
    await rejects(client.acquire("a", { ...SHARED, ...BRIEFLY }), SEEMS_NESTED);
  });

  await writer;
});

test("[I-24] a reader keeps the lock that it shares, and does not delay the outer request", async (client) => {
  const sharer = await client.request("a", SHARED, () => start(client, "a", SHARED));

  ok(await (await sharer.entered).verify());
  await sharer.finish();
  equal(await isHeld(client, "a"), false);
});

test("[I-24] a reader's early release does not end the lock of another reader", async (client) => {
  await client.request("a", SHARED, async () => {
    await client.request("a", SHARED, (lock) => lock.release());
    ok(await isHeld(client, "a"));
  });
  const sharer = await client.request("a", SHARED, async (outer) => {
    const sharer = start(client, "a", SHARED);
    await outer.release();
    return sharer;
  });

  ok(await isHeld(client, "a"));
  await sharer.finish();
  equal(await isHeld(client, "a"), false);
});

test("[I-24] a reader cannot become a writer beside a reader that shares its lock", async (client) => {
  await client.request("a", SHARED, async (outer) => {
    const sharer = start(client, "a", SHARED);
    await rejects(outer.convert("EX"), LockBusyError);
    // A resumed session may have to repeat the current mode.
    await outer.convert("shared");
    await sharer.finish();
    await client.request("a", { ...SHARED, within: outer }, (lock) => lock.convert("EX"));
  });
});

test("[I-24] a reader does not share a lock that is about to become exclusive", async (client) => {
  const otherReader = await client.acquire("a", SHARED);

  await client.request("a", SHARED, async (outer) => {
    const converted = outer.convert("EX");
    await rejects(client.request("a", { ...SHARED, ...BRIEFLY }, never), SEEMS_NESTED);
    await otherReader.release();
    await converted;
  });
});

test("[I-24] a reader does not share a lock from acquire, which it could release", async (client) => {
  await using within = await client.acquire("a", SHARED);

  await client.request(
    "a",
    { ...SHARED, within },
    () => client.request("a", SHARED, (lock) => lock.release()),
  );

  ok(within.held);
});

test("a lock that its body has released encloses nothing", async (client) => {
  await client.request("a", SHARED, async (outer) => {
    await outer.release();
    notEqual(await client.request("a", SHARED, (lock) => lock.id), outer.id);
  });
});

test("[I-24] a reader cannot become a writer beside the follow-up of an unrelated reader", async (client) => {
  await client.request("a", SHARED, async (outer) => {
    const followUp = await client.request("a", SHARED, (within) => start(client, "a", { ...SHARED, within }));
    await rejects(outer.convert("EX"), LockBusyError);
    await followUp.finish();
    await outer.convert("EX");
  });
});

test("the holder's release takes effect when the last reader has finished", async (client) => {
  await client.request("a", SHARED, async (outer) => {
    const sharer = start(client, "a", SHARED);
    await outer.release();
    const write = client.request("a", { wait: "3s" }, () => {});
    await untilWaiting(client, "a", 1);
    await sharer.finish();
    await write;
  });
});

test("a reader's release gives up only its own share", async (client) => {
  await client.request("a", SHARED, async (outer) => {
    await client.request("a", SHARED, async (lock) => {
      deepEqual([lock.token, lock.signal], [outer.token, outer.signal]);
      await lock.release();
      await lock.release();
      deepEqual([lock.held, lock.remaining(), outer.held], [false, 0, true]);
      await rejects(lock.convert("EX"), { code: "NOT_HELD" });
      await outer.convert("EX");
    });
  });
});

test("the loss of a lock fails a reader that shares it", async (client) => {
  const sharer = await client.request("a", SHARED, () => start(client, "a", SHARED));
  const lock = await sharer.entered;

  await client.break("a", { token: lock.token, reason: "test" });

  equal(await lock.verify(), false);
  await rejects(sharer.finish(), LockLostError);
});

test("[I-24] a reader can convert a lock once it is the only user", async (client) => {
  const { outer, sharer } = await client.request("a", SHARED, async (outer) => {
    const sharer = start(client, "a", SHARED);
    await rejects((await sharer.entered).convert("EX"), LockBusyError);
    return { outer, sharer };
  });
  const lock = await sharer.entered;

  await lock.convert("EX");

  equal(await client.request("a", { within: lock }, ({ mode }) => mode), "EX");
  await rejects(client.request("a", { ...SHARED, within: outer }, never), { code: "NOT_HELD" });
  await sharer.finish();
});

test("[I-16] readers that each start the next do not starve a writer", async (client) => {
  const visits: Promise<void>[] = [];
  let isCrawling = true;
  const visit = (): Promise<void> =>
    client.request("a", SHARED, async () => {
      await sleep(10);
      if (isCrawling) visits.push(visit());
      await sleep(20);
    });
  await visit();

  try {
    await client.request("a", { wait: "1500ms" }, () => {});
  } finally {
    isCrawling = false;
    await Promise.all(visits);
  }
});

/** Runs `body` in a reader that has outlived the holder of its lock, while a writer waits. */
async function behindWriter<T>(client: Client, options: RequestOptions, body: (lock: Lock) => T) {
  const isQueued = Promise.withResolvers<void>();
  const { result } = await client.request("a", options, () => ({
    result: client.request("a", options, (lock) => isQueued.promise.then(() => body(lock))),
  }));
  const writer = client.acquire("a");
  await untilWaiting(client, "a", 1);
  isQueued.resolve();
  return { result: await result, writer: await writer };
}

test("[I-16] a reader in a reader that has outlived the holder queues before it shares", async (client) => {
  using warnings = captureWarnings();

  await behindWriter(client, SHARED, async ({ id }) => {
    const read = (wait?: number) => client.request("a", { ...SHARED, wait }, (lock) => lock.id);
    const patient = read();
    await untilWaiting(client, "a", 2);
    deepEqual([await read(0), await read(20)], [id, id]);
    await untilWaiting(client, "a", 2);
    equal(await patient, id);
  });

  deepEqual(warnings.messages, []);
});

test("a reader keeps waiting for its own lock if the enclosing reader has finished", async (client) => {
  const { result: [hasty, limited, patient], writer } = await behindWriter(
    client,
    SHARED,
    () =>
      [100, 2_200, undefined].map((wait) => client.request("a", { ...SHARED, wait }, ({ token }) => token)),
  );

  await rejects(hasty!, { code: "TIMEOUT" });
  await rejects(limited!, { code: "TIMEOUT" });
  await writer.release();
  ok(await patient! > writer.token);
});

test("a reader with an owner does not queue behind a writer that waits for that owner", async (client) => {
  const options = { ...SHARED, owner: "job" };

  await behindWriter(client, options, async ({ id }) => {
    equal(await client.request("a", options, (lock) => lock.id), id);
    notEqual(await client.request("a", { ...options, ttl: "1m" }, (lock) => lock.id), id);
  });
});

test("a reader shares the time limits and listeners of a busy lock only if it has none itself", async (client) => {
  for (const option of [{ maxHold: "1m" }, { ttl: "1m" }, { onYield() {} }, { onExpiring() {} }]) {
    for (const [outer, inner] of [[option, {}], [{}, option]]) {
      const { writer } = await client.request("a", { ...SHARED, ...outer }, async ({ id }) => {
        const read = () => client.request("a", { ...SHARED, ...inner }, (lock) => lock.id);
        notEqual(await read(), id);
        const writer = client.acquire("a");
        await untilWaiting(client, "a", 1);
        equal(await read() === id, outer === option);
        return { writer };
      });
      await (await writer).release();
    }
  }
});

test("readers with limits of their own that each start the next let a writer in", async (client) => {
  let writer: Promise<Lock> | undefined;
  let hasWritten = false;
  const chain = Promise.withResolvers<void>();
  const read = (onEntered: () => void): Promise<void> =>
    client.request("a", { ...SHARED, ttl: "1m" }, async () => {
      onEntered();
      if (hasWritten) return chain.resolve();
      if (!writer) {
        writer = client.request("a", (lock) => (hasWritten = true, lock));
        await untilWaiting(client, "a", 1);
      }
      await sleep(20);
      // Each reader overlaps with the next, unless that has to queue.
      await Promise.race([new Promise<void>((entered) => read(entered).catch(chain.reject)), sleep(500)]);
    });
  await read(() => {});
  await within("the writer gets its turn", chain.promise);
  await writer;
});

// The option `within`

test("the option reentrant is rejected with a pointer to within", async (client) => {
  const options = { reentrant: true } as RequestOptions;
  await rejects(client.request("a", options, never), { ...INVALID, message: /\{ within: lock \}/ });
});

test("a request that shares a lock has its options validated", async (client) => {
  await client.request("a", SHARED, async (lock) => {
    for (const within of [lock, undefined]) {
      for (const option of [{ bogus: 1 }, { wait: "x" }, { wait: -1 }, { priority: 1e6 }]) {
        await rejects(client.request("a", { ...SHARED, ...option, within }, never), INVALID);
      }
    }
  });
});

test("within shares a lock that covers the request, and rejects other requests", async (client) => {
  await client.request(["a", "b"], { mode: "PW", tree: true }, async (within) => {
    const share = (...[names, options]: Request) =>
      client.request(names, { ...options, within }, (lock) => lock);
    equal(await share("b", SHARED), within);
    equal(await share("a/x", { mode: "PW", tree: true }), within);
    const uncovered: Request[] = [["c", SHARED], ["a"], [["a", "c"], SHARED], ["a/x", SHARED]];
    for (const request of uncovered) {
      await rejects(share(...request), { ...INVALID, message: /does not cover/ });
    }
    ok(within.held);
  });
  await client.request("s", SEMAPHORE, async (within) => {
    equal(await client.request("s", { ...SEMAPHORE, within }, (lock) => lock), within);
    await rejects(client.request("s", { ...SEMAPHORE, take: 2, within }, never), INVALID);
    await rejects(client.request("s", { within }, never), INVALID);
  });
});

test("within accepts the lock of acquire, of a job and of a leader", async (client) => {
  const share = async (within: Lock) => equal(await client.request("a", { within }, (lock) => lock), within);
  const election = new AbortController();
  let term: Promise<void> | undefined;

  const acquired = await client.acquire("a");
  await share(acquired);
  ok(await acquired.verify());
  await acquired.release();
  ok((await client.once("a", { every: "1d" }, share)).ran);
  await client.lead(
    "a",
    { signal: election.signal },
    ({ lock }) => term = share(lock).finally(() => election.abort()),
  );

  await term;
});

Deno.test("within rejects a lock that is another client's, released or lost, and anything else", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  await using other = await connect(daemon.url);
  const share = (within: unknown) => client.request("a", { within: within as Lock }, never);

  const foreign = await other.acquire("a");
  await rejects(share(foreign), { ...INVALID, message: /another client/ });
  await foreign.release();
  await rejects(share(await client.request("a", (lock) => lock)), { name: "LockError", code: "NOT_HELD" });
  const broken = await client.acquire("a");
  await rejects(client.acquire("a", { within: broken } as RequestOptions), TypeError);
  await other.break("a", { token: broken.token, reason: "test" });
  await broken.verify();
  await rejects(share(broken), LockLostError);
  for (const value of [true, null, await client.lease("a", { ttl: "1m" })]) {
    await rejects(share(value), INVALID);
  }
});

test("siblings that pass the same lock run at once, and it lasts until the last has finished", async (client) => {
  const [first, second] = await client.request(
    "a",
    (within) => [start(client, "a", { within }), start(client, "a", { within })] as const,
  );

  equal(await first.entered, await second.entered);
  await first.finish();
  ok(await isHeld(client, "a"));
  await second.finish();
  equal(await isHeld(client, "a"), false);
});

test("the loss of a lock fails every request that shares it", async (client) => {
  let sharer: ReturnType<typeof start> | undefined;

  const outer = client.request("a", async (within) => {
    sharer = start(client, "a", { within });
    await client.break("a", { token: within.token, reason: "test" });
    await within.verify();
  });

  await rejects(outer, LockLostError);
  await rejects(sharer!.finish(), LockLostError);
});

Deno.test("closing releases a shared lock only when its last body has stopped", async () => {
  await using daemon = await startDaemon();
  await using observer = await connect(daemon.url);
  const client = await connect(daemon.url);
  const within = await client.acquire("a");
  const sharer = start(client, "a", { within });
  await client.acquire("idle");

  const aborted = once(within.signal, "abort");
  const closing = client.close();
  await aborted;

  await observer.acquire("idle", { wait: "5s" });
  equal(await observer.tryAcquire("a"), null);
  await rejects(sharer.finish(), LockLostError);
  await observer.acquire("a", { wait: "5s" });
  await closing;
});
