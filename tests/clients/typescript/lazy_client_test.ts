// `createClient` lets a program start, and keep running, while the lock server is down.
import { deepEqual, equal, match, ok, rejects, throws } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { ConnectionError, createClient } from "../../../client/mod.ts";
import { scrape, startDaemon, startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { within } from "../../support/eventually.ts";
import { freePorts } from "../../support/ports.ts";
import { startProgram } from "../../support/program.ts";

Deno.test("createClient opens no session until it is used, and then only one", async () => {
  await using daemon = await startDaemon();
  const opened = async () => (await scrape(daemon.httpPort)).get("distrilock_sessions_opened_total");
  await using client = createClient(daemon.url);
  await sleep(100);
  deepEqual([client.session, await opened()], [undefined, 0]);
  await Promise.all([client.acquire("a"), client.who("a"), client.lease("b", { ttl: "1m" })]);
  equal(await opened(), 2, "the client's session, and that of the lease's key");
});

Deno.test("createClient rejects invalid arguments at once", () => {
  throws(() => createClient("redis://localhost"), TypeError);
  throws(() => createClient({ grace: "soon" as "1s" }), RangeError);
});

Deno.test("concurrent tries succeed once a server that was down at the first use is up", async () => {
  const [port] = freePorts(1);
  await using client = createClient(`distrilock://127.0.0.1:${port}`);
  await rejects(client.tryAcquire("a"), ConnectionError);
  // The client stops searching after one backoff of at most 100 ms, because no request is waiting.
  await sleep(200);
  await using _daemon = await startDaemon({ flags: [`--address=127.0.0.1:${port}`] });
  const locks = await Promise.all([client.tryAcquire("a"), client.tryAcquire("b")]);
  deepEqual(locks.map((lock) => lock?.name), ["a", "b"]);
});

Deno.test("calls fail as unavailable while the server is down, and the client recovers by itself", async () => {
  using directory = temporaryDirectory();
  await using first = await startDaemonProcess({ directory: directory.path });
  const start = () =>
    startDaemonProcess({ directory: directory.path, flags: [`--address=127.0.0.1:${first.tcpPort}`] });
  await first[Symbol.asyncDispose]();
  await using client = createClient(first.url, { connectTimeout: 1_000, grace: 1_000 });
  const calls = [
    () => client.acquire("a"),
    () => client.tryAcquire("a"),
    () => client.lease("a", { ttl: "1m" }),
    () => client.restoreLease("a", "key"),
    () => client.once("job", { every: "1h" }, () => {}),
    () => client.who("a"),
  ];
  // The server is down before the first use, and again after it.
  for (let round = 0; round < 2; round++) {
    await within("every call fails", Promise.all(calls.map((call) => rejects(call, ConnectionError))));
    await using _daemon = await start();
    await client.request("a", () => {});
  }
});

Deno.test("a program whose client is unused, or has failed to connect, exits by itself", async () => {
  await using program = startProgram(`
    createClient("distrilock://127.0.0.1:1");
    const failing = createClient("distrilock://127.0.0.1:1", { connectTimeout: 200 });
    await failing.acquire("a").catch((error) => console.log(error.code));`);
  deepEqual([(await within("the program exits", program.status)).code, program.output], [0, "UNREACHABLE\n"]);
});

Deno.test("a lock that is lost while its process is paused says so", async () => {
  await using daemon = await startDaemon();
  await using program = startProgram(`
    const client = createClient("${daemon.url}", { grace: 2_000 });
    const { signal } = await client.acquire("a");
    signal.onabort = () => console.log(signal.reason.message);
    // Like a breakpoint, this stops the event loop.
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2_500);
    await new Promise((resolve) => signal.addEventListener("abort", resolve));
    await client.close();`);
  await within("the program exits", program.status);
  match(program.output, /this process was paused/i);
  ok(!program.output.includes("no response"), program.output);
});
