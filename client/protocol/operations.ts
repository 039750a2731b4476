/**
 * The schema of each native protocol operation: its request fields, required permission and response fields.
 * `docs/internals/protocol.md` is normative.
 *
 * To add an operation, add an entry here and a handler in `server/api/dispatcher.ts`. The TypeScript types
 * (`messages.ts`), validation on both sides and the OpenAPI document are derived from the entry. Field types
 * are written as strings:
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
import type { FieldType, Party, Records } from "./fields.ts";

/** Maps field names to type names. */
export type FieldSchema = Readonly<Record<string, FieldType>>;

/** The schema of one operation. */
export interface OperationSchema {
  /** Request fields other than `id` and `op`. Each type needs an entry in `VALIDATORS` in `codec.ts`. */
  readonly fields: FieldSchema;
  /** Values for absent fields. */
  readonly defaults?: Readonly<Record<string, unknown>>;
  /** The required permission. Omitted for operations that affect only the caller's own session. */
  readonly permission?: "read" | "acquire" | "break" | "monitor" | "admin";
  /** The fields of the response, besides `id` and `ok`. */
  readonly response: FieldSchema;
}

const NAME_STATE = {
  name: "text",
  held: "party[]",
  waiting: "party[]",
  heldCount: "count",
  waitingCount: "count",
  slots: "count?",
  limit: "count?",
  limitedAt: "time?",
  limitedBy: "text?",
} as const satisfies FieldSchema;
const NAME_REPORT = {
  ...NAME_STATE,
  external: "mode|null",
  paths: "party[]?",
} as const satisfies FieldSchema;

/** The fields that describe a lock, whether a session or a key is going to hold it. */
const LOCK_FIELDS = {
  /** Shorthand for `names` with one element. The two fields are mutually exclusive. */
  name: "name?",
  names: "names",
  mode: "mode",
  /** Treats the names as paths and locks their subtrees. */
  tree: "flag?",
  /** Acquires only this many of the names, whichever are free first. */
  any: "slots?",
  /** Makes the name a semaphore with this many slots. */
  slots: "slots?",
  /** How many slots to take; absent: one. A request that takes all slots ignores an operator's limit. */
  take: "slots?",
  /** 0 = try once; a number = give up after that many ms; absent = wait without limit. */
  wait: "wait?",
  /** Identifies the requesting task for deadlock detection. */
  owner: "owner?",
  /** Human-readable purpose of the lock. */
  reason: "text?",
  labels: "labels?",
  /** The lock expires this many ms after its grant or last renewal. */
  ttl: "life?",
  /** Maximum hold in ms. Renewals do not extend it. */
  maxHold: "life?",
  /** Minimum hold in ms. The name stays locked even if the holder releases it or dies. */
  atLeast: "minimumHold?",
  /** Passes waiters with a lower priority. Absent: 0. */
  priority: "priority?",
  /** Cancels the subject's earlier waiters for the same names that also set this flag. */
  supersede: "flag?",
  /** Tells the tools that this is the lock of a job or of a leader. It changes nothing else. */
  kind: "declaredKind?",
} as const satisfies FieldSchema;

/** The fields that select a lease. */
const LEASE_REFERENCE = {
  key: "key",
  /** One of the lease's names. Optional if the key has only one lease. */
  name: "name?",
  /** The fencing token of `name`, which keeps a late request from affecting a later lease of this key. */
  token: "id?",
} as const satisfies FieldSchema;

/** The fields that select a lease in order to change it. */
const LEASE_CHANGE = {
  ...LEASE_REFERENCE,
  /** The latest version that the client has seen. If the lease has changed since, the request is refused. */
  version: "id?",
} as const satisfies FieldSchema;

/** A lease as its holder sees it. See the response to `acquire`. */
const LEASE_STATE = {
  name: "text",
  mode: "mode",
  token: "token",
  guarantee: "guarantee",
  slot: "count?",
  value: "valueBlock?",
  all: "fenced[]?",
  ttl: "ms",
  expires: "time",
  /** For how many ms the server guarantees the lease. */
  expiresIn: "ms",
  /** Rises with every renewal, conversion and value. */
  version: "id",
  /** The number of the current attempt, if one was started. */
  attempt: "count?",
} as const satisfies FieldSchema;

