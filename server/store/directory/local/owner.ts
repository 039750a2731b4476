/**
 * The files of a local directory, and the lock on its owner file. That lock is the runtime's, flock(2) on
 * Unix, so daemons with and without FFI exclude each other.
 *
 * @module
 */
import { dirname } from "node:path";
import { ERRNO } from "../../../../ffi/errno.ts";
import type { Libc } from "../../../../ffi/libc.ts";
import { withErrorContext } from "../../../runtime/system_error.ts";
import { EarlierFormatError } from "../../journal/format.ts";
import { SharingError } from "../errors.ts";
import { ifExists, openFile } from "./files.ts";

/** The subdirectory for everything other than lock files. */
export const PRIVATE_DIRECTORY = ".distrilock";

export function privateDirectoryOf(directory: string): string {
  return `${directory}/${PRIVATE_DIRECTORY}`;
}

/**
 * Creates a lock directory, or throws. A new directory is private to its owner, because anyone who can open a
 * lock file can lock it. Returns the error if only the private subdirectory cannot be created.
 */
export function makeDirectories(directory: string, libc: Libc | undefined): unknown {
  // Through libc, a directory inherits its parent's owner even when root creates it.
  const inherit = (path: string): number => {
    const failure = libc!.makeDirectory(path);
    const isParentMissing = failure === -ERRNO.ENOENT && dirname(path) !== path;
    return isParentMissing && inherit(dirname(path)) === 0 ? libc!.makeDirectory(path) : failure;
  };
  const make = (path: string) => {
    if (libc && inherit(path) === 0) return;
    withErrorContext(
      `Cannot create the directory ${JSON.stringify(path)}`,
      () => Deno.mkdirSync(path, { recursive: true, mode: 0o700 }),
    );
  };
  make(directory);
  try {
    return make(privateDirectoryOf(directory));
  } catch (error) {
    return error;
  }
}

/**
 * Keeps systemd-tmpfiles out of the private subdirectory until the result is disposed. Below /tmp, it would
 * delete the files that an idle daemon has not touched for some days, including the journal. It skips a
 * directory that is locked (tmpfiles.d(5)).
 */
export function protectFromCleanup(directory: string): Disposable | undefined {
  if (Deno.build.os !== "linux") return undefined;
  using resources = new DisposableStack();
  resources.use(Deno.openSync(privateDirectoryOf(directory))).lockSync(false);
  return resources.move();
}

/** Returns the path of one of a directory's files. Only the old format has a ledger. */
export function pathOf(
  directory: string,
  file:
    | "owner"
    | "active"
    | "tokens"
    | "journal"
    | "settings"
    | "terms"
    | "ledger"
    | "starter"
    | "helper.log",
): string {
  return `${privateDirectoryOf(directory)}/${file}`;
}

/** Throws an EarlierFormatError if the directory has locks and values that its journal would not show. */
export function checkLayout(directory: string): void {
  if (ifExists(() => Deno.statSync(pathOf(directory, "ledger")))) throw new EarlierFormatError(directory);
}

/** An open owner file. Disposal releases its lock. */
export class OwnerFile implements Disposable {
  readonly file: Deno.FsFile;
  readonly #path: string;

  /** Creates the file if it is missing. */
  constructor(directory: string) {
    this.#path = pathOf(directory, "owner");
    this.file = openFile(this.#path);
  }

  /** Returns false if another daemon has a conflicting lock. */
  tryLock({ isShared = false } = {}): boolean {
    return this.file.tryLockSync(!isShared);
  }

  /** Throws if the path no longer leads to this file, because another daemon could then lock it too. */
  checkLinked(): void {
    if (ifExists(() => Deno.statSync(this.#path))?.ino === this.file.statSync().ino) return;
    throw new SharingError(`${this.#path} was deleted or moved while in use. Restart the server.`);
  }

  [Symbol.dispose](): void {
    // Closing alone keeps the lock while a child process that is being spawned has a copy of the descriptor.
    // Windows does not fork, and under Wine the explicit unlock fails.
    if (Deno.build.os !== "windows") this.file.unlockSync();
    this.file.close();
  }
}

/** Excludes all daemons until the result is disposed. Throws a SharingError if one is running. */
export function ownDirectory(directory: string): OwnerFile {
  const owner = new OwnerFile(directory);
  if (owner.tryLock()) return owner;
  owner[Symbol.dispose]();
  throw new SharingError(
    `Cannot get exclusive use of ${directory}: another server is using it. Stop that server, or use a different directory.`,
  );
}
