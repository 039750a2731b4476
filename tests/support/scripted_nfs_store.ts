/**
 * An NFS store with one session and one lock name, where the test scripts every worker response.
 *
 * @module
 */
import { Timers } from "../../server/runtime/deadlines.ts";
import { ok } from "node:assert/strict";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Effect, SessionId } from "../../server/lock/commands.ts";
import { DirectoryStore } from "../../server/store/directory/directory_store.ts";
import { nfsLeaseTimingOf } from "../../server/store/directory/nfs/nfs_lease.ts";
import type {
  Job,
  Operation,
  OperationResult,
  Reply,
  WorkerPool,
} from "../../server/store/directory/nfs/worker_pool.ts";
import { NfsArbiter } from "../../server/store/directory/nfs/nfs_arbiter.ts";
import { operatorLog } from "./inline_nfs_store.ts";

/** The timing derived from a 10 s NFS lease. */
export const NFS_LEASE_TIMING = nfsLeaseTimingOf(10_000);
export const SESSION = "s" as SessionId;

/** Holds jobs until the test responds to them. */
class ScriptedWorkerPool implements WorkerPool {
  readonly workerCount = 2;
  onReply: (workerIndex: number, reply: Reply) => void = () => {};
  readonly open: { workerIndex: number; job: Job }[] = [];
  ended = false;

  send(workerIndex: number, job: Job): void {
    this.open.push({ workerIndex, job });
  }

  /** Finds the first pending job of a kind. */
  find(op: Operation["op"]): { workerIndex: number; job: Job } {
    const found = this.open.find(({ job }) => job.operation.op === op);
    ok(found, `${op} among ${this.open.map(({ job }) => job.operation.op)}`);
    return found;
  }

  respond(op: Operation["op"], result: OperationResult): void {
    const found = this.find(op);
    this.open.splice(this.open.indexOf(found), 1);
    this.onReply(found.workerIndex, { id: found.job.id, result });
  }

  /** Completes jobs that return no result, which unblocks later jobs. */
  completeVoidJobs(): void {
    for (const { job: { operation: { op } } } of [...this.open]) {
      if (["note", "drop", "settle", "await", "clear-wait-note"].includes(op)) {
        this.respond(op, { type: "done" });
      }
    }
  }

  end(): void {
    this.ended = true;
  }
}

/** The store under test and its scripted worker pool. */
export class ScriptedNfsStore {
  readonly pool = new ScriptedWorkerPool();
  readonly effects: Effect[] = [];
  readonly timers = new Timers();
  readonly store: DirectoryStore;
  nowMs = 0;
  /** Time spent suspended. It counts against the validity period, but not on the daemon's clock. */
  sleptMs = 0;
  readonly reports: string[] = [];
  woken = 0;
  arbiter: NfsArbiter | undefined;

  constructor() {
    const clock = { now: () => this.nowMs, wallMs: () => this.nowMs };
    const { pool } = this;
    const log = operatorLog(this.reports);
    const entry = { text: () => "{}", checkPeers: () => {} };
    const wake = () => void this.woken++;
    this.store = DirectoryStore.remote({
      effects: (effect) => this.effects.push(effect),
      clock,
      timers: this.timers,
      limits: { locksPerSessionMax: 9, waitersPerSessionMax: 9, queueLengthMax: 9 },
      daemon: "d",
    }, (host) =>
      this.arbiter = new NfsArbiter(
        {
          pool,
          validity: NFS_LEASE_TIMING,
          clock,
          timers: this.timers,
          bootMs: () => this.bootMs,
          wake,
          log,
          entry,
        },
        host,
      ));
    this.store.openSession(SESSION, undefined);
  }

  acquire(request: number, mode: Mode, waitMs = Infinity): void {
    this.store.acquire({ session: SESSION, request, names: ["x"], mode, waitMs }, this.nowMs);
  }

  get bootMs(): number {
    return this.nowMs + this.sleptMs;
  }

  granted(token: number, provenMs = this.bootMs): OperationResult {
    return { type: "granted", descriptor: 7, token, value: undefined, provenMs };
  }

  /** The kernel lock's remaining validity period. */
  get remainingValidityMs(): number {
    const file = this.arbiter?.get("x");
    return file?.isGranted ? this.arbiter!.expiryOf(file) - this.bootMs : -Infinity;
  }

  release(lock: number): void {
    this.store.release({ session: SESSION, request: 100 + lock, lock }, this.nowMs);
  }

  /** The pending operations. */
  get open(): string[] {
    return this.pool.open.map(({ job }) => job.operation.op);
  }

  tick(ms = 0): void {
    this.nowMs += ms;
    this.timers.run(this.nowMs);
    this.store.tick(this.nowMs);
  }

  takeEffects(): string[] {
    return this.effects.splice(0).map((one) =>
      `${one.type} ${"request" in one ? one.request : one.lock} ${"code" in one ? one.code : ""}`.trim()
    );
  }
}
