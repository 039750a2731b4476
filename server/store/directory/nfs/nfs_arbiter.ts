/**
 * The main thread's view of one daemon's kernel locks on NFSv4. See `docs/internals/design/0016-nfs.md` for
 * the rationale. There are three parts:
 *
 * - This file tracks requested kernel locks and how long the granted ones stay valid. It never blocks. A
 *   kernel lock is valid only for a limited time after a *proof*, a successful read under the lock.
 * - `worker_pool.ts` carries messages between the threads.
 * - `worker_host.ts` runs in each worker and makes the blocking NFS calls.
 *
 * | State of a name | Meaning |
 * |---|---|
 * | unlocked | `requestedMode` is NL. |
 * | requested | `requestedMode` is above NL, but nothing has been granted yet. |
 * | granted | `isGranted` is set. The kernel lock is valid until the proof at `provenMs` expires. |
 *
 * When a kernel lock is lost, its descriptor is closed even if the server still accepts it, and its `epoch`
 * is incremented so that results of earlier operations are ignored. A lost lock is therefore never silently
 * reacquired for its old holder.
 *
 * @module
 */
import type { Fault } from "../../../../client/protocol/codes.ts";
import type { Party, ValueBlock } from "../../../../client/protocol/messages.ts";
import { compatible, covers, type Mode, MODE_BIT } from "../../../../client/protocol/modes.ts";
import type { Clock } from "../../../runtime/clock.ts";
import { Deadlines, Heap, type Task, type Timed, type Timers } from "../../../runtime/deadlines.ts";
import type { Log } from "../../../runtime/log.ts";
import { Quotas } from "../../../runtime/quotas.ts";
import type { Admission, Candidate, Prospect } from "../../../lock/admission.ts";
import { withoutSlot } from "../../../lock/slot_names.ts";
import { isCompound } from "../../../lock/slots.ts";
import type { Break, SessionId, SetValue } from "../../../lock/commands.ts";
import { coversAny, union as unionOfSet } from "../../../lock/mode.ts";
import { type LockRequest, QueueEntry } from "../../../lock/request.ts";
import { NFS_FAIRNESS, NFS_RETRY_MS_MAX, NFS_RETRY_MS_MIN } from "./worker_locks.ts";
import {
  type Arbiter,
  type ArbiterHost,
  type ExternalLocks,
  type ExternalLookup,
  NO_EXTERNAL_LOCKS,
  type OnBroken,
  unknownExternalLocks,
  type Verdict,
} from "../../arbiter.ts";
import type { AbandonedNames } from "../../store.ts";
import type { Entry, SavedSession } from "../../journal/records.ts";
import type { ResumeCaller, SessionJournals, TakenSession, Weights } from "../takeover.ts";
import { displayName } from "../../../lock/paths.ts";
import { idleTimeoutMs, type NfsLeaseTiming } from "./nfs_lease.ts";
import {
  Dispatcher,
  type OnResult,
  type Operation,
  type OperationResult,
  type Queueing,
  type WorkerPool,
} from "./worker_pool.ts";

/** Interval at which a waiting daemon rereads the holder note. */
const HOLDER_REFRESH_MS = 500;
/** How long a query (who, explain, verify) waits for the NFS server. */
const QUERY_TIMEOUT_MS = 1_000;
/** Interval for writing holder notes. Locks released before the next write get none. */
const NOTE_INTERVAL_MS = 250;
/** The shutdown timeout, and its extension per name while the server is responsive. */
const CLOSING_MS = 1_000;
const CLOSING_NAME_MS = 5;
/** Delay before retrying a failed readmission. */
const READMIT_PAUSE_MS = 100;
/** Maximum descriptors per heartbeat operation, so that early results do not wait for all the others. */
const HEARTBEAT_BATCH_SIZE = 32;
/** Number of checks of all kernel locks within one heartbeat interval. */
const CHECKS_PER_HEARTBEAT = 5;
/**
 * After a failed multi-name attempt, back off randomly for up to this multiple of its duration, with a cap.
 */
const PAUSE_ATTEMPTS = 4;
const PAUSE_MS_MAX = 1_000;
/** How long the health check warns about a lock file error. */
const WARNING_MS = 60_000;
/** The worker that writes the roster and the journal. */
const JOURNAL_WORKER = 0;

const SERVER_UNRESPONSIVE: Fault = {
  code: "STORE_UNAVAILABLE",
  message: "Cannot acquire the lock: the NFS server is not responding. Retry later.",
};

/** Options of {@link NfsArbiter}. */
export interface NfsArbiterOptions {
  readonly pool: WorkerPool;
  readonly validity: NfsLeaseTiming;
  readonly clock: Clock;
  readonly timers: Timers;
  /** Returns the milliseconds since the start of the machine, including sleep. */
  readonly bootMs: () => number;
  /** Called when a result arrives. The caller must then run {@link NfsArbiter.tick}. */
  readonly wake: () => void;
  readonly log: Log;
  /** Produces this daemon's roster entry, and checks the other daemons' entries. */
  readonly entry: { text(): string; checkPeers(texts: readonly string[]): void };
}

/** An admission that is waiting for a worker's result. */
interface PendingAdmission {
  readonly candidate: Candidate;
  readonly file: RemoteFile;
  readonly epoch: number;
}

/** The admissions in flight for one multi-name request. */
interface Attempt {
  readonly request: LockRequest;
  readonly startMs: number;
  readonly files: readonly RemoteFile[];
  /**
   * The mode in which all the names are reserved during the attempt. A waiter for a subset of its names
   * (`take`) is in no queue meanwhile, and must not be overtaken on the names it has not tried yet.
   */
  readonly reservedMode: Mode;
  readonly refused: RemoteFile[];
  /** Number of pending admissions. */
  pending: number;
}

