/**
 * A sample consumer that uses all of the client's types. It is compiled but never run.
 *
 * @module
 */
import {
  AccessDeniedError,
  type AcquireOptions,
  type Administrator,
  type AttemptOptions,
  type BackupSummary,
  type BlockedRequest,
  type Blocker,
  type BlockerCause,
  type BreakOptions,
  type Client,
  type ClientOptions,
  type ClientProfile,
  type ClosedEvent,
  connect,
  type ConnectedClient,
  type ConnectedEvent,
  ConnectionError,
  type ConnectOptions,
  type ConvertOptions,
  createClient,
  type CycleParty,
  type DisconnectedEvent,
  type DrainingEvent,
  type Duration,
  type ErrorCode,
  type EtcdMemberHealth,
  type EventName,
  type ExplainedHolder,
  type ExplainedName,
  type ExplainedWaiter,
  type Guarantee,
  type Health,
  type HistoryBlocker,
  type HistoryBucket,
  type HistoryCoverage,
  type HistoryEntry,
  type HistoryGap,
  type HistoryOptions,
  type HistoryOutcome,
  type HistoryOverview,
  type HistoryPage,
  InvalidRequestError,
  type Job,
  type JobContext,
  type JobOutcome,
  type JobResult,
  type JobRun,
  type JobSchedule,
  type JobSkipReason,
  type Labels,
  type Leader,
  type LeadOptions,
  type Lease,
  type LeaseOptions,
  type ListOptions,
  type Lock,
  LockBusyError,
  LockError,
  type LockKind,
  type LockListeners,
  LockLostError,
  type LossReason,
  type MissedEvents,
  type Mode,
  type ModeName,
  type NamedParty,
  type NameEvent,
  type NameRanking,
  type NameReport,
  type NameState,
  type OnceOptions,
  type Party,
  type PartyRef,
  type PostgresHealth,
  type RecoveryCause,
  type RecoveryStatus,
  type ReleaseFailedEvent,
  type RenewOptions,
  type Requester,
  type RequestOptions,
  type RestoreLeaseOptions,
  type RetryingEvent,
  type ServerHealth,
  type ServerPeriod,
  type ServerStatus,
  type SessionState,
  type Snapshot,
  type StatusEvent,
  type StatusStream,
  type Term,
  type TermBody,
  type TopOptions,
  type TopPage,
  type TryOptions,
  type ValueBlock,
  type WaitCycle,
  type Watch,
  type WatchedEvent,
  type WatchOptions,
  type WebLock,
  type WebLockInfo,
  type WebLockMode,
  type WebLockOptions,
  WebLocks,
  type WebLockSnapshot,
  type WebLocksOptions,
  type WebSocketConstructor,
  type WebSocketLike,
} from "@distrilock/client";

