/**
 * Argument passing, process tree discovery and signal probes.
 *
 * @module
 */
import { deepEqual, equal, ok, throws } from "node:assert/strict";
import process from "node:process";
import {
  allProcesses,
  hasVariable,
  parseStat,
  type ProcessInfo,
  processTreeOf,
  readProcess,
  SignalProbe,
  withExactBytes,
} from "../../../../client/cli/child.ts";
import { eventually } from "../../../support/eventually.ts";

Deno.test("withExactBytes leaves a UTF-8 command unchanged", () => {
  const command = ["rm", "café.txt"] as const;
  equal(withExactBytes(command, undefined), command);
  equal(withExactBytes(command, { cmdline: "rm\0caf\xc3\xa9.txt\0", environ: "A=\xc3\xa9\0" }), command);
});

Deno.test("withExactBytes rejects arguments whose original bytes are unavailable", () => {
  throws(
    () => withExactBytes(["rm", "caf\ufffd.txt"], undefined),
    /^UsageError: Cannot run "rm": arguments must be valid UTF-8/,
  );
});

function row(pid: number, parent: number, more: Partial<ProcessInfo> = {}): ProcessInfo {
  return {
    pid,
    program: "sh",
    parent,
    group: 1,
    session: 1,
    terminal: 0,
    startedAt: 8,
    isZombie: false,
    ...more,
  };
}

Deno.test("parseStat handles any executable name", () => {
  for (const name of ["sh", "a b", "a) S 9 9 9", ")", "(", "two\nlines"]) {
    deepEqual(parseStat(`12 (${name}) Z 3 4 5 34816 7 0 0 0 0 0 0 0 0 0 20 0 1 0 8 9`), {
      pid: 12,
      program: name,
      parent: 3,
      group: 4,
      session: 5,
      terminal: 34_816,
      startedAt: 8,
      isZombie: true,
    });
  }
  equal(parseStat(""), undefined);
});

Deno.test("[I-13] a process with live threads is not a zombie after its main thread exits", () => {
  equal(parseStat("12 (job) Z 3 4 5 0 -1 0 0 0 0 0 0 0 0 0 20 0 2 0 8 9")?.isZombie, false);
});

Deno.test("the process tree includes descendants in any order and excludes zombies", () => {
  const rows = [
    row(9, 8),
    row(8, 7),
    row(7, 1),
    row(6, 7, { isZombie: true }),
    row(5, 6),
    row(4, 1),
    row(1, 0),
  ];
  deepEqual(processTreeOf(rows, ({ pid }) => pid === 7).map(({ pid }) => pid), [9, 8, 7, 5]);
  deepEqual(processTreeOf(rows, ({ pid }) => pid === 9 || pid === 4).map(({ pid }) => pid), [9, 4]);
  deepEqual(processTreeOf(rows, () => false), []);
});

Deno.test("allProcesses and readProcess find the current process", {
  ignore: Deno.build.os !== "linux",
}, () => {
  equal(readProcess("self")?.pid, process.pid);
  ok(allProcesses()?.some(({ pid, parent }) => pid === process.pid && parent === process.ppid));
  ok(hasVariable(process.pid, `PATH=${process.env.PATH}`));
  ok(!hasVariable(process.pid, `ATH=${process.env.PATH}`));
  ok(!hasVariable(2 ** 30, "PATH=x"));
});

Deno.test("SignalProbe detects a signal when the probe's exit event arrives first", async () => {
  const probe = new SignalProbe(true);
  const first = await eventually("the probe process starts", () => probes()[0]);
  process.kill(first!, "SIGINT");
  // A replacement probe shows that the exit event was handled.
  await eventually("a new probe process replaces the first", () => probes().find((pid) => pid !== first));
  equal(await probe.wasSignalled("SIGINT"), true);
  equal(await probe.wasSignalled("SIGINT"), false, "a second signal that missed the probe is not reported");
  probe.stop();
  await eventually("the probe process exits", () => probes().length === 0);
});

/** Returns the pids of live probes, excluding child processes of concurrent tests. */
function probes(): readonly number[] {
  const isProbe = ({ pid, parent, session, program, isZombie }: ProcessInfo) =>
    parent === process.pid && session === pid && program === "cat" && !isZombie;
  return (allProcesses() ?? []).filter(isProbe).map(({ pid }) => pid);
}
