/**
 * The messages between the main thread (`nfs_claims.ts`) and its workers (`claim_host.ts`), and their
 * transport. A *lane* is one worker: it performs its operations in order, and a call to the file server that
 * hangs blocks that lane only. All operations on one name go to the same lane, so the main thread knows their
 * order. Heartbeats have a separate lane. A restarted server may let a host read under its locks, but delay
 * every new lock for its whole grace period.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import type { Fault } from "../../../../client/protocol/codes.ts";
import type { Party, ValueBlock } from "../../../../client/protocol/messages.ts";
import type { Mode } from "../../../../client/protocol/modes.ts";
import { assert } from "../../../runtime/assert.ts";
import type { Clock } from "../../../runtime/clock.ts";
import { addTo, removeFrom } from "../../../lock/request.ts";
import type { LeftNames } from "../../store.ts";
import type { Breaking } from "../grace_marks.ts";
import type { Entry, TakenSession, Weights } from "../journal.ts";
import { fnv1a } from "../record.ts";

/** One operation for a worker. */
export type Operation =
  /**
   * Strengthen the claim to `union` if needed, and return a token for a grant in `mode`. `tells`: if others
   * block it, name one of them. `competes`: it is no newcomer among waiting daemons. `isTry`: it does not
   * wait. `from`: the present mode of a lock that converts.
   */
  | {
    readonly op: "admit";
    readonly name: string;
    readonly mode: Mode;
    readonly union: Mode;
    readonly graceMs: number;
    readonly tells: boolean;
    readonly from?: Mode;
    readonly competes?: boolean;
    readonly isTry?: boolean;
    readonly isOnly?: boolean;
  }
  /** Continue a lock of a dead daemon, if a grace mark of one of `runs` has kept it. */
  | {
    readonly op: "reclaim";
    readonly name: string;
    readonly mode: Mode;
    readonly graceMs: number;
    readonly token: number;
    readonly valueOpen: boolean;
    readonly runs: readonly number[];
  }
  /** Weaken the claim to `union`. */
  | { readonly op: "settle"; readonly name: string; readonly union: Mode }
  /** The holder that set the value block has released the lock, or died. */
  | { readonly op: "close-value"; readonly name: string; readonly how: "released" | "died" }
  /** Release the claim and close the descriptor, in any state. */
  | { readonly op: "drop"; readonly name: string }
  /** A request waits for a lock of others: leave a wait note. */
  | { readonly op: "await"; readonly name: string; readonly mode: Mode }
  /** No request waits any more: wipe the note. */
  | { readonly op: "calm"; readonly name: string }
  /**
   * Prove that the locks of these descriptors are still held. Other workers have opened them: all workers are
   * threads of one process.
   */
  | { readonly op: "beat"; readonly descriptors: readonly number[] }
  /** Check that the file of a claim was not deleted or moved. */
  | { readonly op: "check"; readonly name: string }
  /** Write the holder note, for people at other daemons. */
  | { readonly op: "note"; readonly name: string; readonly party: Party }
  /** Write the value block. */
  | { readonly op: "value"; readonly name: string; readonly text: string }
  /** Check that the name is held in that mode, and that the token is still valid. */
  | { readonly op: "verify"; readonly name: string; readonly mode: Mode; readonly token: number }
  /** End the EX locks with this token that only grace marks keep. */
  | { readonly op: "break" } & Breaking
  /** Read the locks of others. */
  | { readonly op: "look"; readonly name: string; readonly withValue: boolean }
  /** Write the entry of this daemon into the roster, and read those of others. */
  | { readonly op: "sign"; readonly text: string }
  /** Write changes to the journal of this daemon; `isWhole`: in place of its content. */
  | {
    readonly op: "save";
    readonly entries: readonly Entry[];
    readonly isWhole: boolean;
    /** Sessions that `find` has taken, and that are in the lock table now: `entries` say what they have. */
    readonly continued?: readonly string[];
  }
  /** Find sessions that dead daemons had; `isTaken`: they are this daemon's from then on. */
  | { readonly op: "find"; readonly sessions: readonly string[]; readonly isTaken: boolean }
  /** Read the locks of dead daemons to which clients may come back. */
  | { readonly op: "left" }
  /** Delete the journals to which no client can come back, and weigh the others. */
  | { readonly op: "tidy" }
  /** Close the journal, and delete it if it `isEmpty`. */
  | { readonly op: "leave"; readonly isEmpty: boolean }
  /** Close everything. */
  | { readonly op: "close" };

