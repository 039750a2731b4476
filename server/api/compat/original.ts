/**
 * The protocol of the original Go distrilock (`docs/internals/compatibility.md` section 2): four commands,
 * encoded as JSON or as gob, which `gob.ts` translates. Acquires never wait, and locks are released when
 * the connection closes. A client that loses a lock is disconnected, because it cannot be notified.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { NameState, Party } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import { parseObject } from "../../../client/protocol/codec.ts";
import type { Access } from "../../auth/access.ts";
import { faultOf } from "../../runtime/refusal.ts";
import type { Forwarding, Session, SessionListener } from "../../session/session.ts";
import type { Sessions } from "../../session/sessions.ts";
import type { Effect } from "../../lock/commands.ts";
import {
  type Channel,
  CLOSE,
  type CloseCode,
  type Delivery,
  openSession,
  originalDelivery,
  type ProtocolHandler,
  sendAndClose,
} from "../protocol_handler.ts";

export const COMMAND = { peek: 1, acquire: 2, release: 3, verify: 4 } as const;

export const RESULT = { failed: 1, success: 2, badRequest: 3, internalError: 4 } as const;

/** Reason strings. Do not reword them: existing clients compare them. */
export const REASON = {
  none: "",
  noOp: "no-op",
  otherSession: "resource acquired through a different session",
  otherProcess: "resource acquired by different process",
  notFound: "lock not found",
  badName: "invalid lock name",
  badCommand: "unknown command",
  badVersion: "unsupported version",
  badMessage: "not a JSON object",
} as const;

/** The fields that could be parsed from a request. The response echoes them. */
export interface OriginalRequest {
  readonly VersionMajor: number;
  readonly VersionMinor: number;
  readonly Command: number;
  readonly LockName: string;
}

/** The fields that a response adds to the echoed request. */
export interface OriginalOutcome {
  readonly Result: typeof RESULT[keyof typeof RESULT];
  readonly Reason: string;
  /** Whether the command found or left the lock held. */
  readonly IsLocked: boolean;
}

/** The placeholder that is echoed for an unparsable request. */
export const NO_REQUEST: OriginalRequest = { VersionMajor: 0, VersionMinor: 1, Command: 0, LockName: "" };

const [MAJOR, MINOR] = [0, 1];
const LOCK_NAME = /^[A-Za-z0-9.\-_]+$/;
/** The longest name for which `<name>.lck` is a valid file name. */
const LOCK_NAME_LENGTH_MAX = 251;

/**
 * Parses a JSON request. `fault` is set if the request is invalid.
 *
 * ```ts
 * import { deepEqual, equal } from "node:assert/strict";
 *
 * const frame = '{"VersionMajor":0,"VersionMinor":1,"Command":2,"LockName":"nightly"}';
 * const { request, fault } = parseOriginalRequest(frame);
 * deepEqual(request, { VersionMajor: 0, VersionMinor: 1, Command: COMMAND.acquire, LockName: "nightly" });
 * equal(fault, undefined);
 * equal(parseOriginalRequest('{"VersionMinor":1,"Command":2,"LockName":"a/b"}').fault, REASON.badName);
 * ```
 */
export function parseOriginalRequest(
  text: string,
): { readonly request: OriginalRequest; readonly fault: string | undefined } {
  const fields = parseObject(text);
  if (!fields) return { request: NO_REQUEST, fault: REASON.badMessage };
  const { VersionMajor, VersionMinor, Command, LockName } = fields;
  const request = {
    VersionMajor: numberOr0(VersionMajor),
    VersionMinor: numberOr0(VersionMinor),
    Command: numberOr0(Command),
    LockName: typeof LockName === "string" ? LockName : "",
  };
  return { request, fault: validate(request) };
}