/** The kernel locks of one daemon on a directory on NFSv4. */
export class NfsArbiter implements Arbiter {
  readonly guarantee = "nfs";
  readonly #options: NfsArbiterOptions;
  readonly #host: ArbiterHost;
  readonly #dispatcher: Dispatcher;
  readonly journals: RemoteJournals;
  readonly #files = new Map<string, RemoteFile>();
  readonly #pendingAdmissions = new Set<PendingAdmission>();
  readonly #attempts = new Map<LockRequest, Attempt>();
  /** Files blocked by other processes, ordered by next retry time. */
  readonly #retries: Deadlines<RemoteFile>;
  readonly #tasks = new Heap<Task>();
  /** Files with a grant or a weaker mode since their last holder note. */
  #pendingHolderNotes: RemoteFile[] = [];
  #notesDueMs = 0;
  #roundDueMs = 0;
  /** A lower bound on the earliest kernel lock expiry, in milliseconds since boot. */
  #endMs = Infinity;
  /** That expiry on the monotonic clock, as of the last check. */
  #endDueMs = Infinity;
  #rosterDueMs = 0;
  #isUpdatingRoster = false;
  /** Why the last update of the roster failed. */
  #rosterError = "";
  /** When a lock was last refused because of a file error. */
  #failedMs = -Infinity;
  /** Number of lost kernel locks since the last log line. */
  #lost = 0;
  /**
   * While a session is being restored: the file's epoch of each lock and name that a worker has readmitted.
   */
  #proven: ReadonlyMap<string, number> | undefined;
  #isClosing = false;

