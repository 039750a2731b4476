/**
 * Every operation of the native protocol as a row of one table: the fields of its request with their checks,
 * the right that it needs, and the fields of its answer. `docs/internals/protocol.md` is normative.
 *
 * To add an operation, add a row here and its handler in `server/session/session.ts`. The types of requests
 * and answers (`messages.ts`), their checks on both sides and the OpenAPI document are derived from the row.
 *
 * ```text
 * "life"      a duration; required, unless the row has a default
 * "life?"     a duration, or absent
 * "party[]"   a list of parties
 * "mode|null" a mode, or null
 * ```
 *
 * @module
 */
import { LIST_NAMES_DEFAULT } from "./limits.ts";
import type { Party, Records, Word } from "./fields.ts";

/** Fields, each with the word for its type. */
export type Words = Readonly<Record<string, Word>>;

/** One operation. */
export interface Row {
  /** The fields of the request, besides `id` and `op`: each with its check, one of `CHECKS` in `codec.ts`. */
  readonly fields: Words;
  /** Values for absent fields. */
  readonly defaults?: Readonly<Record<string, unknown>>;
  /** The right that it needs. Absent: none, since it concerns the session's own locks. */
  readonly right?: "read" | "acquire" | "break" | "admin";
  /** The fields of the answer, besides `id` and `ok`. */
  readonly answer: Words;
}

const NAME_STATE = {
  name: "text",
  held: "party[]",
  waiting: "party[]",
  heldCount: "count",
  waitingCount: "count",
  slots: "count?",
} as const satisfies Words;
const NAME_REPORT = {
  ...NAME_STATE,
  outside: "mode|null",
  outsideHolder: "party?",
  paths: "party[]?",
} as const satisfies Words;

