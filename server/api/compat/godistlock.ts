/**
 * GoDistLock's line-based text protocol (`docs/internals/compatibility.md` section 1).
 *
 * ```text
 *   NEW ──any command but AUTH──▶ OPEN ──▶ ENDED      [onClose]; from NEW too
 * ```
 *
 * - NEW: no session yet; only AUTH has been accepted. An invalid line closes the connection in any state.
 * - OPEN: commands go to the session with increasing request ids, and its effects are sent as lines.
 * - ENDED: the session and the connection are closed.
 *
 * Invariant: a connection never both holds and waits for the same name.
 *
 * @module
 */
import type { ErrorCode, Fault } from "../../../client/protocol/codes.ts";
import {
  ACCESS_KEY_BYTES_MAX,
  LIFE_MS_MAX,
  LIFE_MS_MIN,
  LOCK_NAME_BYTES_MAX,
  WORD_BYTES_MAX,
} from "../../../client/protocol/limits.ts";
import { lockNameFault } from "../../../client/protocol/names.ts";
import { formatValue } from "../../../client/protocol/codec.ts";
import { isAccessKeyText } from "../../../client/protocol/text.ts";
import { SOFTWARE_VERSION } from "../../../client/protocol/version.ts";
import { denialOf } from "../../auth/permissions.ts";
import { assert } from "../../runtime/assert.ts";
import { ChurnMap } from "../../runtime/churn_map.ts";
import { faultOf } from "../../runtime/refusal.ts";
import type { Command, Forwarding, Session, SessionListener } from "../../session/session.ts";
import type { Sessions } from "../../session/sessions.ts";
import type { Effect } from "../../lock/commands.ts";
import {
  type Channel,
  CLOSE,
  type CloseCode,
  openSession,
  originalDelivery,
  type ProtocolHandler,
  sendAndClose,
} from "../protocol_handler.ts";

const TEXT_VERSION = 1;
/** How these clients appear in lists of holders and waiters. */
const CLIENT = { name: "a text client" };
/** Deadlock detection treats all requests on a connection as one owner. */
const OWNER = "connection";
/** The fence that IS reports for an external holder without a fencing token. Real tokens are never 0. */
const UNKNOWN_FENCE = 0;

/**
 * Error codes that are sent as `NO` instead of `ERR`. `BAD_REQUEST` means here that the name is in use as a
 * semaphore, which this protocol does not support.
 */
const NO: ReadonlySet<ErrorCode> = new Set<ErrorCode>(["BUSY", "CANCELLED", "NOT_HELD", "BAD_REQUEST"]);

export interface TextOptions {
  readonly sessions: Sessions;
  /** Idle timeout for a connection with no locks and no pending requests. */
  readonly textSilenceMs: number;
}

type Described = Effect & { readonly type: "described" };

interface Held {
  /** The request id of the acquire. */
  readonly lock: number;
  readonly fence: number;
}

/** For a renewal, `fence` is the fence to echo. */
type PendingCommand = Pick<TextCommand, "verb" | "nonce" | "lock" | "fence" | "timeoutMs">;

/**
 * See the diagram above. `accessKey` is set by AUTH, and checked again when the session opens, in case the
 * key was revoked in between.
 */
type State =
  | { readonly name: "new"; readonly accessKey?: string }
  | { readonly name: "open"; readonly session: Session }
  | { readonly name: "ended" };