  constructor(options: NfsArbiterOptions, host: ArbiterHost) {
    this.#options = options;
    this.#host = host;
    this.#retries = new Deadlines(options.timers, (file, now) => {
      host.retry(file.name, now);
      // The waiter is trying another name and will return, so keep its wait note for fairness.
      if (this.#attemptsOn(file.name)?.size && file.admissions === 0) this.#retrySoon(file, now);
      this.#clearWaitNoteIfDone(file);
    });
    this.#dispatcher = new Dispatcher({ ...options, downMs: options.validity.validMs });
    this.journals = new RemoteJournals(this.#dispatcher, (done) => {
      return this.#withQueryTimeout<AbandonedNames>(options.clock.now(), done, new Map());
    });
  }

  get available(): boolean {
    return !this.#dispatcher.stalled;
  }

  get problem(): string | undefined {
    if (this.#options.clock.now() >= this.#failedMs + WARNING_MS) return undefined;
    return 'A lock was refused in the last minute because its file could not be accessed. Run "distrilock doctor".';
  }

  get nextDueMs(): number {
    if (this.#dispatcher.hasResults) return 0;
    return Math.min(
      this.#tasks.nextMs(),
      this.#roundDueMs,
      this.#endDueMs,
      this.#pendingHolderNotes.length > 0 ? this.#notesDueMs : Infinity,
      this.#isUpdatingRoster ? Infinity : this.#rosterDueMs,
    );
  }

  tick(now: number): void {
    const wasDown = this.#dispatcher.down;
    this.#dispatcher.deliver(now);
    if (this.#dispatcher.check(now)) this.#refusePending(now);
    this.#maintainValidity(now);
    this.#report(wasDown);
    if (now >= this.#rosterDueMs && !this.#isUpdatingRoster) this.#updateRoster(now);
    for (let due = this.#tasks.takeDue(now); due; due = this.#tasks.takeDue(now)) due.run(now);
    if (now >= this.#notesDueMs) this.#writeHolderNotes(now);
  }

  admit(candidate: Candidate, union: Mode, now: number): Admission {
    const { resource: { name }, mode, request, isTry } = candidate;
    const { session, command } = request;
    // Renewals do not rewrite the mark, so it needs the longest possible grace period from the start.
    const graceMs = Math.max(candidate.graceMs, session.graceMs);
    const file = this.#fileOf(name);
    if (this.#dispatcher.down) {
      this.#forgetIfIdle(file);
      return SERVER_UNRESPONSIVE;
    }
    // A dead daemon's lock on this name may be about to be restored.
    if (file.restoring > 0) return "external";
    // A stronger kernel lock is kept until it is weakened explicitly.
    if (!covers(file.requestedMode, union)) file.requestedMode = union;
    file.admissions++;
    const reportsHolder = !file.awaiting || now - file.holderReadMs >= HOLDER_REFRESH_MS;
    if (reportsHolder) file.holderReadMs = now;
    const admission: PendingAdmission = { candidate, file, epoch: file.epoch };
    this.#pendingAdmissions.add(admission);
    const attempt = !isCompound(command)
      ? undefined
      : this.#attempts.getOrInsertComputed(request, () => this.#beginAttempt(request, now));
    if (attempt) attempt.pending++;
    // Two multi-name waiters would otherwise block each other forever with their wait notes.
    const competes = request.hasWaited && request.requiredCount > 1;
    const isOnly = (candidate.resource.admittedModes & ~MODE_BIT.NL) === 0;
    const finish = (result: OperationResult) => {
      const finishedMs = this.#options.clock.now();
      file.admissions--;
      if (result.type === "refused") this.#failedMs = finishedMs;
      if (result.type === "external") attempt?.refused.push(file);
      if (this.#pendingAdmissions.delete(admission)) {
        this.#host.admitted(candidate, this.#toAdmission(admission, result), finishedMs);
      }
      // After a crash, an operator would break the lock rather than wait out such a long grace period.
      // Breaking needs the holder note, so write the note now.
      if (result.type === "granted" && graceMs > this.#options.validity.validMs) {
        this.#notesDueMs = finishedMs;
      }
      if (attempt && --attempt.pending === 0) this.#endAttempt(attempt, finishedMs);
      this.#clearWaitNoteIfDone(file);
      this.#forgetIfIdle(file);
    };
    const from = candidate instanceof QueueEntry ? "NL" : candidate.from;
    // An NL or CR request must not fail because a stronger concurrent request in `union` is refused.
    const needed = covers("CR", mode) ? mode : union;
    const operation = { name, from, mode, union: needed, graceMs, reportsHolder, competes, isTry, isOnly };
    this.#send(file, { op: "admit", ...operation }, (result) => {
      const isGranted = this.#pendingAdmissions.has(admission) &&
        typeof this.#toAdmission(admission, result) === "number";
      // Record the grant before waiting for the journal. By then the kernel lock may be lost or have a newer
      // value.
      if (isGranted && result.type === "granted") this.#recordGrant(file, result, session.account);
      const isLast = !(candidate instanceof QueueEntry) ||
        (!candidate.orphan &&
          request.entries.every((entry) => entry === candidate || !entry.isAdmissionPending));
      if (isGranted && isLast) this.#host.beforeResponding(request, () => finish(result));
      else finish(result);
    }, {
      // Retries do not count towards the backlog, or a session with many waits would stay paused forever.
      session: (candidate instanceof QueueEntry ? candidate.request : candidate).hasWaited
        ? undefined
        : session.id,
      isNeeded: () => !(candidate instanceof QueueEntry && candidate.orphan),
    });
    return "later";
  }

  #beginAttempt(request: LockRequest, now: number): Attempt {
    const { hasWaited, command: { take, names, mode } } = request;
    const files = names.map((name) => this.#fileOf(name));
    const reservedMode = hasWaited && take !== undefined ? mode : "NL";
    for (const file of files) file.countAttempt(reservedMode, 1);
    return { request, startMs: now, files, reservedMode, refused: [], pending: 0 };
  }

  #endAttempt({ request, startMs, files, reservedMode, refused }: Attempt, now: number): void {
    this.#attempts.delete(request);
    for (const file of files) file.countAttempt(reservedMode, -1);
    const waits = request.state === "waiting";
    if (waits && request.requiredCount > 1) {
      // Another daemon's attempt may have held the other names. Random backoff avoids a livelock.
      const pauseMs = Math.random() * Math.min(PAUSE_ATTEMPTS * (now - startMs), PAUSE_MS_MAX);
      for (const file of refused.filter(({ heapIndex }) => heapIndex !== -1)) {
        this.#retries.remove(file);
        this.#retrySoon(file, now + pauseMs);
      }
    }
    const filesToRetry = files.filter(({ heapIndex }) =>
      heapIndex === -1 || request.command.slots !== undefined
    );
    for (const file of files) this.#forgetIfIdle(file);
    if (!waits && reservedMode === "NL") return;
    for (const { name } of filesToRetry) this.#host.retry(name, now);
  }

  #toAdmission(
    { candidate, file, epoch }: PendingAdmission,
    result: OperationResult,
  ): Exclude<Admission, "later"> {
    if (result.type === "refused") return result.refusal;
    if (result.type === "external" && "holder" in result) {
      file.external = { mode: null, holder: result.holder };
    }
    if (result.type !== "granted" || file.epoch !== epoch) return "external";
    if (this.#isProofFresh(candidate, result.provenMs)) return result.token;
    // The proof is too old, but the server is responding again, so a request that can wait retries.
    return candidate.isTry ? SERVER_UNRESPONSIVE : "external";
  }

  #recordGrant(
    file: RemoteFile,
    result: Extract<OperationResult, { type: "granted" }>,
    account: string,
  ): void {
    if (!file.isGranted) file.account = account;
    file.provenMs = Math.max(file.provenMs, result.provenMs);
    file.descriptor = result.descriptor;
    // NL locks nothing, and the request may have been cancelled while the worker was busy.
    file.isGranted = file.requestedMode !== "NL";
    file.value = result.value;
    file.external = NO_EXTERNAL_LOCKS;
    this.#scheduleHolderNote(file);
  }

  #scheduleHolderNote(file: RemoteFile): void {
    if (!file.needsHolderNote) this.#pendingHolderNotes.push(file);
    file.needsHolderNote = true;
  }

  prepare(id: string, { saved, run, requests }: TakenSession, done: () => readonly number[]): void {
    const files: RemoteFile[] = [];
    const proven = new Map<string, number>();
    // Retry, since the previous daemon may still be closing its files, but not for long: no lock is renewed
    // meanwhile.
    const held = requests.values().filter(({ entries }) => entries[0]?.token !== 0);
    const timeoutMs = held.reduce(
      (ms, { ttlMs }) => Math.min(ms, (ttlMs ?? Infinity) / 4),
      saved.graceMs / 2,
    );
    const untilMs = this.#options.clock.now() + timeoutMs;
    let pending = 1;
    const finish = () => {
      if (--pending > 0) return;
      this.#proven = proven;
      this.journals.continued(id, done);
      this.#proven = undefined;
      for (const file of files) {
        file.restoring--;
        // Release kernel locks whose locks were not restored, and wake requests that arrived in the meantime.
        this.#host.retry(file.name, this.#options.clock.now());
        this.#forgetIfIdle(file);
      }
    };
    for (const [lock, { entries, command: { atLeastMs = 0 } }] of requests) {
      for (const { name, mode, token, valueOpen } of entries) {
        if (token === 0) continue;
        const file = this.#fileOf(name);
        files.push(file);
        file.restoring++;
        file.requestedMode = unionOf(file.requestedMode, mode);
        pending++;
        const { epoch } = file;
        const graceMs = Math.max(saved.graceMs, atLeastMs);
        const runs = [run, ...saved.earlierRuns ?? []];
        const sendReadmit = () =>
          this.#send(file, { op: "readmit", name, mode, graceMs, token, valueOpen, runs }, onReadmitted, {
            isUrgent: true,
          });
        const onReadmitted: OnResult = (result, now) => {
          if (result.type === "refused" && now < untilMs) {
            return this.#tasks.add({
              dueMs: now + READMIT_PAUSE_MS,
              heapIndex: -1,
              run: () => file.epoch === epoch ? sendReadmit() : finish(),
            });
          }
          if (result.type === "granted" && file.epoch === epoch) {
            this.#recordGrant(file, result, saved.account ?? "");
            proven.set(`${lock} ${name}`, epoch);
          }
          finish();
        };
        sendReadmit();
      }
    }
    finish();
  }

  readmit(entry: QueueEntry): boolean {
    const file = this.#files.get(entry.resource.name);
    // Any unexpired proof is enough, because it outlasts whatever the previous daemon promised the client.
    return file !== undefined && (file.isGranted || entry.mode === "NL") &&
      this.#proven?.get(`${entry.request.id} ${file.name}`) === file.epoch &&
      this.expiryOf(file) > this.#options.bootMs();
  }

  /**
   * Whether this proof and those of the request's other names are recent enough for the validity that clients
   * are promised.
   */
  #isProofFresh(candidate: Candidate, provenMs: number): boolean {
    const { validity, bootMs } = this.#options;
    const sinceMs = bootMs() + idleTimeoutMs(validity) - validity.validMs;
    const entries = candidate instanceof QueueEntry ? candidate.request.entries : [];
    const others = entries.map((entry) =>
      entry === candidate ? undefined : this.#files.get(entry.resource.name)
    );
    return provenMs >= sinceMs && others.every((file) => !file?.isGranted || file.provenMs >= sinceMs);
  }

  /** Refuses all pending admissions. Any that succeed later are rolled back. */
  #refusePending(now: number): void {
    for (const admission of [...this.#pendingAdmissions]) {
      this.#pendingAdmissions.delete(admission);
      this.#host.admitted(admission.candidate, SERVER_UNRESPONSIVE, now);
    }
  }

  settle(name: string, union: Mode): void {
    const file = this.#files.get(name);
    // The lock table does not know yet about locks that are being restored.
    if (!file || file.requestedMode === union || file.restoring > 0) return;
    this.#sendUrgent(file, { op: "settle", name, union });
    file.requestedMode = union;
    if (union === "NL") file.isGranted = false;
    else this.#scheduleHolderNote(file);
  }

  /** Periodically sends the heartbeats that are due, and drops kernel locks whose proofs have expired. */
  #maintainValidity(now: number): void {
    const { validity: { heartbeatIntervalMs }, bootMs } = this.#options;
    const sinceBootMs = bootMs();
    if (now < this.#roundDueMs && sinceBootMs < this.#endMs) return;
    this.#roundDueMs = now + heartbeatIntervalMs / CHECKS_PER_HEARTBEAT;
    const due: RemoteFile[] = [];
    const counts = new Map<string, number>();
    this.#endMs = Infinity;
    for (const file of [...this.#files.values()]) {
      if (!file.isGranted) continue;
      const endMs = this.expiryOf(file);
      if (sinceBootMs >= endMs) {
        this.#lose(file, now);
        continue;
      }
      this.#endMs = Math.min(this.#endMs, endMs);
      counts.set(file.account, (counts.get(file.account) ?? 0) + 1);
      if (!file.isHeartbeatPending && sinceBootMs >= file.provenMs + heartbeatIntervalMs) due.push(file);
    }
    this.#endDueMs = now + this.#endMs - sinceBootMs;
    // If there are more names than can be proven in time, the account with the most loses its locks first.
    const largestCount = Math.max(...counts.values());
    for (const [isUrgent, files] of Map.groupBy(due, ({ account }) => counts.get(account) !== largestCount)) {
      for (let from = 0; from < files.length; from += HEARTBEAT_BATCH_SIZE) {
        this.#sendHeartbeat(files.slice(from, from + HEARTBEAT_BATCH_SIZE), { isUrgent });
      }
    }
  }

  #sendHeartbeat(due: readonly RemoteFile[], queueing: Queueing): void {
    const epochs = due.map(({ epoch }) => epoch);
    for (const file of due) file.isHeartbeatPending = true;
    const descriptors = due.map(({ descriptor }) => descriptor);
    this.#dispatcher.send(
      this.#dispatcher.heartbeatWorker,
      { op: "heartbeat", descriptors },
      (result, now) => {
        const proofs = result.type === "heartbeat" ? result.proofs : [];
        due.forEach((file, index) => {
          file.isHeartbeatPending = false;
          // Ignore the result if the kernel lock has since been released or replaced.
          if (
            !file.isGranted || file.epoch !== epochs[index] || file.descriptor !== descriptors[index]
          ) return;
          const proof = proofs[index];
          if (proof === "lost") return this.#lose(file, now);
          if (typeof proof === "number") file.provenMs = Math.max(file.provenMs, proof);
          // Check for deletion on the name's own worker, so that it cannot delay heartbeats.
          this.#send(file, { op: "check", name: file.name });
        });
      },
      queueing,
    );
  }

  /** Returns when the kernel lock expires, in milliseconds since boot. */
  expiryOf(file: RemoteFile): number {
    return file.provenMs + this.#options.validity.validMs;
  }

  /**
   * Reports a file's locks as lost, and closes its descriptor before any later operation on the name.
   */
  #lose(file: RemoteFile, now: number): void {
    file.epoch++;
    this.#lost++;
    file.requestedMode = "NL";
    file.isGranted = false;
    file.provenMs = -Infinity;
    this.#sendUrgent(file, { op: "drop", name: file.name });
    this.#host.lose(file.name, now);
  }

  validForMs(names: Iterable<string>): number {
    const bootMs = this.#options.bootMs();
    // Later grants are valid for at least this long. See #isProofFresh.
    let endMs = bootMs + idleTimeoutMs(this.#options.validity);
    for (const name of names) {
      const file = this.#files.get(name);
      if (file?.isGranted) endMs = Math.min(endMs, this.expiryOf(file));
    }
    return endMs - bootMs;
  }

  isBlockedExternally({ resource: { name }, mode, request }: Prospect): boolean {
    const file = this.#files.get(name);
    if (file && file.heapIndex !== -1 && coversAny(mode, file.refusedModes)) return true;
    // For a single-name waiter, true would make the table poll as if another host held the name.
    if (!isCompound(request.command)) return false;
    if (this.#attempts.has(request)) return request.state === "waiting";
    return this.#attemptsOn(name)?.keys().some((reservedMode) => !compatible(reservedMode, mode)) ?? false;
  }

  /** An attempt on a semaphore is recorded on its name, and covers all slots. */
  #attemptsOn(name: string): RemoteFile["attempts"] {
    return this.#files.get(withoutSlot(name))?.attempts;
  }

  /** Schedules a retry with exponential backoff, and renews the wait note when it is due. */
  awaitExternal(name: string, mode: Mode, now: number): void {
    const file = this.#fileOf(name);
    if (!file.awaiting) file.backoffMs = NFS_RETRY_MS_MIN;
    file.awaiting = true;
    file.refusedModes = MODE_BIT[mode] | (file.heapIndex === -1 ? 0 : file.refusedModes);
    this.#retrySoon(file, now);
    if (now < file.noteDueMs) return;
    file.noteDueMs = now + NFS_FAIRNESS.noteRenewMs;
    this.#send(file, { op: "await", name, mode });
  }

  #retrySoon(file: RemoteFile, now: number): void {
    if (file.heapIndex !== -1) return;
    file.dueMs = now + file.backoffMs * (0.5 + Math.random() / 2);
    file.backoffMs = Math.min(file.backoffMs * 1.5, NFS_RETRY_MS_MAX);
    this.#retries.add(file);
  }

  /** Clears the wait note when no request waits for the name any more. */
  #clearWaitNoteIfDone(file: RemoteFile): void {
    if (!file.awaiting || file.heapIndex !== -1 || file.admissions > 0) return;
    file.awaiting = false;
    file.noteDueMs = -Infinity;
    this.#send(file, { op: "clear-wait-note", name: file.name });
  }

  value(name: string): ValueBlock | undefined {
    return this.#files.get(name)?.value;
  }

  setValue(command: SetValue, name: string): "later" {
    const file = this.#fileOf(name);
    file.lastSet = command;
    // Once the session or daemon is closing, nobody receives the responses, so write only the last value.
    const isNeeded = () =>
      file.lastSet === command || (!this.#isClosing && this.#host.hasSession(command.session));
    this.#send(file, { op: "value", name, text: command.value }, (result) => {
      const message = "Cannot set the value: the lock was lost.";
      const refusal = result.type === "refused" ? result.refusal : undefined;
      this.#host.valueSet(command, result.type === "lost" ? { code: "NOT_HELD", message } : refusal);
    }, { session: command.session, isNeeded });
    return "later";
  }

  closeValue(name: string, how: "released" | "died"): void {
    const file = this.#files.get(name);
    // Send now, because the next request may be admitted before the kernel lock is downgraded.
    if (file) this.#sendUrgent(file, { op: "close-value", name, how });
  }

  verify(
    name: string,
    { mode, token, request }: QueueEntry,
    now: number,
    done: (verdict: Verdict, now: number) => void,
  ): void {
    const message = `Cannot verify lock "${
      displayName(name)
    }": the NFS server is not responding. Retry later.`;
    const finish = this.#withQueryTimeout<Verdict>(now, done, { code: "STORE_UNAVAILABLE", message });
    const file = this.#fileOf(name);
    this.#send(file, { op: "verify", name, mode, token }, (result, finishedMs) => {
      // The query timed out in the queue.
      if (result.type === "done") return;
      if (result.type === "refused") return finish(result.refusal, finishedMs);
      if (result.type !== "verified") return finish(false, finishedMs);
      file.provenMs = Math.max(file.provenMs, result.provenMs);
      finish(result.held, finishedMs);
    }, this.#dropOnTimeout(request.session.id, now));
  }

  inspect(
    names: readonly string[],
    now: number,
    done: (external: ExternalLookup) => void,
    session: SessionId,
  ): void {
    const queueing = this.#dropOnTimeout(session, now);
    const locksByName = new Map<string, ExternalLocks>();
    const externalOf = (name: string) =>
      locksByName.get(name) ?? unknownExternalLocks(name, "the NFS server is not responding");
    const finish = this.#withQueryTimeout(now, () => done(externalOf), undefined);
    let pending = names.length;
    for (const name of names) {
      const file = this.#fileOf(name);
      // Fall back to the last known holder if the read times out.
      if (file.external.mode !== null) locksByName.set(name, file.external);
      this.#send(file, { op: "inspect", name }, (result) => {
        if (result.type === "refused") locksByName.set(name, { ...NO_EXTERNAL_LOCKS, fault: result.refusal });
        if (result.type === "external") {
          file.external = { mode: result.mode ?? null, holder: result.holder };
          locksByName.set(name, file.external);
        }
        if (--pending === 0) finish(undefined, now);
      }, queueing);
    }
  }

  break({ session, name, token, slot, reason: why }: Break, now: number, done: OnBroken): void {
    const message =
      `Cannot break lock "${name}": the NFS server is not responding. The break may still take effect.`;
    const finish = this.#withQueryTimeout(now, done, { code: "STORE_UNAVAILABLE", message });
    this.#dispatcher.send(JOURNAL_WORKER, { op: "break", name, token, slot, why }, (result, finishedMs) => {
      if (result.type === "broken") finish(result.left, finishedMs);
    }, this.#dropOnTimeout(session, now));
  }

  /** Queues a read so that it is dropped once it has timed out. */
  #dropOnTimeout(session: SessionId, now: number): Queueing {
    return { session, isNeeded: () => this.#options.clock.now() < now + QUERY_TIMEOUT_MS };
  }

  backlogOf(session: SessionId): Promise<void> | undefined {
    return this.#dispatcher.backlogOf(session);
  }

  externalHolder(name: string): Party | undefined {
    return this.#files.get(name)?.external.holder;
  }

  /**
   * Wraps a callback so that it runs exactly once: with the result, or with `otherwise` after the query
   * timeout.
   */
  #withQueryTimeout<T>(
    now: number,
    onResult: (result: T, now: number) => void,
    otherwise: T,
  ): typeof onResult {
    let isOpen = true;
    const finish = (result: T, finishedMs: number) => {
      if (!isOpen) return;
      isOpen = false;
      this.#tasks.remove(timeout);
      onResult(result, finishedMs);
    };
    const run = (finishedMs: number) => finish(otherwise, finishedMs);
    const timeout: Task = { dueMs: now + QUERY_TIMEOUT_MS, heapIndex: -1, run };
    this.#tasks.add(timeout);
    return finish;
  }

  /** Writes the holder notes of names with new grants. */
  #writeHolderNotes(now: number): void {
    this.#notesDueMs = now + NOTE_INTERVAL_MS;
    for (const file of this.#pendingHolderNotes.splice(0)) {
      file.needsHolderNote = false;
      const party = file.isGranted ? this.#host.holderOf(file.name) : undefined;
      // A grant may still wait for the journal, or for the other names of its lock.
      if (file.isGranted && (!party || file.admissions > 0)) this.#scheduleHolderNote(file);
      if (party) this.#send(file, { op: "note", name: file.name, party });
      else this.#forgetIfIdle(file);
    }
  }

  /** Updates the roster. On an idle daemon, this is also what detects that the server has recovered. */
  #updateRoster(now: number): void {
    const { entry, log, validity: { heartbeatIntervalMs } } = this.#options;
    this.#isUpdatingRoster = true;
    this.#rosterDueMs = now + heartbeatIntervalMs;
    this.#dispatcher.send(JOURNAL_WORKER, { op: "sign", text: entry.text() }, (result) => {
      this.#isUpdatingRoster = false;
      const message = result.type === "refused" ? result.refusal.message : "";
      // Logged once for each reason.
      if (message !== "" && message !== this.#rosterError) log.warn("store.roster_write_failed", { message });
      this.#rosterError = message;
      // If the server has dropped our roster lock, it has dropped our journal lock too.
      if (result.type !== "signed") return this.journals.check();
      if (result.dropped) log.warn("store.locks_dropped", { locks: result.dropped });
      entry.checkPeers(result.peers);
    });
  }

  #report(wasDown: boolean): void {
    const { log } = this.#options;
    if (this.#lost > 0) log.warn("store.nfs_locks_lost", { names: this.#lost });
    this.#lost = 0;
    if (!wasDown && this.#dispatcher.down) log.error("store.down");
    if (wasDown && !this.#dispatcher.down) log.info("store.recovered");
  }

  async close(): Promise<void> {
    this.#isClosing = true;
    let timer: ReturnType<typeof setTimeout> | undefined;
    // Waiting pays off: the workers unlock in parallel, whereas at exit the kernel closes files one by one.
    const timeoutMs = CLOSING_MS + (this.available ? this.size * CLOSING_NAME_MS : 0);
    const timedOut = new Promise<void>((resolve) => timer = setTimeout(resolve, timeoutMs));
    await Promise.race([this.#dispatcher.close(), timedOut]);
    clearTimeout(timer);
    this.#options.pool.end();
  }

  /** Returns the known state of a name, if there is any. */
  get(name: string): RemoteFile | undefined {
    return this.#files.get(name);
  }

  /** The number of names with a known state. */
  get size(): number {
    return this.#files.size;
  }

  #fileOf(name: string): RemoteFile {
    return this.#files.getOrInsertComputed(
      name,
      () => new RemoteFile(name, this.#dispatcher.workerFor(name)),
    );
  }

  #send(file: RemoteFile, operation: Operation, onResult?: OnResult, queueing: Queueing = {}): void {
    file.pendingJobs++;
    this.#dispatcher.send(file.workerIndex, operation, (result, now) => {
      file.pendingJobs--;
      // A worker's results arrive in order, so no older grant can arrive after this loss.
      if (result.type === "lost" && file.isGranted) this.#lose(file, now);
      onResult?.(result, now);
      this.#forgetIfIdle(file);
    }, queueing);
  }

  /** Sends an operation with priority, because other hosts may be waiting for it. */
  #sendUrgent(file: RemoteFile, operation: Operation): void {
    this.#send(file, operation, undefined, { isUrgent: true });
  }

  #forgetIfIdle(file: RemoteFile): void {
    // The record may already have been removed, and replaced by a new one for the same name.
    if (this.#files.get(file.name) !== file) return;
    const { name, requestedMode, pendingJobs, awaiting, heapIndex, needsHolderNote, restoring, attempts } =
      file;
    const isUsed = requestedMode !== "NL" || pendingJobs + restoring + file.admissions > 0 || attempts?.size;
    if (!isUsed && !awaiting && heapIndex === -1 && !needsHolderNote) this.#files.delete(name);
  }
}

