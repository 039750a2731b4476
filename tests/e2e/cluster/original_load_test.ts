// Thousands of the original distrilock's clients at two daemons, with default options and a modest open file
// limit. The daemons need 6 GB of memory, below which they lower their connection limits.
import { deepEqual, equal, ok } from "node:assert/strict";
import { type DaemonAddress, scrape, startDaemonProcess } from "../../support/daemon/daemon.ts";
import {
  ORIGINAL_CLIENTS,
  type OriginalCommand,
  type OriginalPeer,
} from "../../support/daemon/original_peer.ts";

const CLIENT_COUNT = 2_000;
const ROUNDS = 3;
const OPEN_FILE_LIMIT = ["prlimit", "--nofile=20000"];
/** The read timeout of the original's TCP client. */
const TCP_RESPONSE_MS_MAX = 2_000;

type Connect = (daemon: DaemonAddress) => Promise<OriginalPeer>;

/** Runs all clients at once. Returns how often each response occurred, and the longest response time. */
async function runRound(connect: Connect, first: DaemonAddress, second: DaemonAddress, prefix: string) {
  const counts: Record<string, number> = {};
  let slowestMs = 0;
  const request = async (peer: OriginalPeer, command: OriginalCommand, name: string) => {
    const startMs = performance.now();
    const key = `${command}: ${await peer.request(command, name).catch(String)}`;
    slowestMs = Math.max(slowestMs, performance.now() - startMs);
    counts[key] = (counts[key] ?? 0) + 1;
  };
  // No client leaves before all have their lock, so that the daemons really have all connections at once.
  const allRefused = Promise.withResolvers<void>();
  let refusedCount = 0;
  await Promise.all(Array.from({ length: CLIENT_COUNT }, async (_, index) => {
    const name = `${prefix}-${index}`;
    using holder = await connect(first);
    using rival = await connect(second);
    await request(holder, "acquire", name);
    await request(holder, "verify", name);
    await request(rival, "acquire", name);
    if (++refusedCount === CLIENT_COUNT) allRefused.resolve();
    await allRefused.promise;
    await request(holder, "release", name);
  }));
  return { counts, slowestMs };
}

/**
 * Returns a function that measures how much other programs have since slowed a process down: the time in
 * which it was runnable, divided by the time in which it ran (/proc/PID/schedstat).
 */
function watchSlowdown(pid: number): () => number {
  const read = () => Deno.readTextFileSync(`/proc/${pid}/schedstat`).split(" ").map(Number);
  const [ranBefore = 0, waitedBefore = 0] = read();
  return () => {
    const [ran = 0, waited = 0] = read();
    return 1 + (waited - waitedBefore) / (ran - ranBefore);
  };
}

for (const [client, connect] of Object.entries(ORIGINAL_CLIENTS)) {
  Deno.test(`[P-61] two daemons serve ${CLIENT_COUNT} clients each from one address, with ${client}`, async () => {
    await using active = await startDaemonProcess({ through: OPEN_FILE_LIMIT });
    await using standby = await startDaemonProcess({ through: OPEN_FILE_LIMIT, directory: active.directory });
    for (let round = 0; round < ROUNDS; round++) {
      const slowdown = watchSlowdown(active.pid);
      const { counts, slowestMs } = await runRound(connect, active, standby, `round${round}`);
      deepEqual(counts, {
        "acquire: success": CLIENT_COUNT,
        "verify: success": CLIENT_COUNT,
        "acquire: failed: resource acquired by different process": CLIENT_COUNT,
        "release: success": CLIENT_COUNT,
      });
      // The limit grows only if other programs leave the daemon less than half a core.
      const msMax = TCP_RESPONSE_MS_MAX * Math.max(1, slowdown() / 2);
      if (client === "gob on TCP") ok(slowestMs < msMax, `a response took ${slowestMs} of ${msMax} ms`);
    }
    const accepted = (await scrape(active.httpPort)).get('distrilock_connections_total{result="accepted"}');
    equal(accepted, 2 * ROUNDS * CLIENT_COUNT, "the standby opens one connection for each client");
  });
}
