/**
 * The main thread's view of one daemon's claims on NFSv4. See `docs/internals/design/0016-nfs.md` for the
 * rationale. There are three parts:
 *
 * - This file tracks requested claims and how long granted claims stay valid. It never blocks. A claim is
 *   valid only for a limited time after a *proof*, a successful read under the lock.
 * - `worker_pool.ts` carries messages between the threads.
 * - `claim_host.ts` runs in each worker and makes the blocking NFS calls.
 *
 * | State of a name | Meaning |
 * |---|---|
 * | unclaimed | `requestedMode` is NL. |
 * | requested | `requestedMode` is above NL, but nothing has been granted yet. |
 * | granted | `isGranted` is set. The claim is valid until the proof at `provenMs` expires. |
 *
 * When a claim is lost, its descriptor is closed even if the server still accepts it, and its `epoch` is
 * incremented so that results of earlier operations are ignored. A lost lock is therefore never silently
 * reacquired for its old holder.
 *
 * @module
 */
import type { Fault } from "../../../../client/protocol/codes.ts";
import type { Party, ValueBlock } from "../../../../client/protocol/messages.ts";
import type { Mode } from "../../../../client/protocol/modes.ts";
import type { Clock } from "../../../runtime/clock.ts";
import { Deadlines, Heap, type Task, type Timed, type Timers } from "../../../runtime/deadlines.ts";
import type { Log } from "../../../runtime/log.ts";
import { Shares } from "../../../runtime/shares.ts";
import type { Admission, Candidate } from "../../../lock/claims.ts";
import type { Break, SessionId, SetValue } from "../../../lock/commands.ts";
import { compatible, covers, coversAny, MODE_BIT, union as unionOfSet } from "../../../lock/mode.ts";
import { type LockRequest, Place } from "../../../lock/request.ts";
import {
  type Arbiter,
  type ArbiterHost,
  NFS_RETRY_MS_MAX,
  NFS_RETRY_MS_MIN,
  NFS_TURNS,
  NOTHING_OUTSIDE,
  type OnBroken,
  type Outside,
  type Outsiders,
  unknownOutside,
  type Verdict,
} from "../claims.ts";
import type { LeftNames } from "../../store.ts";
import type { Asker, Entry, SavedSession, SessionJournals, TakenSession, Weights } from "../journal.ts";
import { type Belief, silenceMsMax } from "./belief.ts";
import { type Answer, type Answered, type Courier, Lanes, type Operation, type Queueing } from "./calls.ts";

/** Interval at which a waiting daemon rereads the holder note. */
const TELL_INTERVAL_MS = 500;
/** How long a query (who, explain, verify) waits for the NFS server. */
const PATIENCE_MS = 1_000;
/** Interval for writing holder notes. Locks released before the next write get none. */
const NOTE_INTERVAL_MS = 250;
/** The shutdown timeout, and its extension per name while the server is responsive. */
const CLOSING_MS = 1_000;
const CLOSING_NAME_MS = 5;
/** Delay before retrying a failed reclaim. */
const RECLAIM_PAUSE_MS = 100;
/** Maximum descriptors per heartbeat operation, so that early results do not wait for all the others. */
const BEAT_MAX = 32;
/** Number of checks of all claims within one heartbeat interval. */
const ROUNDS_A_BEAT = 5;
/**
 * After a failed multi-name attempt, back off randomly for up to this multiple of its duration, with a cap.
 */
const PAUSE_ATTEMPTS = 4;
const PAUSE_MS_MAX = 1_000;
/** How long the health check warns about a lock file error. */
const TROUBLE_MS = 60_000;
/** The worker that writes the roster and the journal. */
const COMMON_LANE = 0;

const UNANSWERED: Fault = {
  code: "STORE_UNAVAILABLE",
  message: "Cannot acquire the lock: the NFS server is not responding. Retry later.",
};

/** Options of {@link NfsClaims}. */
export interface NfsClaimsOptions {
  readonly courier: Courier;
  readonly belief: Belief;
  readonly clock: Clock;
  readonly timers: Timers;
  /** Returns the milliseconds since the start of the machine, including sleep. */
  readonly bootMs: () => number;
  /** Called when a result arrives. The caller must then run {@link NfsClaims.tick}. */
  readonly wake: () => void;
  readonly log: Log;
  /** Produces this daemon's roster entry, and checks the other daemons' entries. */
  readonly entry: { text(): string; onTexts(texts: readonly string[]): void };
}

/** An admission that is waiting for a worker's result. */
interface Asked {
  readonly candidate: Candidate;
  readonly claim: RemoteClaim;
  readonly epoch: number;
}

/** The admissions in flight for one multi-name request. */
interface Attempt {
  readonly request: LockRequest;
  readonly startMs: number;
  readonly claims: readonly RemoteClaim[];
  /**
   * The mode in which all the names are reserved during the attempt. A waiter for a subset of its names
   * (`take`) is in no queue meanwhile, and must not be overtaken on the names it has not tried yet.
   */
  readonly keeps: Mode;
  readonly refused: RemoteClaim[];
  /** Number of pending admissions. */
  open: number;
}