/** Maximum pending session lookups. Those of disconnected clients stay queued until their batch is due. */
export const SEARCHES_MAX = 10_000;

interface Search {
  readonly session: string;
  readonly caller: ResumeCaller | undefined;
  readonly onResult: (session: TakenSession | Fault | undefined) => void;
}

/** Lookups that are sent as one batch when the previous batch completes. */
interface Searches {
  readonly isTakeover: boolean;
  isSent: boolean;
  readonly next: Search[];
}

type OnAbandoned = (abandoned: AbandonedNames, now: number) => void;

/** The main thread's proxy for the journals on NFS. Writes are asynchronous, and may lag behind responses. */
class RemoteJournals implements SessionJournals {
  needsCompaction = false;
  onFailed?: NonNullable<SessionJournals["onFailed"]>;
  readonly #dispatcher: Dispatcher;
  readonly #withTimeout: (done: OnAbandoned) => OnAbandoned;
  #entries: Entry[] = [];
  readonly #continued: string[] = [];
  #isSnapshot = false;
  #isSaving = false;
  #hasFailed = false;
  #isOutdated = false;
  /** Callbacks waiting for the list of abandoned locks. */
  readonly #lists = new Set<OnAbandoned>();
  #isListing = false;
  readonly #searches = new Quotas("pending session lookups", SEARCHES_MAX);
  readonly #toFind: Searches = { isTakeover: false, isSent: false, next: [] };
  readonly #toTake: Searches = { isTakeover: true, isSent: false, next: [] };
  /** Callbacks waiting for the write in flight, and for the next write. */
  #afterSent: (() => void)[] = [];
  readonly #afterNext: (() => void)[] = [];