/** The result of an operation. */
export type Answer =
  /** The claim is held; the proof began at `provenMs` since the start of the machine. */
  | {
    readonly type: "granted";
    readonly descriptor: number;
    readonly token: number;
    readonly value: ValueBlock | undefined;
    readonly provenMs: number;
  }
  | {
    readonly type: "outside";
    readonly mode?: Mode | null;
    readonly holder?: Party | undefined;
    readonly value?: ValueBlock | undefined;
  }
  /** `isOutdated`, of a `save`: see `Journals.isOutdated`. */
  | { readonly type: "refused"; readonly refusal: Fault; readonly isOutdated?: boolean }
  /** The server does not know the claim any more, or its file has lost its name. The descriptor is closed. */
  | { readonly type: "lost" }
  | { readonly type: "beaten"; readonly proofs: readonly Proof[] }
  | { readonly type: "verified"; readonly held: boolean; readonly provenMs: number }
  /** The roster entries of the other daemons; how many locks of dead ones were dropped since last time. */
  | { readonly type: "signed"; readonly peers: readonly string[]; readonly dropped?: number }
  /** The journal was written; `isLong`: it is time to replace it. */
  | { readonly type: "saved"; readonly isLong: boolean }
  | { readonly type: "found"; readonly sessions: ReadonlyMap<string, TakenSession | Fault> }
  | { readonly type: "broken"; readonly left: readonly Party[] | Fault }
  | { readonly type: "left"; readonly left: LeftNames }
  | { readonly type: "tidied"; readonly weights: Weights }
  | { readonly type: "done" };

/**
 * When the proof for the locks of a descriptor began; or that they are lost; or that it is closed, and its
 * worker will say why.
 */
export type Proof = number | "lost" | "closed";

/** An operation with its id, sent to a worker. */
export interface Errand {
  readonly id: number;
  readonly operation: Operation;
}

/** An answer with the id of its operation. */
export interface Reply {
  readonly id: number;
  readonly answer: Answer;
}

/** A file call that a worker made. */
export interface CallNote {
  readonly operation: "open" | "close" | "lock" | "query" | "read" | "write" | "sync" | "status" | "unlink";
  /** `refused`: another daemon or program holds a lock. */
  readonly outcome: "ok" | "refused" | "failed";
  readonly seconds: number;
}

/** A message from a worker: an answer, and the file calls that it took. */
export interface WorkerReply extends Reply {
  readonly calls: readonly CallNote[];
}

/** The first message to a worker. */
export interface WorkerSetup {
  readonly directory: string;
  /** The number of its lane. */
  readonly lane: number;
  /** Path of the C library. */
  readonly libc: string;
  /** The number in the grace marks of this daemon. */
  readonly run: number;
  readonly limits: { readonly lockFilesMax: number; readonly idleFilesMax: number };
}

/** Sends operations to lanes, and returns their answers. */
export interface Courier {
  /** Number of lanes for claims; one more, with that number, is for heartbeats. */
  readonly lanes: number;
  /** Called with every answer, in the order of its lane. */
  onReply: (lane: number, reply: Reply) => void;
  send(lane: number, errand: Errand): void;
  /** Ends all lanes at once; unanswered operations are lost. */
  end(): void;
}

const WORKER = new URL("./claim_worker.ts", import.meta.url);

/** Throws a `Deno.errors.NotCapable` when this program may not start workers, whose files it has to read. */
export function checkWorkersAllowed(): void {
  if (Deno.build.standalone) return;
  if (Deno.permissions.querySync({ name: "read", path: fileURLToPath(WORKER) }).state === "granted") return;
  const program = fileURLToPath(new URL("../../../../", import.meta.url));
  throw new Deno.errors.NotCapable(
    `Cannot serve a directory on NFS: no permission to read the program for its workers, start with --allow-read=…,${program}`,
  );
}

/** Options of {@link WorkerCourier}. */
export interface WorkerCourierOptions {
  readonly lanes: number;
  /** Called when a worker has ended after an internal error. */
  readonly onBroken: (error: unknown) => void;
  /** Called for each file call, with the answer that it was made for. */
  readonly onCall: (note: CallNote) => void;
}

/** Runs the lanes in workers. They are started at once, since a client should not wait for that. */
export class WorkerCourier implements Courier {
  onReply: (lane: number, reply: Reply) => void = () => {};
  readonly lanes: number;
  readonly #workers: readonly Worker[];

  constructor(setup: Omit<WorkerSetup, "lane">, { lanes, onBroken, onCall }: WorkerCourierOptions) {
    this.lanes = lanes;
    this.#workers = Array.from({ length: lanes + 1 }, (_, lane) => {
      const worker = new Worker(WORKER.href, { type: "module" });
      worker.onmessage = ({ data: { calls, ...reply } }: MessageEvent<WorkerReply>) => {
        calls.forEach(onCall);
        this.onReply(lane, reply);
      };
      worker.onerror = (event) => {
        event.preventDefault();
        onBroken(new Error(`worker ${lane} of the store has ended: ${event.message}`));
      };
      worker.postMessage({ ...setup, lane } satisfies WorkerSetup);
      return worker;
    });
  }

  send(lane: number, errand: Errand): void {
    this.#workers[lane]?.postMessage(errand);
  }

  end(): void {
    for (const worker of this.#workers) worker.terminate();
  }
}