/** The claims of one daemon on a directory on NFSv4. */
export class NfsClaims implements Arbiter {
  readonly guarantee = "nfs";
  readonly #options: NfsClaimsOptions;
  readonly #host: ArbiterHost;
  readonly #lanes: Lanes;
  readonly journals: RemoteJournals;
  readonly #known = new Map<string, RemoteClaim>();
  readonly #asked = new Set<Asked>();
  readonly #attempts = new Map<LockRequest, Attempt>();
  /** Claims blocked by other processes, ordered by next retry time. */
  readonly #retries: Deadlines<RemoteClaim>;
  readonly #tasks = new Heap<Task>();
  /** Claims with a grant or a weaker mode since their last holder note. */
  #unnoted: RemoteClaim[] = [];
  #notesDueMs = 0;
  #roundDueMs = 0;
  /** A lower bound on the earliest claim expiry, in milliseconds since boot. */
  #endMs = Infinity;
  /** That expiry on the monotonic clock, as of the last check. */
  #endDueMs = Infinity;
  #signDueMs = 0;
  #isSigning = false;
  /** Why the last update of the roster failed. */
  #unsigned = "";
  /** When a lock was last refused because of a file error. */
  #failedMs = -Infinity;
  /** Number of lost claims since the last log line. */
  #lost = 0;
  /** While a session is being restored: the claim epoch of each lock and name that a worker has reclaimed. */
  #proven: ReadonlyMap<string, number> | undefined;
  #isClosing = false;