  /** `withTimeout` wraps a callback so that it receives an empty result on timeout. */
  constructor(dispatcher: Dispatcher, withTimeout: (done: OnAbandoned) => OnAbandoned) {
    this.#dispatcher = dispatcher;
    this.#withTimeout = withTimeout;
  }

  append(entries: readonly Entry[]): void {
    for (const entry of entries) this.#entries.push(entry);
    if (!this.#isSaving) this.#save();
  }

  replace(entries: readonly Entry[]): void {
    this.#entries = [...entries];
    this.#isSnapshot = true;
    this.needsCompaction = false;
    if (!this.#isSaving) this.#save();
  }

  /**
   * Runs `enter`, which journals a restored session, and tombstones the requests that it returns in the same
   * write. Otherwise the next daemon could restore a lost lock on the strength of a later holder's mark.
   */
  continued(session: string, enter: () => readonly number[]): void {
    const wasSaving = this.#isSaving;
    this.#isSaving = true;
    const ended = enter();
    this.#isSaving = wasSaving;
    this.#continued.push(session);
    this.append(ended.map((request) => [session, request]));
  }

  afterWrites(done: () => void): void {
    if (!this.#isSaving && !this.#isOutdated) done();
    else (this.#entries.length > 0 || this.#isSnapshot ? this.#afterNext : this.#afterSent).push(done);
  }

  /** Sends all pending changes to the worker. */
  #save(): void {
    const [entries, isSnapshot] = [this.#entries, this.#isSnapshot];
    if (entries.length + this.#continued.length === 0 && !isSnapshot) return;
    this.#entries = [];
    this.#isSnapshot = false;
    this.#isSaving = true;
    this.#dispatcher.send(
      JOURNAL_WORKER,
      { op: "save", entries, isSnapshot, continued: this.#continued.splice(0) },
      (result) => {
        this.#isSaving = false;
        this.needsCompaction = result.type === "saved" && result.needsCompaction;
        this.#onSaveResult(result);
        this.#isOutdated = result.type === "refused" && result.isOutdated === true;
        const waiting = this.#isOutdated ? [] : this.#afterSent.splice(0);
        this.#afterSent = this.#afterSent.concat(this.#afterNext.splice(0));
        this.#save();
        for (const done of waiting) done();
      },
    );
  }

  /** Probes whether the journal is still writable, which an idle daemon would otherwise never find out. */
  check(): void {
    this.#dispatcher.send(
      JOURNAL_WORKER,
      { op: "save", entries: [], isSnapshot: false },
      (result) => this.#onSaveResult(result),
    );
  }

  #onSaveResult(result: OperationResult): void {
    const isFirst = !this.#hasFailed;
    this.#hasFailed = result.type === "refused";
    if (result.type === "refused") this.onFailed?.(new Error(result.refusal.message), { isFirst });
  }

  take(
    session: string,
    isAuthentic: (saved: SavedSession) => boolean,
    proceed: (taken: TakenSession | Fault | undefined) => boolean,
    caller?: ResumeCaller,
  ): void {
    const find = (isTakeover: boolean, onResult: Search["onResult"]) => {
      const batch = isTakeover ? this.#toTake : this.#toFind;
      batch.next.push({ session, caller, onResult });
      if (!batch.isSent) this.#search(batch);
    };
    const { account = "" } = caller ?? {};
    const refusal = this.#searches.refusal(account);
    if (refusal) {
      return void proceed({
        code: "STORE_UNAVAILABLE",
        message: `Cannot look up the session: ${refusal}. Retry later.`,
      });
    }
    this.#searches.add(account, 1);
    find(false, (result) => {
      this.#searches.add(account, -1);
      if (!result || "code" in result) proceed(result);
      else if (isAuthentic(result.saved)) find(true, proceed);
      else proceed(undefined);
    });
  }

  /**
   * Sends all pending lookups as one operation. After a restart all clients resume at once. Served one by
   * one, most would time out and retry, and almost none would get through.
   */
  #search(batch: Searches): void {
    const searches = batch.next.splice(0);
    batch.isSent = searches.length > 0;
    if (!batch.isSent) return;
    const sessions = searches.map(({ session }) => session);
    this.#dispatcher.send(
      JOURNAL_WORKER,
      { op: "find", sessions, isTakeover: batch.isTakeover },
      (result) => {
        const results = result.type === "found" ? result.sessions : undefined;
        if (results?.values().some((result) => "code" in result)) this.check();
        for (const { session, onResult } of searches) onResult(results?.get(session));
        for (const search of batch.next.splice(0)) {
          if (search.caller?.isConnected?.() === false) search.onResult(undefined);
          else batch.next.push(search);
        }
        this.#search(batch);
      },
      { isUrgent: true },
    );
  }

  listAbandoned(done: (abandoned: AbandonedNames) => void): void {
    const finish = this.#withTimeout((abandoned) => {
      this.#lists.delete(finish);
      done(abandoned);
    });
    this.#lists.add(finish);
    if (!this.#isListing) this.#list();
  }

