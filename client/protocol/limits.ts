/**
 * Protocol limits shared by client and server. Server-side limits are in `server/runtime/limits.ts`, and the
 * hello response reports those that affect clients.
 *
 * @module
 */

/** Longest lock name, in bytes of UTF-8. */
export const LOCK_NAME_BYTES_MAX = 1_024;

/** Maximum length of free-form text (reason, client name, host), in UTF-8 bytes. */
export const TEXT_BYTES_MAX = 256;

/** Maximum request id. Ids and fencing tokens are JavaScript safe integers. */
export const REQUEST_ID_MAX = Number.MAX_SAFE_INTEGER;

/** Longest wait of a request, in milliseconds (about 24.8 days, the limit of a timer). */
export const WAIT_MS_MAX = 2 ** 31 - 1;

/**
 * Default maximum frame size, including the line terminator. The hello response gives the actual limit. The
 * largest acquire has 256 KiB of names, which JSON escapes can triple.
 */
export const FRAME_BYTES_MAX_DEFAULT = 1_048_576;

/** Maximum number of names in one `list` response. */
export const LIST_NAMES_MAX = 1_000;

/** Number of names in one `list` response if the request gives no limit. */
export const LIST_NAMES_DEFAULT = 100;

/** Maximum number of entries in a `blockedBy`. */
export const BLOCKED_BY_MAX = 8;

/** Maximum number of entries in the `cycle` of a `DEADLOCK`. */
export const CYCLE_PARTIES_MAX = 100;
/** Maximum number of locks in the `enclosing` of a request. */
export const ENCLOSING_MAX = 16;

/** Maximum number of holders, and of waiters, in a `who` response. A semaphore lists all of its holders. */
export const WHO_PARTIES_MAX = 1_024;

/** Maximum number of holders, and of waiters, per name in a `list` response. */
export const LIST_PARTIES_MAX = 4;

/** A `list` or `explain` response is truncated at this total number of holders and waiters. */
export const LIST_PAGE_PARTIES_MAX = 1_000;

/** Maximum number of locks that one `break` ends. Any number of readers can share a token. */
export const BREAK_LOCKS_MAX = 1_000;

/** Longest value block, in bytes of UTF-8. */
export const VALUE_BYTES_MAX = 1_024;

/** Maximum number of names in an `explain` response. */
export const EXPLAIN_NAMES_MAX = 20;

/** Maximum number of holders, and of waiters, per name in an `explain` response. */
export const EXPLAIN_PARTIES_MAX = 100;

/** Maximum number of distinct names in one acquire. */
export const NAMES_PER_REQUEST_MAX = 256;

/** Maximum number of slots in a semaphore, and the highest limit that an operator can set. */
export const SLOTS_MAX = 10_000;

/** Maximum number of semaphores that have an operator's limit. */
export const LIMITED_NAMES_MAX = 10_000;

/** Highest `priority` of a request. The lowest is its negative. */
export const PRIORITY_MAX = 1_000;

/** Maximum length of a lease key or an idempotency key, in printable ASCII characters. */
export const KEY_LENGTH_MAX = 255;

/** Longest owner, label name and label value, in bytes of UTF-8. */
export const WORD_BYTES_MAX = 64;

/** Maximum number of labels of a request. */
export const LABELS_MAX = 8;

/** A shorter `ttl` or `maxHold` is rounded up to this, since network latency would dominate it. */
export const LIFE_MS_MIN = 100;

/** Longest `ttl` and `maxHold`, in milliseconds: a leap year. */
export const LIFE_MS_MAX = 366 * 24 * 3_600_000;

/** Maximum length of a session id or secret. Generated ids have 16 bytes and secrets have 22. */
export const SESSION_WORD_BYTES_MAX = 64;

/** Maximum length of an access key. Generated keys have 47 ASCII characters. */
export const ACCESS_KEY_BYTES_MAX = 512;

/** A peer is pinged after one silent heartbeat interval, and considered dead after this many. */
export const MISSED_BEATS_MAX = 3;

/** How often a job may be attempted in one period, unless the caller says otherwise. */
export const JOB_ATTEMPTS_DEFAULT = 3;
export const JOB_ATTEMPTS_MAX = 1_000_000;
/** How much of the cause of a job's failure is kept. */
export const JOB_ERROR_BYTES_MAX = 2_048;

/** How much of a backup file one message carries, before base64 encoding. */
export const BACKUP_CHUNK_BYTES = 32_768;

/** The largest backup, before and after compression: 256 MiB, half of what a JavaScript string can hold. */
export const BACKUP_BYTES_MAX = 268_435_456;

/**
 * The highest token floor that an operator can set: half of all tokens, so that a mistake cannot exhaust
 * them.
 */
export const FLOOR_MAX = 2 ** 52;

/**
 * The default of `--default-grace`. A holder outlasts 20 s of server outage or blocked thread, and a dead one
 * blocks others for this long.
 */
export const GRACE_MS_DEFAULT = 30_000;

/** The most blockers in a response, and the most requests and names that each of them lists. */
export const BLOCKERS_MAX = 32;
export const BLOCKED_REQUESTS_MAX = 8;