  constructor(options: NfsClaimsOptions, host: ArbiterHost) {
    this.#options = options;
    this.#host = host;
    this.#retries = new Deadlines(options.timers, (claim, now) => {
      host.retry(claim.name, now);
      // The waiter is trying another name and will return, so keep its wait note for fairness.
      if (claim.attempts?.size && claim.admissions === 0) this.#retrySoon(claim, now);
      this.#calmIfDone(claim);
    });
    this.#lanes = new Lanes({ ...options, downMs: options.belief.believedMs });
    this.journals = new RemoteJournals(this.#lanes, (done) => {
      return this.#ask<LeftNames>(options.clock.now(), done, new Map());
    });
  }

  get available(): boolean {
    return !this.#lanes.silent;
  }

  get trouble(): string | undefined {
    if (this.#options.clock.now() >= this.#failedMs + TROUBLE_MS) return undefined;
    return 'A lock was refused in the last minute because its file could not be accessed. Run "distrilock doctor".';
  }

  get nextDueMs(): number {
    if (this.#lanes.hasAnswers) return 0;
    return Math.min(
      this.#tasks.nextMs(),
      this.#roundDueMs,
      this.#endDueMs,
      this.#unnoted.length > 0 ? this.#notesDueMs : Infinity,
      this.#isSigning ? Infinity : this.#signDueMs,
    );
  }

  tick(now: number): void {
    const wasDown = this.#lanes.down;
    this.#lanes.deliver(now);
    if (this.#lanes.check(now)) this.#giveUp(now);
    this.#keepBeliefs(now);
    this.#report(wasDown);
    if (now >= this.#signDueMs && !this.#isSigning) this.#sign(now);
    for (let due = this.#tasks.takeDue(now); due; due = this.#tasks.takeDue(now)) due.run(now);
    if (now >= this.#notesDueMs) this.#writeHolderNotes(now);
  }

  admit(candidate: Candidate, union: Mode, now: number): Admission {
    const { resource: { name }, mode, request, isTry } = candidate;
    const { session, wanted } = request;
    // Renewals do not rewrite the mark, so it needs the longest possible grace period from the start.
    const graceMs = Math.max(candidate.graceMs, session.graceMs);
    const claim = this.#claim(name);
    if (this.#lanes.down) {
      this.#forgetIfIdle(claim);
      return UNANSWERED;
    }
    // A dead daemon's lock on this name may be about to be restored.
    if (claim.continuing > 0) return "outside";
    // A stronger claim is kept until it is weakened explicitly.
    if (!covers(claim.wanted, union)) claim.wanted = union;
    claim.admissions++;
    const tells = !claim.awaiting || now - claim.toldMs >= TELL_INTERVAL_MS;
    if (tells) claim.toldMs = now;
    const asked: Asked = { candidate, claim, epoch: claim.epoch };
    this.#asked.add(asked);
    const attempt = wanted.names.length === 1
      ? undefined
      : this.#attempts.getOrInsertComputed(request, () => this.#beginAttempt(request, now));
    if (attempt) attempt.open++;
    // Two multi-name waiters would otherwise block each other forever with their wait notes.
    const competes = request.hasWaited && request.enough > 1;
    const isOnly = (candidate.resource.claimedModes & ~MODE_BIT.NL) === 0;
    const finish = (answer: Answer) => {
      const then = this.#options.clock.now();
      claim.admissions--;
      if (answer.type === "refused") this.#failedMs = then;
      if (answer.type === "outside") attempt?.refused.push(claim);
      if (this.#asked.delete(asked)) this.#host.admitted(candidate, this.#judge(asked, answer), then);
      // A mark this long would be force-unlocked after a crash. That needs the holder note, so write it now.
      if (answer.type === "granted" && graceMs > this.#options.belief.believedMs) this.#notesDueMs = then;
      if (attempt && --attempt.open === 0) this.#endAttempt(attempt, then);
      this.#calmIfDone(claim);
      this.#forgetIfIdle(claim);
    };
    const from = candidate instanceof Place ? "NL" : candidate.from;
    // An NL or CR request must not fail because a stronger concurrent request in `union` is refused.
    const needed = covers("CR", mode) ? mode : union;
    const operation = { name, from, mode, union: needed, graceMs, tells, competes, isTry, isOnly };
    this.#send(claim, { op: "admit", ...operation }, (answer) => {
      const isGranted = this.#asked.has(asked) && typeof this.#judge(asked, answer) === "number";
      // Record the grant before waiting for the journal. By then the claim may be lost or have a newer value.
      if (isGranted && answer.type === "granted") this.#believe(claim, answer, session.account);
      const isLast = !(candidate instanceof Place) ||
        (!candidate.orphan && request.places.every((place) => place === candidate || !place.asked));
      if (isGranted && isLast) this.#host.beforeTelling(request, () => finish(answer));
      else finish(answer);
    }, {
      // Retries do not count: a session with many waits would never be read again.
      session: (candidate instanceof Place ? candidate.request : candidate).hasWaited
        ? undefined
        : session.id,
      isWanted: () => !(candidate instanceof Place && candidate.orphan),
    });
    return "later";
  }

  #beginAttempt(request: LockRequest, now: number): Attempt {
    const { hasWaited, wanted: { take, names, mode } } = request;
    const claims = names.map((name) => this.#claim(name));
    const keeps = hasWaited && take !== undefined ? mode : "NL";
    for (const claim of claims) claim.countAttempt(keeps, 1);
    return { request, startMs: now, claims, keeps, refused: [], open: 0 };
  }

  #endAttempt({ request, startMs, claims, keeps, refused }: Attempt, now: number): void {
    this.#attempts.delete(request);
    for (const claim of claims) claim.countAttempt(keeps, -1);
    const waits = request.state === "waiting";
    if (waits && request.enough > 1) {
      // Another daemon's attempt may have held the other names. Random backoff avoids a livelock.
      const pauseMs = Math.random() * Math.min(PAUSE_ATTEMPTS * (now - startMs), PAUSE_MS_MAX);
      for (const claim of refused.filter(({ heapIndex }) => heapIndex !== -1)) {
        this.#retries.remove(claim);
        this.#retrySoon(claim, now + pauseMs);
      }
    }
    const free = claims.filter(({ heapIndex }) => heapIndex === -1);
    for (const claim of claims) this.#forgetIfIdle(claim);
    if (!waits && keeps === "NL") return;
    for (const { name } of free) this.#host.retry(name, now);
  }

  #judge({ candidate, claim, epoch }: Asked, answer: Answer): Exclude<Admission, "later"> {
    if (answer.type === "refused") return answer.refusal;
    if (answer.type === "outside" && "holder" in answer) {
      claim.outside = { mode: null, holder: answer.holder };
    }
    if (answer.type !== "granted" || claim.epoch !== epoch) return "outside";
    if (this.#lasts(candidate, answer.provenMs)) return answer.token;
    // The proof is too old, but the server is responding again, so a request that can wait retries.
    return candidate.isTry ? UNANSWERED : "outside";
  }

  #believe(claim: RemoteClaim, answer: Extract<Answer, { type: "granted" }>, account: string): void {
    if (!claim.given) claim.account = account;
    claim.provenMs = Math.max(claim.provenMs, answer.provenMs);
    claim.descriptor = answer.descriptor;
    // NL claims nothing, and the request may have been cancelled while the worker was busy.
    claim.given = claim.wanted !== "NL";
    claim.value = answer.value;
    claim.outside = NOTHING_OUTSIDE;
    this.#noteHolder(claim);
  }

  #noteHolder(claim: RemoteClaim): void {
    if (!claim.unnoted) this.#unnoted.push(claim);
    claim.unnoted = true;
  }

  prepare(id: string, { saved, run, requests }: TakenSession, done: () => readonly number[]): void {
    const claims: RemoteClaim[] = [];
    const proven = new Map<string, number>();
    // Retry, since the previous daemon may still be closing its files, but not for long: no lock is renewed
    // meanwhile.
    const held = requests.values().filter(({ places }) => places[0]?.token !== 0);
    const patienceMs = held.reduce(
      (ms, { ttlMs }) => Math.min(ms, (ttlMs ?? Infinity) / 4),
      saved.graceMs / 2,
    );
    const untilMs = this.#options.clock.now() + patienceMs;
    let open = 1;
    const finish = () => {
      if (--open > 0) return;
      this.#proven = proven;
      this.journals.continued(id, done);
      this.#proven = undefined;
      for (const claim of claims) {
        claim.continuing--;
        // Release claims whose locks were not restored, and wake requests that arrived in the meantime.
        this.#host.retry(claim.name, this.#options.clock.now());
        this.#forgetIfIdle(claim);
      }
    };
    for (const [lock, { places, wanted: { atLeastMs = 0 } }] of requests) {
      for (const { name, mode, token, valueOpen } of places) {
        if (token === 0) continue;
        const claim = this.#claim(name);
        claims.push(claim);
        claim.continuing++;
        claim.wanted = unionOf(claim.wanted, mode);
        open++;
        const { epoch } = claim;
        const graceMs = Math.max(saved.graceMs, atLeastMs);
        const runs = [run, ...saved.earlierRuns ?? []];
        const ask = () =>
          this.#send(claim, { op: "reclaim", name, mode, graceMs, token, valueOpen, runs }, heard, {
            isUrgent: true,
          });
        const heard: Answered = (answer, now) => {
          if (answer.type === "refused" && now < untilMs) {
            return this.#tasks.add({
              dueMs: now + RECLAIM_PAUSE_MS,
              heapIndex: -1,
              run: () => claim.epoch === epoch ? ask() : finish(),
            });
          }
          if (answer.type === "granted" && claim.epoch === epoch) {
            this.#believe(claim, answer, saved.account ?? "");
            proven.set(`${lock} ${name}`, epoch);
          }
          finish();
        };
        ask();
      }
    }
    finish();
  }

  reclaim(place: Place): boolean {
    const claim = this.#known.get(place.resource.name);
    // Any unexpired proof is enough, because it outlasts whatever the previous daemon promised the client.
    return claim !== undefined && (claim.given || place.mode === "NL") &&
      this.#proven?.get(`${place.request.id} ${claim.name}`) === claim.epoch &&
      this.endOf(claim) > this.#options.bootMs();
  }

  /**
   * Whether this proof and those of the request's other names are recent enough for the validity that clients
   * are promised.
   */
  #lasts(candidate: Candidate, provenMs: number): boolean {
    const { belief, bootMs } = this.#options;
    const sinceMs = bootMs() + silenceMsMax(belief) - belief.believedMs;
    const places = candidate instanceof Place ? candidate.request.places : [];
    const others = places.map((one) => one === candidate ? undefined : this.#known.get(one.resource.name));
    return provenMs >= sinceMs && others.every((claim) => !claim?.given || claim.provenMs >= sinceMs);
  }

  /** Refuses all pending admissions. Any that succeed later are rolled back. */
  #giveUp(now: number): void {
    for (const asked of [...this.#asked]) {
      this.#asked.delete(asked);
      this.#host.admitted(asked.candidate, UNANSWERED, now);
    }
  }

  settle(name: string, union: Mode): void {
    const claim = this.#known.get(name);
    // The lock table does not know yet about locks that are being restored.
    if (!claim || claim.wanted === union || claim.continuing > 0) return;
    this.#free(claim, { op: "settle", name, union });
    claim.wanted = union;
    if (union === "NL") claim.given = false;
    else this.#noteHolder(claim);
  }

  /** Periodically sends the heartbeats that are due, and drops claims whose proofs have expired. */
  #keepBeliefs(now: number): void {
    const { belief: { beatMs }, bootMs } = this.#options;
    const boot = bootMs();
    if (now < this.#roundDueMs && boot < this.#endMs) return;
    this.#roundDueMs = now + beatMs / ROUNDS_A_BEAT;
    const due: RemoteClaim[] = [];
    const counts = new Map<string, number>();
    this.#endMs = Infinity;
    for (const claim of [...this.#known.values()]) {
      if (!claim.given) continue;
      const endMs = this.endOf(claim);
      if (boot >= endMs) {
        this.#lose(claim, now);
        continue;
      }
      this.#endMs = Math.min(this.#endMs, endMs);
      counts.set(claim.account, (counts.get(claim.account) ?? 0) + 1);
      if (!claim.beating && boot >= claim.provenMs + beatMs) due.push(claim);
    }
    this.#endDueMs = now + this.#endMs - boot;
    // If there are more names than can be proven in time, the account with the most loses its locks first.
    const most = Math.max(...counts.values());
    for (const [isUrgent, own] of Map.groupBy(due, ({ account }) => counts.get(account) !== most)) {
      for (let from = 0; from < own.length; from += BEAT_MAX) {
        this.#beat(own.slice(from, from + BEAT_MAX), { isUrgent });
      }
    }
  }

  #beat(due: readonly RemoteClaim[], queueing: Queueing): void {
    const epochs = due.map(({ epoch }) => epoch);
    for (const claim of due) claim.beating = true;
    const descriptors = due.map(({ descriptor }) => descriptor);
    this.#lanes.send(this.#lanes.beatLane, { op: "heartbeat", descriptors }, (answer, now) => {
      const proofs = answer.type === "heartbeat" ? answer.proofs : [];
      due.forEach((claim, index) => {
        claim.beating = false;
        // Ignore the result if the claim has since been released or replaced.
        if (!claim.given || claim.epoch !== epochs[index] || claim.descriptor !== descriptors[index]) return;
        const proof = proofs[index];
        if (proof === "lost") return this.#lose(claim, now);
        if (typeof proof === "number") claim.provenMs = Math.max(claim.provenMs, proof);
        // Check for deletion on the name's own worker, so that it cannot delay heartbeats.
        this.#send(claim, { op: "check", name: claim.name });
      });
    }, queueing);
  }

  /** Returns when the claim expires, in milliseconds since boot. */
  endOf(claim: RemoteClaim): number {
    return claim.provenMs + this.#options.belief.believedMs;
  }

  /** Reports a claim's locks as lost, and closes its descriptor before any later operation on the name. */
  #lose(claim: RemoteClaim, now: number): void {
    claim.epoch++;
    this.#lost++;
    claim.wanted = "NL";
    claim.given = false;
    claim.provenMs = -Infinity;
    this.#free(claim, { op: "drop", name: claim.name });
    this.#host.lose(claim.name, now);
  }

  validForMs(names: Iterable<string>): number {
    const bootMs = this.#options.bootMs();
    // Later grants are valid for at least this long. See #isProofFresh.
    let endMs = bootMs + silenceMsMax(this.#options.belief);
    for (const name of names) {
      const claim = this.#known.get(name);
      if (claim?.given) endMs = Math.min(endMs, this.endOf(claim));
    }
    return endMs - bootMs;
  }

  keptOut({ resource: { name }, mode, request }: Candidate): boolean {
    const claim = this.#known.get(name);
    if (claim === undefined) return false;
    if (claim.heapIndex !== -1 && coversAny(mode, claim.refusedModes)) return true;
    // For a single-name waiter, true would make the table poll as if another host held the name.
    if (request.wanted.names.length === 1) return false;
    if (this.#attempts.has(request)) return request.state === "waiting";
    return claim.attempts?.keys().some((kept) => !compatible(kept, mode)) ?? false;
  }

  /** Schedules a retry with exponential backoff, and renews the wait note when it is due. */
  awaitOutside(name: string, mode: Mode, now: number): void {
    const claim = this.#claim(name);
    if (!claim.awaiting) claim.backoffMs = NFS_RETRY_MS_MIN;
    claim.awaiting = true;
    claim.refusedModes = MODE_BIT[mode] | (claim.heapIndex === -1 ? 0 : claim.refusedModes);
    this.#retrySoon(claim, now);
    if (now < claim.noteDueMs) return;
    claim.noteDueMs = now + NFS_TURNS.noteRenewMs;
    this.#send(claim, { op: "await", name, mode });
  }

  #retrySoon(claim: RemoteClaim, now: number): void {
    if (claim.heapIndex !== -1) return;
    claim.dueMs = now + claim.backoffMs * (0.5 + Math.random() / 2);
    claim.backoffMs = Math.min(claim.backoffMs * 1.5, NFS_RETRY_MS_MAX);
    this.#retries.add(claim);
  }

  /** Clears the wait note when no request waits for the name any more. */
  #calmIfDone(claim: RemoteClaim): void {
    if (!claim.awaiting || claim.heapIndex !== -1 || claim.admissions > 0) return;
    claim.awaiting = false;
    claim.noteDueMs = -Infinity;
    this.#send(claim, { op: "clear-wait-note", name: claim.name });
  }

  value(name: string): ValueBlock | undefined {
    return this.#known.get(name)?.value;
  }

  setValue(command: SetValue, name: string): "later" {
    const claim = this.#claim(name);
    claim.lastSet = command;
    // Once the session or daemon is closing, nobody receives the responses, so write only the last value.
    const isWanted = () =>
      claim.lastSet === command || (!this.#isClosing && this.#host.hasSession(command.session));
    this.#send(claim, { op: "value", name, text: command.value }, (answer) => {
      const message = "Cannot set the value: the lock was lost.";
      const refusal = answer.type === "refused" ? answer.refusal : undefined;
      this.#host.valueSet(command, answer.type === "lost" ? { code: "NOT_HELD", message } : refusal);
    }, { session: command.session, isWanted });
    return "later";
  }

  closeValue(name: string, how: "released" | "died"): void {
    const claim = this.#known.get(name);
    // Send now, because the next request may be admitted before the claim is downgraded.
    if (claim) this.#free(claim, { op: "close-value", name, how });
  }

  verify(
    name: string,
    { mode, token, request }: Place,
    now: number,
    answer: (verdict: Verdict, now: number) => void,
  ): void {
    const message = `Cannot verify lock "${name}": the NFS server is not responding. Retry later.`;
    const finish = this.#ask<Verdict>(now, answer, { code: "STORE_UNAVAILABLE", message });
    const claim = this.#claim(name);
    this.#send(claim, { op: "verify", name, mode, token }, (found, then) => {
      // The query timed out in the queue.
      if (found.type === "done") return;
      if (found.type === "refused") return finish(found.refusal, then);
      if (found.type !== "verified") return finish(false, then);
      claim.provenMs = Math.max(claim.provenMs, found.provenMs);
      finish(found.held, then);
    }, this.#impatient(request.session.id, now));
  }

  look(names: readonly string[], now: number, done: (outside: Outsiders) => void, session: SessionId): void {
    const queueing = this.#impatient(session, now);
    const found = new Map<string, Outside>();
    const outsideOf = (name: string) =>
      found.get(name) ?? unknownOutside(name, "the NFS server is not responding");
    const finish = this.#ask(now, () => done(outsideOf), undefined);
    let open = names.length;
    for (const name of names) {
      const claim = this.#claim(name);
      // Fall back to the last known holder if the read times out.
      if (claim.outside.mode !== null) found.set(name, claim.outside);
      this.#send(claim, { op: "look", name, withValue: name === names[0] }, (answer) => {
        if (answer.type === "refused") found.set(name, { ...NOTHING_OUTSIDE, fault: answer.refusal });
        if (answer.type === "outside") {
          claim.outside = { mode: answer.mode ?? null, holder: answer.holder };
          found.set(name, { ...claim.outside, value: answer.value });
        }
        if (--open === 0) finish(undefined, now);
      }, queueing);
    }
  }

  break({ session, name, token, slot, reason: why }: Break, now: number, done: OnBroken): void {
    const message =
      `Cannot break lock "${name}": the NFS server is not responding. The break may still take effect.`;
    const finish = this.#ask(now, done, { code: "STORE_UNAVAILABLE", message });
    this.#lanes.send(COMMON_LANE, { op: "break", name, token, slot, why }, (answer, then) => {
      if (answer.type === "broken") finish(answer.left, then);
    }, this.#impatient(session, now));
  }

  /** Queues a read so that it is dropped once it has timed out. */
  #impatient(session: SessionId, now: number): Queueing {
    return { session, isWanted: () => this.#options.clock.now() < now + PATIENCE_MS };
  }

  backlogOf(session: SessionId): Promise<void> | undefined {
    return this.#lanes.backlogOf(session);
  }

  outsideHolder(name: string): Party | undefined {
    return this.#known.get(name)?.outside.holder;
  }

  /**
   * Wraps a callback so that it runs exactly once: with the result, or with `otherwise` after the query
   * timeout.
   */
  #ask<T>(now: number, answered: (answer: T, now: number) => void, otherwise: T): typeof answered {
    let isOpen = true;
    const finish = (answer: T, then: number) => {
      if (!isOpen) return;
      isOpen = false;
      this.#tasks.remove(question);
      answered(answer, then);
    };
    const run = (then: number) => finish(otherwise, then);
    const question: Task = { dueMs: now + PATIENCE_MS, heapIndex: -1, run };
    this.#tasks.add(question);
    return finish;
  }

  /** Writes the holder notes of names with new grants. */
  #writeHolderNotes(now: number): void {
    this.#notesDueMs = now + NOTE_INTERVAL_MS;
    for (const claim of this.#unnoted.splice(0)) {
      claim.unnoted = false;
      const party = claim.given ? this.#host.holderOf(claim.name) : undefined;
      // A grant may still wait for the journal, or for the other names of its lock.
      if (claim.given && (!party || claim.admissions > 0)) this.#noteHolder(claim);
      if (party) this.#send(claim, { op: "note", name: claim.name, party });
      else this.#forgetIfIdle(claim);
    }
  }

  /** Updates the roster. On an idle daemon, this is also what detects that the server has recovered. */
  #sign(now: number): void {
    const { entry, log, belief: { beatMs } } = this.#options;
    this.#isSigning = true;
    this.#signDueMs = now + beatMs;
    this.#lanes.send(COMMON_LANE, { op: "sign", text: entry.text() }, (answer) => {
      this.#isSigning = false;
      const message = answer.type === "refused" ? answer.refusal.message : "";
      // Logged once for each reason.
      if (message !== "" && message !== this.#unsigned) log.warn("store.roster_write_failed", { message });
      this.#unsigned = message;
      // If the server has dropped our roster lock, it has dropped our journal lock too.
      if (answer.type !== "signed") return this.journals.check();
      if (answer.dropped) log.warn("store.locks_dropped", { locks: answer.dropped });
      entry.onTexts(answer.peers);
    });
  }

  #report(wasDown: boolean): void {
    const { log } = this.#options;
    if (this.#lost > 0) log.warn("store.claims_lost", { claims: this.#lost });
    this.#lost = 0;
    if (!wasDown && this.#lanes.down) log.error("store.down");
    if (wasDown && !this.#lanes.down) log.info("store.recovered");
  }

  async close(): Promise<void> {
    this.#isClosing = true;
    let patience: ReturnType<typeof setTimeout> | undefined;
    // Waiting pays off: the workers unlock in parallel, whereas at exit the kernel closes files one by one.
    const patienceMs = CLOSING_MS + (this.available ? this.size * CLOSING_NAME_MS : 0);
    const late = new Promise<void>((resolve) => patience = setTimeout(resolve, patienceMs));
    await Promise.race([this.#lanes.close(), late]);
    clearTimeout(patience);
    this.#options.courier.end();
  }

  /** Returns the known state of a name, if there is any. */
  get(name: string): RemoteClaim | undefined {
    return this.#known.get(name);
  }

  /** The number of names with a known state. */
  get size(): number {
    return this.#known.size;
  }

  #claim(name: string): RemoteClaim {
    return this.#known.getOrInsertComputed(name, () => new RemoteClaim(name, this.#lanes.laneOf(name)));
  }

  #send(claim: RemoteClaim, operation: Operation, answered?: Answered, queueing: Queueing = {}): void {
    claim.errands++;
    this.#lanes.send(claim.lane, operation, (answer, now) => {
      claim.errands--;
      // A worker's results arrive in order, so no older grant can arrive after this loss.
      if (answer.type === "lost" && claim.given) this.#lose(claim, now);
      answered?.(answer, now);
      this.#forgetIfIdle(claim);
    }, queueing);
  }

  /** Sends an operation with priority, because other hosts may be waiting for it. */
  #free(claim: RemoteClaim, operation: Operation): void {
    this.#send(claim, operation, undefined, { isUrgent: true });
  }

  #forgetIfIdle(claim: RemoteClaim): void {
    // The claim may already have been removed, and replaced by a new claim for the same name.
    if (this.#known.get(claim.name) !== claim) return;
    const { name, wanted, errands, awaiting, heapIndex, unnoted, continuing, attempts } = claim;
    const isUsed = wanted !== "NL" || errands + continuing + claim.admissions > 0 || attempts?.size;
    if (!isUsed && !awaiting && heapIndex === -1 && !unnoted) this.#known.delete(name);
  }
}

