/**
 * The private subdirectory of a lock directory.
 *
 * @module
 */

/** The subdirectory for everything other than lock files. */
export const PRIVATE_DIRECTORY = ".distrilock";

/** Length of the secret of a directory, in bytes. */
export const SECRET_BYTES = 32;
