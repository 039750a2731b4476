/**
 * Two hosts and a file server inside the `guest.sh` guest. They share one clock, so events can be ordered.
 * Each daemon has its host's network, name and mount. Clients run beside the file server.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { type DaemonProcess, startDaemonProcess } from "../../../support/daemon/daemon.ts";
import { eventually } from "../../../support/eventually.ts";

const MAIN = fileURLToPath(new URL("../../../../server/main.ts", import.meta.url));

/** One of the two NFS clients. */
export type Host = "a" | "b";

const ADDRESSES = { a: "10.9.1.2", b: "10.9.2.2", server: "10.9.0.1" };
const [TCP_PORT, HTTP_PORT] = [7_001, 7_002];

/** The NFS lease time of the server, in milliseconds. */
export const NFS_LEASE_MS = Number(Deno.env.get("GUEST_NFS_LEASE") ?? 10) * 1_000;

/** Returns the export's mount point on a host. */
export function mountOf(host: Host): string {
  return environment(host === "a" ? "NFS_A" : "NFS_B");
}

/** Creates a directory for one test and returns its path within the export. */
export function exportedDirectory(): string {
  const path = Deno.makeTempDirSync({ dir: environment("NFS_SRV"), prefix: "locks-" });
  return path.slice(environment("NFS_SRV").length);
}

/** Returns the URL of a host's daemon. */
export function urlOf(host: Host): string {
  return `distrilock://${ADDRESSES[host]}:${TCP_PORT}`;
}

/** Returns the HTTP origin of a host's daemon. */
export function originOf(host: Host): string {
  return `http://${ADDRESSES[host]}:${HTTP_PORT}`;
}

/** Starts the daemon of a host, with no option but its addresses. */
export function startOn(
  host: Host,
  directory: string,
  environment: Readonly<Record<string, string>> = {},
): Promise<DaemonProcess> {
  const flags = [
    `--address=${ADDRESSES[host]}:${TCP_PORT}`,
    `--http-address=${ADDRESSES[host]}:${HTTP_PORT}`,
    "--insecure",
  ];
  const network = [`--allow-net=${ADDRESSES.a},${ADDRESSES.b}`];
  return startDaemonProcess({
    directory: mountOf(host) + directory,
    flags,
    environment,
    permissions: network,
    through: [`on-${host}`],
  });
}

/** Runs a command in the guest. */
export async function run(...command: readonly string[]): Promise<void> {
  const [program = "", ...args] = command;
  const { code, stderr } = await new Deno.Command(program, { args, stdout: "null", stderr: "piped" })
    .output();
  equal(code, 0, `${command.join(" ")}: ${new TextDecoder().decode(stderr)}`);
}

/** A fault, which lasts until it is healed or disposed. */
export interface Fault extends AsyncDisposable {
  heal(): Promise<void>;
}

async function inject(begin: readonly string[], end: readonly string[]): Promise<Fault> {
  await run(...begin);
  let healed: Promise<void> | undefined;
  const heal = () => healed ??= run(...end);
  return { heal, [Symbol.asyncDispose]: heal };
}

/** Cuts a host off from the file server only. */
export function cutNfs(host: Host): Promise<Fault> {
  const route = (verb: string) => ["ip", "-n", host, "route", verb, "blackhole", ADDRESSES.server];
  return inject(route("add"), route("del"));
}

/** Stops the file server. */
export function stopNfsServer(): Promise<Fault> {
  return inject(["nfs-server", "stop"], ["nfs-server", "start"]);
}

/** A process's exit code and output. */
export interface ProcessResult {
  readonly code: number;
  readonly text: string;
}

/** Seconds after which a process that should have refused to start is killed. */
export const KILL_AFTER_SECONDS = "40";
/** Exit status of a process killed by that timeout. */
export const KILLED = 137;

/** Runs distrilock to completion under the given host name. */
export async function program(name: string, ...args: string[]): Promise<ProcessResult> {
  // Use a file, because a killed process keeps a pipe open for as long as it hangs in the kernel.
  const output = Deno.makeTempFileSync();
  const shell = `hostname "$0"; exec "$@" >${output} 2>&1`;
  const command = [
    "timeout",
    "-s",
    "KILL",
    KILL_AFTER_SECONDS,
    Deno.execPath(),
    "run",
    "-A",
    "--quiet",
    MAIN,
    ...args,
  ];
  const { code } = await new Deno.Command("unshare", { args: ["--uts", "sh", "-c", shell, name, ...command] })
    .output();
  return { code, text: Deno.readTextFileSync(output) };
}

/** Runs a daemon under the given host name until it exits. */
export function serve(name: string, directory: string): Promise<ProcessResult> {
  return program(name, "--directory", directory, "--address", "127.0.0.1:0", "--http-address", "off");
}

/** Sleeps for `ms` milliseconds. */
export function pause(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

/** Polls until the callback returns a value, for up to a few NFS lease times. */
export function soon<T>(what: string, probe: () => T | Promise<T>) {
  return eventually(what, probe, 4 * NFS_LEASE_MS);
}

function environment(name: string): string {
  const value = Deno.env.get(name);
  if (value === undefined) {
    throw new Error(`Cannot run: ${name} is not set, start through tests/e2e/nfs/guest.sh`);
  }
  return value;
}
