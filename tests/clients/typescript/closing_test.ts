// Closing a client, or exiting, while work is running under its locks.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { once } from "node:events";
import { type Client, connect, LockLostError } from "../../../client/mod.ts";
import { WebLocks } from "../../../client/typescript/web_locks.ts";
import { startProcess } from "../../support/daemon/command.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { eventually, pause, within } from "../../support/eventually.ts";

type Work = (signal: AbortSignal) => Promise<void>;

/** The ways to run work under the lock "a". */
const FORMS: Readonly<Record<string, (client: Client, work: Work) => Promise<unknown>>> = {
  "request": (client, work) => client.request("a", ({ signal }) => work(signal)),
  "once": (client, work) => client.once("a", { every: "1d" }, ({ signal }) => work(signal)),
  "lead": (client, work) => client.lead("a", ({ signal }) => work(signal)),
  "a Web Lock": (client, work) => new WebLocks(client).request("a", (lock) => work(lock!.signal)),
  async "await using"(client, work) {
    await using lock = await client.acquire("a");
    await work(lock.signal);
  },
};

async function heldNames(observer: Client): Promise<string[]> {
  return (await observer.query()).held.map(({ name }) => name);
}

for (const [form, run] of Object.entries(FORMS)) {
  Deno.test(`closing signals the work in ${form}, and releases its lock only when it has stopped`, async () => {
    await using daemon = await startDaemon();
    await using observer = await connect(daemon.url);
    const client = await connect(daemon.url);
    const started = Promise.withResolvers<AbortSignal>();
    const mayStop = Promise.withResolvers<void>();
    const running = run(client, (signal) => {
      started.resolve(signal);
      return mayStop.promise;
    }).catch(() => {});
    const signal = await started.promise;
    await client.acquire("idle");
    const waiter = rejects(client.acquire("a"), { name: "ConnectionError" });
    await eventually("the waiter is queued", async () => (await observer.who("a")).waitingCount === 1);

    const closing = client.close();

    ok(signal.aborted);
    await waiter;
    await (await observer.acquire("idle", { wait: "5s" })).release();
    await eventually("the waiter has left", async () => (await observer.who("a")).waitingCount === 0);
    deepEqual(await heldNames(observer), ["a"]);
    mayStop.resolve();
    await Promise.all([closing, running]);
    deepEqual(await heldNames(observer), []);
  });
}

Deno.test("closing releases each lock when its own work stops", async () => {
  await using daemon = await startDaemon();
  await using observer = await connect(daemon.url);
  const client = await connect(daemon.url);
  const mayStop = Promise.withResolvers<void>();
  const quick = rejects(client.request("quick", ({ signal }) => once(signal, "abort")), LockLostError);
  const slow = rejects(client.request("slow", () => mayStop.promise), LockLostError);
  await (await client.acquire("after both grants")).release();

  const closing = client.close();

  await observer.acquire("quick", { wait: "5s" });
  equal(await observer.tryAcquire("slow"), null);
  mayStop.resolve();
  await Promise.all([closing, quick, slow]);
});

Deno.test("a body that closes its own client keeps its lock until it has finished", async () => {
  await using daemon = await startDaemon();
  await using observer = await connect(daemon.url);
  const client = await connect(daemon.url);
  let heldInBody: string[] = [];

  const request = client.request("a", async () => {
    await client.close();
    heldInBody = await heldNames(observer);
  });

  await rejects(request, LockLostError);
  await client.closed;
  deepEqual([heldInBody, await heldNames(observer)], [["a"], []]);
});

for (const liveness of ["event-loop", "process"]) {
  Deno.test(`[I-24] work that outlasts close() keeps its lock, but not the process (${liveness})`, async () => {
    await using daemon = await startDaemon();
    await using observer = await connect(daemon.url);
    const script = `
      import { connect } from "${import.meta.resolve("../../../client/mod.ts")}";
      const client = await connect("${daemon.url}", { liveness: "${liveness}", grace: "3s" });
      await new Promise((started) => client.request("stuck", () => new Promise(() => started())));
      const input = Promise.withResolvers();
      await new Promise((started) => client.lead("slow", { failover: "3s" }, () => (started(), input.promise)));
      await client.close();
      console.log("closed");
      input.resolve(new Response(Deno.stdin.readable).text());`;
    await using program = startProcess([Deno.execPath(), "eval", script]);

    await eventually("close() returns", () => program.output.includes("closed"), 30_000);
    await pause(4_000);
    deepEqual(await heldNames(observer), ["slow", "stuck"]);
    await program.feed("");

    equal((await within("the program exits", program.status, 5_000)).code, 0);
    await observer.acquire("slow", { wait: "1s" });
    match(program.errors, /"slow" was in use, so the lock stays held until the work stops/);
  });
}

for (const caller of ["another task", "the body itself"]) {
  Deno.test(`an exit by ${caller} keeps the lock of a running body, whose child may live on`, async () => {
    await using daemon = await startDaemon();
    await using observer = await connect(daemon.url);
    const script = `
      import { connect } from "${import.meta.resolve("../../../client/mod.ts")}";
      const client = await connect("${daemon.url}");
      await client.acquire("idle");
      await new Promise((started) => client.request("a", () => new Promise(() => {
        if (${caller === "the body itself"}) Deno.exit(0);
        started();
      })));
      Deno.exit(0);`;

    const { stderr } = await new Deno.Command(Deno.execPath(), { args: ["eval", script] }).output();

    match(new TextDecoder().decode(stderr), /Exiting while lock "a" is in use/);
    await (await observer.acquire("idle", { wait: "5s" })).release();
    deepEqual(await heldNames(observer), ["a"]);
  });
}