export class TextHandler implements ProtocolHandler, SessionListener {
  readonly idleTimeoutMs: number;
  readonly #sessions: Sessions;
  readonly #channel: Channel;
  /** The command with the id `#lastId`, while the session is executing it and has not responded. */
  #executing: PendingCommand | undefined;
  /** The other commands that await a response, by request id. */
  readonly #pending = new Map<number, PendingCommand>();
  readonly #held = new ChurnMap<string, Held>();
  /** The request id of each pending acquire, by name. */
  readonly #waits = new Map<string, number>();
  /** The request id of each pending TRY or IS, by name. */
  readonly #pendingChecks = new Map<string, number>();
  /**
   * Pending ON and TRY commands for names that the connection already holds. They run as renewals, and fall
   * back to a new acquire if the lock has just expired.
   */
  readonly #reacquires = new Map<string, { readonly request: number; readonly command: TextCommand }>();
  /** A command that must wait for an earlier command on the same lock. Reading is paused meanwhile. */
  #blocked:
    | (PromiseWithResolvers<void> & { readonly request: number; readonly command: TextCommand })
    | undefined;
  #state: State = { name: "new" };
  #lastId = 0;
  /** Whether a lock was lost since the idle timeout last fired. The protocol has no message for a loss. */
  #hasLost = false;

  constructor({ sessions, textSilenceMs }: TextOptions, channel: Channel) {
    this.#sessions = sessions;
    this.idleTimeoutMs = textSilenceMs;
    this.#channel = channel;
  }

  get isHandshakeDone(): boolean {
    return this.#state.name === "open";
  }

