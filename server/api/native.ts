/**
 * The native protocol (`docs/internals/protocol.md`), with one JSON object per frame.
 *
 * ```text
 *   NEW ──hello──▶ OPEN ──▶ CLOSED      [onClose, disconnect, bye]; from NEW too
 * ```
 *
 * - NEW: no session yet. Only `hello` is accepted.
 * - OPEN: requests go to the session, and its effects are sent as responses and pushes.
 * - CLOSED: the connection is done. The session may outlive it, see `server/session/sessions.ts`.
 *
 * @module
 */
import { decodeRequest, encodeMessage, type RequestFault } from "../../client/protocol/codec.ts";
import type { Fault } from "../../client/protocol/codes.ts";
import { ENCLOSING_MAX, MISSED_BEATS_MAX } from "../../client/protocol/limits.ts";
import type {
  Checked,
  CheckedRequest,
  Guarantee,
  HelloResponse,
  Resume,
  ServerMessage,
} from "../../client/protocol/messages.ts";
import { isSupportedVersion, PROTOCOL_VERSION, SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import { heldLock } from "../lock/responses.ts";
import { assert, assertNever } from "../runtime/assert.ts";
import type { Access } from "../auth/access.ts";
import { faultOf } from "../runtime/refusal.ts";
import { mayForgetRelease } from "../session/early_release.ts";
import type { Leases } from "../session/leases/leases.ts";
import type { Forwarding, Session, SessionEffect, SessionListener } from "../session/session.ts";
import type { ResumeOptions, Sessions } from "../session/sessions.ts";
import type { WatchEvent } from "../session/watches.ts";
import { publicExplanation, publicGrants } from "../lock/paths.ts";
import { NativeLeases } from "./native_leases.ts";
import {
  type Channel,
  clientProfile,
  CLOSE,
  type CloseCode,
  type Delivery,
  type Heartbeat,
  lockEventJson,
  type ProtocolHandler,
  RESPONSE_TIMEOUT_MS,
  WAIT_SLACK_MS,
} from "./protocol_handler.ts";

/** In a shorter grace period, a delayed pong would take too large a part of the time between pings. */
const DELAYED_PING_GRACE_MS_MIN = 15_000;

/** Connects the spans of a request to the caller's trace [P-202]. */
export interface RequestTracing {
  /** Runs `work` within the span that `traceparent` names, or within none if that is absent or invalid. */
  withParent(traceparent: string | undefined, work: () => void): void;
}

export interface NativeOptions {
  readonly sessions: Sessions;
  readonly leases: Leases;
  readonly server: HelloResponse["server"];
  readonly storeId?: string | undefined;
  readonly limits: HelloResponse["limits"];
  /** The heartbeat interval of sessions without a grace period. 0 disables their heartbeats. */
  readonly heartbeatMs: number;
  /** How long a background ping may wait for a commit to start [P-201]. Undefined if it never waits. */
  readonly pingDelayMs?: number | undefined;
  /** Undefined unless the server exports traces. */
  readonly tracing?: RequestTracing | undefined;
}

export class NativeHandler implements ProtocolHandler, SessionListener {
  hasTimedOut = false;
  heartbeat: Heartbeat | undefined;
  lastHeardMs: number | undefined;
  readonly #options: NativeOptions;
  readonly #channel: Channel;
  #session: Session | undefined;
  /** Created by the first lease request. */
  #leases: NativeLeases | undefined;
  #isClosed = false;
  /** When the wait of each pending acquire and convert ends, unless it has no limit. */
  readonly #waitEndsMs = new Map<number, number>();
  /**
   * The locks whose grant is waiting for the journal, and that no other response mentions. Only such a
   * grant may be withdrawn, because every delivered response is a promise [I-22].
   */
  readonly #unreported = new Set<number>();
  #isHelloSent = false;
  /** Whether the client has asked for early releases, and the latest request that can be one [P-200]. */
  #wantsEarlyRelease = false;
  #earlyRelease: number | undefined;
  /**
   * Whether a disconnect ends the session despite its grace period [P-160]. Not before the first request
   * after the hello, because a client abandons a slow resume in order to try again.
   */
  #endsWithConnection = false;

  constructor(options: NativeOptions, channel: Channel) {
    this.#options = options;
    this.#channel = channel;
  }

  get isHandshakeDone(): boolean {
    return this.#session !== undefined;
  }

  get backlog(): Promise<void> | undefined {
    return this.#session?.backlog;
  }

  receive(frame: string): void {
    if (this.#isClosed) return;
    // A local client sends no pings, so its grace period starts at the disconnect [P-160].
    if (!this.#channel.isLocal) this.lastHeardMs = this.#now;
    this.#notePresence();
    const request = decodeRequest(frame);
    if ("fault" in request) this.#refuse(request.id, withVersionAdvice(request));
    else if (request.op === "hello") this.#hello(request);
    else if (this.#session) this.#executeInTrace(this.#session, request);
    else {
      const message = `Cannot ${request.op}: the first request on a connection must be hello.`;
      this.#refuse(request.id, { code: "BAD_REQUEST", message });
    }
  }

  /** Lets the session's waits be granted again, if its client was silent or disconnected [P-206]. */
  #notePresence(): void {
    const session = this.#session;
    if (!session || session.locks.presence === "present") return;
    this.#options.sessions.absentWaiters.onPresent(session, this.#now);
  }

  fail(fault: Fault, close: CloseCode): void {
    this.#endsWithConnection = false;
    this.#refuse(null, fault);
    this.#channel.close(close);
  }

  ping(): void {
    this.#send({ push: "ping" });
  }

  onTimeout(afterMs: number): void {
    this.hasTimedOut = true;
    this.fail(silenceTimeout(this.#session ? "heartbeat" : "hello", afterMs), CLOSE.policy);
  }

  get forwarding(): Forwarding | undefined {
    return this.#channel.forwarding;
  }

  onClose(): void {
    this.#isClosed = true;
    this.#leases?.close();
    this.#channel.presence?.[Symbol.dispose]();
    // A client that does not read is blocked rather than gone, and still relies on its locks.
    if (this.#endsWithConnection && this.#session && !this.#channel.wasDropped) {
      this.#options.sessions.end(this.#session, { outcome: this.hasTimedOut ? "silent" : "disconnected" });
    } else this.#session?.detach(this);
    this.#session = undefined;
  }

  get unsentBytes(): number {
    return this.#channel.unsentBytes;
  }

  onEffect(effect: SessionEffect): void {
    assert(!this.#isClosed, "a closed connection receives no effects");
    if (effect.type === "event") return this.#channel.send(eventFrame(effect));
    const frame = encodeMessage(messageOf(effect, this.#options.sessions.store.guarantee));
    this.#channel.send(
      frame,
      this.#channel.isGated && "request" in effect ? this.#deliveryOf(effect) : undefined,
    );
  }

  /** Decides when a response that the journal has not confirmed is replaced by "unavailable" [P-109]. */
  #deliveryOf(effect: SessionEffect & { readonly request: number }): Delivery | undefined {
    const { type, request: id } = effect;
    if (type === "released" && id === this.#earlyRelease) {
      const onSent = () => this.#options.sessions.earlyReleases.add([effect.session, effect.lock]);
      return { ...this.#replacement(id, RESPONSE_TIMEOUT_MS), mayBeEarly: true, onSent };
    }
    const waitEndsMs = this.#waitEndsMs.get(id);
    this.#waitEndsMs.delete(id);
    // After an error, the client would assume that the lock is still in its old mode.
    if (type === "converted") return undefined;
    if (waitEndsMs === undefined && type !== "granted") return this.#replacement(id, RESPONSE_TIMEOUT_MS);
    if (type !== "granted") return this.#replacement(id, WAIT_SLACK_MS);
    if (effect.isRepeat) this.#unreported.delete(id);
    if (effect.isRepeat || waitEndsMs === undefined) return undefined;
    this.#unreported.add(id);
    return {
      dueMs: Math.max(waitEndsMs, this.#now) + WAIT_SLACK_MS,
      onSent: () => this.#unreported.delete(id),
      replace: (error) => {
        if (this.#unreported.delete(id)) this.#session?.withdraw(id);
        return encodeMessage({ id, ok: false, error });
      },
    };
  }

  #replacement(id: number, timeoutMs: number): Delivery {
    return { dueMs: this.#now + timeoutMs, replace: (error) => encodeMessage({ id, ok: false, error }) };
  }

  get #now(): number {
    return this.#options.sessions.clock.now();
  }

  drain(closesIn: number): void {
    this.#send({ push: "draining", closesIn });
  }

  disconnect(reason?: string): void {
    this.#isClosed = true;
    this.#session = undefined;
    this.#leases?.close();
    if (reason !== undefined) this.#send({ push: "closing", reason });
    this.#channel.close(reason === undefined ? CLOSE.goingAway : CLOSE.policy);
  }

  #hello(hello: Checked<"hello">): void {
    const { id, version, accessKey, resume } = hello;
    if (!isSupportedVersion(version)) {
      const message = `Unsupported protocol version ${version}: this server speaks ${PROTOCOL_VERSION}. ` +
        `It is distrilock ${SOFTWARE_VERSION}. Upgrade the ${
          version > PROTOCOL_VERSION ? "server" : "client"
        }.`;
      this.#refuse(id, { code: "UNSUPPORTED", message });
      return this.#channel.close(CLOSE.protocol);
    }
    if (this.#session) {
      return this.#refuse(id, { code: "BAD_REQUEST", message: "This connection already has a session." });
    }
    this.#wantsEarlyRelease = hello.earlyRelease === true;
    try {
      const access = this.#options.sessions.authenticator.authenticate(accessKey, this.#channel.peer);
      if (resume) this.#resume(id, resume, access);
      else this.#open(hello, access);
    } catch (error) {
      const fault = faultOf(error);
      if (resume && fault.code === "UNAUTHENTICATED") this.#options.sessions.onKeyRefused(resume);
      this.#refuseHello(id, fault);
    }
  }

  #refuseHello(id: number, error: Fault): void {
    if (error.code === "UNAUTHENTICATED") {
      return this.#channel.closeLater(encodeMessage({ id, ok: false, error }), CLOSE.policy);
    }
    this.#refuse(id, error);
    // After other errors the client may try again, for example with a new session or without a grace period.
    if (error.code === "DRAINING") this.#channel.close(CLOSE.goingAway);
  }

  /** Applies the connection limits. If one is exceeded, rejects the hello, closes, and returns false. */
  #admit(id: number, { account }: Access, isResume = false): boolean {
    const limitError = this.#channel.admit(account, isResume, this.#channel.transport);
    if (!limitError) return true;
    this.#refuse(id, limitError);
    this.#channel.close(CLOSE.policy);
    return false;
  }

  #open({ id, client, grace, defaultGrace, jobsOnly, queryOnly }: Checked<"hello">, access: Access): void {
    if (!this.#admit(id, access)) return;
    const options = {
      access,
      graceMs: grace,
      hasDefaultGrace: defaultGrace,
      isJobsOnly: jobsOnly,
      transport: this.#channel.transport,
      isQueryOnly: queryOnly,
    };
    const session = this.#session = this.#options.sessions.open(
      this,
      clientProfile(this.#channel, client),
      options,
    );
    this.#sendHelloResponse(id, session, { secret: session.secret?.reveal() });
  }

  #resume(id: number, resume: Resume, access: Access): void {
    const { sessions } = this.#options;
    const options: ResumeOptions = { resumeId: id, access, transport: this.#channel.transport };
    if (!this.#admit(id, access, sessions.resumable(resume, options) !== undefined)) return;
    const session = this.#session = sessions.resume(this, resume, options);
    const locks = session.locks.allHeld().map((lock) => heldLock(lock, sessions.store.epochMs));
    this.#sendHelloResponse(id, session, {
      resumed: true,
      locks,
      waiting: session.locks.waitIds(),
      lost: session.lost,
    });
    // The client expects the outcome of a wait only after the hello response has listed it.
    this.#notePresence();
    const drainsInMs = sessions.drain.remainingMs(this);
    if (drainsInMs !== undefined && !sessions.drain.spares(session)) this.drain(drainsInMs);
  }

  #sendHelloResponse(
    id: number,
    session: Session,
    more: Pick<HelloResponse, "secret" | "resumed" | "locks" | "waiting" | "lost">,
  ): void {
    const { sessions, server, limits } = this.#options;
    const { isLocal } = this.#channel;
    const heartbeatMs = isLocal ? 0 : this.#options.heartbeatMs;
    const { graceMs, validForMs } = session;
    this.heartbeat = isLocal ? undefined : heartbeatOf(session, heartbeatMs);
    const frame = encodeMessage({
      id,
      ok: true,
      version: PROTOCOL_VERSION,
      session: session.id,
      guarantee: sessions.store.guarantee,
      server,
      limits: { ...limits, enclosingMax: ENCLOSING_MAX },
      heartbeat: heartbeatMs,
      now: this.#wallMs,
      grace: graceMs || undefined,
      pingDelay: this.#pingDelayOf(session),
      validFor: validForMs,
      storeUnavailable: sessions.store.available ? undefined : true,
      storeId: this.#options.storeId,
      tracing: this.#options.tracing && true,
      ...more,
    });
    this.#channel.send(frame, {
      dueMs: this.#now + RESPONSE_TIMEOUT_MS,
      onSent: () => this.#isHelloSent = true,
    });
  }

  #executeInTrace(session: Session, request: Exclude<CheckedRequest, Checked<"hello">>): void {
    const { tracing } = this.#options;
    if (!tracing || (request.op !== "acquire" && request.op !== "lease")) {
      return this.#execute(session, request);
    }
    tracing.withParent(request.traceparent, () => this.#execute(session, request));
  }

  /** Handles what concerns the connection, and passes the request on to the dispatcher. */
  #execute(session: Session, request: Exclude<CheckedRequest, Checked<"hello">>): void {
    assert(session.listener === this, "a session executes only the requests of its current connection");
    const { id } = request;
    this.#endsWithConnection = this.#channel.isLocal === true;
    if (this.#unreported.size > 0 && "lock" in request) this.#unreported.delete(request.lock);
    switch (request.op) {
      case "ping":
        return this.#pong(request, session);
      case "release": {
        // A release that was repeated after a failover would not record the client's own expiry.
        const mayBeEarly = this.#wantsEarlyRelease && !request.expired &&
          mayForgetRelease(this.#options.sessions.store.table, session.locks, request.lock);
        this.#earlyRelease = mayBeEarly ? id : undefined;
        return session.execute(request);
      }
      case "bye":
        this.#session = undefined;
        this.#isClosed = true;
        this.#leases?.close();
        session.end();
        this.#send({ id, ok: true });
        return this.#channel.close(CLOSE.normal);
      case "lease":
      case "startAttempt":
      case "getLease":
      case "renewLease":
      case "releaseLease":
        return (this.#leases ??= new NativeLeases(this.#options, this.#channel)).execute(session, request);
      case "cancel":
        if (!this.#leases?.cancel(request.request)) return session.execute(request);
        return this.#send({ id, ok: true, request: request.request, was: "waiting" });
      case "acquire":
      case "convert":
        if (this.#channel.isGated && request.wait !== undefined) {
          this.#waitEndsMs.set(id, this.#now + request.wait);
        }
        return session.execute(request);
      default:
        session.execute(request);
    }
  }

  #pong({ id, background }: Checked<"ping">, session: Session): void {
    const isBackground = background === true && this.#pingDelayOf(session) !== undefined;
    // A time that waits for the heartbeat would set the client's estimate of our clock back.
    const now = isBackground ? undefined : this.#wallMs;
    const frame = encodeMessage({ id, ok: true, now, validFor: session.validForMs });
    // Until the hello is confirmed, the journal may know the session only as detached.
    this.#channel.send(frame, { dueMs: Infinity, isPong: this.#isHelloSent, isBackground });
  }

  #pingDelayOf({ graceMs }: Session): number | undefined {
    return graceMs >= DELAYED_PING_GRACE_MS_MIN ? this.#options.pingDelayMs : undefined;
  }

  /** The current Unix time in milliseconds, as reported to clients. */
  get #wallMs(): number {
    return Math.round(this.#options.sessions.store.epochMs + this.#now);
  }

  #refuse(id: number | null, { code, message, lastResumeId }: Fault): void {
    this.#send({ id, ok: false, error: { code, message, lastResumeId } });
  }

  #send(message: ServerMessage): void {
    const id = this.#channel.isGated && "id" in message ? message.id : null;
    this.#channel.send(
      encodeMessage(message),
      id === null ? undefined : this.#replacement(id, RESPONSE_TIMEOUT_MS),
    );
  }
}