/** Silence after which requests are refused as soon as their time is over, in milliseconds. */
export const SILENT_MS = 800;

/** Options of {@link Lanes}. */
export interface LanesOptions {
  readonly courier: Courier;
  readonly clock: Clock;
  /** Silence of all lanes after which the server counts as down, in milliseconds. */
  readonly downMs: number;
  /** Called when an answer has arrived: call {@link Lanes.deliver} then. */
  readonly wake: () => void;
}

/** Called with the result of an operation. */
export type Answered = (answer: Answer, now: number) => void;

/** Operations of clients wait here while a worker has so many. It stays busy, and soon gets to the next. */
const SENT_MAX = 4;
/** A session is paused when this many of its requests are queued for one lane. */
const QUEUED_MAX = 32;
/** The limit for a silent lane. It is higher so that heartbeats and cancels get through during an outage. */
const STALLED_QUEUED_MAX = 8_192;

/** What is still sent at the end. The other operations would only delay the unlocking. */
const BEFORE_CLOSE: ReadonlySet<Operation["op"]> = new Set([
  "value",
  "close-value",
  "settle",
  "drop",
  "calm",
]);

/** How an operation waits for a busy lane. */
export interface Queueing {
  /** The session whose backlog the operation counts towards. Absent for retries and housekeeping. */
  readonly session?: string | undefined;
  /** Whether it overtakes ordinary operations on other names. */
  readonly isUrgent?: boolean;
  /** Returns false when the result is no longer needed. */
  readonly isWanted?: () => boolean;
}

/** An operation that waits for its lane. */
interface Queued extends Queueing {
  readonly operation: Operation;
  readonly answered: Answered;
  /** Operations with the same name are never reordered. */
  readonly name: string | undefined;
}

/** The operations that wait for one lane: first in, first out, with urgent operations ahead of the rest. */
class LaneQueue {
  readonly #urgent: Queued[] = [];
  readonly #ordinary: Queued[] = [];
  readonly #byName = new Map<string, Set<Queued>>();
  readonly #bySession = new Map<string, Set<Queued>>();
  readonly #paused = new Map<string, PromiseWithResolvers<void>>();

  get isEmpty(): boolean {
    return this.#ordinary.length + this.#urgent.length === 0;
  }