function validate({ VersionMajor, VersionMinor, Command, LockName }: OriginalRequest): string | undefined {
  if (VersionMajor !== MAJOR || VersionMinor !== MINOR) return REASON.badVersion;
  if (!Object.values<number>(COMMAND).includes(Command)) return REASON.badCommand;
  if (!LOCK_NAME.test(LockName) || LockName.length > LOCK_NAME_LENGTH_MAX) return REASON.badName;
  return undefined;
}

/**
 * Returns 0, Go's zero value, for a missing or invalid integer. Clamps to the safe integer range so that the
 * response can echo the value.
 */
function numberOr0(value: unknown): number {
  if (typeof value !== "number" || Math.trunc(value) !== value) return 0;
  return Math.sign(value) * Math.min(Math.abs(value), Number.MAX_SAFE_INTEGER);
}

export interface OriginalOptions {
  readonly sessions: Sessions;
  /**
   * The permissions from the WebSocket upgrade request, since the protocol itself has no authentication.
   * Undefined on TCP, where every client is anonymous.
   */
  readonly access: Access | undefined;
}

/** How these clients appear in lists of holders and waiters. */
export const ORIGINAL_CLIENT = { name: "original distrilock client" };

/** The possible outcomes of the four commands. */
export const OUTCOME = {
  done: outcome(RESULT.success, REASON.none, true),
  free: outcome(RESULT.success, REASON.none, false),
  noOp: outcome(RESULT.success, REASON.noOp, true),
  otherSession: outcome(RESULT.failed, REASON.otherSession, true),
  otherProcess: outcome(RESULT.failed, REASON.otherProcess, true),
  notFound: outcome(RESULT.failed, REASON.notFound, false),
} as const;

export class OriginalHandler implements ProtocolHandler, SessionListener {
  readonly #sessions: Sessions;
  #access: Access | undefined;
  readonly #channel: Channel;
  #session: Session | undefined;
  #commands: OriginalCommands | undefined;

  constructor({ sessions, access }: OriginalOptions, channel: Channel) {
    this.#sessions = sessions;
    this.#access = access;
    this.#channel = channel;
  }

  /** After the handshake there is no idle timeout. */
  get isHandshakeDone(): boolean {
    return this.#access !== undefined;
  }

  get backlog(): Promise<void> | undefined {
    return this.#commands?.backlog;
  }

  /**
   * Opens an authenticated client's session immediately, so that connection limits and key revocation apply
   * even if the client never sends a request.
   */
  onOpen(): void {
    if (this.#access) this.#open(NO_REQUEST);
  }

  receive(frame: string): void {
    const { request, fault } = parseOriginalRequest(frame);
    const commands = this.#commands ?? this.#open(request);
    if (!commands) return;
    if (fault === undefined) commands.execute(request);
    else this.#respond(request, badRequest(fault));
  }

  /** Opens the session. On failure, rejects `request` and closes the connection. */
  #open(request: OriginalRequest): OriginalCommands | undefined {
    const [sessions, channel] = [this.#sessions, this.#channel];
    try {
      const access = this.#access ??= sessions.authenticator.authenticate(undefined, channel.peer);
      this.#session = openSession(sessions, { listener: this, channel, client: ORIGINAL_CLIENT, access });
    } catch (error) {
      const fault = faultOf(error);
      sendAndClose(channel, JSON.stringify({ ...request, ...internalError(fault) }), fault);
      return undefined;
    }
    return this.#commands = new OriginalCommands(sessions, this.#session, {
      respond: (request, result, hasLocks) =>
        this.#respond(request, result, originalDelivery({ sessions, hasLocks })),
      onLost: (fault) => fault ? this.fail(fault, CLOSE.policy) : channel.close(CLOSE.policy),
    });
  }

  fail(fault: Fault, close: CloseCode): void {
    const response = failureResponse(fault, close);
    if (response !== undefined) this.#channel.send(response);
    this.#channel.close(close);
  }

  onTimeout(afterMs: number): void {
    this.fail(noRequestTimeout(afterMs), CLOSE.policy);
  }

  get forwarding(): Forwarding | undefined {
    return this.#channel.forwarding;
  }

  onClose(): void {
    this.#session?.detach(this);
    this.#session = undefined;
    this.#commands?.close();
  }

  onEffect(effect: Effect): void {
    this.#commands?.onEffect(effect);
  }

  disconnect(reason?: string): void {
    this.#channel.close(reason === undefined ? CLOSE.goingAway : CLOSE.policy);
  }

  #respond(request: OriginalRequest, result: OriginalOutcome, delivery?: Delivery): void {
    this.#channel.send(JSON.stringify({ ...request, ...result }), delivery);
  }
}

