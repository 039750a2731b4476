/**
 * Client library for distrilock, a distributed lock manager. Supports Deno, Node 20+ and Bun over TCP, and
 * browsers over WebSocket.
 *
 * ```ts ignore
 * import { createClient } from "@distrilock/client";
 *
 * const client = createClient("distrilock://127.0.0.1:13123", { name: "billing-1" });
 * const lock = await client.acquire("invoice/42", { mode: "PR", wait: 5_000 });
 * await lock.release();
 * await client.close();
 * ```
 *
 * @module
 */
export { type ClientOptions, connect, type ConnectOptions, createClient } from "./typescript/connect.ts";
export type { WebSocketConstructor, WebSocketLike } from "./typescript/transport/websocket.ts";
export type {
  Administrator,
  BreakOptions,
  Client,
  ConnectedClient,
  HistoryOptions,
  JobContext,
  JobResult,
  ListOptions,
  NamedParty,
  OnceOptions,
  RankingOptions,
  Requester,
  RequestOptions,
  Snapshot,
  TopOptions,
  TryOptions,
} from "./typescript/client.ts";
export type { Leader, LeadOptions, Term, TermBody } from "./typescript/leadership.ts";
export type { AcquireOptions, ConvertOptions, Lock, LockListeners, RenewOptions } from "./typescript/lock.ts";
export type { AttemptOptions, Lease, LeaseOptions, RestoreLeaseOptions } from "./typescript/lease.ts";
export type {
  ClosedEvent,
  ConnectedEvent,
  DisconnectedEvent,
  DrainingEvent,
  MissedEvents,
  NameEvent,
  ReleaseFailedEvent,
  RetryingEvent,
  StatusEvent,
  StatusStream,
  Watch,
  WatchedEvent,
  WatchOptions,
} from "./typescript/watch.ts";
export {
  AccessDeniedError,
  ConnectionError,
  InvalidRequestError,
  LockBusyError,
  LockError,
  LockLostError,
} from "./typescript/errors.ts";
export type { Duration } from "./protocol/duration.ts";
export type { ErrorCode } from "./protocol/codes.ts";
export type {
  BackupSummary,
  BlockedRequest,
  Blocker,
  BlockerCause,
  ClientProfile,
  CycleParty,
  EtcdMemberHealth,
  EventName,
  ExplainedHolder,
  ExplainedName,
  ExplainedWaiter,
  Guarantee,
  Health,
  HistoryBlocker,
  HistoryBucket,
  HistoryCoverage,
  HistoryEntry,
  HistoryGap,
  HistoryOverview,
  HistoryPage,
  Job,
  JobOutcome,
  JobRun,
  JobSchedule,
  JobSkipReason,
  Labels,
  LockKind,
  LossReason,
  NameRanking,
  NameReport,
  NameState,
  Party,
  PartyRef,
  PostgresHealth,
  RecoveryCause,
  RecoveryStatus,
  ServerHealth,
  ServerPeriod,
  ServerStatus,
  SessionState,
  TopPage,
  ValueBlock,
  WaitCycle,
} from "./protocol/messages.ts";
export type { HistoryOutcome, RankingOrder } from "./protocol/history.ts";
export type { Mode, ModeName } from "./protocol/modes.ts";
export {
  WebLock,
  type WebLockInfo,
  type WebLockMode,
  type WebLockOptions,
  WebLocks,
  type WebLockSnapshot,
  type WebLocksOptions,
} from "./typescript/web_locks.ts";
