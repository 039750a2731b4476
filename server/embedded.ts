/**
 * Locks on a directory within this process, without a separate daemon. Inside it runs a daemon without ports,
 * with one client connected in memory. Other processes and daemons that use the same directory exclude each
 * other with this one.
 *
 * @module
 */
import type { Client } from "../client/client.ts";
import { type ConnectOptions, connectWith } from "../client/connect.ts";
import type { OpenTransport } from "../client/transport/transport.ts";
import { SYSTEM_CLOCK } from "./runtime/clock.ts";
import { createLog, SILENT_LOG } from "./runtime/log.ts";
import { runtimeFault } from "./runtime/system_error.ts";
import { readConfig } from "./config/config.ts";
import type { Daemon } from "./daemon.ts";

/** The address of the daemon inside, which has no port. */
const ADDRESS = "distrilock://in-process";

/** How to open a directory, and how to describe this process to others that wait for its locks. */
export interface DirectoryOptions extends Pick<ConnectOptions, "name" | "host" | "reason" | "labels"> {
  /** Path of the C library; found automatically by default. */
  readonly libc?: string | undefined;
  /** True: unused lock files are never removed. */
  readonly keepFiles?: boolean | undefined;
  /**
   * True: also opens a directory where locks may not exclude, such as one on a file system without lock
   * support.
   */
  readonly force?: boolean | undefined;
  /**
   * Receives the lines of the log, one JSON object each, such as doubts about the directory. Default: no log.
   */
  readonly log?: ((line: string) => void) | undefined;
}

/**
 * Opens a directory of locks, and creates it if it is missing. Resolves to a normal client with one session.
 * Its locks are kernel locks of this process, so they end with it in any case. Closing the client closes all
 * files. A relative path counts from the working directory at the time of the call.
 *
 * It needs Linux, and the permissions of a daemon except for the network: `--allow-ffi` (the C library), and
 * `--allow-read` and `--allow-write` (the directory).
 *
 * Like a client with `unref`, it keeps the process alive only while it waits for an answer or a lock. A held
 * lock does not, nor does the next event of `watch` or `leader`. NFS is the exception: there, workers (loaded
 * like files) renew the locks with the server, and keep the process alive until the client is closed.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const directory = Deno.makeTempDirSync();
 * {
 *   await using locks = await openDirectory(directory, { name: "nightly" });
 *   await locks.request("backup", { reason: "backup of the books" }, async (lock) => {
 *     equal(lock.guarantee, "local");
 *     equal(await locks.tryAcquire("backup"), null);
 *   });
 * }
 * Deno.removeSync(directory, { recursive: true });
 * ```
 *
 * @throws {Error} when the directory cannot be used, there is no C library, or Deno is older than 2.9: the
 *   message says which and why.
 * @throws {LockError} with the code `BAD_REQUEST` for an invalid name.
 */
export async function openDirectory(directory: string, options: DirectoryOptions = {}): Promise<Client> {
  if (runtimeFault() && !Deno.build.standalone) {
    throw new Error(`Cannot open ${directory}: ${runtimeFault()}`);
  }
  const { name, host, reason, labels } = options;
  const { promise: broken, reject: onBroken } = Promise.withResolvers<never>();
  // Files are opened by their paths later, when the working directory may be another one. `resolve` would
  // change what `link/..` means.
  const path = /^[^/]/.test(directory) ? `${Deno.cwd()}/${directory}` : directory;
  const daemon = await startPortless(path, options, onBroken);
  const dial = () => Promise.resolve(openerFor(daemon, broken));
  // Reconnecting is useless: the only daemon ends with its client.
  const introduction = { name, host, reason, labels, reconnect: false, unref: true };
  try {
    return await connectWith(ADDRESS, introduction, { dial });
  } catch (error) {
    await daemon.stop();
    throw error;
  }
}

/** Returns the function that opens the channel to the daemon. The daemon stops when the channel ends. */
function openerFor(daemon: Daemon, broken: Promise<never>): OpenTransport {
  return (events) => {
    let isOver = false;
    const end = (cause: Error | undefined) => {
      if (!isOver) events.onClose(cause);
      isOver = true;
    };
    // After an internal error no state is reliable. The kernel keeps the locks until the process ends, so no
    // other process can get them.
    broken.catch((cause) => end(new Error(`the lock table has failed (${cause})`, { cause })));
    const onClose = () => void daemon.stop().then(() => end(undefined), end);
    return Promise.resolve(daemon.join({ onMessage: (text) => isOver || events.onMessage(text), onClose }));
  };
}

async function startPortless(
  directory: string,
  options: DirectoryOptions,
  onBroken: (error: unknown) => void,
): Promise<Daemon> {
  // Loaded here, so that a program that only connects to a daemon does not load one.
  const { Daemon } = await import("./daemon.ts");
  const { libc, keepFiles = false, force = false, log: write } = options;
  // Both ends are in this process: heartbeats are useless.
  const flags = ["--heartbeat=0s", `--directory=${directory}`];
  if (libc !== undefined) flags.push(`--libc=${libc}`);
  if (keepFiles) flags.push("--keep-files");
  if (force) flags.push("--force");
  const config = { ...readConfig(flags, () => undefined, () => ""), address: null, httpAddress: null };
  const log = write ? createLog({ level: "info", write, clock: SYSTEM_CLOCK }) : SILENT_LOG;
  return await Daemon.start(config, { log, onBroken });
}
