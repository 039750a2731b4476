/**
 * Serves the original distrilock's clients at a standby. They cannot reconnect, so a proxy keeps the client's
 * connection, and holds its locks in a session that it resumes at each new active daemon. The other side is
 * `server/api/compat/original_proxied.ts`. See `docs/internals/design/cluster.md#proxies`.
 *
 * ```text
 *   NEW ──▶ SERVING ──▶ ENDING ──▶ ENDED
 *    └─────────┴────────────────────▲      [no session, or it has ended]
 * ```
 *
 * - NEW: a TCP client has not sent its first request.
 * - SERVING: requests go to the active daemon one at a time, and wait while there is none.
 * - ENDING: the client is disconnected, and the active daemon has yet to confirm the end of the session.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { ACCESS_KEY_BYTES_MAX } from "../../client/protocol/limits.ts";
import type { Transport, TransportEvents } from "../../client/typescript/transport/transport.ts";
import {
  badRequest,
  COMMAND,
  failureResponse,
  internalError,
  lockLost,
  NO_REQUEST,
  noRequestTimeout,
  type OriginalOutcome,
  type OriginalRequest,
  OUTCOME,
  parseOriginalRequest,
  RESULT,
} from "../api/compat/original.ts";
import type { ActiveMessage, ProxyMessage } from "../api/compat/original_proxied.ts";
import {
  type Channel,
  CLOSE,
  type CloseCode,
  type ProtocolHandler,
  RESPONSE_TIMEOUT_MS,
  type Upgrade,
} from "../api/protocol_handler.ts";
import { assert, assertNever } from "../runtime/assert.ts";
import type { Clock } from "../runtime/clock.ts";
import { randomString } from "../runtime/random_string.ts";
import { SHUTTING_DOWN } from "../runtime/refusal.ts";
import { SESSION_ID_BYTES } from "../service.ts";

/** How often proxies check their deadlines and try to reconnect. */
const TICK_MS = 100;
/** A holder is confirmed this often, so that most of its validity period is left for a failover. */
const PINGS_PER_VALIDITY = 10;

export interface ProxiesOptions {
  /** This daemon's id. */
  readonly daemon: string;
  readonly hasAccessKeys: boolean;
  readonly clock: Clock;
  /** How long a client may rely on its locks after a confirmed message was sent, or Infinity. */
  readonly validForMs: number;
  /** See `ProxyHello.validityMs`. */
  readonly validityMs: number;
  /** Connects to the active daemon for the client at `peer`. Returns undefined if no daemon is serving. */
  readonly connect: (peer: string, events: TransportEvents) => Transport | undefined;
  /** Returns the error for a request that the active daemon has not responded to. */
  readonly unavailable: () => Fault;
  /** Runs work that may send to clients. */
  readonly batch: (work: () => void) => void;
  /** Called when the last proxy has ended. */
  readonly onEmpty: () => void;
}

/** A daemon's proxies. They outlive terms, including this daemon's own. */
export class Proxies {
  isDraining = false;
  readonly #proxies = new Set<Proxy>();
  #timer: ReturnType<typeof setInterval> | undefined;

  constructor(readonly options: ProxiesOptions) {}

  /** Whether no proxy has a client or a session. */
  get isEmpty(): boolean {
    return this.#proxies.size === 0;
  }

  /** Returns the protocol handler for a new client. */
  create(channel: Channel, upgrade: Upgrade | undefined): ProtocolHandler {
    return new Proxy(this, channel, upgrade);
  }

  add(proxy: Proxy): void {
    this.#proxies.add(proxy);
    const intervalMs = Math.min(TICK_MS, this.options.validForMs / PINGS_PER_VALIDITY / 2);
    this.#timer ??= setInterval(() => this.tick(), intervalMs);
  }