const RENEWAL_FIELDS = {
  /** The new `ttl` in ms, for this renewal and later ones. Absent: the previous one. */
  ttl: "life?",
  /** Replaces the minimum hold by one that ends this many ms from now. */
  atLeast: "minimumHold?",
} as const satisfies FieldSchema;

/** The fields that select a period of a job's schedule. */
const PERIOD_FIELDS = {
  /** A cron expression, or several that are separated by semicolons. Either this or `every`. */
  schedule: "text?",
  every: "period?",
  /** An IANA time zone. */
  tz: "text?",
  /** The zone of the client's host, which applies if neither `tz` nor `schedule` names one. Absent: UTC. */
  cronTz: "text?",
  localTz: "text?",
  /** The client's clock. Absent: the server's. */
  now: "time?",
  /** How many ms ago the client was invoked. */
  waited: "wait?",
} as const satisfies FieldSchema;

/** The fields that select a part of the history. */
const HISTORY_FIELDS = {
  name: "pattern",
  /** Only the requests that were waiting or held at some time in this range. */
  since: "time?",
  until: "time?",
  limit: "limit",
} as const satisfies FieldSchema;

const HISTORY_COVERAGE = {
  periods: "serverPeriod[]",
  gaps: "historyGap[]",
} as const satisfies FieldSchema;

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
      /** Requested grace period in ms. If absent or 0, the session ends with its connection. */
      grace: "grace?",
      /** Raises the requested grace period to the server's default ([P-197]). */
      defaultGrace: "flag?",
      /** Declares that the session acquires only jobs, which limits the pause of a recovery ([P-199]). */
      jobsOnly: "flag?",
      /** Lets the server answer this connection's releases before it has committed them ([P-200]). */
      earlyRelease: "flag?",
      /** The session to resume; then the fields that describe a new session must be absent. */
      resume: "resume?",
      /** Declares that the client will not acquire locks, so a draining daemon still accepts it. */
      queryOnly: "flag?",
    },
    response: {
      version: "count",
      /** The public session id. It is not a credential. */
      session: "text",
      guarantee: "guarantee",
      server: "server",
      limits: "connectionLimits",
      /** Each side pings the other after this many ms of silence. 0 or absent disables heartbeats. */
      heartbeat: "ms?",
      /** The server's time, so that clients can compute ages without clock skew. */
      now: "time?",
      /**
       * The server guarantees the session's current and future locks for this many ms, unless it reports a
       * loss ([P-18]). If absent, the guarantee lasts as long as the session.
       */
      validFor: "ms?",
      /** Set while the daemon's store is unavailable ([P-106]). */
      storeUnavailable: "true?",
      /** The same at all daemons of one store. Absent if the daemon does not know its store ([P-185]). */
      storeId: "text?",
      /** Set if the server exports traces, and therefore has a use for `traceparent` ([P-202]). */
      tracing: "true?",
      /** The granted grace period in ms, which may be less than requested. Absent if there is none. */
      grace: "ms?",
      /** How many ms longer the response to a `background` ping can take ([P-201]). */
      pingDelay: "ms?",
      /** The credential for resuming. Sent only for a new session with a grace period. */
      secret: "text?",
      /** Set if the session was resumed, in which case the following fields are present. */
      resumed: "true?",
      /** The locks that the session holds now. */
      locks: "heldLock[]?",
      /** The ids of the waiting acquires and converts. */
      waiting: "id[]?",
      /** Recently lost locks, including losses that were already reported. */
      lost: "lostLock[]?",
    },
  },
  /** A heartbeat. */
  ping: {
    fields: {
      /** Declares that no caller waits for the response, which may therefore take `pingDelay` longer. */
      background: "flag?",
    },
    response: {
      /** Updated values of the same fields in the hello response. */
      now: "time?",
      validFor: "ms?",
    },
  },
  /** Ends the session immediately, skipping the grace period. */
  bye: { fields: {}, response: {} },
  /** Acquires one name, or several atomically. The request `id` also identifies the resulting lock. */
  acquire: {
    fields: {
      ...LOCK_FIELDS,
      /** Requests a `yield` push when another request waits for the lock. */
      yield: "flag?",
      /** The locks that the caller holds around this request, for deadlock detection. */
      enclosing: "enclosing?",
      /** The caller's span, as a W3C `traceparent`. It is never stored ([P-202]). */
      traceparent: "traceparent?",
    },
    defaults: { names: [], mode: "EX" },
    permission: "acquire",
    response: {
      /** The lock id for later requests. Equal to the request `id`. */
      lock: "id",
      /** The lock name; for several names, the first in their order. */
      name: "text",
      mode: "mode",
      /** The fencing token for `name`, greater than that of every earlier conflicting grant. */
      token: "token",
      guarantee: "guarantee",
      /** The zero-based semaphore slot to which `token` belongs. */
      slot: "count?",
      /** The value stored on `name`, if any. */
      value: "valueBlock?",
      /** Every name or slot with its token. Present only if the lock covers several. */
      all: "fenced[]?",
      /** Expiry time. Absent if the lock does not expire. */
      expires: "time?",
    },
  },
  /** Releases a lock. */
  release: {
    fields: {
      /** In all operations, `lock` is the id of the acquire request. */
      lock: "id",
      /** Set if the client has reported the lock as lost, because its own deadline comes a little earlier. */
      expired: "flag?",
    },
    response: { lock: "id" },
  },
  /** Converts a held lock to another mode. When `wait` expires, the old mode is still held. */
  convert: {
    fields: { lock: "id", mode: "mode", wait: "wait?", enclosing: "enclosing?" },
    response: {
      lock: "id",
      mode: "mode",
      /** An upgrade issues a new token. */
      token: "token",
      /** The stored value as of the latest upgrade, or else the grant. */
      value: "valueBlock?",
    },
  },
  /** Renews a lock. */
  renew: {
    fields: { lock: "id", ...RENEWAL_FIELDS },
    response: {
      lock: "id",
      /** The new expiry time. Absent if the lock does not expire. */
      expires: "time?",
      /** Milliseconds until expiry. Unlike `expires`, this is unaffected by clock skew. */
      expiresIn: "ms?",
    },
  },
  /** Verifies with the store that a lock is still held. */
  verify: {
    fields: { lock: "id" },
    response: { lock: "id", token: "token" },
  },
  /** Makes the history show a lock's release as the end of work that has failed ([P-217]). */
  markFailed: {
    fields: { lock: "id" },
    response: { lock: "id" },
  },
  /** Stores a value for later holders. */
  set: {
    fields: {
      /** A lock of one name, held in PW or EX. */
      lock: "id",
      value: "value",
    },
    response: { lock: "id" },
  },
  /** Acquires a lock that belongs to a secret key, or extends the one that the key already has. */
  lease: {
    fields: {
      ...LOCK_FIELDS,
      ttl: "life",
      key: "key",
      /** Declares that the key was generated for this call, so that releasing the lease needs no token. */
      keyGenerated: "flag?",
      /** Identifies the retries of one call, so that they also report the lease as new. */
      idempotencyKey: "key?",
      /** Also starts this attempt, as `startAttempt` does. */
      attempt: "count?",
      attemptId: "key?",
      /** Fails with `BUSY` if the key already holds or awaits one of the names ([P-203]). */
      onlyNew: "flag?",
      /** As in `acquire`. */
      traceparent: "traceparent?",
    },
    defaults: { names: [], mode: "EX" },
    permission: "acquire",
    response: {
      ...LEASE_STATE,
      /** False if the key already had this lease. */
      new: "flag",
    },
  },
  /** Takes a lease over with a new fencing token. `token` may be that of the grant or of any attempt. */
  startAttempt: {
    fields: {
      ...LEASE_REFERENCE,
      /** The job queue's attempt number. A lower one than the current is refused. */
      attempt: "count",
      /** Identifies the resends of one call. Without it, the current number counts as a resend ([P-204]). */
      attemptId: "key?",
      /** Extends the lease to at least this many ms from now. Absent: its current `ttl`. */
      ttl: "life?",
    },
    response: LEASE_STATE,
  },
  /** Returns the state of a lease, and raises its version. */
  getLease: { fields: LEASE_REFERENCE, response: LEASE_STATE },
  /** Renews a lease. Without `version`, it only extends the lease. */
  renewLease: { fields: { ...LEASE_CHANGE, ...RENEWAL_FIELDS }, response: LEASE_STATE },
  /** Releases a lease. It requires `token` unless the key was generated. */
  releaseLease: { fields: LEASE_CHANGE, response: {} },
  /** Validates a schedule, and returns the period in which the client was invoked. */
  jobPeriod: {
    fields: PERIOD_FIELDS,
    response: {
      due: "time",
      next: "time",
      /** How long to wait for the job's lock: until the period ends, and at most the longest valid `wait`. */
      wait: "ms",
      /** Set if the invocation was just before `next`, and by how many ms ([P-205]). */
      early: "ms?",
    },
  },
  /** Records a job before its first run. Changes nothing if the job exists. */
  registerJob: {
    fields: { name: "name", ...PERIOD_FIELDS },
    permission: "acquire",
    response: { new: "flag" },
  },
  /** Starts a run of the job with the lock's name, if the job is due. */
  startJob: {
    fields: {
      /** A lock of one name, held in EX. */
      lock: "id",
      ...PERIOD_FIELDS,
      /** The most runs in one period, on all clients together. Absent: 3. */
      attempts: "attempts?",
      /** Makes a new job wait for its next scheduled time. */
      startNext: "flag?",
      /** Runs the job even if it would be skipped. */
      force: "flag?",
    },
    response: {
      run: "flag",
      due: "time",
      next: "time",
      attempt: "count?",
      skipped: "skipReason?",
      /** As in `jobPeriod`, but only for a skipped run. */
      early: "ms?",
      lastSuccess: "jobRun?",
      warning: "text?",
    },
  },
  /** Durably records the outcome of the run that the lock started. */
  finishJob: {
    fields: {
      lock: "id",
      outcome: "outcome",
      exitCode: "count?",
      /** The name of the signal that has ended or interrupted the command. */
      signal: "output?",
      /** The name of the exception's type. */
      errorType: "output?",
      /** The command's output or the exception's message. It is dropped unless `capture` is set. */
      error: "output?",
      capture: "flag?",
    },
    response: { lock: "id" },
  },
  /** Lists jobs by name. Paginated like `list`. */
  jobs: {
    fields: { prefix: "prefix", name: "pattern?", after: "prefix?" },
    defaults: { prefix: "" },
    permission: "read",
    response: { jobs: "job[]", next: "text|null" },
  },
  /** Makes `startJob` skip a job until it is resumed. */
  pauseJob: { fields: { name: "name" }, permission: "break", response: { found: "flag" } },
  /** Ends a job's pause. */
  resumeJob: { fields: { name: "name" }, permission: "break", response: { found: "flag" } },
  /** Deletes a job's record. */
  removeJob: { fields: { name: "name" }, permission: "break", response: { removed: "flag" } },
  /** Cancels an acquire, lease, convert or watch. An acquire that was already granted is released. */
  cancel: { fields: { request: "id" }, response: { request: "id", was: "cancelledState" } },
  /** Breaks the locks of a name that have this token, in all sessions. */
  break: {
    fields: {
      name: "name",
      token: "id",
      /** Restricts the break to one semaphore slot. */
      slot: "slot?",
      /** The reason for the holder and the audit log. */
      reason: "reason",
    },
    permission: "break",
    response: {
      /** The holders whose locks were broken. */
      broken: "party[]",
    },
  },
  /** Lowers the size of a semaphore for all requests, including those that are waiting ([P-207]). */
  setLimit: {
    fields: { name: "name", limit: "slotLimit" },
    permission: "break",
    response: {
      /** The limit that this one replaces, if any. */
      previous: "count?",
    },
  },
  /** Removes the limit of a semaphore, if it has one. */
  clearLimit: { fields: { name: "name" }, permission: "break", response: { previous: "count?" } },
  /** Returns the holders and waiters of one name. */
  who: {
    fields: { name: "name" },
    permission: "read",
    response: NAME_REPORT,
  },
  /** Returns the wait chain that starts at a name. */
  explain: {
    fields: { name: "name" },
    permission: "read",
    response: {
      /** The requested name, then the names that its holders wait for, and so on. */
      names: "explainedName[]",
    },
  },
  /** Lists what requests are stuck behind. */
  blockers: {
    fields: { prefix: "prefix" },
    defaults: { prefix: "" },
    permission: "read",
    response: { blockers: "blocker[]", blockerCount: "count" },
  },
  /** Lists the names that are held, awaited or limited, in order of the names. */
  list: {
    fields: {
      /** Only names that begin with this text. */
      prefix: "prefix",
      /** Only names that also match this pattern. */
      name: "pattern?",
      /** Pagination cursor: `next` from the previous response. */
      after: "prefix?",
      /** Maximum number of names in the response. */
      limit: "limit",
    },
    defaults: { prefix: "", limit: LIST_NAMES_DEFAULT },
    permission: "read",
    response: {
      names: "nameState[]",
      /** The value of `after` for the next page, or null when this was the last one. */
      next: "text|null",
    },
  },
  /** Returns the latest holds and waits that match. */
  history: {
    fields: {
      ...HISTORY_FIELDS,
      token: "id?",
      /** Only clients whose `name@host` contains this text. */
      client: "text?",
      /** Only requests that were granted. */
      granted: "flag?",
      /** Only losses, then failed jobs and waits, then requests that took a second or longer. */
      notable: "flag?",
      /** Only requests that waited, or held their lock, for at least this many ms ([P-218]). */
      minWait: "elapsed?",
      minHold: "elapsed?",
    },
    defaults: { name: "*", limit: LIST_NAMES_DEFAULT },
    permission: "read",
    response: { entries: "historyEntry[]", more: "flag", ...HISTORY_COVERAGE },
  },
  /** Ranks names by the time spent waiting for them. They are grouped if `name` is `*`. */
  top: {
    fields: { ...HISTORY_FIELDS, sort: "rankingOrder?" },
    defaults: { name: "*", limit: LIST_NAMES_DEFAULT },
    permission: "read",
    response: { names: "nameRanking[]", more: "flag", ...HISTORY_COVERAGE },
  },
  /** Counts holds, waits and losses in at most `limit` intervals. The default range is the last 24 hours. */
  overview: {
    fields: HISTORY_FIELDS,
    defaults: { name: "*", limit: LIST_NAMES_DEFAULT },
    permission: "read",
    response: { step: "ms", buckets: "historyBucket[]", ...HISTORY_COVERAGE },
  },
  /** Subscribes to lock events for a name prefix or pattern, until the request is cancelled. */
  watch: {
    fields: { prefix: "prefix", name: "pattern?" },
    defaults: { prefix: "" },
    permission: "read",
    response: {},
  },
  /** Lists the daemon's sessions by id. Paginated like `list`. */
  sessions: {
    fields: { after: "session?", limit: "limit" },
    defaults: { limit: LIST_NAMES_DEFAULT },
    permission: "admin",
    response: { sessions: "sessionState[]", next: "text|null" },
  },
  /** Terminates a session and sends the reason to its client. */
  kick: {
    fields: { session: "session", reason: "reason" },
    permission: "admin",
    response: {},
  },
  /** Returns the status of the daemon. */
  status: {
    fields: {},
    permission: "monitor",
    response: {
      version: "text",
      server: "text",
      via: "text?",
      uptime: "ms",
      guarantee: "guarantee",
      store: "text",
      directory: "text?",
      draining: "flag",
      recovery: "recovery?",
      cycles: "waitCycle[]?",
      blockers: "blocker[]?",
      blockerCount: "count?",
      counts: "counts",
      limits: "numbers",
    },
  },
  /** Checks every daemon, and the database. */
  health: {
    fields: {},
    permission: "monitor",
    response: {
      state: "healthState",
      problems: "text[]",
      warnings: "text[]",
      failuresTolerated: "count?",
      servers: "serverHealth[]",
      etcdMembers: "etcdMemberHealth[]",
      postgres: "postgresHealth?",
    },
  },
  /** Admits a host to a managed etcd cluster. */
  addServer: { fields: { server: "text" }, permission: "admin", response: { member: "text" } },
  /** Stops expecting a daemon that is down, and removes its managed etcd member. */
  removeServer: { fields: { server: "text" }, permission: "admin", response: { found: "flag" } },
  /** Returns a chunk of a backup file. Offset 0 takes the backup, and the last chunk has the summary. */
  backup: {
    fields: { offset: "count" },
    permission: "admin",
    response: { data: "text", summary: "backupSummary?" },
  },
  /** Sends a chunk of a backup file. The last one, without `more`, restores the backup. */
  restore: {
    fields: {
      offset: "count",
      data: "base64",
      more: "flag?",
      force: "flag?",
      upToDate: "flag?",
      tokensAbove: "count?",
    },
    permission: "admin",
    response: { summary: "backupSummary?", recovery: "recovery?" },
  },
  /** Ends the pause of a recovery. */
  resumeGrants: { fields: {}, permission: "admin", response: { wasPaused: "flag" } },
  /** Starts a graceful shutdown of the daemon. */
  drain: {
    fields: {},
    permission: "admin",
    response: {
      /** The longest time that holders have left, in ms. */
      closesIn: "ms",
    },
  },
} as const satisfies Readonly<Record<string, OperationSchema>>;