/** Maximum pending session lookups. Those of disconnected clients stay queued until their batch is due. */
export const SEARCHES_MAX = 10_000;

interface Search {
  readonly session: string;
  readonly asker: Asker | undefined;
  readonly found: (session: TakenSession | Fault | undefined) => void;
}

/** Lookups that are sent as one batch when the previous batch completes. */
interface Searches {
  readonly isTaken: boolean;
  isSent: boolean;
  readonly next: Search[];
}

type LeftAnswered = (left: LeftNames, now: number) => void;

/** The main thread's proxy for the journals on NFS. Writes are asynchronous, and may lag behind responses. */
class RemoteJournals implements SessionJournals {
  isLong = false;
  onFailed?: NonNullable<SessionJournals["onFailed"]>;
  readonly #lanes: Lanes;
  readonly #inTime: (done: LeftAnswered) => LeftAnswered;
  #entries: Entry[] = [];
  readonly #continued: string[] = [];
  #isWhole = false;
  #isSaving = false;
  #hasFailed = false;
  #isOutdated = false;
  /** Callbacks waiting for the list of abandoned locks. */
  readonly #lists = new Set<LeftAnswered>();
  #isListing = false;
  readonly #searches = new Shares("pending session lookups", SEARCHES_MAX);
  readonly #toFind: Searches = { isTaken: false, isSent: false, next: [] };
  readonly #toTake: Searches = { isTaken: true, isSent: false, next: [] };
  /** Callbacks waiting for the write in flight, and for the next write. */
  #afterSent: (() => void)[] = [];
  readonly #afterNext: (() => void)[] = [];

