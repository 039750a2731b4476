/**
 * Locks when their daemon restarts, or a daemon on another host takes them over.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import type { DaemonProcess } from "../../../support/daemon.ts";
import { exportedDirectory, type Host, mountOf, program, run, soon, startOn } from "./fixture.ts";

/** Starts a daemon on the ports of one that has exited. */
function restartOn(
  host: Host,
  directory: string,
  { tcpPort, httpPort }: DaemonProcess,
): Promise<DaemonProcess> {
  const ports = [`--address=127.0.0.1:${tcpPort}`, `--http-address=127.0.0.1:${httpPort}`];
  return startOn(host, directory, ports);
}

/** Lists the files that the server has delegated to any host. */
function delegatedFiles(): string[] {
  const clients = "/proc/fs/nfsd/clients";
  const states = [...Deno.readDirSync(clients)].map(({ name }) =>
    Deno.readTextFileSync(`${clients}/${name}/states`)
  );
  return [...states.join("").matchAll(/type: deleg.*filename: ".*\/(.*)"/g)].map(([, file]) => file!);
}

Deno.test("a daemon leaves no NFS delegation whose recall would block other hosts during a partition", async () => {
  const directory = exportedDirectory();
  const exported = `${Deno.env.get("NFS_SRV")}${directory}`;
  await run("touch", `${exported}/idle.lck`, `${exported}/other`);
  // Kept open, or the host would return its delegation after a while.
  using _other = await Deno.open(`${mountOf("a")}${directory}/other`);
  deepEqual(delegatedFiles(), ["other"], "the file server has delegations enabled");
  // The first daemon creates the directory's files, and the second opens them.
  for (const host of ["a", "b"] as const) {
    await using daemon = await startOn(host, directory);
    await using client = await connect(daemon.url, { grace: 30_000 });
    await client.acquire("job");
    deepEqual(delegatedFiles(), ["other"]);
  }
  const { code, text } = await program("host-b", "doctor", "--directory", mountOf("b") + directory);
  equal(code, 0, text);
  deepEqual(delegatedFiles(), ["other"]);
});

Deno.test("[I-1] [I-6] [I-18] locks and waits survive a daemon restart and a takeover by another host", async () => {
  const directory = exportedDirectory();
  let one = await startOn("a", directory);
  await using _one = { [Symbol.asyncDispose]: () => one[Symbol.asyncDispose]() };
  await using other = await startOn("b", directory);
  await using client = await connect([one.url, other.url], { name: "job", grace: 30_000 });
  await using reader = await connect([one.url, other.url], { name: "reader", grace: 30_000 });
  await using rival = await connect(other.url, { name: "rival" });
  const locks = [
    await client.acquire("job"),
    await client.acquire("shared", { mode: "PR" }),
    await reader.acquire("shared", { mode: "PR" }),
    ...await Promise.all(Array.from({ length: 50 }, (_, index) => client.acquire(`many/${index}`))),
  ];
  const tokens = locks.map(({ token }) => token);
  let isNext = false;
  const next = reader.acquire("job").finally(() => isNext = true);
  next.catch(() => {});
  const requested = await fetch(`http://127.0.0.1:${one.httpPort}/v1/locks`, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify({ name: "http", ttl: 60_000 }),
  });
  const { lock, key, token } = await requested.json();
  const checkLocksSurvived = async (what: string) => {
    const startMs = performance.now();
    equal((await Promise.all(locks.map((lock) => lock.verify()))).filter((is) => !is).length, 0, what);
    console.log(`${what}: all locks verified after ${(performance.now() - startMs).toFixed(0)} ms`);
    deepEqual(locks.map(({ token }) => token), tokens, what);
    for (const name of ["job", "shared", "many/7", "http"]) equal(await rival.tryAcquire(name), null, name);
    ok(!isNext, what);
  };
  for (const signal of ["SIGKILL", "SIGTERM"] as const) {
    one.kill(signal);
    await one[Symbol.asyncDispose]();
    one = await restartOn("a", directory, one);
    await checkLocksSurvived(signal);
    const verified = await fetch(`http://127.0.0.1:${one.httpPort}/v1/locks/${lock}/verify`, {
      method: "POST",
      headers: { "distrilock-key": key },
    });
    deepEqual(await verified.json(), { lock, token });
  }
  one.kill("SIGKILL");
  await checkLocksSurvived("other host");
  await locks[0]!.release();
  await (await next).release();
  await soon("the name is free", () => rival.tryAcquire("job"));
});

Deno.test("[I-6] [I-18] a lock keeps its remaining time on a host whose clock is an hour ahead", async () => {
  const directory = exportedDirectory();
  await using behind = await startOn("a", directory, [], {
    LD_PRELOAD: "/usr/$LIB/faketime/libfaketimeMT.so.1",
    FAKETIME: "-1h",
    FAKETIME_DONT_FAKE_MONOTONIC: "1",
    NO_FAKE_STAT: "1",
  });
  await using other = await startOn("b", directory);
  await using client = await connect([behind.url, other.url], { grace: 30_000 });
  const lock = await client.acquire("job", { maxHold: 1_800_000 });
  const minutesLeft = async () =>
    Math.round(((await client.who("job")).held[0]!.expires! - Date.now()) / 60_000);
  equal(await minutesLeft(), -30, "libfaketime sets the clock back");
  behind.kill("SIGTERM");
  await behind[Symbol.asyncDispose]();
  ok(await lock.verify());
  equal(await minutesLeft(), 30);
});

Deno.test("[I-18] the NFS lease limits neither a minimum hold nor how long a Terraform lock outlives its daemon, until force-unlock", async () => {
  const directory = exportedDirectory();
  await using first = await startOn("a", directory);
  const terraform = async (method: string, state = "prod", body = JSON.stringify({ ID: state })) => {
    const url = `http://127.0.0.1:${first.httpPort}/terraform/${state}?ttl=1800000`;
    const headers = { "content-type": "application/json" };
    const response = await fetch(url, { method, headers, body });
    equal(response.status, 200, await response.text());
  };
  for (const state of ["prod", "killed"]) {
    await terraform("LOCK", state);
    const file = `${Deno.env.get("NFS_SRV")}${directory}/terraform%2F${state}.lck`;
    await soon("the holder note is written", () => Deno.readTextFileSync(file).includes("host-a"));
  }
  first.kill("SIGTERM");
  await first[Symbol.asyncDispose]();
  await using next = await restartOn("a", directory, first);
  await using client = await connect(next.url, { grace: 600_000 });
  equal(client.grace, 57_500);
  const minutesUntil = (wallMs = 0) => Math.round((wallMs - Date.now()) / 60_000);
  equal(minutesUntil((await client.who("terraform/prod")).externalHolder?.keptUntil), 30);
  await terraform("UNLOCK");
  await client.acquire("terraform/prod", { atLeast: 600_000, wait: 20_000 });
  equal(minutesUntil((await client.who("terraform/prod")).held[0]?.keptUntil), 10);
  await terraform("UNLOCK", "killed", "");
  await client.acquire("terraform/killed", { wait: 20_000 });
});
