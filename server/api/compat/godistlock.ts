/**
 * The text dialect: GoDistLock's lines (`docs/internals/compatibility.md` section 1), which can also be typed by hand.
 *
 * ```text
 *   NEW ──any command but AUTH──▶ OPEN ──▶ ENDED      [ended]; from NEW too
 * ```
 *
 * - NEW: no session, at most an AUTH. An invalid line ends the connection, as it does later.
 * - OPEN: commands go to the session under rising ids; its effects are sent as lines.
 * - ENDED: no session, no connection.
 *
 * A name is in at most one of two maps: the locks that the connection holds, and those that it waits for.
 *
 * @module
 */
import type { ErrorCode, Fault } from "../../../client/protocol/codes.ts";
import {
  ACCESS_KEY_BYTES_MAX,
  LIFE_MS_MAX,
  LIFE_MS_MIN,
  WORD_BYTES_MAX,
} from "../../../client/protocol/limits.ts";
import { escapedNameFault, lockNameOf } from "../../../client/protocol/names.ts";
import { shown } from "../../../client/protocol/codec.ts";
import { isAccessKeyText } from "../../../client/protocol/text.ts";
import { SOFTWARE_VERSION } from "../../../client/protocol/version.ts";
import { isAccess, type Unauthenticated, WHOLE_DAEMON } from "../../session/access.ts";
import type { Session, SessionListener } from "../../session/session.ts";
import type { Sessions } from "../../session/sessions.ts";
import type { Effect } from "../../store/store.ts";
import { CLOSE, type CloseCode, type Conversation, profileAt, type Wire } from "../conversation.ts";

const TEXT_VERSION = 1;
/** The profile of such a connection, as others see it. */
const CLIENT = { name: "a text client" };
/** All requests of a connection are one flow of control. */
const OWNER = "connection";
/**
 * The fence in the answer to an IS when the lock is held by a program that uses no tokens. No grant has it.
 */
const UNKNOWN_FENCE = 0;

/**
 * Refusals that are a normal answer in this dialect: the connection does not have the lock. `BAD_REQUEST` is
 * that of a name with slots, which the dialect does not know. All others are an
 * ERR.
 */
const NO: ReadonlySet<ErrorCode> = new Set<ErrorCode>(["BUSY", "CANCELLED", "NOT_HELD", "BAD_REQUEST"]);

export interface TextOptions {
  readonly sessions: Sessions;
  /** Longest silence of a peer without locks and without pending answers, in ms. */
  readonly textSilenceMs: number;
}

type Described = Effect & { readonly type: "described" };

interface Held {
  /** The id of its acquire. */
  readonly lock: number;
  readonly fence: number;
}

interface Asked {
  readonly verb: Verb;
  readonly nonce: string;
  readonly lock: string;
  /** The fence, which is repeated when the lock is renewed. */
  readonly fence: number;
}

export class TextConversation implements Conversation, SessionListener {
  readonly silenceMsMax: number;
  readonly #sessions: Sessions;
  readonly #wire: Wire;
  /** Unanswered commands, by their ids. */
  readonly #asked = new Map<number, Asked>();
  readonly #held = new Map<string, Held>();
  /** Waiting names, with the ids of their acquires. */
  readonly #waits = new Map<string, number>();
  /** Names with an unanswered TRY or IS, and its id. */
  readonly #undecided = new Map<string, number>();
  /** Unanswered ON and TRY of held names, by these: if the lock has just ended, they acquire it anew. */
  readonly #retaken = new Map<string, { readonly request: number; readonly command: TextCommand }>();
  /** Set while a command waits for the answer to another one for its lock: no further one is read. */
  #behind:
    | (PromiseWithResolvers<void> & { readonly request: number; readonly command: TextCommand })
    | undefined;
  /** From an AUTH. It is checked again when the session is opened: it may have ended by then. */
  #accessKey: string | undefined;
  #session: Session | undefined;
  #lastId = 0;
  /** Whether a lock has ended without a message since the last time limit. */
  #hasLost = false;

  constructor({ sessions, textSilenceMs }: TextOptions, wire: Wire) {
    this.#sessions = sessions;
    this.silenceMsMax = textSilenceMs;
    this.#wire = wire;
  }

  get introduced(): boolean {
    return this.#session !== undefined;
  }

  get backlog(): Promise<void> | undefined {
    return this.#behind?.promise ?? this.#session?.backlog;
  }

