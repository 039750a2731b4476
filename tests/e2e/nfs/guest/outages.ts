/**
 * What becomes of locks when the file server is away for a short time: a host is cut off, or the server is
 * restarted, or both.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { beliefOf } from "../../../../server/store/directory/nfs/belief.ts";
import { LinePeer } from "../../../conformance/scenario.ts";
import { rowsOf } from "./cut_row.ts";
import { codeOf, twoHosts } from "./holds.ts";
import { cutOff, exportedDirectory, LEASE_MS, pause, run, soon, startOn } from "./stage.ts";

Deno.test("[I-1] [I-6] [I-14] a cut that is shorter than the daemon vouches for costs no lock and no wait, whatever both hosts had and do", async () => {
  await using hosts = await twoHosts();
  const { a, b, beliefs } = hosts;
  // In the longer one, a beat of every claim hangs.
  for (const cutMs of [1_000, 1.4 * beliefOf(LEASE_MS).beatMs]) {
    const rows = await rowsOf(hosts);
    await using cut = await cutOff("a");
    for (const row of rows) row.meanwhile();
    const hangs = codeOf(a.acquire(`new-${cutMs}`));
    await pause(cutMs);
    await cut.heal();
    const healMs = performance.now();
    equal(await hangs, "granted", "what waited is granted when the server is back");
    console.log(`cut of ${cutMs} ms: answered ${(performance.now() - healMs).toFixed(0)} ms after the heal`);
    await Promise.all(rows.map((row) => row.afterShorter()));
  }
  await a.close();
  await b.close();
  deepEqual(beliefs.faults(), []);
});

Deno.test("[T-15] an ON behind a TRY that the server does not answer waits, and not for itself", async () => {
  await using daemon = await startOn("a", exportedDirectory());
  using peer = new LinePeer(await Deno.connect({ port: daemon.tcpPort }));
  await peer.say(peer.encode("ON first 60000 n0"), "whole");
  match(await peer.hear() ?? "", /^GIVE n0 /);
  await using cut = await cutOff("a");
  await peer.say(peer.encode("TRY a 60000 n1\nON a 60000 n2"), "whole");
  match(await peer.hear() ?? "", /^ERR n1 STORE_UNAVAILABLE /);
  await cut.heal();
  match(await peer.hear() ?? "", /^GIVE n2 /);
});

Deno.test("[I-1] [I-6] a short restart of the server costs no lock, and lets nobody else have one", async () => {
  await using hosts = await twoHosts();
  const { a, b, beliefs } = hosts;
  const [ofA, ofB] = [await beliefs.acquire(a, "a"), await beliefs.acquire(b, "b")];
  const crossed = [beliefs.acquire(b, "a"), beliefs.acquire(a, "b")];
  await pause(500);
  const stopMs = performance.now();
  await run("nfs-server", "stop");
  await pause(1_000);
  await run("nfs-server", "start");
  await soon("b is served again", () => b.acquire("new", { wait: 500 }).then(() => true, () => false));
  console.log(`restart with both there: not served for ${(performance.now() - stopMs).toFixed(0)} ms`);
  await pause(LEASE_MS);
  for (const { lock } of [ofA, ofB]) {
    lock.signal.throwIfAborted();
    equal(await lock.verify(), true);
  }
  for (const { lock, hold } of [ofA, ofB]) await beliefs.end(lock, hold);
  for (const { lock, hold } of await Promise.all(crossed)) await beliefs.end(lock, hold);
  deepEqual(beliefs.faults(), []);
});

Deno.test("[I-1] [P-50] a server that is restarted while a host is cut off gives its locks away only after that host stopped believing", async () => {
  await using hosts = await twoHosts();
  const { a, b, beliefs } = hosts;
  const held = await beliefs.acquire(a, "x");
  const kept = await beliefs.acquire(b, "y");
  const waiting = beliefs.acquire(b, "x");
  await pause(500);
  await using cut = await cutOff("a");
  await run("nfs-server", "stop");
  await run("nfs-server", "start");
  const startMs = performance.now();
  const { lock, hold } = await waiting;
  const takenMs = performance.now() - startMs;
  ok(held.lock.signal.aborted);
  console.log(
    `restart with one cut off: lost after ${
      (held.hold.toMs - startMs).toFixed(0)
    } ms, held by the other host after ${takenMs.toFixed(0)} ms`,
  );
  ok(lock.token > held.lock.token);
  await cut.heal();
  await soon("a is served again", () => a.tryAcquire("new").then((got) => got !== null, () => false));
  equal(await a.tryAcquire("x"), null);
  // The host that was there keeps its own.
  kept.lock.signal.throwIfAborted();
  await beliefs.end(lock, hold);
  await beliefs.end(kept.lock, kept.hold);
  const again = await beliefs.acquire(a, "x");
  await beliefs.end(again.lock, again.hold);
  deepEqual(beliefs.faults(), []);
});