/** Options of {@link OriginalCommands}. */
export interface OriginalCommandsOptions {
  /** For a resumed session: the lock id of each held name, and the highest request id so far. */
  readonly held?: Map<string, number>;
  readonly lastId?: number;
  /** `hasLocks` says whether the client already relies on a lock. */
  respond(request: OriginalRequest, result: OriginalOutcome, hasLocks: boolean): void;
  /** Disconnects the client. There is no fault if the response to a verify has just reported the loss. */
  onLost(fault: Fault | undefined): void;
}

/** Executes valid requests in a session, for a client of this daemon or for a standby's proxy. */
export class OriginalCommands {
  readonly #sessions: Sessions;
  readonly #session: Session;
  readonly #options: OriginalCommandsOptions;
  /** Requests awaiting a response, by id. */
  readonly #pending = new Map<number, OriginalRequest>();
  /** The request id of the acquire for each held name. */
  readonly #held: Map<string, number>;
  /** Resolves when the pending request completes. Created only when the transport needs to wait. */
  #completion: PromiseWithResolvers<void> | undefined;
  #lastId: number;

  constructor(sessions: Sessions, session: Session, options: OriginalCommandsOptions) {
    this.#sessions = sessions;
    this.#session = session;
    this.#options = options;
    this.#held = options.held ?? new Map();
    this.#lastId = options.lastId ?? 0;
  }