  get #session(): Session | undefined {
    return this.#state.name === "open" ? this.#state.session : undefined;
  }

  get backlog(): Promise<void> | undefined {
    return this.#blocked?.promise ?? this.#session?.backlog;
  }

  receive(line: string): void {
    const state = this.#state;
    assert(state.name !== "ended", "a closed connection delivers no lines");
    const command = parseTextLine(line);
    if ("fault" in command) {
      return this.#closeWithError(
        command.nonce,
        { code: "BAD_REQUEST", message: command.message },
        CLOSE.protocol,
      );
    }
    if (state.name === "open") return this.#execute(state.session, command);
    if (command.verb === "AUTH") return this.#authenticate(command);
    const session = this.#open(command.nonce, state.accessKey);
    if (session) this.#execute(session, command);
  }

  /** Opens the session. On failure, sends the error and closes the connection. */
  #open(nonce: string, accessKey: string | undefined): Session | undefined {
    const [sessions, channel] = [this.#sessions, this.#channel];
    try {
      const access = sessions.authenticator.authenticate(accessKey, channel.peer);
      const session = openSession(sessions, { listener: this, channel, client: CLIENT, access });
      this.#state = { name: "open", session };
      return session;
    } catch (error) {
      const fault = faultOf(error);
      sendAndClose(channel, errorLine(nonce, fault), fault);
      return undefined;
    }
  }

  fail(fault: Fault, close: CloseCode): void {
    this.#closeWithError(NO_NONCE, fault, close);
  }

  onTimeout(afterMs: number): void {
    // A client is not idle while it holds or waits for a lock, and gets a full timeout afterwards.
    const hasLost = this.#hasLost;
    this.#hasLost = false;
    if (this.#pending.size > 0 || this.#held.size > 0 || hasLost) return;
    const message = `Connection timed out: no command within ${afterMs} ms.`;
    this.#closeWithError(NO_NONCE, { code: "TIMEOUT", message }, CLOSE.policy);
  }

  get forwarding(): Forwarding | undefined {
    return this.#channel.forwarding;
  }

  onClose(): void {
    this.#session?.detach(this);
    this.#state = { name: "ended" };
    this.#blocked?.resolve();
  }

  onEffect(effect: Effect): void {
    if (effect.type === "lost") return this.#onLost(effect);
    if (!("request" in effect)) return;
    const { request } = effect;
    const executing = request === this.#lastId ? this.#executing : undefined;
    const pending = executing ?? this.#pending.get(request);
    const line = pending && lineFor(effect, pending);
    if (!pending || line === undefined) return;
    if (effect.type === "granted") {
      this.#held.set(pending.lock, { lock: request, fence: effect.fenced[0].token });
    } else if (effect.type === "cancelled" && this.#held.get(pending.lock)?.lock === effect.target) {
      // The lock was granted before the cancel arrived.
      this.#held.delete(pending.lock);
    }
    if (!executing) return this.#completePending(effect, pending, line);
    this.#executing = undefined;
    this.#respond(effect, pending, line);
  }

  #respond({ type }: Effect, { verb, timeoutMs }: PendingCommand, line: string): void {
    // The client does not know about a new grant yet. With ON it is prepared to wait.
    const hasLocks = this.#held.size > Number(type === "granted") || verb === "ON";
    const ttlMs = type === "granted" || type === "renewed" ? timeoutMs : undefined;
    this.#channel.send(line, originalDelivery({ sessions: this.#sessions, hasLocks, ttlMs }));
  }

  #completePending(
    effect: Effect & { readonly request: number },
    pending: PendingCommand,
    line: string,
  ): void {
    const { request } = effect;
    if (this.#waits.get(pending.lock) === request) this.#waits.delete(pending.lock);
    if (this.#pendingChecks.get(pending.lock) === request) this.#pendingChecks.delete(pending.lock);
    const isReacquire = this.#reacquires.get(pending.lock)?.request === request;
    const needsNewAcquire = isReacquire && effect.type === "refused" && effect.code === "NOT_HELD";
    if (!needsNewAcquire) {
      if (isReacquire) this.#reacquires.delete(pending.lock);
      this.#pending.delete(request);
      this.#respond(effect, pending, line);
    }
    // Defer to a later batch, because the store is not reentrant.
    if (needsNewAcquire || this.#blocked?.request === request) {
      void this.#channel.defer(() => this.#runDeferred(request, pending));
    }
  }

  /** Runs the commands that were waiting for `request` to complete. */
  #runDeferred(request: number, { lock }: PendingCommand): void {
    const reacquire = this.#reacquires.get(lock);
    if (reacquire?.request === request) {
      this.#reacquires.delete(lock);
      this.#pending.delete(request);
      this.#held.delete(lock);
      if (this.#session) this.#acquire(this.#session, reacquire.command);
    }
    const blocked = this.#blocked;
    if (blocked?.request !== request) return;
    this.#blocked = undefined;
    if (this.#session) this.#execute(this.#session, blocked.command);
    blocked.resolve();
  }

  disconnect(): void {
    this.#channel.close(CLOSE.goingAway);
  }

  #authenticate({ nonce, accessKey }: TextCommand): void {
    if (this.#state.name !== "new") {
      const message = "AUTH must be the first command on a connection.";
      return this.#closeWithError(nonce, { code: "BAD_REQUEST", message }, CLOSE.protocol);
    }
    try {
      const { subject } = this.#sessions.authenticator.authenticate(accessKey, this.#channel.peer);
      this.#state = { name: "new", accessKey };
      this.#channel.send(`OK ${nonce} ${subject}`);
    } catch (error) {
      const fault = faultOf(error);
      sendAndClose(this.#channel, errorLine(nonce, fault), fault);
    }
  }

  #execute(session: Session, command: TextCommand): void {
    const { verb, nonce, lock, fence } = command;
    const held = this.#held.get(lock);
    const request = this.#pending.size === 0
      ? undefined
      : this.#reacquires.get(lock)?.request ?? this.#pendingChecks.get(lock);
    if (request !== undefined) {
      assert(!this.#blocked, "the backlog holds back the lines after a blocked command");
      this.#blocked = { ...Promise.withResolvers<void>(), request, command };
      return;
    }
    switch (verb) {
      case "AUTH":
        return this.#authenticate(command);
      case "HELLO":
        return this.#channel.send(`HELLO ${nonce} ${session.id} ${TEXT_VERSION}`);
      case "ON":
      case "TRY":
        return held ? this.#renew(session, command, held) : this.#acquire(session, command);
      case "OFF":
        return this.#release(session, command, held);
      case "REFRESH":
        return held?.fence === fence
          ? this.#renew(session, command, held)
          : this.#channel.send(`NO ${nonce}`);
      case "IS":
        return this.#submit(session, command, { id: ++this.#lastId, op: "who", name: lock });
      case "STATS":
        return this.#sendStats(session, nonce);
    }
  }

  #onLost({ name, lock }: Effect & { readonly type: "lost" }): void {
    if (this.#held.get(name)?.lock === lock) this.#held.delete(name);
    this.#hasLost = true;
  }

  #acquire(session: Session, command: TextCommand): void {
    const { verb, nonce, lock, timeoutMs: ttl } = command;
    assert(!this.#held.has(lock), "a connection does not wait for a name that it holds");
    if (this.#waits.has(lock)) {
      const message = `This connection is already waiting for lock "${lock}".`;
      return this.#channel.send(
        verb === "TRY" ? `NO ${nonce}` : errorLine(nonce, { code: "DEADLOCK", message }),
      );
    }
    const id = ++this.#lastId;
    const wait = verb === "TRY" ? 0 : undefined;
    this.#submit(session, command, { id, op: "acquire", names: [lock], mode: "EX", wait, ttl, owner: OWNER });
  }

  #renew(session: Session, command: TextCommand, { lock, fence }: Held): void {
    const id = ++this.#lastId;
    this.#register(id, { ...command, fence });
    if (command.verb !== "REFRESH") this.#reacquires.set(command.lock, { request: id, command });
    session.execute({ id, op: "renew", lock, ttl: command.timeoutMs });
  }

  #release(session: Session, command: TextCommand, held: Held | undefined): void {
    const { nonce, lock } = command;
    const wait = this.#waits.get(lock);
    // Forget the lock now, so that the next ON or TRY is a new acquire even while the release is pending.
    this.#held.delete(lock);
    if (wait !== undefined) this.#waits.delete(lock);
    if (held) this.#submit(session, command, { id: ++this.#lastId, op: "release", lock: held.lock });
    else if (wait !== undefined) {
      this.#submit(session, command, { id: ++this.#lastId, op: "cancel", request: wait });
    } else this.#channel.send(`NO ${nonce}`);
  }

  #sendStats({ access }: Session, nonce: string): void {
    const { size, store, drain } = this.#sessions;
    const stats = {
      version: SOFTWARE_VERSION,
      guarantee: store.guarantee,
      draining: Number(drain.hasBegun),
      // Statistics about other clients require the monitor permission.
      ...(denialOf(access, { op: "status" }) ? {} : { sessions: size, locks: store.table.lockCount }),
      "own-locks": this.#held.size,
      "own-waits": this.#waits.size,
    };
    for (const [name, value] of Object.entries(stats)) this.#channel.send(`STATS ${nonce} ${name} ${value}`);
    this.#channel.send(`STATSEND ${nonce}`);
  }

  /** Executes a request. Most get their response immediately, and so never become pending. */
  #submit(session: Session, command: TextCommand, request: Command): void {
    this.#executing = command;
    session.execute(request);
    if (this.#executing === undefined) return;
    this.#executing = undefined;
    this.#register(request.id, command);
    if (request.op === "acquire") this.#waits.set(command.lock, request.id);
  }

  #register(id: number, command: PendingCommand): void {
    this.#pending.set(id, command);
    if (command.verb === "TRY" || command.verb === "IS") this.#pendingChecks.set(command.lock, id);
  }

  #closeWithError(nonce: string, error: Fault, close: CloseCode): void {
    this.#channel.send(errorLine(nonce, error));
    this.#channel.close(close);
  }
}

