/**
 * Connects a client to the active daemon of a directory, and starts a helper daemon if there is none. See
 * `docs/internals/design/0012-packaging-and-embedding.md`.
 *
 * @module
 */
import { connect, type NetConnectOpts, type Socket } from "node:net";
import { dirname } from "node:path";
import { onAbort } from "../client/abort.ts";
import type { Dial } from "../client/address.ts";
import { IDLE_CLOCK } from "../client/clock.ts";
import { pause } from "../client/failover.ts";
import { TcpTransport } from "../client/transport/sockets.ts";
import { unsupported } from "../client/transport/transport.ts";
import { encodeJson } from "./cluster/wire.ts";
import { mayUseUnixSocket } from "./net/socket.ts";
import type { ActiveDaemon } from "./store/election.ts";
import { readActive } from "./store/local/active.ts";
import { makeSubdirectory, openFile } from "./store/local/files.ts";
import { checkFormat, OwnerFile, pathOf, privateDirectoryOf } from "./store/local/owner.ts";

const POLL_MS = 20;
/**
 * How long a client that has lost its daemon leaves for a standby to take over, before it starts a helper.
 */
const TAKEOVER_MS = 200;

/** Returns the dial function for a directory. `flags` configure the helper daemon, if one is needed. */
export function directoryDialer(directory: string, flags: readonly string[]): Dial {
  let hasConnected = false;
  return (_address, signal) =>
    Promise.resolve(async (events) => {
      const startsAtMs = IDLE_CLOCK.now() + (hasConnected ? TAKEOVER_MS : 0);
      const socket = await connectOrStart(directory, { flags, startsAtMs, signal });
      hasConnected = true;
      return Object.assign(new TcpTransport(socket, events), { isLocal: true });
    });
}

/** Returns the last daemon that was active, and whether any daemon is active now. */
function lookUp(
  directory: string,
): { readonly isRunning: boolean; readonly active: ActiveDaemon | undefined } {
  try {
    checkFormat(directory);
    Deno.mkdirSync(directory, { recursive: true, mode: 0o700 });
    makeSubdirectory(privateDirectoryOf(directory));
    using owner = new OwnerFile(directory);
    return { isRunning: !owner.tryLock({ isShared: true }), active: readActive(directory) };
  } catch (cause) {
    throw unsupported((cause as Error).message, cause);
  }
}

async function connectOrStart(
  directory: string,
  { flags, startsAtMs, signal }: { flags: readonly string[]; startsAtMs: number; signal: AbortSignal },
): Promise<Socket> {
  for (;; await pause(IDLE_CLOCK, POLL_MS, signal)) {
    signal.throwIfAborted();
    const { isRunning, active } = lookUp(directory);
    const socket = isRunning && active && await connectTo(active, signal);
    if (socket) return socket;
    if (isRunning || IDLE_CLOCK.now() < startsAtMs) continue;
    if (active?.hasAccessKeys) {
      // A helper would let in clients without a key, and could not resume the sessions of those that have
      // one.
      const file = pathOf(directory, "active");
      throw new Error(`its server requires access keys, and is not running. Start it, or delete ${file}.`);
    }
    // Of many clients that arrive at once, only one starts a helper.
    using starter = openFile(pathOf(directory, "starter"));
    if (!starter.tryLockSync(true) || lookUp(directory).isRunning) continue;
    await startHelper([`--directory=${directory}`, ...flags], signal);
  }
}

/** Resolves to a connection for the native protocol, or to undefined if the daemon does not serve yet. */
async function connectTo(
  { socket: path, host, port, key }: ActiveDaemon,
  signal: AbortSignal,
): Promise<Socket | undefined> {
  const attempt = (address: NetConnectOpts) => {
    const { promise, resolve } = Promise.withResolvers<Socket | undefined>();
    const socket = connect(address).unref();
    // "close" follows every error, and the caller then looks the daemon up again.
    socket.on("error", () => {}).once("close", () => resolve(undefined)).once("data", () => resolve(socket));
    socket.write(encodeJson({ kind: "client", key }));
    return promise.finally(onAbort(signal, () => socket.destroy()));
  };
  const local = path !== undefined && mayUseUnixSocket(path) ? await attempt({ path }) : undefined;
  if (local || signal.aborted) return local;
  if (Deno.permissions.querySync({ name: "net", host: `${host}:${port}` }).state !== "granted") {
    if (path !== undefined && mayUseUnixSocket(path)) return undefined;
    throw unsupported(`connecting to its server requires --allow-net=${host}.`);
  }
  return await attempt({ host, port, noDelay: true });
}

/** Resolves once a helper daemon has started, and rejects with its startup error. */
async function startHelper(flags: readonly string[], signal: AbortSignal): Promise<void> {
  const advice = 'Run "distrilock serve" with this --directory.';
  // The executable of a compiled program can run nothing but that program.
  if (Deno.build.standalone) {
    throw unsupported(`it has no server, and a compiled program cannot start one. ${advice}`);
  }
  const isFfiDenied = Deno.permissions.querySync({ name: "ffi" }).state === "denied";
  const run = ["run", "--quiet", "-A", ...isFfiDenied ? ["--deny-ffi"] : []];
  const [launcher, helper] = [
    import.meta.resolve("./cli/helper_launcher.ts"),
    import.meta.resolve("./cli/helper.ts"),
  ];
  const command = new Deno.Command(Deno.execPath(), {
    args: [...run, "--no-config", launcher, ...run, helper, ...flags],
    // The helper must not keep the caller's working directory in use.
    cwd: dirname(Deno.execPath()),
    env: { DENO_NO_UPDATE_CHECK: "1", NO_COLOR: "1" },
    stdin: "null",
    signal,
  });
  const { success, stderr } = await Promise.try(() => command.output()).catch((cause) => {
    throw unsupported(`it has no server, and starting one failed: ${cause.message}. ${advice}`, cause);
  });
  if (!success) throw unsupported(new TextDecoder().decode(stderr).trim());
}