  /** Requests run one at a time, because a release depends on the result of the preceding acquire. */
  get backlog(): Promise<void> | undefined {
    return this.#pending.size === 0
      ? undefined
      : (this.#completion ??= Promise.withResolvers<void>()).promise;
  }

  /** Drops the pending request. */
  close(): void {
    this.#pending.clear();
    this.#completion?.resolve();
  }

  onEffect(effect: Effect): void {
    switch (effect.type) {
      case "granted":
        this.#held.set(effect.fenced[0].name, effect.request);
        return this.#complete(effect.request, OUTCOME.done);
      case "released":
        return this.#complete(effect.request, OUTCOME.free);
      case "verified":
        return this.#complete(effect.request, OUTCOME.done);
      case "refused":
        return this.#complete(effect.request, refusalOutcome(effect, this.#isNearby));
      case "described": {
        const { request, state, external } = effect;
        const isPeek = this.#pending.get(request)?.Command === COMMAND.peek;
        return this.#complete(
          request,
          isPeek ? peekOutcome(state, external) : notHeldOutcome(state, this.#isNearby),
        );
      }
      case "lost":
        return this.#onLost(effect);
      default:
        // This protocol has no representation for the remaining effects.
    }
  }

  #onLost({ name, lock, why, reason }: Effect & { readonly type: "lost" }): void {
    if (this.#held.get(name) !== lock) return;
    for (const [id, { Command, LockName }] of this.#pending) {
      if (Command !== COMMAND.verify || LockName !== name) continue;
      this.#complete(id, OUTCOME.notFound);
      return this.#options.onLost(undefined);
    }
    this.#options.onLost(lockLost(name, why ?? reason));
  }

  /** Whether a holder counts as a session of the client's own daemon, rather than as a different process. */
  readonly #isNearby = ({ session }: Party): boolean =>
    !this.#sessions.isAtOtherDaemon(session, this.#session);

  execute(request: OriginalRequest): void {
    const session = this.#session;
    const { Command, LockName: name } = request;
    const held = this.#held.get(name);
    if (Command === COMMAND.acquire) {
      if (held !== undefined) return this.#options.respond(request, OUTCOME.noOp, true);
      return session.execute({
        id: this.#register(request),
        op: "acquire",
        names: [name],
        mode: "EX",
        wait: 0,
      });
    }
    // If this connection does not hold the lock, the response depends only on who does.
    if (held === undefined || Command === COMMAND.peek) {
      return session.execute({ id: this.#register(request), op: "who", name });
    }
    if (Command === COMMAND.verify) {
      return session.execute({ id: this.#register(request), op: "verify", lock: held });
    }
    this.#held.delete(name);
    session.execute({ id: this.#register(request), op: "release", lock: held });
  }

  #register(request: OriginalRequest): number {
    this.#pending.set(++this.#lastId, request);
    return this.#lastId;
  }

  #complete(id: number, result: OriginalOutcome): void {
    const request = this.#pending.get(id);
    if (!request) return;
    this.#pending.delete(id);
    this.#completion?.resolve();
    this.#completion = undefined;
    // The client does not know about a new grant yet.
    const isGrant = request.Command === COMMAND.acquire && result === OUTCOME.done;
    this.#options.respond(request, result, this.#held.size > Number(isGrant));
  }
}

function outcome(Result: OriginalOutcome["Result"], Reason: string, IsLocked: boolean): OriginalOutcome {
  return { Result, Reason, IsLocked };
}

/** Reports an error that the original protocol has no result for as an internal error. */
export function internalError({ code, message }: Fault): OriginalOutcome {
  return outcome(RESULT.internalError, `${code}: ${message}`, false);
}

export function badRequest(reason: string): OriginalOutcome {
  return outcome(RESULT.badRequest, reason, false);
}

/** Returns the last response of a connection that is closed with the code `close`, if there is one. */
export function failureResponse(fault: Fault, close: CloseCode): string | undefined {
  // A client that sends binary frames would not understand text.
  if (close === CLOSE.unsupportedData) return undefined;
  const result = close === CLOSE.policy ? internalError(fault) : badRequest(fault.message);
  return JSON.stringify({ ...NO_REQUEST, ...result });
}

export function noRequestTimeout(afterMs: number): Fault {
  return { code: "TIMEOUT", message: `Connection timed out: no request within ${afterMs} ms.` };
}

export function lockLost(name: string, why: string): Fault {
  return { code: "NOT_HELD", message: `Lock "${name}" was lost: ${why}.` };
}

function refusalOutcome(
  refused: Effect & { readonly type: "refused" },
  isNearby: (holder: Party) => boolean,
): OriginalOutcome {
  switch (refused.code) {
    case "BUSY":
      // `blockedBy` also lists waiters, which have no token.
      return refused.blockedBy?.some((party) => party.token !== undefined && isNearby(party))
        ? OUTCOME.otherSession
        : OUTCOME.otherProcess;
    // The name is in use as a semaphore, which this protocol does not support.
    case "BAD_REQUEST":
      return OUTCOME.otherSession;
    case "NOT_HELD":
      return OUTCOME.notFound;
    default:
      return internalError(refused);
  }
}

function peekOutcome(state: NameState, external: Mode | null): OriginalOutcome {
  return external !== null || isHeld(state) ? OUTCOME.done : OUTCOME.free;
}

/** Returns the outcome of releasing or verifying a lock that this connection does not hold. */
function notHeldOutcome(state: NameState, isNearby: (holder: Party) => boolean): OriginalOutcome {
  return isHeld({ ...state, held: state.held.filter(isNearby) }) ? OUTCOME.otherSession : OUTCOME.notFound;
}

function isHeld({ held }: NameState): boolean {
  return held.some(({ mode }) => mode !== "NL");
}
