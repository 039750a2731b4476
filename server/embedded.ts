/**
 * Embedded mode: locks on a directory without a separate server. Runs a daemon without ports in this process
 * and connects one client to it in memory. The locks exclude all other processes and daemons that use the
 * same directory.
 *
 * @module
 */
import { isAbsolute } from "node:path";
import type { Client } from "../client/client.ts";
import { type ConnectOptions, connectWith } from "../client/connect.ts";
import type { OpenTransport } from "../client/transport/transport.ts";
import { SYSTEM_CLOCK } from "./runtime/clock.ts";
import { createLog, SILENT_LOG } from "./runtime/log.ts";
import { checkDenoVersion } from "./runtime/system_error.ts";
import { readConfig } from "./config/config.ts";
import type { Daemon } from "./daemon.ts";

/** A placeholder address for the embedded daemon. */
const ADDRESS = "distrilock://in-process";

/** Options for {@link openDirectory}, including how this process appears to other clients. */
export interface DirectoryOptions
  extends Pick<ConnectOptions, "name" | "host" | "prefix" | "reason" | "labels"> {
  /** Path of the C library; found automatically by default. */
  readonly libc?: string | undefined;
  /** Create no lock files, which is faster but refuses other processes. Default: only without FFI. */
  readonly noLockFiles?: boolean | undefined;
  /** Keep unused lock files instead of deleting them. Default: false. */
  readonly keepFiles?: boolean | undefined;
  /**
   * Open the directory even if mutual exclusion is not guaranteed, for example on a file system without lock
   * support. Default: false.
   */
  readonly force?: boolean | undefined;
  /** Receives each log line as JSON, including warnings about the directory. Default: no logging. */
  readonly log?: ((line: string) => void) | undefined;
}

/**
 * Opens a lock directory, creating it if needed, and returns a regular client that needs no server. The locks
 * are kernel locks, so they are released whenever this process exits. Closing the client closes all files. A
 * relative path is resolved against the current working directory.
 *
 * Requires `--allow-read` and `--allow-write` for the directory. Sharing it between processes requires Linux
 * and `--allow-ffi` for the C library. Otherwise it has no lock files, and needs `--allow-sys`.
 *
 * Like a client with `unref`, it keeps the process alive only while a request is pending, not while it holds
 * a lock or waits for a `watch` or `leader` event. On NFS, worker threads (loaded from separate files) renew
 * the locks with the file server and keep the process alive until you close the client.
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
 * @throws {Error} if the directory is unusable or in exclusive use, or Deno is older than 2.9.
 * @throws {LockError} with the code `BAD_REQUEST` for an invalid name.
 */
export async function openDirectory(directory: string, options: DirectoryOptions = {}): Promise<Client> {
  if (checkDenoVersion() && !Deno.build.standalone) {
    throw new Error(`Cannot open ${directory}: ${checkDenoVersion()}`);
  }
  const { name, host, prefix, reason, labels } = options;
  const { promise: broken, reject: onBroken } = Promise.withResolvers<never>();
  // Make the path absolute now, because the working directory may change. `resolve` is unsuitable because it
  // would change the meaning of `symlink/..`.
  const path = directory !== "" && !isAbsolute(directory) ? `${Deno.cwd()}/${directory}` : directory;
  const daemon = await startPortless(path, options, onBroken);
  const dial = () => Promise.resolve(transportFactory(daemon, broken));
  // The daemon stops when its only client disconnects, so there is nothing to reconnect to.
  const connectOptions = { name, host, prefix, reason, labels, reconnect: false, unref: true };
  try {
    return await connectWith(ADDRESS, connectOptions, { dial });
  } catch (error) {
    await daemon.stop();
    throw error;
  }
}

/** Returns a factory for the in-process transport. Closing the transport stops the daemon. */
function transportFactory(daemon: Daemon, broken: Promise<never>): OpenTransport {
  return (events) => {
    let isClosed = false;
    const end = (cause: Error | undefined) => {
      if (!isClosed) events.onClose(cause);
      isClosed = true;
    };
    // After an internal error the daemon's state cannot be trusted, so only disconnect the client. The kernel
    // keeps the locks until the process exits, which preserves mutual exclusion.
    broken.catch((cause) => end(new Error(`the lock table has failed (${cause})`, { cause })));
    const onClose = () => void daemon.stop().then(() => end(undefined), end);
    return Promise.resolve(daemon.join({ onMessage: (text) => isClosed || events.onMessage(text), onClose }));
  };
}

async function startPortless(
  directory: string,
  options: DirectoryOptions,
  onBroken: (error: unknown) => void,
): Promise<Daemon> {
  // Imported lazily, so that programs that only use the network client do not load the server.
  const { Daemon } = await import("./daemon.ts");
  const { libc, keepFiles = false, force = false, log: write } = options;
  // An in-process connection needs no heartbeats.
  const flags = ["--heartbeat=0s", `--directory=${directory}`];
  if (libc !== undefined) flags.push(`--libc=${libc}`);
  if (keepFiles) flags.push("--keep-files");
  if (options.noLockFiles) flags.push("--no-lock-files");
  if (force) flags.push("--force");
  const config = { ...readConfig(flags, () => undefined, () => ""), address: null, httpAddress: null };
  const log = write ? createLog({ level: "info", write, clock: SYSTEM_CLOCK }) : SILENT_LOG;
  return await Daemon.start(config, { log, onBroken });
}