/** All operations. */
export const OPERATIONS = {
  /** First message of a connection: opens a session, or resumes one. */
  hello: {
    fields: {
      /** The protocol version that the client speaks. */
      version: "version",
      /** Authenticates the client, if the daemon requires that; otherwise it is ignored. */
      accessKey: "accessKey?",
      client: "profile?",
      /** How long the session should outlive its connection, in ms. Absent or 0: it ends with it. */
      grace: "grace?",
      /** The session to resume; then `client` and `grace` must be absent. */
      resume: "resume?",
      /** The client has come to ask, not to lock: a daemon that drains accepts it, too. */
      visit: "flag?",
    },
    answer: {
      version: "count",
      /** The session's id: public, it grants no access. */
      session: "text",
      guarantee: "guarantee",
      server: "server",
      limits: "connectionLimits",
      /** After this many ms of silence each side asks the other for a sign of life; 0 or absent: never. */
      heartbeatMs: "ms?",
      /** The time by the clock of the daemon: ages are counted by it, since the clocks of hosts differ. */
      now: "time?",
      /**
       * For how many ms the server guarantees all present and future locks of the session, unless it says
       * otherwise: see [P-18]. Absent: as long as the session lives.
       */
      validFor: "ms?",
      /** True when the daemon does not reach its store now: see [P-106]. */
      storeAway: "true?",
      /**
       * How long the session outlives its connection, in ms: at most the requested time. Absent: not at all.
       */
      grace: "ms?",
      /** The secret to resume the session in a later hello. Only for a new session with a grace. */
      secret: "text?",
      /** True when the session was resumed; then the fields below are there. */
      resumed: "true?",
      /** The locks that the session holds now. */
      locks: "heldLock[]?",
      /** The ids of the waiting acquires and converts. */
      waiting: "id[]?",
      /** The last locks that it lost, including those that were reported before. */
      lost: "lostLock[]?",
    },
  },
  /** Shows that the client is alive. */
  ping: {
    fields: {},
    answer: {
      /** As in the answer to the hello, from now on. */
      now: "time?",
      validFor: "ms?",
    },
  },
  /** Ends the session at once, without its grace. */
  bye: { fields: {}, answer: {} },
  /**
   * Requests a lock of one name, or of several that are granted all or none. Its `id` identifies the wait,
   * and the lock when it is granted.
   */
  acquire: {
    fields: {
      /** Either this or `names`; short for a list with this name alone. */
      name: "name?",
      names: "names",
      mode: "mode",
      /** The names are paths, and locked with everything below them. */
      tree: "flag?",
      /** Enough are this many of the names, whichever are free first. */
      any: "slots?",
      /** This many may hold the name at once, each in a slot of its own. */
      slots: "slots?",
      /** How many slots to take; absent: one. */
      take: "slots?",
      /** 0 = try once; a number = give up after that many ms; absent = wait without limit. */
      wait: "wait?",
      /** The flow of control that requests the lock: the unit of deadlock detection. */
      owner: "owner?",
      /** Why the lock is requested, for people. */
      reason: "text?",
      labels: "labels?",
      /** The lock ends this many ms after its grant or last renewal. Absent: never by itself. */
      ttl: "life?",
      /** The lock ends this many ms after its grant, renewed or not. */
      maxHold: "life?",
      /** The holder wants a push when another request waits for the lock. */
      yield: "flag?",
      /** The name stays taken for this many ms after the grant, even if its holder releases it or ends. */
      atLeast: "life?",
      /**
       * The lock is for work that is due once per this many ms. If the work was done within them, the acquire
       * is refused with `DONE`. For one name, in EX.
       */
      every: "life?",
      /** With `every`: the work was due this many ms ago, since its client could not ask before. */
      overdue: "wait?",
    },
    defaults: { names: [], mode: "EX" },
    right: "acquire",
    answer: {
      /** Equal to `id`: release takes it. */
      lock: "id",
      /** The lock name; for several names, the first in their order. */
      name: "text",
      mode: "mode",
      /** The fencing token of that name: greater than that of every earlier conflicting grant of it. */
      token: "token",
      guarantee: "guarantee",
      /** The number of its slot, counted from 0; the token is of this slot. */
      slot: "count?",
      /** The value block of that name; absent if it never had one. */
      value: "valueBlock?",
      /** All names, or slots, with their tokens; only for a lock of several. */
      all: "fenced[]?",
      /** When the lock ends by itself; absent: never. */
      expires: "time?",
    },
  },
  /** Releases a lock. */
  release: {
    fields: {
      /** The id of the acquire that was granted, here and below. */
      lock: "id",
    },
    answer: { lock: "id" },
  },
  /** Releases all locks of the session. Waiting requests keep waiting. */
  releaseAll: {
    fields: {},
    answer: {
      /** The number of released locks; one of several names counts once. */
      released: "count",
    },
  },
  /** Converts a held lock to another mode. When `wait` expires, the old mode is still held. */
  convert: {
    fields: { lock: "id", mode: "mode", wait: "wait?" },
    answer: {
      lock: "id",
      mode: "mode",
      /** A new one after a conversion upward. */
      token: "token",
      /** What was on the name at its last conversion upward, or else at its grant. */
      value: "valueBlock?",
    },
  },
  /** Renews a lock. */
  renew: {
    fields: {
      lock: "id",
      /** The new `ttl` in ms, for this renewal and later ones. Absent: the previous one. */
      ttl: "life?",
    },
    answer: {
      lock: "id",
      /** When the lock ends now; absent: never by itself. */
      expires: "time?",
      /** The same as a duration from the answer on, which does not depend on how the clocks are set. */
      expiresIn: "ms?",
    },
  },
  /** Verifies with the store that a lock is still held. */
  verify: {
    fields: { lock: "id" },
    answer: { lock: "id", token: "token" },
  },
  /** Stores a value on the name of a lock, for later holders, or records that its work is done. */
  set: {
    fields: {
      /** A lock of one name, held in PW or EX. */
      lock: "id",
      /** Either this or `done`. */
      value: "value?",
      /** The work of a lock that was acquired with `every` is done now. */
      done: "true?",
    },
    answer: { lock: "id" },
  },
  /** Cancels an acquire or a convert, so that it neither is nor becomes a grant. Ends a watch. */
  cancel: { fields: { request: "id" }, answer: { request: "id", was: "cancelledState" } },
  /** Breaks the locks of a name that have this token, in all sessions. */
  break: {
    fields: {
      name: "name",
      token: "id",
      /** The slot whose token it is; absent: any. */
      slot: "slot?",
      /** The reason for the holder and the audit log. */
      reason: "reason",
    },
    right: "break",
    answer: {
      /** The parties whose locks were broken. */
      broken: "party[]",
    },
  },
  /** Returns the holders and waiters of one name. */
  who: {
    fields: { name: "name" },
    right: "read",
    answer: { ...NAME_REPORT, done: "done?" },
  },
  /** Explains who waits for whom, beginning with one name. */
  explain: {
    fields: { name: "name" },
    right: "read",
    answer: {
      /** The requested name, then the names that its holders wait for, and so on. */
      names: "explainedName[]",
    },
  },
  /** Lists the names that sessions hold or wait for, in order of the names. */
  list: {
    fields: {
      /** Only names that begin with this text. */
      prefix: "prefix",
      /** Only names after this one: the `next` of the previous answer. */
      after: "prefix?",
      /** Most names in the answer. */
      limit: "limit",
    },
    defaults: { prefix: "", limit: LIST_NAMES_DEFAULT },
    right: "read",
    answer: {
      names: "nameState[]",
      /** The value of `after` for the next page, or null when this was the last one. */
      next: "text|null",
    },
  },
  /** Reports the events of all names that begin with a prefix, until a cancel of its `id`. */
  watch: {
    fields: { prefix: "prefix" },
    defaults: { prefix: "" },
    right: "read",
    answer: {},
  },
  /** Lists the sessions of the daemon, in order of their ids. `after`, `limit` and `next` as in a list. */
  sessions: {
    fields: { after: "session?", limit: "limit" },
    defaults: { limit: LIST_NAMES_DEFAULT },
    right: "admin",
    answer: { sessions: "sessionState[]", next: "text|null" },
  },
  /** Ends a session of another client, which is told the reason. */
  kick: {
    fields: { session: "session", reason: "reason" },
    right: "admin",
    answer: {},
  },
  /** Returns the status of the daemon. */
  status: {
    fields: {},
    right: "admin",
    answer: {
      version: "text",
      server: "text",
      uptime: "ms",
      guarantee: "guarantee",
      store: "text",
      directory: "text?",
      draining: "flag",
      counts: "counts",
      limits: "numbers",
    },
  },
  /** Drains the daemon: it leaves service, and ends. */
  drain: {
    fields: {},
    right: "admin",
    answer: {
      /** The longest time that holders have left, in ms. */
      closesIn: "ms",
    },
  },
} as const satisfies Readonly<Record<string, Row>>;

