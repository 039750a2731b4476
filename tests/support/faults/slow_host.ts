/**
 * Slows down the disk or the network of a host in a network namespace, until the result is disposed.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { DIE_WITH_PARENT } from "../tools.ts";
import { type NetNamespace, processesIn } from "./net_namespaces.ts";

const DELAY_LINE = fileURLToPath(new URL("delay_line.py", import.meta.url));

/** Delays each fsync of the host's etcd. Requires strace. */
export function slowDisk(space: NetNamespace, delayMs: number): AsyncDisposable {
  const pids = processesIn(space).join();
  const processes = new Deno.Command("ps", { args: ["-o", "pid=,comm=", "-p", pids] }).outputSync();
  const [, pid] = /(\d+) etcd$/m.exec(new TextDecoder().decode(processes.stdout))!;
  const calls = "fsync,fdatasync";
  const inject = `--inject=${calls}:delay_enter=${delayMs * 1_000}`;
  return runUntilDisposed(["strace", "-qqf", "-o/dev/null", `-p${pid}`, `--trace=${calls}`, inject]);
}

/** Adds a delay to each round trip between the host and any other. */
export function slowNetwork({ through, host }: NetNamespace, roundTripMs: number): AsyncDisposable {
  return runUntilDisposed([...through, "python3", DELAY_LINE, host, String(roundTripMs)]);
}

function runUntilDisposed(argv: readonly string[]): AsyncDisposable {
  const [program, ...args] = [...DIE_WITH_PARENT, ...argv];
  const child = new Deno.Command(program!, { args }).spawn();
  return {
    async [Symbol.asyncDispose]() {
      child.kill("SIGTERM");
      equal((await child.status).signal, "SIGTERM", "the fault lasted until now");
    },
  };
}
