/**
 * The errors that keep a daemon or command from using a directory.
 *
 * @module
 */

/** The directory is unusable; the message says why. */
export class DirectoryError extends Error {
  override readonly name: string = "DirectoryError";
}

/** The directory cannot be shared in the configured way; the message says why, and what to change. */
export class SharingError extends DirectoryError {
  override readonly name = "SharingError";
}