/** References every type, so that none can silently become `any`. */
export interface Everything {
  readonly requestOptions:
    & AcquireOptions
    & TryOptions
    & ConvertOptions
    & BreakOptions
    & ListOptions
    & WatchOptions;
  readonly connecting: ConnectOptions & LockListeners & ClientProfile;
  readonly objects: readonly [
    Administrator,
    Client,
    ConnectedClient,
    Lock,
    Requester,
    Watch,
    WebSocketConstructor,
    WebSocketLike,
  ];
  readonly blockers: readonly [BlockedRequest, Blocker, BlockerCause];
  readonly parties: readonly [CycleParty, ExplainedHolder, ExplainedWaiter, Party, PartyRef, SessionState];
  readonly names: readonly [
    ExplainedName,
    NameReport,
    NameState,
    ValueBlock,
    Labels,
    ServerStatus,
    WaitCycle,
  ];
  readonly administration: readonly [
    BackupSummary,
    RecoveryCause,
    RecoveryStatus,
    Health,
    ServerHealth,
    EtcdMemberHealth,
    PostgresHealth,
  ];
  readonly history: readonly [
    HistoryBlocker,
    HistoryCoverage,
    HistoryEntry,
    HistoryGap,
    HistoryOptions,
    HistoryOutcome,
    HistoryPage,
    NameRanking,
    ServerPeriod,
    TopOptions,
    TopPage,
    HistoryBucket,
    HistoryOverview,
    LockKind,
  ];
  readonly jobs: readonly [Job, JobOutcome, JobRun, JobSchedule, JobContext, JobSkipReason];
  readonly leases: readonly [Lease, LeaseOptions, AttemptOptions, RestoreLeaseOptions, RenewOptions];
  readonly events: readonly [MissedEvents, NameEvent, WatchedEvent, Snapshot, NamedParty];
  readonly status: readonly [
    ConnectedEvent,
    DisconnectedEvent,
    RetryingEvent,
    DrainingEvent,
    ReleaseFailedEvent,
    ClosedEvent,
  ];
  readonly webLocks: readonly [
    WebLock,
    WebLockInfo,
    WebLockMode,
    WebLockOptions,
    WebLockSnapshot,
    WebLocksOptions,
  ];
  readonly requests: readonly [RequestOptions, Duration];
  readonly once: readonly [OnceOptions, JobResult<number>];
  readonly leadership: readonly [Leader, LeadOptions, Term, TermBody];
  readonly statusStream: readonly [StatusEvent, StatusStream];
  readonly enumerations: ErrorCode | EventName | Guarantee | LossReason | Mode | ModeName;
}

/** Exercises the locking API. */
export async function work(signal: AbortSignal): Promise<number> {
  await using client: Client = await connect(new URL("ws://127.0.0.1:13124"), { name: "consumer", signal });
  const token = await client.request("invoice/42", { mode: "exclusive", wait: 30_000 }, (lock) => lock.token);
  await using lock = await client.acquire(["a", "b"], {
    labels: { job: "7" },
    onYield: (_lock, by) => by.reason,
  });
  await lock.convert("PR", { wait: 5_000, signal });
  await using maybe = await client.owner("job-7").tryAcquire("c", { ttl: 10_000, renew: false });
  if (maybe !== null) maybe.assertHeld();
  for await (const event of client.watch("invoice/", { signal })) {
    if (event.event !== "resync") return event.party.since;
  }
  for await (const event of client.status()) {
    if (event.type === "connected" && event.resumed) break;
  }
  for await (const { name, held } of client.list({ prefix: "a" })) if (held.length > 0) return name.length;
  return token;
}

/** Exercises leader election and observation. */
export async function schedule(client: Client, signal: AbortSignal): Promise<string | undefined> {
  await client.lead("scheduler", { value: "http://10.0.0.7:8080", signal }, ({ token, lock }) => {
    lock.assertHeld();
    return token;
  });
  await client.lead("scheduler", (term) => term.signal.aborted);
  for await (const found of client.leader("scheduler", { signal })) if (found !== null) return found.value;
  return undefined;
}

/** Exercises the options that a lease shares with a lock. */
export async function handOver(options: ClientOptions): Promise<string> {
  const client = createClient(options);
  const lease = await client.lease("export/42", { ttl: "10m", wait: 0, mode: "shared", reason: "export" });
  return lease.key;
}

/** Exercises the Web Locks API. */
export async function workOnTheWeb(client: Client): Promise<number> {
  const locks = new WebLocks(client, { stealTimeout: "10s" });
  await locks.request("invoice/42", { ifAvailable: true }, (lock) => lock?.token ?? 0);
  return await locks.request("invoice/42", (lock) => lock.token);
}

/** Exercises the error types. */
export function explain(error: unknown): ErrorCode | LossReason | undefined {
  if (error instanceof LockLostError) return error.reason;
  if (error instanceof LockBusyError || error instanceof ConnectionError) return error.code;
  if (error instanceof InvalidRequestError || error instanceof AccessDeniedError) return error.code;
  if (error instanceof LockError) return error.blockedBy.length > 0 ? error.code : undefined;
  return undefined;
}