  add(queued: Queued): void {
    const { isUrgent, name, session } = queued;
    if (isUrgent && (name === undefined || !this.#byName.has(name))) return void this.#urgent.push(queued);
    this.#ordinary.push(queued);
    addTo(this.#byName, name, queued);
    addTo(this.#bySession, session, queued);
  }

  take(): Queued | undefined {
    const next = this.#urgent.shift() ?? this.#ordinary.shift();
    if (!next) return undefined;
    removeFrom(this.#byName, next.name, next);
    removeFrom(this.#bySession, next.session, next);
    return next;
  }

  /** Pauses a session that has at least `limit` queued operations, until {@link resumeBelow}. */
  backlogOf(session: string, limit: number): Promise<void> | undefined {
    if ((this.#bySession.get(session)?.size ?? 0) < limit) return undefined;
    return this.#paused.getOrInsertComputed(session, () => Promise.withResolvers<void>()).promise;
  }

  resumeBelow(limit: number): void {
    for (const [session, { resolve }] of this.#paused) {
      if (this.backlogOf(session, limit)) continue;
      this.#paused.delete(session);
      resolve();
    }
  }
}

function backlogLimit({ lastMs }: Lane, now: number): number {
  return now - lastMs >= SILENT_MS ? STALLED_QUEUED_MAX : QUEUED_MAX;
}

interface Lane {
  readonly index: number;
  readonly queue: LaneQueue;
  /** Number of unanswered operations. */
  open: number;
  /** When it last answered or, if it was idle, when it got its next operation: monotonic milliseconds. */
  lastMs: number;
  used: boolean;
}

/**
 * Sends operations to the lanes, and delivers their answers in turns of the main thread.
 *
 * | state | what is true |
 * |---|---|
 * | idle | no operation is unanswered |
 * | busy | some are, and every such lane has answered, or begun, less than {@link SILENT_MS} ago |
 * | silent | some lane has been silent for longer: requests that hang are refused when their time is over |
 * | down | all lanes have been silent until no proof was valid any more: requests are refused at once [check] |
 *
 * Any answer ends the state `down` [deliver].
 */
export class Lanes {
  readonly #options: LanesOptions;
  readonly #lanes: readonly Lane[];
  readonly #sent = new Map<number, { readonly lane: Lane; readonly answered: Answered }>();
  #inbox: Reply[] = [];
  /** When any lane last answered or, if all were idle, when one got an operation. */
  #lastMs = 0;
  #isDown = false;
  #lastId = 0;

  constructor(options: LanesOptions) {
    this.#options = options;
    const { courier, wake } = options;
    this.#lanes = Array.from(
      { length: courier.lanes + 1 },
      (_, index) => ({ index, queue: new LaneQueue(), open: 0, lastMs: 0, used: false }),
    );
    courier.onReply = (_lane, reply) => {
      this.#inbox.push(reply);
      if (this.#inbox.length === 1) wake();
    };
  }

  /** Whether answers wait for {@link deliver}. */
  get hasAnswers(): boolean {
    return this.#inbox.length > 0;
  }

  /** Whether a lane with an operation is silent. */
  get silent(): boolean {
    const now = this.#options.clock.now();
    return this.#lanes.some((lane) => lane.open > 0 && now - lane.lastMs >= SILENT_MS);
  }

  /** Whether the server counts as down. */
  get down(): boolean {
    return this.#isDown;
  }

  /** The lane for heartbeats. */
  get beatLane(): number {
    return this.#options.courier.lanes;
  }

  /**
   * Returns the lane for a name: the same one in all daemons, since slots for grace marks belong to lanes.
   */
  laneOf(name: string): number {
    const bytes = Uint8Array.from({ length: name.length }, (_, at) => name.charCodeAt(at));
    return fnv1a(bytes, 0, bytes.length) % this.#options.courier.lanes;
  }

  /** See `Store.backlogOf`. */
  backlogOf(session: string): Promise<void> | undefined {
    const now = this.#options.clock.now();
    return this.#lanes.values().map((lane) => lane.queue.backlogOf(session, backlogLimit(lane, now))).find(
      Boolean,
    );
  }

  /**
   * Sends an operation; without `queueing` it bypasses the queue. `answered` is called from {@link deliver},
   * once, if the server ever responds; with `done` if the operation was dropped as no longer wanted.
   */
  send(index: number, operation: Operation, answered: Answered = () => {}, queueing?: Queueing): void {
    const lane = this.#lanes[index];
    assert(lane, "a lane is one of those that there are");
    if (queueing && (lane.open >= SENT_MAX || !lane.queue.isEmpty)) {
      const name = "name" in operation && operation.op !== "look" ? operation.name : undefined;
      return lane.queue.add({ ...queueing, operation, answered, name });
    }
    const now = this.#options.clock.now();
    if (lane.open++ === 0) lane.lastMs = now;
    if (this.#sent.size === 0) this.#lastMs = now;
    lane.used = true;
    const id = ++this.#lastId;
    this.#sent.set(id, { lane, answered });
    this.#options.courier.send(index, { id, operation });
  }

  /** Delivers the answers that have arrived since the last call. */
  deliver(now: number): void {
    while (this.#inbox.length > 0) {
      for (const { id, answer } of this.#inbox.splice(0)) {
        const sent = this.#sent.get(id);
        assert(sent, "only what was sent is answered");
        this.#sent.delete(id);
        sent.lane.open--;
        sent.lane.lastMs = this.#lastMs = now;
        this.#isDown = false;
        sent.answered(answer, now);
        this.#sendQueued(sent.lane, now);
      }
    }
  }

  #sendQueued(lane: Lane, now: number): void {
    for (let next; lane.open < SENT_MAX && (next = lane.queue.take());) {
      if (next.isWanted?.() === false) next.answered({ type: "done" }, now);
      else this.send(lane.index, next.operation, next.answered);
    }
    lane.queue.resumeBelow(QUEUED_MAX);
  }

  /** Checks all lanes, and returns whether the server has just gone down. */
  check(now: number): boolean {
    for (const lane of this.#lanes) lane.queue.resumeBelow(backlogLimit(lane, now));
    if (this.#isDown || this.#sent.size === 0) return false;
    return this.#isDown = now - this.#lastMs >= this.#options.downMs;
  }

  /**
   * Makes every used lane close its files. Resolves when they have; no other answer is delivered any more.
   */
  close(): Promise<void> {
    const { courier } = this.#options;
    const open = new Set<number>();
    const closed = Promise.withResolvers<void>();
    courier.onReply = (_lane, { id }) => {
      if (open.delete(id) && open.size === 0) closed.resolve();
    };
    this.#lanes.forEach(({ used, queue }, index) => {
      if (!used) return;
      for (let next = queue.take(); next; next = queue.take()) {
        if (BEFORE_CLOSE.has(next.operation.op) && next.isWanted?.() !== false) {
          this.send(index, next.operation);
        }
      }
      open.add(++this.#lastId);
      courier.send(index, { id: this.#lastId, operation: { op: "close" } });
    });
    if (open.size === 0) closed.resolve();
    return closed.promise;
  }
}
