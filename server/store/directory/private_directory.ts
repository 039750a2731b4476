/**
 * The private subdirectory of a lock directory.
 *
 * @module
 */

/** The subdirectory for everything other than lock files. */
export const PRIVATE_DIRECTORY = ".distrilock";