  /** `withTimeout` wraps a callback so that it receives an empty result on timeout. */
  constructor(lanes: Lanes, inTime: (done: LeftAnswered) => LeftAnswered) {
    this.#lanes = lanes;
    this.#inTime = inTime;
  }

  append(entries: readonly Entry[]): void {
    for (const entry of entries) this.#entries.push(entry);
    if (!this.#isSaving) this.#save();
  }

  replace(entries: readonly Entry[]): void {
    this.#entries = [...entries];
    this.#isWhole = true;
    this.isLong = false;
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
    else (this.#entries.length > 0 || this.#isWhole ? this.#afterNext : this.#afterSent).push(done);
  }

  /** Sends all pending changes to the worker. */
  #save(): void {
    const [entries, isWhole] = [this.#entries, this.#isWhole];
    if (entries.length + this.#continued.length === 0 && !isWhole) return;
    this.#entries = [];
    this.#isWhole = false;
    this.#isSaving = true;
    this.#lanes.send(
      COMMON_LANE,
      { op: "save", entries, isWhole, continued: this.#continued.splice(0) },
      (answer) => {
        this.#isSaving = false;
        this.isLong = answer.type === "saved" && answer.isLong;
        this.#heard(answer);
        this.#isOutdated = answer.type === "refused" && answer.isOutdated === true;
        const waiting = this.#isOutdated ? [] : this.#afterSent.splice(0);
        this.#afterSent = this.#afterSent.concat(this.#afterNext.splice(0));
        this.#save();
        for (const done of waiting) done();
      },
    );
  }

  /** Probes whether the journal is still writable, which an idle daemon would otherwise never find out. */
  check(): void {
    this.#lanes.send(
      COMMON_LANE,
      { op: "save", entries: [], isWhole: false },
      (answer) => this.#heard(answer),
    );
  }

  #heard(answer: Answer): void {
    const isFirst = !this.#hasFailed;
    this.#hasFailed = answer.type === "refused";
    if (answer.type === "refused") this.onFailed?.(new Error(answer.refusal.message), { isFirst });
  }

  take(
    session: string,
    isProven: (saved: SavedSession) => boolean,
    proceed: (taken: TakenSession | Fault | undefined) => boolean,
    asker?: Asker,
  ): void {
    const find = (isTaken: boolean, found: Search["found"]) => {
      const batch = isTaken ? this.#toTake : this.#toFind;
      batch.next.push({ session, asker, found });
      if (!batch.isSent) this.#search(batch);
    };
    const { account = "" } = asker ?? {};
    const refusal = this.#searches.refusal(account);
    if (refusal) {
      return void proceed({
        code: "STORE_UNAVAILABLE",
        message: `Cannot look up the session: ${refusal}. Retry later.`,
      });
    }
    this.#searches.add(account, 1);
    find(false, (found) => {
      this.#searches.add(account, -1);
      if (!found || "code" in found) proceed(found);
      else if (isProven(found.saved)) find(true, proceed);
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
    this.#lanes.send(COMMON_LANE, { op: "find", sessions, isTaken: batch.isTaken }, (answer) => {
      const results = answer.type === "found" ? answer.sessions : undefined;
      if (results?.values().some((result) => "code" in result)) this.check();
      for (const { session, found } of searches) found(results?.get(session));
      for (const search of batch.next.splice(0)) {
        if (search.asker?.isWanted?.() === false) search.found(undefined);
        else batch.next.push(search);
      }
      this.#search(batch);
    }, { isUrgent: true });
  }

  left(done: (left: LeftNames) => void): void {
    const finish = this.#inTime((left) => {
      this.#lists.delete(finish);
      done(left);
    });
    this.#lists.add(finish);
    if (!this.#isListing) this.#list();
  }