/** Formats the response line for an effect, or returns undefined if the effect is not a response. */
function lineFor(effect: Effect, { nonce, fence }: PendingCommand): string | undefined {
  switch (effect.type) {
    case "granted":
      return `GIVE ${nonce} ${effect.fenced[0].token}`;
    case "renewed":
      return `GIVE ${nonce} ${fence}`;
    case "released":
    case "cancelled":
      return `NO ${nonce}`;
    case "refused":
      return NO.has(effect.code) ? `NO ${nonce}` : errorLine(nonce, effect);
    case "described": {
      const newest = newestFence(effect);
      return newest === undefined ? `NO ${nonce}` : `LOCK ${nonce} ${newest}`;
    }
    default:
      return undefined;
  }
}

/** Returns the highest fence among a name's holders, or undefined if the name is free. */
function newestFence({ state, external }: Described): number | undefined {
  const held = state.held.filter(({ mode }) => mode !== "NL");
  const fences = held.map(({ token = UNKNOWN_FENCE }) => token);
  if (external !== null) fences.push(UNKNOWN_FENCE);
  return fences.length > 0 ? Math.max(...fences) : undefined;
}

export function errorLine(nonce: string, { code, message }: Fault): string {
  return `ERR ${nonce} ${code} ${message}`;
}