/** Whether the `name` field of an operation is a pattern rather than a literal name. */
export function takesPattern(op: keyof typeof OPERATIONS): boolean {
  const { fields }: OperationSchema = OPERATIONS[op];
  return fields.name === "pattern" || fields.name === "pattern?";
}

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
  /** A lock is about to reach its TTL or maximum hold. */
  expiring: { lock: "id", expiresIn: "ms" },
  /** Yield notice: `by` is waiting for a lock that was acquired with `yield`. */
  yield: { lock: "id", name: "text", by: "party" },
  /** The daemon is shutting down and will close the connection within `closesIn` ms. */
  draining: { closesIn: "ms" },
  /** Heartbeat probe for an idle client. Any frame counts as a reply. */
  ping: {},
  /** The connection is closed now: its session was kicked, or resumed elsewhere. */
  closing: { reason: "text" },
  /** A lock event for a watch. */
  event: {
    /** The id of the watch. */
    watch: "id",
    /** Consecutive sequence number within the watch, starting at 1. */
    seq: "count",
    event: "eventName",
    name: "text",
    /** The holder or waiter that the event is about. */
    party: "party",
    /** Why the lock was lost or broken. */
    reason: "text?",
  },
  /** Events were dropped because the client read too slowly. It must reload the state with `list`. */
  resync: { watch: "id", seq: "count" },
} as const;