  remove(proxy: Proxy): void {
    const wasListed = this.#proxies.delete(proxy);
    if (!wasListed || !this.isEmpty) return;
    clearInterval(this.#timer);
    this.#timer = undefined;
    this.options.onEmpty();
  }

  /** Lets each proxy check its deadlines, and reconnect if it has to. */
  tick(): void {
    this.#forEach((proxy) => proxy.tick());
  }

  /** Refuses new locks, and disconnects each client once it holds none. */
  drain(): void {
    this.isDraining = true;
    this.tick();
  }

  /** Disconnects all clients, which starts to end their sessions. */
  disconnect(): void {
    this.isDraining = true;
    this.#forEach((proxy) => proxy.disconnect());
  }

  /** Gives up on the remaining sessions. The active daemon ends them once this daemon is gone. */
  close(): void {
    this.disconnect();
    this.#forEach((proxy) => proxy.finish());
  }

  #forEach(work: (proxy: Proxy) => void): void {
    if (!this.isEmpty) this.options.batch(() => this.#proxies.forEach(work));
  }
}

/** See the diagram above. */
type State = "new" | "serving" | "ending" | "ended";

const NEXT_STATES: Readonly<Record<State, readonly State[]>> = {
  new: ["serving", "ended"],
  serving: ["ending", "ended"],
  ending: ["ended"],
  ended: [],
};

/** The request that the client is waiting for. */
interface Pending {
  readonly request: OriginalRequest;
  /** Why the request is invalid, if it is. */
  readonly fault: string | undefined;
  readonly receivedMs: number;
  readonly done: PromiseWithResolvers<void>;
  /** When the request was last sent to an active daemon. */
  sentMs?: number;
}

/** A connection to the active daemon. */
interface Upstream {
  readonly transport: Transport;
  readonly sinceMs: number;
  isWelcomed: boolean;
  /** When the last ping was sent. Infinity while its pong is outstanding. */
  pingedMs: number;
}

class Proxy implements ProtocolHandler {
  readonly #proxies: Proxies;
  readonly #options: ProxiesOptions;
  readonly #channel: Channel;
  readonly #upgrade: Upgrade | undefined;
  readonly #session = randomString(SESSION_ID_BYTES);
  /** The locks that the client has been granted. */
  readonly #held = new Set<string>();
  #state: State = "new";
  #upstream: Upstream | undefined;
  #pending: Pending | undefined;
  #lastId = 0;
  /** Whether an active daemon has ever accepted the session. No request is sent before that. */
  #isAdmitted = false;
  /** See `ProxyHello.shouldReset`. */
  #shouldReset = false;
  /** When the latest message that an active daemon has responded to was sent. */
  #confirmedMs = -Infinity;

  constructor(proxies: Proxies, channel: Channel, upgrade: Upgrade | undefined) {
    this.#proxies = proxies;
    this.#options = proxies.options;
    this.#channel = channel;
    this.#upgrade = upgrade;
    // The active daemon's gate has already confirmed everything that a proxy passes on.
    channel.leaveGate?.();
  }

  get isHandshakeDone(): boolean {
    return this.#state !== "new";
  }

  get backlog(): Promise<void> | undefined {
    return this.#pending?.done.promise;
  }

