/**
 * What TCP and WebSocket connections share: the read loop, backpressure, the outbox and the close sequence.
 *
 * ```text
 *   open ──▶ (rejecting) ──▶ closing ──▶ closed
 * ```
 *
 * - open: frames go to the protocol handler, and its responses go to the peer.
 * - rejecting: authentication failed, and the error is delayed to slow down guessing. Input is discarded.
 * - closing: the outbox is still being sent, within a time limit. Input is discarded.
 * - closed: the socket is released. `destroy` jumps here from any state.
 *
 * Frames pass the {@link OutputGate} before they enter the outbox, and so does the close.
 *
 * @module
 */
import { setTimeout as sleep } from "node:timers/promises";
import type { Fault } from "../../client/protocol/codes.ts";
import {
  type Channel,
  CLOSE,
  type CloseCode,
  type Delivery,
  type ProtocolHandler,
  WAIT_SLACK_MS,
} from "../api/protocol_handler.ts";
import { assert } from "../runtime/assert.ts";
import type { OutputGate } from "./output_gate.ts";
import type { Forwarding } from "../session/session.ts";
import type { Connection, Connections } from "./connections.ts";
import { Liveness } from "./liveness.ts";
import { CLOSE_TIMEOUT_MS, isDisconnect, LINGER_MS } from "./socket.ts";

/**
 * A peer is disconnected when this multiple of `outputBytesMax` is unsent [P-60]. Its requests and events are
 * paused long before that; the headroom is for the responses to waits that are already queued.
 */
const SLOW_READER_FACTOR = 16;
/** Reading the clock costs a tenth of a simple request, so the work budget is checked at intervals. */
const FRAMES_PER_BUDGET_CHECK = 8;

/** A frame at the gate. */
interface HeldFrame {
  readonly frame: string;
  readonly delivery: Delivery | undefined;
  isFinished: boolean;
  /** The next frame, if it waits only in order not to overtake this one [P-200]. */
  follower: HeldFrame | undefined;
}

export abstract class FramedConnection implements Connection, Channel {
  abstract readonly handler: ProtocolHandler;
  abstract readonly transport: "tcp" | "websocket";
  abstract readonly descriptors: number;
  readonly liveness = new Liveness(this);
  wasDropped = false;
  /** Set by {@link read} on invalid input. It is reported after the frames that preceded it. */
  protected inputFault: (Fault & { readonly close: CloseCode }) | undefined;
  #state: "open" | "rejecting" | "closing" | "closed" = "open";
  /** The response to the first request, if the connection was refused before its protocol was known. */
  #refusal: Fault | undefined;
  #closeCode: CloseCode = CLOSE.normal;
  #outbox: string[] = [];
  /** The size of the outbox, counting one byte per character. */
  #outboxBytes = 0;
  /** Undefined after {@link leaveGate}. */
  #gate: OutputGate | undefined;
  /** The size of the frames at the gate. */
  #heldBytes = 0;
  #lastHeld: HeldFrame | undefined;
  /** Set while the read loop or the close sequence waits for the gate. */
  #released: PromiseWithResolvers<void> | undefined;
  /** The part of the outbox that is left over from earlier batches. */
  #overdueBytes = 0;
  #sending: Promise<void> | undefined;
  #rejection: Promise<void> | undefined;
  #closeTimer: ReturnType<typeof setTimeout> | undefined;
  /** Ends each {@link sleep}. Created by the first one, because it is expensive. */
  #destroyed: AbortController | undefined;

  constructor(
    readonly peer: string,
    readonly forwarding: Forwarding | undefined,
    protected readonly connections: Connections,
  ) {
    this.#gate = connections.outputGate;
  }

  get isGated(): boolean {
    return this.#gate !== undefined;
  }

  get unsentBytes(): number {
    return this.#outboxBytes + this.#heldBytes;
  }

  /** Resolves to the next frames, possibly none, or to undefined at the end of the input. */
  protected abstract read(): Promise<readonly string[] | undefined>;
  /** Sends frames, and resolves when the transport can take more. */
  protected abstract write(frames: readonly string[]): Promise<void>;
  /** Signals the end of the output. */
  protected abstract closeWrite(code: CloseCode): Promise<void>;
  /** Releases the socket, which must settle pending reads and writes. */
  protected abstract closeSocket(): void;

  protected get isOpen(): boolean {
    return this.#state === "open";
  }

