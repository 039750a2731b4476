/**
 * An NFS store with one session and one lock name, where the test scripts every worker response.
 *
 * @module
 */
import { Timers } from "../../server/runtime/deadlines.ts";
import { ok } from "node:assert/strict";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Effect, SessionId } from "../../server/store/store.ts";
import { DirectoryStore } from "../../server/store/directory/directory_store.ts";
import { beliefOf } from "../../server/store/directory/nfs/belief.ts";
import type { Answer, Courier, Errand, Operation, Reply } from "../../server/store/directory/nfs/calls.ts";
import { NfsClaims } from "../../server/store/directory/nfs/nfs_claims.ts";
import { operatorLog } from "./inline_nfs_store.ts";

/** The timing derived from a 10 s NFS lease. */
export const BELIEF = beliefOf(10_000);
export const SESSION = "s" as SessionId;

/** Holds jobs until the test responds to them. */
class HeldCourier implements Courier {
  readonly lanes = 2;
  onReply: (lane: number, reply: Reply) => void = () => {};
  readonly open: { lane: number; errand: Errand }[] = [];
  ended = false;

  send(lane: number, errand: Errand): void {
    this.open.push({ lane, errand });
  }

  /** Finds the first pending job of a kind. */
  find(op: Operation["op"]): { lane: number; errand: Errand } {
    const found = this.open.find(({ errand }) => errand.operation.op === op);
    ok(found, `${op} among ${this.open.map(({ errand }) => errand.operation.op)}`);
    return found;
  }

  answer(op: Operation["op"], answer: Answer): void {
    const found = this.find(op);
    this.open.splice(this.open.indexOf(found), 1);
    this.onReply(found.lane, { id: found.errand.id, answer });
  }

  /** Completes jobs that return no result, which unblocks later jobs. */
  finishChores(): void {
    for (const { errand: { operation: { op } } } of [...this.open]) {
      if (["note", "drop", "settle", "await", "clear-wait-note"].includes(op)) {
        this.answer(op, { type: "done" });
      }
    }
  }

  end(): void {
    this.ended = true;
  }
}

/** The store under test and its scripted worker pool. */
export class AnswerBench {
  readonly courier = new HeldCourier();
  readonly effects: Effect[] = [];
  readonly timers = new Timers();
  readonly store: DirectoryStore;
  nowMs = 0;
  /** Time spent suspended. It counts against lease validity, but not on the daemon's clock. */
  sleptMs = 0;
  readonly reports: string[] = [];
  woken = 0;
  claims: NfsClaims | undefined;

  constructor() {
    const clock = { now: () => this.nowMs, wallMs: () => this.nowMs };
    const { courier } = this;
    const log = operatorLog(this.reports);
    const entry = { text: () => "{}", onTexts: () => {} };
    const wake = () => void this.woken++;
    this.store = new DirectoryStore({
      effects: (effect) => this.effects.push(effect),
      clock,
      timers: this.timers,
      limits: { locksPerSessionMax: 9, waitersPerSessionMax: 9, queueLengthMax: 9 },
      daemon: "d",
      arbiter: (host) =>
        this.claims = new NfsClaims(
          {
            courier,
            belief: BELIEF,
            clock,
            timers: this.timers,
            bootMs: () => this.bootMs,
            wake,
            log,
            entry,
          },
          host,
        ),
    });
    this.store.openSession(SESSION, undefined);
  }

  acquire(request: number, mode: Mode, waitMs = Infinity): void {
    this.store.acquire({ session: SESSION, request, names: ["x"], mode, waitMs }, this.nowMs);
  }

  get bootMs(): number {
    return this.nowMs + this.sleptMs;
  }

  granted(token: number, provenMs = this.bootMs): Answer {
    return { type: "granted", descriptor: 7, token, value: undefined, provenMs };
  }

  /** The claim's remaining lease validity. */
  get beliefMs(): number {
    const claim = this.claims?.get("x");
    return claim?.given ? this.claims!.endOf(claim) - this.bootMs : -Infinity;
  }

  release(lock: number): void {
    this.store.release({ session: SESSION, request: 100 + lock, lock }, this.nowMs);
  }

  /** The pending operations. */
  get open(): string[] {
    return this.courier.open.map(({ errand }) => errand.operation.op);
  }

  tick(ms = 0): void {
    this.nowMs += ms;
    this.timers.run(this.nowMs);
    this.store.tick(this.nowMs);
  }

  said(): string[] {
    return this.effects.splice(0).map((one) =>
      `${one.type} ${"request" in one ? one.request : one.lock} ${"code" in one ? one.code : ""}`.trim()
    );
  }
}
