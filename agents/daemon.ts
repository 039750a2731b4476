/**
 * A repository's claims daemon. Clients start it on demand, and it exits when idle. It listens on a loopback
 * port, and requires a secret from a file that only its user can read.
 *
 * @module
 */
import { timingSafeEqual } from "node:crypto";
import { setTimeout as delay } from "node:timers/promises";
import { EXIT_CODES, UsageError } from "../client/cli/command.ts";
import { LockError } from "../client/typescript/errors.ts";
import { isDisconnect } from "../server/net/socket.ts";
import { writeAll } from "../server/runtime/write_all.ts";
import { ALREADY_RUNNING } from "./connect.ts";
import { readOptional, stateFile } from "./repository.ts";
import { recordNamespace } from "./sandbox.ts";
import { ClaimService, replaceJson } from "./service.ts";

const IDLE_EXIT_MS = 300_000;
const TICK_MS = 500;
const READ_TIMEOUT_MS = 10_000;
const REQUEST_LENGTH_MAX = 64 << 20;

/** Serves until the daemon is idle or its files are deleted. Returns the exit code for the process. */
export async function runDaemon(repository: string): Promise<number> {
  // A daemon that a git hook starts inherits variables that would redirect git in other worktrees.
  for (const name of ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"]) Deno.env.delete(name);
  const owner = Deno.openSync(stateFile(repository, "owner"), { create: true, write: true });
  if (!owner.tryLockSync(true)) {
    // Give the other daemon time to finish starting or exiting, since the client starts a new one after this.
    await delay(TICK_MS);
    return ALREADY_RUNNING;
  }
  recordNamespace(repository);
  const service = new ClaimService(repository);
  const listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const [secret, proof] = [crypto.randomUUID(), crypto.randomUUID()];
  const address = stateFile(repository, "address.json");
  replaceJson(address, { port: listener.addr.port, pid: Deno.pid, secret, proof });
  let usedAt = performance.now();
  const serve = async (connection: Deno.Conn) => {
    const line = await readRequest(connection, secret);
    if (line === undefined) return;
    usedAt = performance.now();
    const response = await service.handle(JSON.parse(line)).catch((error) => {
      if (!(error instanceof LockError || error instanceof UsageError)) console.error(error);
      return { error: error.message };
    });
    const bytes = new TextEncoder().encode(`${proof}${JSON.stringify(response)}\n`);
    await writeAll(connection, bytes);
  };
  const accepting = acceptAll(listener, serve);
  // Compare the file's content, because a successor may have recreated a deleted directory.
  const isCurrent = () => readOptional(address).includes(secret);
  while (isCurrent() && (service.holdsLocks || performance.now() - usedAt < IDLE_EXIT_MS)) {
    await service.maintain().catch(console.error);
    await delay(TICK_MS);
  }
  if (isCurrent()) Deno.removeSync(address);
  listener.close();
  await accepting;
  await service.close();
  owner.close();
  return EXIT_CODES.ok;
}

/** Serves connections until the listener is closed. */
async function acceptAll(
  listener: Deno.Listener,
  serve: (connection: Deno.Conn) => Promise<void>,
): Promise<void> {
  while (true) {
    try {
      const connection = await listener.accept();
      serve(connection).catch(logUnlessDisconnect).finally(() => connection[Symbol.dispose]());
    } catch (error) {
      if (error instanceof Deno.errors.BadResource) return;
      // `accept` fails if the peer has already reset the connection.
      if (isDisconnect(error)) continue;
      console.error(error);
      await delay(TICK_MS);
    }
  }
}

function logUnlessDisconnect(error: unknown): void {
  if (!isDisconnect(error)) console.error(error);
}

/** Reads a line that starts with the secret, and returns the rest. Returns undefined for other input. */
async function readRequest(connection: Deno.Conn, secret: string): Promise<string | undefined> {
  const timer = setTimeout(() => connection.close(), READ_TIMEOUT_MS);
  try {
    const given = new Uint8Array(secret.length);
    for (let filled = 0; filled < given.length;) {
      const count = await connection.read(given.subarray(filled));
      if (count === null) return undefined;
      filled += count;
    }
    if (!timingSafeEqual(given, new TextEncoder().encode(secret))) return undefined;
    const [buffer, decoder] = [new Uint8Array(65_536), new TextDecoder()];
    for (let line = ""; line.length < REQUEST_LENGTH_MAX;) {
      const count = await connection.read(buffer);
      if (count === null) break;
      line += decoder.decode(buffer.subarray(0, count), { stream: true });
      if (buffer[count - 1] === 0x0a) return line;
    }
    return undefined;
  } catch {
    // The peer disconnected or timed out.
    return undefined;
  } finally {
    clearTimeout(timer);
  }
}
