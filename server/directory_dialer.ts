/**
 * Connects a client to the active daemon of a directory, and starts a helper daemon if there is none. See
 * `docs/internals/design/packaging.md#embedded-mode`.
 *
 * @module
 */
import { constants, open, readdir } from "node:fs/promises";
import { connect, type NetConnectOpts, type Socket } from "node:net";
import { dirname } from "node:path";
import { onAbort } from "../client/typescript/abort.ts";
import type { Dial } from "../client/typescript/address.ts";
import { IDLE_CLOCK } from "../client/typescript/clock.ts";
import { pause } from "../client/typescript/failover.ts";
import { TcpTransport } from "../client/typescript/transport/sockets.ts";
import { unsupported } from "../client/typescript/transport/transport.ts";
import { encodeJson } from "./cluster/wire.ts";
import { mayUseUnixSocket } from "./net/socket.ts";
import type { ActiveDaemon } from "./store/election.ts";
import { readActive } from "./store/directory/local/active.ts";
import { makeSubdirectory, openFile } from "./store/directory/local/files.ts";
import { checkLayout, OwnerFile, pathOf, privateDirectoryOf } from "./store/directory/local/owner.ts";
import { PresenceProbe } from "./store/directory/local/presence.ts";
import { latestTermOf, parseTermFile, TERM_FILE_BYTES } from "./store/directory/nfs/terms.ts";

const POLL_MS = 20;
/** How long to wait for a daemon on another host, which may be dead. */
const REMOTE_CONNECT_MS = 1_000;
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
      const { socket, localId } = await connectOrStart(directory, { flags, startsAtMs, signal });
      hasConnected = true;
      const transport = new TcpTransport(socket, events);
      if (localId === undefined) return transport;
      const probe = new PresenceProbe(directory, localId);
      socket.once("close", () => probe[Symbol.dispose]());
      return Object.assign(transport, { isOpenAtServer: () => probe.isPresent() });
    });
}

/** What a directory shows about its daemon. */
interface Lookup {
  /** The last daemon that was active. */
  readonly active: ActiveDaemon | undefined;
  /** On NFS this is unknown, and only a helper daemon can decide whether to take over. */
  readonly isRunning: boolean | undefined;
  readonly isLocal: boolean;
}

async function lookUp(directory: string): Promise<Lookup> {
  try {
    // This comes first and is asynchronous, so that a hanging NFS server does not block the application.
    const terms = await readdir(pathOf(directory, "terms")).catch((error) => {
      if (error.code !== "ENOENT" && error.code !== "ENOTDIR") throw error;
    });
    if (terms) return { active: await readDaemon(directory, terms), isRunning: undefined, isLocal: false };
    checkLayout(directory);
    Deno.mkdirSync(directory, { recursive: true, mode: 0o700 });
    makeSubdirectory(privateDirectoryOf(directory));
    using owner = new OwnerFile(directory);
    return { isRunning: !owner.tryLock({ isShared: true }), active: readActive(directory), isLocal: true };
  } catch (cause) {
    throw unsupported((cause as Error).message, cause);
  }
}

/** Returns the daemon of the latest term on NFS. */
async function readDaemon(directory: string, terms: readonly string[]): Promise<ActiveDaemon | undefined> {
  const term = latestTermOf(terms);
  if (term === 0) return undefined;
  // Opened as by a daemon. Otherwise this host gets a delegation, which blocks a takeover if it dies.
  await using file = await open(
    `${pathOf(directory, "terms")}/${term}`,
    constants.O_RDWR | constants.O_DIRECT,
  );
  const { buffer } = await file.read(new Uint8Array(TERM_FILE_BYTES));
  return parseTermFile(buffer).status?.daemon;
}

/** Resolves to a connection, and on a local directory to its id. */
async function connectOrStart(
  directory: string,
  { flags, startsAtMs, signal }: { flags: readonly string[]; startsAtMs: number; signal: AbortSignal },
): Promise<{ readonly socket: Socket; readonly localId: string | undefined }> {
  // Of many clients that arrive at once, only the one that has locked this file starts a helper.
  let starter: Deno.FsFile | undefined;
  using _unlock = { [Symbol.dispose]: () => starter?.close() };
  for (let isStarter = false;; await pause(IDLE_CLOCK, POLL_MS, signal)) {
    signal.throwIfAborted();
    const { isRunning, active, isLocal } = await lookUp(directory);
    const localId = isLocal ? crypto.randomUUID() : undefined;
    const socket = isRunning !== false && active && await connectTo(active, localId, signal);
    if (socket) return { socket, localId };
    if (isRunning || IDLE_CLOCK.now() < startsAtMs) continue;
    if (active?.hasAccessKeys) {
      // A helper would let in clients without a key, and could not resume the sessions of those that have
      // one.
      const advice = isLocal ? `Start it, or delete ${pathOf(directory, "active")}.` : "Start it.";
      throw new Error(`its server requires access keys, and is not running. ${advice}`);
    }
    // After getting the lock, look once more, because its previous holder has probably started a helper.
    if (isStarter) await startHelper([`--directory=${directory}`, ...flags], signal);
    else isStarter = (starter ??= openFile(pathOf(directory, "starter"))).tryLockSync(true);
  }
}

/** Resolves to a connection for the native protocol, or to undefined if the daemon does not serve yet. */
async function connectTo(
  { socket: path, host, port, key, tls }: ActiveDaemon,
  localId: string | undefined,
  signal: AbortSignal,
): Promise<Socket | undefined> {
  const isLocal = localId !== undefined;
  if (tls) throw unsupported("its server uses TLS. Use connect() with the address of that server.");
  const tryConnect = (address: NetConnectOpts) => {
    const { promise, resolve } = Promise.withResolvers<Socket | undefined>();
    const socket = connect(address).unref();
    // "close" follows every error, and the caller then looks the daemon up again.
    socket.on("error", () => {}).once("close", () => resolve(undefined)).once("data", () => resolve(socket));
    socket.write(encodeJson({ kind: "client", key, isLocal, id: localId }));
    const limit = isLocal ? signal : AbortSignal.any([signal, AbortSignal.timeout(REMOTE_CONNECT_MS)]);
    return promise.finally(onAbort(limit, () => socket.destroy()));
  };
  const local = path !== undefined && mayUseUnixSocket(path) ? await tryConnect({ path }) : undefined;
  if (local || signal.aborted) return local;
  if (Deno.permissions.querySync({ name: "net", host: `${host}:${port}` }).state !== "granted") {
    if (path !== undefined && mayUseUnixSocket(path)) return undefined;
    throw unsupported(`connecting to its server requires --allow-net=${host}.`);
  }
  return await tryConnect({ host, port, noDelay: true });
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