  #enter(state: State): void {
    assert(NEXT_STATES[this.#state].includes(state), `a proxy does not go from ${this.#state} to ${state}`);
    this.#state = state;
  }

  onOpen(): void {
    if (this.#upgrade) this.#start();
  }

  receive(frame: string): void {
    assert(!this.#pending, "the backlog holds back a request until the previous one has its response");
    const receivedMs = this.#options.clock.now();
    this.#pending = { ...parseOriginalRequest(frame), receivedMs, done: Promise.withResolvers() };
    if (this.#state === "new") this.#start();
    else if (this.#upstream?.isWelcomed) this.#execute(this.#pending);
  }

  #start(): void {
    if (this.#proxies.isDraining) return this.#reject(SHUTTING_DOWN, CLOSE.goingAway);
    this.#enter("serving");
    this.#proxies.add(this);
    this.#connect();
  }

  fail(fault: Fault, close: CloseCode): void {
    const response = failureResponse(fault, close);
    if (response !== undefined) this.#channel.send(response);
    this.disconnect(close);
  }

  onTimeout(afterMs: number): void {
    this.fail(noRequestTimeout(afterMs), CLOSE.policy);
  }

  /** Closes the client's connection, and starts to end the session. */
  disconnect(code: CloseCode = CLOSE.goingAway): void {
    this.#channel.close(code);
    this.onClose();
  }

  onClose(): void {
    this.#pending?.done.resolve();
    this.#pending = undefined;
    if (this.#state === "ending" || this.#state === "ended") return;
    // A session without locks ends with its connection to the active daemon.
    if (!this.#isAdmitted) return this.finish();
    this.#enter("ending");
    if (this.#upstream) this.#send({ op: "bye", session: this.#session });
    else this.#connect();
  }

  finish(): void {
    this.#enter("ended");
    this.#dropUpstream();
    this.#proxies.remove(this);
  }

  tick(): void {
    if (this.#state === "serving") this.#checkDeadlines();
    if (this.#state === "ended") return;
    const upstream = this.#upstream;
    if (!upstream) return this.#connect();
    if (this.#state !== "serving" || !upstream.isWelcomed || this.#held.size === 0) return;
    const sentMs = this.#options.clock.now();
    if (sentMs - upstream.pingedMs < this.#options.validForMs / PINGS_PER_VALIDITY) return;
    upstream.pingedMs = Infinity;
    this.#send({ op: "ping", sentMs });
  }

  #checkDeadlines(): void {
    const { clock, unavailable } = this.#options;
    if (this.#hasExpired) return this.#reject(unavailable());
    const pending = this.#pending;
    if (!pending) return this.#disconnectIfDrained();
    if (clock.now() - pending.receivedMs < RESPONSE_TIMEOUT_MS) return;
    // A holder keeps waiting, unless it is releasing its last lock.
    if (this.#held.size > Number(this.#isReleasing(pending.request.LockName))) return;
    // The request may still take effect, so the next hello undoes or completes it.
    this.#held.clear();
    this.#shouldReset = true;
    this.#dropUpstream();
    this.#respond(internalError(unavailable()));
  }

  /** Whether the active daemon could soon give the client's locks away. */
  get #hasExpired(): boolean {
    const { clock, validForMs } = this.#options;
    return this.#held.size > 0 && clock.now() - this.#confirmedMs >= validForMs;
  }

  #isReleasing(name: string): boolean {
    const { request, fault } = this.#pending ?? {};
    return !fault && request?.Command === COMMAND.release && request.LockName === name &&
      this.#held.has(name);
  }

  #disconnectIfDrained(): void {
    if (this.#proxies.isDraining && this.#held.size === 0) this.disconnect();
  }

  #connect(): void {
    assert(!this.#upstream, "a proxy has one connection to the active daemon");
    const { connect, batch, clock, daemon, hasAccessKeys, validityMs } = this.#options;
    const isCurrent = () => this.#upstream?.transport === transport;
    const transport: Transport | undefined = connect(this.#channel.peer, {
      onMessage: (text) => batch(() => isCurrent() && this.#onMessage(JSON.parse(text), this.#upstream!)),
      onClose: () => isCurrent() && this.#dropUpstream(),
    });
    if (!transport) return;
    // To make room for the connection, the daemon may have evicted this proxy's own client.
    if (this.#state === "ended") return transport.close();
    const [session, sinceMs] = [this.#session, clock.now()];
    this.#upstream = { transport, sinceMs, isWelcomed: false, pingedMs: sinceMs };
    if (this.#state === "ending") return this.#send({ op: "bye", session });
    this.#send({
      op: "hello",
      session,
      daemon,
      resumeId: ++this.#lastId,
      isResume: this.#isAdmitted,
      shouldReset: this.#shouldReset,
      transport: this.#channel.transport,
      // An overlong key stays invalid, but must not overflow the message.
      accessKey: this.#upgrade?.accessKey?.slice(0, ACCESS_KEY_BYTES_MAX + 1),
      hasAccessKeys,
      validityMs,
    });
  }

  #dropUpstream(): void {
    this.#upstream?.transport.close();
    this.#upstream = undefined;
  }

  #send(message: ProxyMessage): void {
    this.#upstream!.transport.send(JSON.stringify(message));
  }

  #onMessage(message: ActiveMessage, upstream: Upstream): void {
    if (message.op === "ended") return this.finish();
    if (this.#state !== "serving") return;
    switch (message.op) {
      case "welcome":
        return this.#onWelcome(new Set(message.held), upstream);
      case "response":
        this.#confirm(this.#pending!.sentMs!);
        return this.#complete(message.outcome);
      case "pong":
        upstream.pingedMs = message.sentMs;
        return this.#confirm(message.sentMs);
      case "disconnect":
        return message.fault ? this.#reject(message.fault) : this.disconnect(CLOSE.policy);
      default:
        return assertNever(message, "message of the active daemon");
    }
  }

  #confirm(sentMs: number): void {
    this.#confirmedMs = Math.max(this.#confirmedMs, sentMs);
  }

  /**
   * Compares the session's locks with the client's. That reveals losses, and whether the pending request has
   * taken effect. It can no longer do so later, because the hello has closed all earlier connections.
   */
  #onWelcome(held: ReadonlySet<string>, upstream: Upstream): void {
    // The active daemon has applied its limits, but a WebSocket uses more descriptors here than there.
    const limitError = this.#isAdmitted ? undefined : this.#channel.admit(this.#channel.peer);
    if (limitError) return this.#reject(limitError);
    upstream.isWelcomed = this.#isAdmitted = true;
    this.#shouldReset = false;
    this.#confirm(upstream.sinceMs);
    const pending = this.#pending;
    const isSent = pending?.sentMs !== undefined;
    const lost = this.#held.values().find((name) => !held.has(name) && !(isSent && this.#isReleasing(name)));
    if (lost !== undefined) return this.#onLost(lost);
    if (!pending) return;
    const name = pending.request.LockName;
    if (!isSent || held.has(name) === this.#held.has(name)) return this.#execute(pending);
    this.#complete(held.has(name) ? OUTCOME.done : OUTCOME.free);
  }

  #onLost(name: string): void {
    const { request } = this.#pending ?? {};
    if (request?.Command !== COMMAND.verify || request.LockName !== name) {
      return this.#reject(lockLost(name, "it has ended while no server could be reached"));
    }
    this.#respond(OUTCOME.notFound);
    this.disconnect(CLOSE.policy);
  }

  #execute(pending: Pending): void {
    const { request, fault } = pending;
    if (fault !== undefined) return this.#respond(badRequest(fault));
    if (
      this.#proxies.isDraining && request.Command === COMMAND.acquire && !this.#held.has(request.LockName)
    ) {
      return this.#respond(internalError(SHUTTING_DOWN));
    }
    pending.sentMs = this.#options.clock.now();
    this.#lastId++;
    this.#send({ op: "request", request });
  }

  #complete(outcome: OriginalOutcome): void {
    const { Command, LockName } = this.#pending!.request;
    if (Command === COMMAND.acquire && outcome.Result === RESULT.success) this.#held.add(LockName);
    if (Command === COMMAND.release) this.#held.delete(LockName);
    // If this process was paused, the response may be older than the session's grace period.
    if (this.#hasExpired) this.#reject(this.#options.unavailable());
    else this.#respond(outcome);
  }

  #respond(outcome: OriginalOutcome): void {
    const { request, done } = this.#pending!;
    this.#pending = undefined;
    done.resolve();
    this.#channel.send(JSON.stringify({ ...request, ...outcome }));
    this.#disconnectIfDrained();
  }

  /** Sends an error, in response to the pending request if there is one, and disconnects the client. */
  #reject(fault: Fault, code: CloseCode = CLOSE.policy): void {
    const response = JSON.stringify({ ...this.#pending?.request ?? NO_REQUEST, ...internalError(fault) });
    if (fault.code === "UNAUTHENTICATED") this.#channel.closeLater(response, code);
    else this.#channel.send(response);
    this.disconnect(code);
  }
}
