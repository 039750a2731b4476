/**
 * Limits of the native protocol on which client and server must agree. Limits that only the server needs are
 * in `server/runtime/limits.ts`; the answer to a hello has those that a client needs.
 *
 * @module
 */

/** Longest lock name, in bytes (names are ASCII, so also in characters). */
export const LOCK_NAME_BYTES_MAX = 200;

/**
 * Longest free text that a client may attach to a request or to itself (reason, client name, host), in bytes
 * of UTF-8.
 */
export const TEXT_BYTES_MAX = 256;

/** Greatest request id: ids are JavaScript-safe integers, and so are fencing tokens. */
export const REQUEST_ID_MAX = Number.MAX_SAFE_INTEGER;

/** Longest wait of a request, in milliseconds (about 24.8 days, the limit of a timer). */
export const WAIT_MS_MAX = 2 ** 31 - 1;

/**
 * Longest frame that a peer accepts by default, in bytes with the line end. The answer to a hello may give
 * another limit.
 */
export const FRAME_BYTES_MAX_DEFAULT = 65_536;

/** Most names in one `list` answer. */
export const LIST_NAMES_MAX = 1_000;

/** Number of names in one `list` answer if the request gives no limit. */
export const LIST_NAMES_DEFAULT = 100;

/** Most entries in a `blockedBy`. */
export const BLOCKED_BY_MAX = 8;

/** Most entries in the `cycle` of a `DEADLOCK`. */
export const CYCLE_PARTIES_MAX = 100;

/** Most holders, and most waiters, in the answer to a who. */
export const WHO_PARTIES_MAX = 500;

/** Most holders, and most waiters, of each name in the answer to a list. */
export const LIST_PARTIES_MAX = 4;

/** The answer to a list or an explain ends at this many holders and waiters, even if more names fit. */
export const LIST_PAGE_PARTIES_MAX = 1_000;

/** How many locks one break ends: any number of readers may share a token. */
export const BREAK_LOCKS_MAX = 1_000;

/** Longest value block, in bytes of UTF-8. */
export const VALUE_BYTES_MAX = 1_024;

/** Most names in the answer to an explain. */
export const EXPLAIN_NAMES_MAX = 20;

/** Most holders, and most waiters, of each name in the answer to an explain. */
export const EXPLAIN_PARTIES_MAX = 100;

/** Most names in one acquire. */
export const NAMES_PER_REQUEST_MAX = 32;

/** Most slots of a name. */
export const SLOTS_MAX = 64;

/** Longest owner, label name and label value, in bytes of UTF-8. */
export const WORD_BYTES_MAX = 64;

/** Most labels of a request. */
export const LABELS_MAX = 8;

/** Shortest `ttl` and `maxHold`, in milliseconds: below it, network delays matter more than the clock. */
export const LIFE_MS_MIN = 100;

/** Longest `ttl` and `maxHold`, in milliseconds: a leap year. */
export const LIFE_MS_MAX = 366 * 24 * 3_600_000;

/**
 * Longest session id and longest secret, in bytes of UTF-8. This version makes ids of 16 and secrets of 22.
 */
export const SESSION_WORD_BYTES_MAX = 64;

/** Longest access key, in bytes (they are ASCII). The daemon makes keys of 47. */
export const ACCESS_KEY_BYTES_MAX = 512;

/**
 * A peer counts as dead after a silence of this many times `heartbeatMs`; after one it is asked for a sign of
 * life.
 */
export const SILENT_BEATS_MAX = 3;
