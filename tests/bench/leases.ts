/**
 * Compares held leases with as many locks of sessions: what they cost the server, and how long a takeover
 * takes.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { type Build, Testbed } from "./processes.ts";
import { format, formatRatio, markdownTable, quantile } from "./report.ts";
import { cpuMicros, daemonOf, memoryMb } from "./servers.ts";

const COUNT = 150_000;
const ROUNDS = 3;
const FLAGS = ["--locks-max", String(2 * COUNT)];
const POLL_MS = 10;

const FIGURES = {
  cpuMicros: "Server CPU for each, µs",
  residentBytes: "Resident memory for each, bytes",
  takeoverMs: "Takeover, ms",
};

type Figures = Record<keyof typeof FIGURES, number>;

/** Fills the active server of a new directory, and kills it. */
async function measureOnce(build: Build, applicationPath: string, kind: "lock" | "lease"): Promise<Figures> {
  await using bed = new Testbed();
  const { servers: [active, standby] } = await bed.deploy({
    store: "directory",
    servers: 2,
    root: build.root,
  }, FLAGS);
  const daemon = daemonOf(active!);
  // The holder does not know the standby, so its reconnects do not count towards the takeover.
  const holder = bed.application(applicationPath, "distrilock", daemon, build);
  const [startMicros, startMb] = [cpuMicros(daemon), memoryMb(daemon, "VmRSS")];
  await holder.call("fill", COUNT, kind);
  const [usedMicros, usedMb] = [cpuMicros(daemon) - startMicros, memoryMb(daemon, "VmRSS") - startMb];
  await active!.kill();
  const killedMs = performance.now();
  equal(await countLocksOnceActive(standby!.httpPort!), COUNT);
  const takeoverMs = performance.now() - killedMs;
  return { cpuMicros: usedMicros / COUNT, residentBytes: usedMb * 1e6 / COUNT, takeoverMs };
}

async function countLocksOnceActive(httpPort: number): Promise<number> {
  for (;; await sleep(POLL_MS)) {
    const { counts } = await (await fetch(`http://127.0.0.1:${httpPort}/v1/status`)).json();
    if (counts) return counts.locks;
  }
}

export async function measureLeases(
  builds: readonly (readonly [name: string, build: Build])[],
  applicationPath: string,
): Promise<string> {
  const results = builds.map(([name, build]) => ({
    name,
    build,
    lock: [] as Figures[],
    lease: [] as Figures[],
  }));
  for (let round = 0; round < ROUNDS; round++) {
    console.error(`… ${format(COUNT)} locks and leases`);
    for (const result of results) {
      for (const kind of ["lock", "lease"] as const) {
        result[kind].push(await measureOnce(result.build, applicationPath, kind));
      }
    }
  }
  const rows = results.flatMap(({ name, lock, lease }) =>
    Object.entries(FIGURES).map(([figure, title]) => {
      const median = (rounds: Figures[]) =>
        quantile(rounds.map((each) => each[figure as keyof Figures]), 0.5);
      const label = builds.length > 1 ? `${name}: ${title}` : title;
      return [label, format(median(lock)), format(median(lease)), formatRatio(median(lease) / median(lock))];
    })
  );
  return markdownTable(
    [`With ${COUNT.toLocaleString("en")} held`, "Locks", "Leases", "Leases ÷ locks"],
    rows,
  );
}