  get #isClosed(): boolean {
    return this.#state === "closed";
  }

  /** Whether {@link handler} speaks the client's protocol. It does once {@link read} has returned a frame. */
  protected get isProtocolKnown(): boolean {
    return true;
  }

  /** How long a closing connection may take to send its last frames. */
  protected get closeTimeoutMs(): number {
    return CLOSE_TIMEOUT_MS;
  }

  /** Serves the connection until it is closed. Never rejects. */
  async serve(): Promise<void> {
    const { connections } = this;
    connections.batch(() => connections.add(this));
    try {
      await this.#readLoop();
      await this.#rejection;
    } catch (error) {
      this.#logUnexpected(error);
    }
    if (this.isOpen) await connections.schedule(() => this.close(CLOSE.normal));
    await this.#sending;
    this.#destroyInBatch();
  }

  admit(account: string, isResume?: boolean, resumesOver?: string): Fault | undefined {
    return this.connections.admit(this, account, isResume, resumesOver);
  }

  async defer(work: () => void): Promise<void> {
    await undefined;
    await this.connections.schedule(work);
  }

  send(frame: string, delivery?: Delivery): void {
    if (!this.isOpen) return;
    const gate = this.#gate;
    // If a release overtook its held grant, a failover could forget both, and the client would repeat only
    // the acquire.
    const isEarly = delivery?.mayBeEarly && this.#heldBytes === 0 && gate?.allowsEarlyOutput;
    if (gate && !isEarly) return this.#hold(gate, frame, delivery);
    this.#enqueue(frame);
    delivery?.onSent?.();
  }

  #enqueue(frame: string): void {
    if (this.#outboxBytes === this.#overdueBytes) this.connections.requestFlush(this);
    this.#outbox.push(frame);
    this.#outboxBytes += frame.length;
  }

  #hold(gate: OutputGate, frame: string, delivery: Delivery | undefined): void {
    this.#heldBytes += frame.length;
    const held: HeldFrame = { frame, delivery, isFinished: false, follower: undefined };
    const follows = delivery?.mayBeEarly && gate.allowsEarlyOutput;
    if (follows && this.#lastHeld) this.#lastHeld.follower = held;
    this.#lastHeld = held;
    gate.hold({
      dueMs: delivery?.dueMs ?? Infinity,
      isPong: delivery?.isPong,
      // A follower leaves with the frame before it, so it needs no commit of its own.
      isBackground: delivery?.isBackground || follows,
      deliver: () => {
        // Sends this frame, and then the chain of early responses that have only waited for their turn.
        for (let next: HeldFrame | undefined = held; next && !next.isFinished && this.#gate;) {
          this.#finish(next, next.frame);
          next.delivery?.onSent?.();
          next = gate.allowsEarlyOutput ? next.follower : undefined;
        }
      },
      giveUp: (fault) => {
        if (!this.#gate || held.isFinished) return;
        // Once the term is over, the client resends its requests to the next active daemon.
        const replacement = gate.isClosed ? undefined : delivery?.replace?.(fault);
        if (replacement === undefined) this.abort(fault);
        else this.#finish(held, replacement);
      },
    });
  }

  #finish(held: HeldFrame, text: string): void {
    held.isFinished = true;
    if (this.#lastHeld === held) this.#lastHeld = undefined;
    this.#heldBytes -= held.frame.length;
    this.#enqueue(text);
    this.#wakeFromGate();
  }

  /** Waits for the first request if necessary, because the client could not read another protocol [L-18]. */
  refuse(fault: Fault): void {
    if (this.isProtocolKnown) this.handler.fail(fault, CLOSE.policy);
    else this.#refusal = fault;
  }

  abort(fault: Fault): void {
    if (!this.#gate) return;
    this.leaveGate();
    if (this.isOpen) this.refuse(fault);
  }

  leaveGate(): void {
    this.#gate = undefined;
    this.#heldBytes = 0;
    this.#wakeFromGate();
  }

  #wakeFromGate(): void {
    this.#released?.resolve();
    this.#released = undefined;
  }

  /** Resolves when the next frame leaves the gate. */
  #nextRelease(): Promise<void> {
    return (this.#released ??= Promise.withResolvers<void>()).promise;
  }

  close(code: CloseCode): void {
    if (this.isOpen) this.#beginClose(code);
  }

  closeLater(frame: string, code: CloseCode): void {
    if (!this.isOpen) return;
    this.#state = "rejecting";
    this.#rejection = this.sleep(this.connections.limits.refusalPauseMs).then(() => {
      if (this.#state === "closed") return;
      this.#outbox.push(frame);
      this.connections.batch(() => this.#beginClose(code));
    });
  }

  flush(): void {
    const { connections } = this;
    if (this.#state === "closed") return;
    if (this.#state === "closing") connections.beginClose(this);
    // The current batch does not count: the peer has had no chance to read it.
    if (this.#overdueBytes > SLOW_READER_FACTOR * connections.limits.outputBytesMax) {
      connections.counts.slowReaders++;
      connections.log.warn("connection.dropped", { reason: "slow reader", peer: this.peer });
      this.wasDropped = true;
      return this.destroy();
    }
    this.#overdueBytes = this.#outboxBytes;
    this.#sending ??= this.#writeLoop();
  }

  destroy(): void {
    if (this.#state === "closed") return;
    this.#state = "closed";
    this.#outbox = [];
    this.leaveGate();
    clearTimeout(this.#closeTimer);
    // An explicit reason avoids the cost of creating a DOMException.
    this.#destroyed?.abort("closed");
    this.closeSocket();
    this.connections.remove(this);
  }

  /** Resolves after `ms`, or as soon as the connection is destroyed. */
  protected sleep(ms: number): Promise<void> {
    if (this.#isClosed) return Promise.resolve();
    this.#destroyed ??= new AbortController();
    return sleep(ms, undefined, { signal: this.#destroyed.signal }).catch(() => {});
  }

  async #readLoop(): Promise<void> {
    for (let frames = await this.read(); frames; frames = await this.read()) {
      let next = 0;
      while (this.isOpen) {
        const queued = this.connections.schedule(() => next = this.#dispatch(frames!, next));
        if (queued) await queued;
        if (this.#isOutboxFull) await this.#sending;
        if (this.#isOutboxFull && this.#heldBytes > 0) await this.#nextRelease();
        if (this.handler.backlog) await this.handler.backlog;
        if (next === frames.length) break;
      }
    }
  }

  /** Handles frames until backpressure or the work budget stops it. Returns the index of the next frame. */
  #dispatch(frames: readonly string[], first: number): number {
    const { connections, handler, inputFault } = this;
    let next = first;
    if (this.#refusal && frames.length > 0) handler.fail(this.#refusal, CLOSE.policy);
    const gate = this.#gate;
    if (gate && frames.length > 0) {
      // An established session waits for a stalled store, but a new client should try another daemon.
      const isUnavailable = handler.isHandshakeDone ? gate.isClosed : gate.isStalled;
      if (isUnavailable) this.abort(gate.fault);
    }
    while (next < frames.length && this.isOpen && !this.#isOutboxFull && !handler.backlog) {
      if (next > first && next % FRAMES_PER_BUDGET_CHECK === 0 && !connections.scheduler.hasTime) break;
      handler.receive(frames[next++]!);
    }
    if (next > first) connections.received(this);
    if (inputFault && next === frames.length && this.isOpen) {
      if (inputFault.code === "LIMIT") connections.counts.longFrames++;
      handler.fail(inputFault, inputFault.close);
    }
    return next;
  }

  get #isOutboxFull(): boolean {
    return this.unsentBytes >= this.connections.limits.outputBytesMax / 2;
  }

  async #writeLoop(): Promise<void> {
    // Let the batch finish first, so that one write covers all its frames.
    await undefined;
    try {
      while (this.#outbox.length > 0 || (this.#state === "closing" && this.#heldBytes > 0)) {
        if (this.#outbox.length === 0) {
          await this.#nextRelease();
          continue;
        }
        const frames = this.#outbox;
        this.#outbox = [];
        this.#outboxBytes = this.#overdueBytes = 0;
        this.liveness.hasWritten = true;
        await this.write(frames);
      }
      if (this.#state !== "closing") return this.#sending = undefined;
      // The end of the session must reach the journal even if there was no frame to send.
      if (this.#gate) await this.#gate.confirmed(WAIT_SLACK_MS);
      if (this.#isClosed) return;
      this.#destroyIn(LINGER_MS);
      await this.closeWrite(this.#closeCode);
    } catch (error) {
      this.#logUnexpected(error);
      this.#destroyInBatch();
    }
  }

  #beginClose(code: CloseCode): void {
    assert(this.#state === "open" || this.#state === "rejecting", "a connection begins to close once");
    this.#state = "closing";
    this.#closeCode = code;
    this.#destroyIn(this.closeTimeoutMs);
    this.connections.requestFlush(this);
  }

  #destroyIn(delayMs: number): void {
    clearTimeout(this.#closeTimer);
    this.#closeTimer = setTimeout(() => this.#destroyInBatch(), delayMs);
  }

  #destroyInBatch(): void {
    if (this.#state !== "closed") this.connections.batch(() => this.destroy());
  }

  #logUnexpected(error: unknown): void {
    if (!isDisconnect(error)) this.connections.log.warn("connection.failed", { peer: this.peer, error });
  }
}