/** The placeholder nonce for responses to lines without a valid one. */
export const NO_NONCE = "-";

/** The fields of each command. Every command also ends with a nonce, which the response echoes. */
const FIELDS_OF = {
  AUTH: ["access-key"],
  HELLO: ["version"],
  ON: ["lock", "timeout"],
  TRY: ["lock", "timeout"],
  OFF: ["lock"],
  REFRESH: ["lock", "fence", "timeout"],
  IS: ["lock"],
  STATS: [],
} as const satisfies Readonly<Record<string, readonly Field[]>>;

/** The first word of a command. */
export type Verb = keyof typeof FIELDS_OF;

type Field = "access-key" | "version" | "lock" | "timeout" | "fence";

/** A parsed command. Fields that do not apply to the verb are "" or 0. */
export interface TextCommand {
  readonly verb: Verb;
  readonly nonce: string;
  readonly accessKey: string;
  /** Escaped into a valid lock name. */
  readonly lock: string;
  readonly timeoutMs: number;
  readonly fence: number;
}

/** A parse error. */
export interface TextFault {
  readonly fault: true;
  readonly nonce: string;
  readonly message: string;
}

/** The two commands that dominate on a busy server, if they are valid and ASCII. */
const [NAME, NONCE] = [`([!-~]{1,${LOCK_NAME_BYTES_MAX}})`, `([!-~]{1,${WORD_BYTES_MAX}})`];
const ACQUIRE_OR_RELEASE = new RegExp(`^(?:(?:ON|TRY) ${NAME} (\\d+)|OFF ${NAME}) ${NONCE}$`);

const SYNOPSES = Object.keys(FIELDS_OF).map((verb) => synopsisOf(verb as Verb));

/**
 * Parses one line, given without its line terminator.
 *
 * ```ts
 * import { deepEqual, match, ok } from "node:assert/strict";
 *
 * const command = parseTextLine("TRY invoice/42 30000 n1");
 * ok("verb" in command);
 * deepEqual([command.verb, command.lock, command.timeoutMs], ["TRY", "invoice/42", 30_000]);
 * const fault = parseTextLine("help");
 * ok("fault" in fault);
 * match(fault.message, /TRY lock timeout nonce/);
 * ```
 */
export function parseTextLine(line: string): TextCommand | TextFault {
  const match = ACQUIRE_OR_RELEASE.exec(line);
  if (!match) return parseFields(line);
  const timeout = match[2];
  return {
    verb: timeout === undefined ? "OFF" : line[0] === "T" ? "TRY" : "ON",
    nonce: detach(match[4]!),
    accessKey: "",
    lock: detach(match[1] ?? match[3]!),
    timeoutMs: timeout === undefined ? 0 : clampTimeout(timeout),
    fence: UNKNOWN_FENCE,
  };
}

/** Copies a substring. From 13 characters on, V8 would retain the whole input for the lifetime of a lock. */
function detach(text: string): string {
  return text.length < 13 ? text : ` ${text}`.slice(1);
}

