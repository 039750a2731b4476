/**
 * The secret that the daemons of a directory share.
 *
 * @module
 */
import { errnoName } from "../../../ffi/errno.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { PRIVATE_DIRECTORY, SECRET_BYTES } from "../format/private_directory.ts";

/**
 * Returns the secret with which lease keys are hashed, creating it on first use. All daemons of a
 * directory share it, so keys survive a restart. May throw an OS error, for example on a full disk.
 */
export function secretOf(calls: FileCalls, directory: string): Uint8Array {
  const path = `${directory}/${PRIVATE_DIRECTORY}/secret`;
  const existing = readSecret(calls, path);
  if (existing) return existing;
  const scratch = `${path}-${crypto.randomUUID()}`;
  const secret = crypto.getRandomValues(new Uint8Array(SECRET_BYTES));
  const checked = (result: number) => orThrow(result, `write ${path}`);
  const fd = checked(calls.open(scratch, "open-or-create"));
  try {
    for (let at = 0; at < SECRET_BYTES;) at += checked(calls.write(fd, secret.subarray(at), at));
    checked(calls.sync(fd));
    // link(2) publishes the file atomically, and only one of two racing daemons succeeds.
    Deno.linkSync(scratch, path);
  } catch (error) {
    // On a file system without hard links, the secret stays private to this daemon.
    const isExpected = error instanceof Deno.errors.AlreadyExists ||
      error instanceof Deno.errors.PermissionDenied;
    if (!isExpected) throw error;
  } finally {
    calls.close(fd);
    calls.unlink(scratch);
  }
  return readSecret(calls, path) ?? secret;
}

function readSecret(calls: FileCalls, path: string): Uint8Array | undefined {
  try {
    const { isFile, size } = Deno.lstatSync(path);
    // A truncated secret would make keys guessable, and a symlink could make root read an arbitrary file.
    if (!isFile || size !== SECRET_BYTES) return void Deno.removeSync(path);
  } catch (error) {
    if (!(error instanceof Deno.errors.NotFound)) throw error;
    return undefined;
  }
  const fd = orThrow(calls.open(path, "existing"), `read ${path}`);
  const secret = new Uint8Array(SECRET_BYTES);
  const count = calls.read(fd, secret, 0);
  calls.close(fd);
  return orThrow(count, `read ${path}`) === SECRET_BYTES ? secret : undefined;
}

/** Returns the result of a file call, or throws its error. */
function orThrow(result: number, action: string): number {
  if (result >= 0) return result;
  const code = errnoName(-result);
  throw Object.assign(new Error(`Cannot ${action}: ${code}.`), { code });
}