/** All messages that the server sends without a request. */
export const PUSHES = {
  /** A lock ended although its holder did not release it. */
  lost: {
    lock: "id",
    name: "text",
    token: "token",
    reason: "lossReason",
    /** Only for a broken lock: the administrator's reason. */
    why: "text?",
  },
  /** A lock will end soon unless it is renewed, if it can be. */
  expiring: { lock: "id", expiresIn: "ms" },
  /** A client, `by`, waits for a lock whose holder asked to be told. */
  yield: { lock: "id", name: "text", by: "party" },
  /** The daemon leaves service, and closes the connection after this many ms at most. */
  draining: { closesIn: "ms" },
  /** Asks a silent client for a sign of life: any frame is one. */
  ping: {},
  /** The connection is closed now: its session was kicked, or resumed elsewhere. */
  closing: { reason: "text" },
  /** Reports an event of a name to a watch. */
  event: {
    /** The id of the watch. */
    watch: "id",
    /** 1 for the first push of the watch, then rising by one. */
    seq: "count",
    event: "eventName",
    name: "text",
    /** The party concerned. */
    party: "party",
    /** Why the lock was lost or broken. */
    reason: "text?",
  },
  /** Events are missing here, since the client read too slowly: it has to list the names again. */
  resync: { watch: "id", seq: "count" },
} as const;

const PARTY: { readonly [F in keyof Party]-?: Word } = {
  session: "text",
  request: "id",
  mode: "mode",
  since: "time",
  token: "token?",
  client: "profile?",
  owner: "text?",
  reason: "text?",
  labels: "labels?",
  expires: "time?",
  keptUntil: "time?",
  detachedUntil: "time?",
  daemon: "text?",
  convertingTo: "mode?",
  path: "text?",
  slot: "count?",
  take: "count?",
};

/** The fields of the records of `messages.ts`, for the checks of answers and pushes. */
export const RECORDS: { readonly [R in keyof Records]: { readonly [F in keyof Records[R]]-?: Word } } = {
  server: { name: "text", version: "text" },
  connectionLimits: { frameBytesMax: "count", locksPerSessionMax: "count", waitersPerSessionMax: "count" },
  profile: { name: "text?", host: "text?", pid: "pid?" },
  party: PARTY,
  cycleParty: { ...PARTY, name: "text" },
  nameState: NAME_STATE,
  valueBlock: { text: "text", valid: "flag" },
  fenced: { name: "text", token: "token", slot: "count?", value: "valueBlock?" },
  done: { at: "time", due: "time?", by: "text" },
  heldLock: {
    lock: "id",
    name: "text",
    mode: "mode",
    token: "token",
    slot: "count?",
    expires: "time?",
    all: "fenced[]?",
    keptUntil: "time?",
    every: "ms?",
    asked: "time?",
  },
  lostLock: PUSHES.lost,
  partyRef: { session: "text", request: "id" },
  explainedHolder: { ...PARTY, blockedBy: "partyRef[]?" },
  explainedWaiter: { ...PARTY, position: "count", blockedBy: "partyRef[]" },
  explainedName: { ...NAME_REPORT, held: "explainedHolder[]", waiting: "explainedWaiter[]" },
  sessionState: {
    session: "text",
    subject: "text?",
    client: "profile?",
    state: "connection",
    transport: "text",
    since: "time",
    grace: "ms?",
    expires: "time?",
    locks: "count",
    waits: "count",
  },
  counts: { connections: "count", sessions: "count", detached: "count", locks: "count", waiters: "count" },
};