function clampTimeout(digits: string): number {
  return Math.min(Math.max(Number(digits), LIFE_MS_MIN), LIFE_MS_MAX);
}

/** Parses any command, and explains what is wrong with an invalid one. */
function parseFields(line: string): TextCommand | TextFault {
  const [verb = "", ...values] = line.split(" ").map(detach);
  if (!isVerb(verb)) return { fault: true, nonce: NO_NONCE, message: helpFor(line) };
  const fields = FIELDS_OF[verb];
  const nonce = values[fields.length];
  if (values.length !== fields.length + 1 || nonce === undefined) {
    const count = values.length === 1 ? "1 field" : `${values.length} fields`;
    return {
      fault: true,
      nonce: NO_NONCE,
      message: `Invalid ${verb} command: got ${count}, expected ${synopsisOf(verb)}.`,
    };
  }
  const nonceFault = validateField("nonce", nonce);
  if (nonceFault !== undefined) return invalidField("nonce", nonce, NO_NONCE, nonceFault);
  let [accessKey, lock, timeoutMs, fence] = ["", "", 0, UNKNOWN_FENCE];
  for (const [index, field] of fields.entries()) {
    const value = values[index] as string;
    const fault = validateField(field, value);
    if (fault !== undefined) return invalidField(field, value, nonce, fault);
    if (field === "access-key") accessKey = value;
    else if (field === "lock") lock = value;
    else if (field === "timeout") timeoutMs = clampTimeout(value);
    else if (field === "fence" && Number.isSafeInteger(Number(value))) fence = Number(value);
  }
  return { verb, nonce, accessKey, lock, timeoutMs, fence };
}

/** Validates a field. Returns the problem as a sentence fragment, or undefined if the value is valid. */
function validateField(field: Field | "nonce", value: string): string | undefined {
  switch (field) {
    case "nonce":
    case "version":
      if (value.length <= WORD_BYTES_MAX && /^[!-~]+$/.test(value)) return undefined;
      return `expected 1 to ${WORD_BYTES_MAX} printable ASCII characters`;
    case "access-key":
      if (isAccessKeyText(value)) return undefined;
      return `expected 1 to ${ACCESS_KEY_BYTES_MAX} printable ASCII characters`;
    case "lock":
      return lockNameFault(value);
    case "timeout":
      // There is no upper bound, because the caller clamps the value to the maximum TTL.
      return /^\d+$/.test(value) ? undefined : "expected a number of milliseconds";
    case "fence":
      // Accept impossible fences such as -1: a parse error would close the connection and drop all its locks.
      return /^-?\d+$/.test(value) ? undefined : "expected a fencing token";
  }
}

function invalidField(field: Field | "nonce", value: string, nonce: string, fault: string): TextFault {
  // Never echo an access key.
  const what = field === "access-key" ? field : `${field} ${quoted(value)}`;
  return { fault: true, nonce, message: `Invalid ${what}: ${fault}.` };
}

/** Returns one line of usage help for someone who is typing commands by hand. */
function helpFor(line: string): string {
  const example = "Example: TRY invoice/42 30000 n1";
  // Echo only the first word, because an access key may follow a misspelled AUTH.
  const [word = ""] = line.split(" ");
  const commands = SYNOPSES.join(" | ");
  const hint = "The timeout is in ms and the nonce is any word.";
  return `Invalid command ${quoted(word)}: expected one of ${commands}. ${hint} ${example}`;
}

/** Quotes untrusted input, escaping line breaks and terminal control characters. */
function quoted(text: string): string {
  return formatValue(text).replace(
    /[^ -~…]/g,
    (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}

function synopsisOf(verb: Verb): string {
  return [verb, ...FIELDS_OF[verb], "nonce"].join(" ");
}

function isVerb(word: string): word is Verb {
  return Object.hasOwn(FIELDS_OF, word);
}