  /** Reads the journals once for all pending list requests. */
  #list(): void {
    const lists = [...this.#lists];
    this.#isListing = lists.length > 0;
    if (!this.#isListing) return;
    this.#dispatcher.send(JOURNAL_WORKER, { op: "abandoned" }, (result, now) => {
      for (const finish of lists) finish(result.type === "abandoned" ? result.left : new Map(), now);
      this.#list();
    });
  }

  tidy(done: (weights: Weights) => void): void {
    this.#dispatcher.send(JOURNAL_WORKER, { op: "tidy" }, (result) => {
      if (result.type === "tidied") done(result.weights);
    });
  }

  close(isEmpty: boolean): void {
    this.#save();
    this.#dispatcher.send(JOURNAL_WORKER, { op: "leave", isEmpty });
  }
}

function unionOf(one: Mode, other: Mode): Mode {
  return unionOfSet(MODE_BIT[one] | MODE_BIT[other]);
}

/** The state of a name that this daemon has locked, waits for or is querying. A worker owns its file. */
export class RemoteFile implements Timed {
  /** The mode last requested from the worker. */
  requestedMode: Mode = "NL";
  /** Whether a lock has been granted since the kernel lock was last NL. */
  isGranted = false;
  /** When the last proof started, in milliseconds since boot. */
  provenMs = -Infinity;
  /** The descriptor that holds the kernel locks while they are valid. */
  descriptor = -1;
  epoch = 0;
  /** The account of the first grant, which determines heartbeat priority. */
  account = "";
  /** The latest request to set the value block. */
  lastSet: SetValue | undefined;
  /** Number of dead daemons' locks that are being restored. */
  restoring = 0;
  /** Number of pending operations. */
  pendingJobs = 0;
  /** Number of pending operations that are admissions. */
  admissions = 0;
  /** Number of multi-name attempts that include this name, by {@link Attempt.reservedMode}. */
  attempts: Map<Mode, number> | undefined;
  /** Whether a heartbeat is in flight. */
  isHeartbeatPending = false;
  /** The value block at the last grant. */
  value: ValueBlock | undefined = undefined;
  /** Other processes' locks as last read. */
  external: ExternalLocks = NO_EXTERNAL_LOCKS;
  /** Whether a lock was granted or weakened since the last holder note. */
  needsHolderNote = false;
  /** Whether a local request is waiting for another process's lock. */
  awaiting = false;
  /** The set of modes that were refused since the last try was scheduled. */
  refusedModes = 0;
  /** The monotonic time at which to renew the wait note. */
  noteDueMs = -Infinity;
  backoffMs = 0;
  /** The monotonic time at which the holder note was last requested. */
  holderReadMs = -Infinity;
  /** When to try again. */
  dueMs = 0;
  heapIndex = -1;

  constructor(readonly name: string, readonly workerIndex: number) {}

  countAttempt(reservedMode: Mode, change: 1 | -1): void {
    const attempts = this.attempts ??= new Map();
    const count = (attempts.get(reservedMode) ?? 0) + change;
    if (count > 0) attempts.set(reservedMode, count);
    else attempts.delete(reservedMode);
  }
}