/**
 * Clients send pings of their own accord, but their timers can be throttled, as in a hidden browser tab. The
 * server therefore prompts them when half of their time has passed [P-17].
 */
function heartbeatOf({ graceMs, validForMs }: Session, heartbeatMs: number): Heartbeat | undefined {
  if (graceMs > 0) return { pingMs: graceMs / 2, timeoutMs: graceMs };
  if (heartbeatMs === 0) return undefined;
  const pingMs = Math.min(heartbeatMs, (validForMs || Infinity) / 2);
  return { pingMs, timeoutMs: MISSED_BEATS_MAX * heartbeatMs };
}

function eventFrame({ watch, seq, event }: WatchEvent): string {
  return `{"push":"event","watch":${watch},"seq":${seq},${lockEventJson(event).slice(1)}`;
}

export function messageOf(
  effect: Exclude<SessionEffect, WatchEvent>,
  guarantee: Guarantee,
): ServerMessage {
  switch (effect.type) {
    case "granted": {
      const { request: id, mode, fenced, expires } = effect;
      const { name, token, slot, value } = fenced[0];
      const all = fenced.length > 1 ? publicGrants(fenced) : undefined;
      return { id, ok: true, lock: id, name, mode, token, guarantee, slot, value, all, expires };
    }
    case "refused": {
      const { request: id, code, message, blockedBy, retryAfter, cycle } = effect;
      return { id, ok: false, error: { code, message, blockedBy, retryAfter, cycle } };
    }
    case "converted": {
      const { request: id, lock, mode, token, value } = effect;
      return { id, ok: true, lock, mode, token, value };
    }
    case "renewed": {
      const { request: id, lock, expires, expiresInMs: expiresIn } = effect;
      return { id, ok: true, lock, expires, expiresIn };
    }
    case "verified":
      return { id: effect.request, ok: true, lock: effect.lock, token: effect.token };
    case "broken":
      return { id: effect.request, ok: true, broken: effect.parties };
    case "expiring":
      return { push: "expiring", lock: effect.lock, expiresIn: effect.expiresInMs };
    case "yield": {
      const { lock, name, by } = effect;
      return { push: "yield", lock, name, by };
    }
    case "released":
    case "value-set":
      return { id: effect.request, ok: true, lock: effect.lock };
    case "cancelled":
      return { id: effect.request, ok: true, request: effect.target, was: effect.was };
    case "lost": {
      const { lock, name, token, reason, why } = effect;
      return { push: "lost", lock, name, token, reason, why };
    }
    case "described": {
      const { request: id, state, external, paths } = effect;
      return { id, ok: true, ...state, external, paths };
    }
    case "explained":
      return { id: effect.request, ok: true, names: effect.names.map(publicExplanation) };
    case "listed":
      return { id: effect.request, ok: true, names: effect.names, next: effect.next };
    case "result":
      return { id: effect.request, ok: true, ...effect.fields };
    case "watching":
      return { id: effect.request, ok: true };
    case "resync":
      return { push: "resync", watch: effect.watch, seq: effect.seq };
    default:
      return assertNever(effect, "effect");
  }
}

/** No release drops an operation or a field, so an unknown one probably comes from a newer client. */
function withVersionAdvice({ code, message, isUnknownField }: RequestFault): Fault {
  if (code !== "UNSUPPORTED" && !isUnknownField) return { code, message };
  const advice =
    `This server is distrilock ${SOFTWARE_VERSION}. Upgrade it if the client is newer, and otherwise the client.`;
  return { code, message: `${message} ${advice}` };
}

export function silenceTimeout(expected: "hello" | "heartbeat", afterMs: number): Fault {
  return { code: "TIMEOUT", message: `Connection timed out: no ${expected} within ${afterMs} ms.` };
}