  receive(line: string): void {
    const command = readTextLine(line);
    if ("fault" in command) {
      return this.#endWith(command.nonce, { code: "BAD_REQUEST", message: command.message }, CLOSE.protocol);
    }
    if (this.#session) return this.#carryOut(this.#session, command);
    if (command.verb === "AUTH") return this.#authenticate(command);
    const access = this.#sessions.gate.identify(this.#accessKey, this.#wire.peer);
    if (!isAccess(access)) return this.#turnAway(command.nonce, access);
    const excess = this.#wire.admit(access.account);
    if (excess) return this.#endWith(command.nonce, excess, CLOSE.policy);
    this.#session = this.#sessions.open(this, profileAt(this.#wire, CLIENT), {
      access,
      transport: this.#wire.transport,
    });
    if (this.#session) return this.#carryOut(this.#session, command);
    const message = "Cannot open a session: the daemon leaves service";
    this.#endWith(command.nonce, { code: "DRAINING", message }, CLOSE.goingAway);
  }

  fail(fault: Fault, close: CloseCode): void {
    this.#endWith(NO_NONCE, fault, close);
  }

  timeOut(afterMs: number): void {
    // The silence of a client that waits for a lock, or has one, counts only from the end of that.
    const hasLost = this.#hasLost;
    this.#hasLost = false;
    if (this.#asked.size > 0 || this.#held.size > 0 || hasLost) return;
    const message = `Cannot keep the connection: no command within ${afterMs} ms`;
    this.#endWith(NO_NONCE, { code: "TIMEOUT", message }, CLOSE.policy);
  }

  lastAnswers(): Promise<void> | undefined {
    return this.#session?.lastAnswers();
  }

  ended(): void {
    this.#session?.end();
    this.#session = undefined;
    this.#behind?.resolve();
  }

  hear(effect: Effect): void {
    this.#keepBooks(effect);
    const asked = "request" in effect ? this.#asked.get(effect.request) : undefined;
    const line = asked && lineFor(effect, asked);
    if (!asked || line === undefined || !("request" in effect)) return;
    const { request } = effect;
    if (this.#undecided.get(asked.lock) === request) this.#undecided.delete(asked.lock);
    const isRetaken = this.#retaken.get(asked.lock)?.request === request;
    const isAnew = isRetaken && effect.type === "refused" && effect.code === "NOT_HELD";
    if (!isAnew) {
      if (isRetaken) this.#retaken.delete(asked.lock);
      this.#asked.delete(request);
      this.#wire.send(line);
    }
    // In a turn of its own, since the store must not be called back now.
    if (isAnew || this.#behind?.request === request) void this.#wire.defer(() => this.#goOn(request, asked));
  }

  /** Carries out what has waited for the answer to a request. */
  #goOn(request: number, { lock }: Asked): void {
    const retaken = this.#retaken.get(lock);
    if (retaken?.request === request) {
      this.#retaken.delete(lock);
      this.#asked.delete(request);
      this.#held.delete(lock);
      if (this.#session) this.#acquire(this.#session, retaken.command);
    }
    const behind = this.#behind;
    if (behind?.request !== request) return;
    this.#behind = undefined;
    if (this.#session) this.#carryOut(this.#session, behind.command);
    behind.resolve();
  }

  hangUp(): void {
    this.#wire.close(CLOSE.goingAway);
  }

  #authenticate({ nonce, accessKey }: TextCommand): void {
    if (this.#session) {
      const message = "Cannot do AUTH: want it before all other commands";
      return this.#endWith(nonce, { code: "BAD_REQUEST", message }, CLOSE.protocol);
    }
    const access = this.#sessions.gate.identify(accessKey, this.#wire.peer);
    if (!isAccess(access)) return this.#turnAway(nonce, access);
    this.#accessKey = accessKey;
    this.#wire.send(`OK ${nonce} ${access.subject}`);
  }

  #carryOut(session: Session, command: TextCommand): void {
    const { verb, nonce, lock, fence } = command;
    const held = this.#held.get(lock);
    const request = this.#retaken.get(lock)?.request ?? this.#undecided.get(lock);
    if (request !== undefined) {
      this.#behind = { ...Promise.withResolvers<void>(), request, command };
      return;
    }
    switch (verb) {
      case "AUTH":
        return this.#authenticate(command);
      case "HELLO":
        return this.#wire.send(`HELLO ${nonce} ${session.id} ${TEXT_VERSION}`);
      case "ON":
      case "TRY":
        return held ? this.#renew(session, command, held) : this.#acquire(session, command);
      case "OFF":
        return this.#giveBack(session, command, held);
      case "REFRESH":
        return held?.fence === fence ? this.#renew(session, command, held) : this.#wire.send(`NO ${nonce}`);
      case "IS":
        return session.do({ id: this.#ask(command), op: "who", name: lock });
      case "STATS":
        return this.#tellStats(session, nonce);
    }
  }

  #keepBooks(effect: Effect): void {
    switch (effect.type) {
      case "granted": {
        const { request, fenced: [{ name, token }] } = effect;
        if (this.#waits.get(name) === request) this.#waits.delete(name);
        this.#held.set(name, { lock: request, fence: token });
        return;
      }
      case "refused": {
        const { lock = "" } = this.#asked.get(effect.request) ?? {};
        if (this.#waits.get(lock) === effect.request) this.#waits.delete(lock);
        return;
      }
      case "cancelled": {
        // The lock may have been granted before the cancel arrived.
        const { lock = "" } = this.#asked.get(effect.request) ?? {};
        if (this.#held.get(lock)?.lock === effect.target) this.#held.delete(lock);
        return;
      }
      case "lost":
        if (this.#held.get(effect.name)?.lock === effect.lock) this.#held.delete(effect.name);
        // The only sign that the dialect has for an outage of etcd, which takes all locks [T-14].
        if (this.#sessions.store.isShared && this.#session?.validForMs === 0) this.hangUp();
        this.#hasLost = true;
    }
  }

  #acquire(session: Session, command: TextCommand): void {
    const { verb, nonce, lock, timeoutMs: ttl } = command;
    if (this.#waits.has(lock)) {
      const message = `Cannot wait for ${lock}: the connection does so already`;
      return this.#wire.send(
        verb === "TRY" ? `NO ${nonce}` : errorLine(nonce, { code: "DEADLOCK", message }),
      );
    }
    const id = this.#ask(command);
    this.#waits.set(lock, id);
    const wait = verb === "TRY" ? 0 : undefined;
    session.do({ id, op: "acquire", names: [lock], mode: "EX", wait, ttl, owner: OWNER });
  }

  #renew(session: Session, command: TextCommand, { lock, fence }: Held): void {
    const id = this.#ask(command, fence);
    if (command.verb !== "REFRESH") this.#retaken.set(command.lock, { request: id, command });
    session.do({ id, op: "renew", lock, ttl: command.timeoutMs });
  }

  #giveBack(session: Session, command: TextCommand, held: Held | undefined): void {
    const { nonce, lock } = command;
    const wait = this.#waits.get(lock);
    // Removed at once: the next command for it starts anew, even if the store is still releasing it.
    this.#held.delete(lock);
    this.#waits.delete(lock);
    if (held) session.do({ id: this.#ask(command), op: "release", lock: held.lock });
    else if (wait !== undefined) session.do({ id: this.#ask(command), op: "cancel", request: wait });
    else this.#wire.send(`NO ${nonce}`);
  }

  #tellStats({ access }: Session, nonce: string): void {
    const { size, store, draining } = this.#sessions;
    const stats = {
      version: SOFTWARE_VERSION,
      guarantee: store.guarantee,
      draining: Number(draining),
      // Figures about other clients are for administrators.
      ...(access.allows("admin", WHOLE_DAEMON) ? { sessions: size, locks: store.lockCount } : {}),
      "own-locks": this.#held.size,
      "own-waits": this.#waits.size,
    };
    for (const [name, value] of Object.entries(stats)) this.#wire.send(`STATS ${nonce} ${name} ${value}`);
    this.#wire.send(`STATSEND ${nonce}`);
  }

  /** Assigns an id to a command, and registers it for the effect that answers it. */
  #ask({ verb, nonce, lock }: TextCommand, fence: number = UNKNOWN_FENCE): number {
    this.#asked.set(++this.#lastId, { verb, nonce, lock, fence });
    if (verb === "TRY" || verb === "IS") this.#undecided.set(lock, this.#lastId);
    return this.#lastId;
  }

  #turnAway(nonce: string, error: Unauthenticated): void {
    this.#wire.closeLater(errorLine(nonce, error), CLOSE.policy);
  }

  #endWith(nonce: string, error: Fault, close: CloseCode): void {
    this.#wire.send(errorLine(nonce, error));
    this.#wire.close(close);
  }
}

/** Returns the line for an effect that answers a command; undefined for others. */
function lineFor(effect: Effect, { nonce, fence }: Asked): string | undefined {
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

/** Returns the greatest fence of the holders of a name; undefined when there are none. */
function newestFence({ state, outside, outsideHolder }: Described): number | undefined {
  const held = state.held.filter(({ mode }) => mode !== "NL");
  const fences = held.map(({ token = UNKNOWN_FENCE }) => token);
  if (outside !== null) fences.push(outsideHolder?.token ?? UNKNOWN_FENCE);
  return fences.length > 0 ? Math.max(...fences) : undefined;
}

function errorLine(nonce: string, { code, message }: Fault): string {
  return `ERR ${nonce} ${code} ${message}`;
}

/** Replaces the nonce in an answer when the line had no readable one. */
export const NO_NONCE = "-";

/** The commands with their fields. The last field of each is a nonce, which is repeated in the answer. */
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

/** A parsed command. Fields that its verb does not have are empty, or 0. */
export interface TextCommand {
  readonly verb: Verb;
  readonly nonce: string;
  readonly accessKey: string;
  /** The lock name for the text in the line. */
  readonly lock: string;
  readonly timeoutMs: number;
  readonly fence: number;
}

/** Why a line is invalid. */
export interface TextFault {
  readonly fault: true;
  readonly nonce: string;
  /** For people. */
  readonly message: string;
}

const SYNOPSES = Object.keys(FIELDS_OF).map((verb) => synopsisOf(verb as Verb));

/**
 * Parses a line, without its end.
 *
 * ```ts
 * import { deepEqual, match, ok } from "node:assert/strict";
 *
 * const command = readTextLine("TRY invoice/42 30000 n1");
 * ok("verb" in command);
 * deepEqual([command.verb, command.lock, command.timeoutMs], ["TRY", "invoice/42", 30_000]);
 * const fault = readTextLine("help");
 * ok("fault" in fault);
 * match(fault.message, /TRY lock timeout nonce/);
 * ```
 */
export function readTextLine(line: string): TextCommand | TextFault {
  const [verb = "", ...values] = line.split(" ");
  if (!isVerb(verb)) return { fault: true, nonce: NO_NONCE, message: helpFor(line) };
  const fields = FIELDS_OF[verb];
  const nonce = values[fields.length];
  if (values.length !== fields.length + 1 || nonce === undefined) {
    const count = values.length === 1 ? "1 field" : `${values.length} fields`;
    return {
      fault: true,
      nonce: NO_NONCE,
      message: `Cannot do ${verb} with ${count}: want ${synopsisOf(verb)}`,
    };
  }
  const nonceFault = faultOf("nonce", nonce);
  if (nonceFault !== undefined) return faulty("nonce", nonce, NO_NONCE, nonceFault);
  let [accessKey, lock, timeoutMs, fence] = ["", "", 0, UNKNOWN_FENCE];
  for (const [index, field] of fields.entries()) {
    const value = values[index] as string;
    const fault = faultOf(field, value);
    if (fault !== undefined) return faulty(field, value, nonce, fault);
    if (field === "access-key") accessKey = value;
    else if (field === "lock") lock = lockNameOf(value);
    else if (field === "timeout") timeoutMs = Math.min(Math.max(Number(value), LIFE_MS_MIN), LIFE_MS_MAX);
    else if (field === "fence" && Number.isSafeInteger(Number(value))) fence = Number(value);
  }
  // A copy: a part of a string keeps all of it in memory, for as long as a wait or a lock lasts.
  return JSON.parse(JSON.stringify({ verb, nonce, accessKey, lock, timeoutMs, fence }));
}

/** Returns what is wrong with the value of a field, as the end of a sentence, or undefined. */
function faultOf(field: Field | "nonce", value: string): string | undefined {
  switch (field) {
    case "nonce":
    case "version":
      if (value.length <= WORD_BYTES_MAX && /^[!-~]+$/.test(value)) return undefined;
      return `it is not 1 to ${WORD_BYTES_MAX} printable ASCII characters`;
    case "access-key":
      if (isAccessKeyText(value)) return undefined;
      return `it is not 1 to ${ACCESS_KEY_BYTES_MAX} printable ASCII characters`;
    case "lock":
      return escapedNameFault(value);
    case "timeout":
      // However long: it means the longest time that a lock can have.
      return /^\d+$/.test(value) ? undefined : "it is not a number of ms";
    case "fence":
      // Also one that no lock can have, like a program's -1 for none: a fault would end all its locks.
      return /^-?\d+$/.test(value) ? undefined : "it is not a fencing token";
  }
}

function faulty(field: Field | "nonce", value: string, nonce: string, fault: string): TextFault {
  // An access key is never shown, not even to its sender.
  const what = field === "access-key" ? field : `${field} ${quoted(value)}`;
  return { fault: true, nonce, message: `Cannot read ${what}: ${fault}` };
}

/** Returns the help for a person who tries the port by hand, in a single line, like any answer. */
function helpFor(line: string): string {
  const example = `for example: TRY invoice/42 30000 n1`;
  // Shows the first word only: an access key may follow after a misspelt AUTH.
  const [word = ""] = line.split(" ");
  return `Cannot do ${quoted(word)}: want one of ${
    SYNOPSES.join(" | ")
  }; timeout in ms, nonce any word; ${example}`;
}

/** Quotes a text of the peer, such that it fits in one line and no terminal interprets it. */
function quoted(text: string): string {
  return shown(text).replace(/[^ -~…]/g, (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

function synopsisOf(verb: Verb): string {
  return [verb, ...FIELDS_OF[verb], "nonce"].join(" ");
}

function isVerb(word: string): word is Verb {
  return Object.hasOwn(FIELDS_OF, word);
}
