/**
 * Detects changes to credential files. Polling works on every file system and follows symbolic links, which
 * is how Kubernetes and certbot replace files.
 *
 * @module
 */
import { isSystemError } from "../runtime/system_error.ts";

/** Watches files that are loaded together, such as a certificate and its key. */
export class FileWatch {
  readonly #paths: readonly string[];
  /** The version at the last poll, and the last version that was reported. */
  #polled: string;
  #reported: string;

  private constructor(paths: readonly string[], version: string) {
    this.#paths = paths;
    this.#polled = this.#reported = version;
  }

  /** Call this before loading the files, so that no change is missed. */
  static async open(paths: readonly string[]): Promise<FileWatch> {
    return new FileWatch(paths, await versionOf(paths));
  }

  /**
   * Resolves to true once per change, when the files have stayed the same since the previous poll. Loading a
   * half-written access keys file would revoke the missing keys, and release their locks.
   */
  async poll(): Promise<boolean> {
    const version = await versionOf(this.#paths);
    const isSettled = version === this.#polled;
    this.#polled = version;
    if (!isSettled || version === this.#reported) return false;
    this.#reported = version;
    return true;
  }
}

async function versionOf(paths: readonly string[]): Promise<string> {
  const versions = paths.map(async (path) => {
    try {
      const { isFile, ino, size, mtime, mode, uid, gid } = await Deno.stat(path);
      // A pipe can be read only once. A change of permissions may make a file readable.
      return isFile ? [ino, size, mtime, mode, uid, gid] : "not a file";
    } catch (error) {
      if (!isSystemError(error) && !(error instanceof Deno.errors.NotCapable)) throw error;
      // Loading the file reports the error.
      return error.name;
    }
  });
  return JSON.stringify(await Promise.all(versions));
}