  /** Reads the journals once for all pending list requests. */
  #list(): void {
    const lists = [...this.#lists];
    this.#isListing = lists.length > 0;
    if (!this.#isListing) return;
    this.#lanes.send(COMMON_LANE, { op: "left" }, (answer, now) => {
      for (const finish of lists) finish(answer.type === "left" ? answer.left : new Map(), now);
      this.#list();
    });
  }

  tidy(done: (weights: Weights) => void): void {
    this.#lanes.send(COMMON_LANE, { op: "tidy" }, (answer) => {
      if (answer.type === "tidied") done(answer.weights);
    });
  }

  close(isEmpty: boolean): void {
    this.#save();
    this.#lanes.send(COMMON_LANE, { op: "leave", isEmpty });
  }
}

function unionOf(one: Mode, other: Mode): Mode {
  return unionOfSet(MODE_BIT[one] | MODE_BIT[other]);
}

/** The state of a name that this daemon claims, waits for or is querying. A worker owns its file. */
export class RemoteClaim implements Timed {
  /** The mode last requested from the worker. */
  wanted: Mode = "NL";
  /** Whether a lock has been granted since the claim was last NL. */
  given = false;
  /** When the last proof started, in milliseconds since boot. */
  provenMs = -Infinity;
  /** The descriptor that holds the kernel locks while the claim is valid. */
  descriptor = -1;
  epoch = 0;
  /** The account of the first grant, which determines heartbeat priority. */
  account = "";
  /** The latest request to set the value block. */
  lastSet: SetValue | undefined;
  /** Number of dead daemons' locks that are being restored. */
  continuing = 0;
  /** Number of pending operations. */
  errands = 0;
  /** Number of pending operations that are admissions. */
  admissions = 0;
  /** Number of multi-name attempts that include this name, by {@link Attempt.keeps}. */
  attempts: Map<Mode, number> | undefined;
  /** Whether a heartbeat is in flight. */
  beating = false;
  /** The value block at the last grant. */
  value: ValueBlock | undefined = undefined;
  /** Other processes' locks as last read. */
  outside: Outside = NOTHING_OUTSIDE;
  /** Whether a lock was granted or weakened since the last holder note. */
  unnoted = false;
  /** Whether a local request is waiting for another process's lock. */
  awaiting = false;
  /** The set of modes that were refused since the last try was scheduled. */
  refusedModes = 0;
  /** The monotonic time at which to renew the wait note. */
  noteDueMs = -Infinity;
  backoffMs = 0;
  /** The monotonic time at which the holder note was last requested. */
  toldMs = -Infinity;
  /** When to try again. */
  dueMs = 0;
  heapIndex = -1;

  constructor(readonly name: string, readonly lane: number) {}

  countAttempt(keeps: Mode, change: 1 | -1): void {
    const attempts = this.attempts ??= new Map();
    const count = (attempts.get(keeps) ?? 0) + change;
    if (count > 0) attempts.set(keeps, count);
    else attempts.delete(keeps);
  }
}
