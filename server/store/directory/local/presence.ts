/**
 * Lets the daemons of a local directory test whether one of them is still running. A daemon keeps the
 * runtime's lock on a file that is named after its id. The kernel releases that lock when the daemon exits,
 * but not while it is frozen.
 *
 * The active daemon keeps such a file for each connection of `openDirectory` too, under that connection's id.
 * A client whose thread is blocked cannot read from its socket, but it can test this lock [P-160].
 *
 * @module
 */
import { isSystemError } from "../../../runtime/system_error.ts";
import { ifExists, openFile } from "./files.ts";
import { privateDirectoryOf } from "./owner.ts";

const PREFIX = "daemon-";

function pathOfDaemon(directory: string, daemon: string): string {
  return `${privateDirectoryOf(directory)}/${PREFIX}${daemon}`;
}

/**
 * Makes {@link isRunning} true until the result is disposed. Returns undefined if another daemon has just
 * mistaken the new file for a leftover, in which case the caller tries again. Throws an OS error.
 */
export function announce(directory: string, daemon: string): Disposable | undefined {
  const path = pathOfDaemon(directory, daemon);
  using resources = new DisposableStack();
  const file = resources.use(openFile(path));
  if (!file.tryLockSync(true) || !ifExists(() => Deno.statSync(path))) return undefined;
  resources.defer(() => ifExists(() => Deno.removeSync(path)));
  return resources.move();
}

/** Whether the daemon may still be running. Deletes the file of a daemon that has exited. */
export function isRunning(directory: string, daemon: string): boolean {
  const path = pathOfDaemon(directory, daemon);
  try {
    using file = Deno.openSync(path);
    if (!file.tryLockSync(false)) return true;
    // Delete the file while it is locked, so that a daemon that has only just created it notices.
    Deno.removeSync(path);
    return false;
  } catch (error) {
    if (!isSystemError(error)) throw error;
    // Any other failure, such as a lack of file descriptors, is no proof that the daemon has exited.
    return !(error instanceof Deno.errors.NotFound);
  }
}

/** A client's view of a file that its daemon has announced. */
export class PresenceProbe implements Disposable {
  /** Undefined once the lock is not known to be held. */
  #file: Deno.FsFile | undefined;

  constructor(directory: string, id: string) {
    this.#file = unlessSystemError(() => Deno.openSync(pathOfDaemon(directory, id)));
  }

  /** Whether the daemon is certain to have the lock now. Unlike {@link isRunning}, a failure means false. */
  isPresent(): boolean {
    if (unlessSystemError(() => this.#file?.tryLockSync(false)) === false) return true;
    this[Symbol.dispose]();
    return false;
  }

  [Symbol.dispose](): void {
    this.#file?.close();
    this.#file = undefined;
  }
}

function unlessSystemError<T>(work: () => T): T | undefined {
  try {
    return work();
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return undefined;
  }
}

/** Deletes the files of daemons that have crashed. Throws an OS error. */
export function sweepDaemons(directory: string): void {
  for (const { name } of [...Deno.readDirSync(privateDirectoryOf(directory))]) {
    if (name.startsWith(PREFIX)) isRunning(directory, name.slice(PREFIX.length));
  }
}