const PARTY: { readonly [F in keyof Party]-?: FieldType } = {
  session: "text",
  request: "id",
  mode: "mode",
  since: "time",
  token: "token?",
  kind: "kind?",
  client: "profile?",
  usedAt: "time?",
  creator: "profile?",
  owner: "text?",
  reason: "text?",
  labels: "labels?",
  expires: "time?",
  atMaxHold: "flag?",
  keptUntil: "time?",
  detachedUntil: "time?",
  convertingTo: "mode?",
  path: "text?",
  slot: "count?",
  take: "count?",
  priority: "priority?",
};

/** Schemas of the nested object types, used to validate responses and pushes. */
export const RECORDS: { readonly [R in keyof Records]: { readonly [F in keyof Records[R]]-?: FieldType } } = {
  server: { name: "text", version: "text" },
  connectionLimits: { frameBytesMax: "count", locksPerSessionMax: "count", enclosingMax: "count?" },
  profile: { name: "text?", host: "text?", pid: "pid?" },
  party: PARTY,
  cycleParty: { ...PARTY, name: "text" },
  waitCycle: { waiters: "cycleParty[]" },
  blocker: {
    cause: "blockerCause",
    names: "text[]",
    holder: "party?",
    slots: "count?",
    limit: "count?",
    limitedAt: "time?",
    limitedBy: "text?",
    cycle: "cycleParty[]?",
    since: "time",
    waitingCount: "count",
    refusedCount: "count",
    requests: "blockedRequest[]",
  },
  blockedRequest: { ...PARTY, name: "text", depth: "count", refusedAt: "time?" },
  nameState: NAME_STATE,
  valueBlock: { text: "text", valid: "flag" },
  fenced: { name: "text", token: "token", slot: "count?", value: "valueBlock?" },
  jobRun: {
    outcome: "runState",
    due: "time",
    attempt: "count",
    start: "time",
    duration: "ms?",
    exitCode: "count?",
    signal: "text?",
    errorType: "text?",
    error: "text?",
    by: "text",
    host: "text?",
  },
  job: {
    name: "text",
    status: "jobStatus",
    schedule: "text?",
    every: "ms?",
    tz: "text?",
    nextDue: "time?",
    pausedAt: "time?",
    pausedBy: "text?",
    lastSuccess: "jobRun?",
    runs: "jobRun[]",
  },
  historyEntry: {
    name: "text",
    mode: "mode",
    token: "token?",
    slot: "count?",
    session: "text",
    request: "id",
    kind: "kind?",
    client: "profile?",
    creator: "profile?",
    reason: "text?",
    labels: "labels?",
    requested: "time",
    granted: "time?",
    restored: "time?",
    ended: "time?",
    waited: "ms",
    held: "ms?",
    tree: "flag?",
    kept: "flag?",
    blocker: "historyBlocker?",
    outcome: "historyOutcome",
    limit: "count?",
    by: "text?",
    why: "text?",
  },
  historyBlocker: {
    name: "text",
    session: "text",
    client: "profile?",
    token: "token?",
    limit: "count?",
    limitedBy: "text?",
  },
  historyGap: { from: "time", to: "time", message: "text" },
  serverPeriod: { server: "text", from: "time", to: "time", state: "periodState", cause: "periodCause?" },
  historyBucket: { from: "time", holds: "count", waits: "count", failures: "count", losses: "count" },
  nameRanking: {
    name: "text",
    kind: "kind?",
    waited: "ms",
    longestWait: "ms",
    grants: "count",
    notGranted: "count",
    losses: "count",
    longestHold: "ms",
  },
  heldLock: {
    lock: "id",
    name: "text",
    mode: "mode",
    token: "token",
    slot: "count?",
    expires: "time?",
    all: "fenced[]?",
    keptUntil: "time?",
  },
  lostLock: PUSHES.lost,
  partyRef: { session: "text", request: "id" },
  explainedHolder: { ...PARTY, blockedBy: "partyRef[]?", nested: "partyRef[]?" },
  explainedWaiter: { ...PARTY, position: "count", blockedBy: "partyRef[]" },
  explainedName: {
    ...NAME_REPORT,
    subtree: "flag?",
    held: "explainedHolder[]",
    waiting: "explainedWaiter[]",
  },
  sessionState: {
    session: "text",
    subject: "text?",
    keyId: "text?",
    client: "profile?",
    state: "connection",
    transport: "text",
    since: "time",
    grace: "ms?",
    expires: "time?",
    locks: "count",
    waits: "count",
  },
  /** The last time that acknowledged state may have been lost. */
  recovery: {
    cause: "recoveryCause",
    at: "time",
    /** All later fencing tokens exceed this. */
    tokenFloor: "count",
    /** How long grants stay paused, or 0. */
    resumesIn: "ms",
    /** How long jobs stay paused, if that is longer. */
    jobsResumeIn: "ms?",
    /** The first of the readable names that are still reserved for leases from before a recovery. */
    reserved: "text[]?",
    /** The number of those names. */
    reservedCount: "count?",
    /** What happened, and what to do. */
    message: "text",
  },
  backupSummary: {
    server: "text",
    created: "time",
    values: "count",
    jobs: "count",
    limits: "count?",
    held: "text[]",
    heldCount: "count",
  },
  serverHealth: {
    name: "text",
    role: "serverRole",
    version: "text?",
    certificateExpires: "time?",
    error: "text?",
  },
  etcdMemberHealth: {
    name: "text",
    role: "etcdRole",
    version: "text?",
    dbBytes: "count?",
    quotaBytes: "count?",
    error: "text?",
  },
  postgresHealth: {
    name: "text",
    version: "text",
    timeline: "count?",
    synchronous: "flag",
    lossless: "flag",
    reason: "text?",
    failover: "text?",
    failoverMax: "count?",
    tableBytes: "count",
  },
  counts: { connections: "count", sessions: "count", detached: "count", locks: "count", waiters: "count" },
};
