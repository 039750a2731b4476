/**
 * Detects dead peers, which TCP alone takes hours to notice. Each connection has one deadline:
 *
 * - Before its hello, the hello timeout [P-12].
 * - Afterwards, in a protocol with heartbeats, the time to ping a silent peer, and then the time to
 *   disconnect it [P-17].
 * - In GoDistLock's protocol, which has no pings, an idle timeout that counts from our last response [T-13].
 *
 * Traffic only updates a timestamp. The deadline moves when it expires, which keeps the heap off the hot
 * path.
 *
 * @module
 */
import type { Heartbeat, ProtocolHandler } from "../api/protocol_handler.ts";
import { Deadlines, type Timed, type Timers } from "../runtime/deadlines.ts";

/**
 * A timer that is one ping interval late, within these bounds, shows that the daemon itself was not running.
 */
const SUSPENDED_MS = { min: 50, max: 1_000 };

/** The liveness state of one connection. */
export class Liveness implements Timed {
  dueMs = Infinity;
  heapIndex = -1;
  state: "unmonitored" | "awaiting-hello" | "alive" | "pinged" = "unmonitored";
  /** The monotonic time from which the peer counts as silent. */
  activeMs = 0;
  /** Set by the transport when it starts a write, which it cannot do while the peer is not reading. */
  hasWritten = false;

  constructor(readonly connection: { readonly handler: ProtocolHandler }) {}
}

export class LivenessMonitor {
  readonly #deadlines: Deadlines<Liveness>;
  readonly #helloTimeoutMs: number;

  constructor(timers: Timers, helloTimeoutMs: number) {
    this.#deadlines = new Deadlines(timers, (peer, now) => this.#expire(peer, now));
    this.#helloTimeoutMs = helloTimeoutMs;
  }

  add(peer: Liveness, now: number): void {
    this.#enter(peer, "awaiting-hello", now + this.#helloTimeoutMs);
  }

  remove(peer: Liveness): void {
    this.#deadlines.remove(peer);
    peer.state = "unmonitored";
  }

  /** Records a frame from the peer, after the protocol handler has processed it. */
  received(peer: Liveness, now: number): void {
    const { heartbeat } = peer.connection.handler;
    if (!heartbeat || peer.state === "unmonitored") return;
    peer.activeMs = now;
    if (peer.state !== "alive") this.#enter(peer, "alive", now + heartbeat.pingMs);
  }

  /** Records output to the peer. */
  sent(peer: Liveness, now: number): void {
    // The response to a resume can come long after the request. Heartbeats start with that response.
    if (peer.state === "awaiting-hello") this.received(peer, now);
    const { isHandshakeDone, idleTimeoutMs } = peer.connection.handler;
    if (!isHandshakeDone || idleTimeoutMs === undefined || peer.state === "unmonitored") return;
    peer.activeMs = now;
    if (peer.state !== "alive" || peer.heapIndex === -1) this.#enter(peer, "alive", now + idleTimeoutMs);
  }

  #expire(peer: Liveness, now: number): void {
    const { handler } = peer.connection;
    const { isHandshakeDone, heartbeat, idleTimeoutMs } = handler;
    if (peer.state === "awaiting-hello" && !isHandshakeDone) return handler.onTimeout(this.#helloTimeoutMs);
    if (heartbeat) return this.#checkHeartbeat(peer, heartbeat, now);
    if (idleTimeoutMs === undefined) return;
    if (now < peer.activeMs + idleTimeoutMs) return this.#enter(peer, "alive", peer.activeMs + idleTimeoutMs);
    // The handler ignores the timeout while the connection holds a lock, so check again later.
    this.#enter(peer, "alive", now + idleTimeoutMs);
    handler.onTimeout(idleTimeoutMs);
  }

  #checkHeartbeat(peer: Liveness, { pingMs, timeoutMs }: Heartbeat, now: number): void {
    const { handler } = peer.connection;
    // The peer's reply may be waiting unread if this process was suspended, or if the store is applying
    // backpressure. A peer that does not read its own responses has no such excuse.
    const wasSuspended = now - peer.dueMs > Math.min(Math.max(pingMs, SUSPENDED_MS.min), SUSPENDED_MS.max);
    const mayBeUnread = wasSuspended || (handler.backlog !== undefined && peer.hasWritten);
    if (peer.state === "pinged" && !mayBeUnread) return handler.onTimeout(timeoutMs);
    if (now - peer.activeMs < pingMs) return this.#enter(peer, "alive", peer.activeMs + pingMs);
    this.#enter(peer, "pinged", now + timeoutMs - pingMs);
    peer.hasWritten = false;
    handler.ping?.();
  }

  #enter(peer: Liveness, state: Liveness["state"], dueMs: number): void {
    this.#deadlines.remove(peer);
    peer.state = state;
    peer.dueMs = dueMs;
    this.#deadlines.add(peer);
  }
}
