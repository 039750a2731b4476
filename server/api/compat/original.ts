/**
 * The dialect of the original distrilock: four commands in JSON, or in gob, which is translated to JSON
 * (`docs/internals/compatibility.md` section 2). No request waits, and the locks of a connection end with it.
 *
 * The conversation stores a name from the grant of its lock to its release or loss.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { FrameFault } from "../../../client/protocol/frames.ts";
import { LOCK_NAME_BYTES_MAX } from "../../../client/protocol/limits.ts";
import type { NameState } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import { parseObject } from "../../../client/protocol/codec.ts";
import { type Access, isAccess } from "../../session/access.ts";
import type { Session, SessionListener } from "../../session/session.ts";
import type { Sessions } from "../../session/sessions.ts";
import type { Effect } from "../../store/store.ts";
import { CLOSE, type CloseCode, type Conversation, profileAt, type Wire } from "../conversation.ts";

export const COMMAND = { peek: 1, acquire: 2, release: 3, verify: 4 } as const;

export const RESULT = { failed: 1, success: 2, badRequest: 3, internalError: 4 } as const;

/** The reasons of failures, word for word: programs compare them. */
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

/** A request, as far as it could be parsed; its fields are repeated in the answer. */
export interface LegacyRequest {
  readonly VersionMajor: number;
  readonly VersionMinor: number;
  readonly Command: number;
  readonly LockName: string;
}

/** The fields that the answer adds to those of the request. */
export interface LegacyOutcome {
  readonly Result: typeof RESULT[keyof typeof RESULT];
  readonly Reason: string;
  /** Whether the lock is held now, as far as the command has found out. */
  readonly IsLocked: boolean;
}

/** Stands for a request that could not be parsed at all. */
export const NO_REQUEST: LegacyRequest = { VersionMajor: 0, VersionMinor: 1, Command: 0, LockName: "" };

const [MAJOR, MINOR] = [0, 1];
const LOCK_NAME = /^[A-Za-z0-9.\-_]+$/;

/**
 * Parses a message. `fault` is the reason to refuse it, if there is one.
 *
 * ```ts
 * import { deepEqual, equal } from "node:assert/strict";
 *
 * const { request, fault } = readLegacyRequest('{"VersionMajor":0,"VersionMinor":1,"Command":2,"LockName":"nightly"}');
 * deepEqual(request, { VersionMajor: 0, VersionMinor: 1, Command: COMMAND.acquire, LockName: "nightly" });
 * equal(fault, undefined);
 * equal(readLegacyRequest('{"VersionMinor":1,"Command":2,"LockName":"a/b"}').fault, REASON.badName);
 * ```
 */
export function readLegacyRequest(
  text: string,
): { readonly request: LegacyRequest; readonly fault: string | undefined } {
  const fields = parseObject(text);
  if (!fields) return { request: NO_REQUEST, fault: REASON.badMessage };
  const { VersionMajor, VersionMinor, Command, LockName } = fields;
  const request = {
    VersionMajor: numberOr0(VersionMajor),
    VersionMinor: numberOr0(VersionMinor),
    Command: numberOr0(Command),
    LockName: typeof LockName === "string" ? LockName : "",
  };
  return { request, fault: faultOf(request) };
}

function faultOf({ VersionMajor, VersionMinor, Command, LockName }: LegacyRequest): string | undefined {
  if (VersionMajor !== MAJOR || VersionMinor !== MINOR) return REASON.badVersion;
  if (!Object.values<number>(COMMAND).includes(Command)) return REASON.badCommand;
  if (!LOCK_NAME.test(LockName) || LockName.length > LOCK_NAME_BYTES_MAX) return REASON.badName;
  return undefined;
}

/**
 * Returns 0 for a missing or invalid number, as the language of the original does for a missing one. One that
 * is too large becomes the largest that can be repeated in the answer.
 */
function numberOr0(value: unknown): number {
  if (typeof value !== "number" || Math.trunc(value) !== value) return 0;
  return Math.sign(value) * Math.min(Math.abs(value), Number.MAX_SAFE_INTEGER);
}

export interface LegacyOptions {
  readonly sessions: Sessions;
  /**
   * The access of the request for the WebSocket: the dialect itself has no authentication. Undefined on TCP,
   * where every client is anonymous.
   */
  readonly access: Access | undefined;
}

/** The profile of such a connection, as others see it. */
const CLIENT = { name: "a distrilock 0.1 client" };

/** The possible outcomes of the four commands. */
const OUTCOME = {
  done: outcome(RESULT.success, REASON.none, true),
  free: outcome(RESULT.success, REASON.none, false),
  noOp: outcome(RESULT.success, REASON.noOp, true),
  otherSession: outcome(RESULT.failed, REASON.otherSession, true),
  otherProcess: outcome(RESULT.failed, REASON.otherProcess, true),
  notFound: outcome(RESULT.failed, REASON.notFound, false),
} as const;

export class LegacyConversation implements Conversation, SessionListener {
  readonly #sessions: Sessions;
  #access: Access | undefined;
  readonly #wire: Wire;
  /** Unanswered requests, by their ids. */
  readonly #asked = new Map<number, LegacyRequest>();
  /** The names that the connection holds, with the ids of their acquires. */
  readonly #held = new Map<string, number>();
  /** Resolves when all requests are answered; set while the next one waits for that. */
  #answered: PromiseWithResolvers<void> | undefined;
  #session: Session | undefined;
  #lastId = 0;

  constructor({ sessions, access }: LegacyOptions, wire: Wire) {
    this.#sessions = sessions;
    this.#access = access;
    this.#wire = wire;
  }

  /** From then on it may be silent without limit. */
  get introduced(): boolean {
    return this.#access !== undefined;
  }

  /** Requests are carried out one at a time: a release needs the result of its acquire. */
  get backlog(): Promise<void> | undefined {
    return this.#asked.size === 0 ? undefined : (this.#answered ??= Promise.withResolvers<void>()).promise;
  }

  /** A client that is known counts from the start, and ends with its access key, though it may never ask. */
  begin(): void {
    if (this.#access) this.#open(this.#access, NO_REQUEST);
  }

  receive(frame: string): void {
    const { request, fault } = readLegacyRequest(frame);
    const access = this.#access ?? this.#sessions.gate.identify(undefined, this.#wire.peer);
    if (!isAccess(access)) {
      return this.#wire.closeLater(JSON.stringify({ ...request, ...broken(access) }), CLOSE.policy);
    }
    const session = this.#session ?? this.#open(access, request);
    if (!session) return;
    if (fault === undefined) this.#carryOut(session, request);
    else this.#say(request, outcome(RESULT.badRequest, fault, false));
  }

  /** Opens its session; or refuses `request`, and closes the connection. */
  #open(access: Access, request: LegacyRequest): Session | undefined {
    const wire = this.#wire;
    const excess = wire.admit(access.account);
    this.#access = access;
    this.#session = excess
      ? undefined
      : this.#sessions.open(this, profileAt(wire, CLIENT), { access, transport: wire.transport });
    if (this.#session) return this.#session;
    const message = "Cannot open a session: the daemon leaves service";
    this.#say(request, broken(excess ?? { code: "DRAINING", message }));
    wire.close(excess ? CLOSE.policy : CLOSE.goingAway);
    return undefined;
  }

  fail(fault: Fault, close: CloseCode): void {
    // A client that sends binary frames would not understand text.
    if (close !== CLOSE.unsupportedData) {
      this.#say(
        NO_REQUEST,
        close === CLOSE.policy ? broken(fault) : outcome(RESULT.badRequest, fault.message, false),
      );
    }
    this.#wire.close(close);
  }

  timeOut(afterMs: number): void {
    const message = `Cannot keep the connection: no request within ${afterMs} ms`;
    this.fail({ code: "TIMEOUT", message }, CLOSE.policy);
  }

  ended(): void {
    this.#session?.end();
    this.#session = undefined;
    this.#asked.clear();
    this.#answered?.resolve();
  }

  hear(effect: Effect): void {
    switch (effect.type) {
      case "granted":
        this.#held.set(effect.fenced[0].name, effect.request);
        return this.#answer(effect.request, OUTCOME.done);
      case "released":
        return this.#answer(effect.request, OUTCOME.free);
      case "verified":
        return this.#answer(effect.request, OUTCOME.done);
      case "refused":
        return this.#answer(effect.request, refusalOutcome(effect));
      case "described": {
        const { request, state, outside } = effect;
        const isPeek = this.#asked.get(request)?.Command === COMMAND.peek;
        return this.#answer(request, isPeek ? peekOutcome(state, outside) : absenceOutcome(state));
      }
      case "lost":
        if (this.#held.get(effect.name) === effect.lock) this.#held.delete(effect.name);
        // The only sign that the dialect has for an outage of etcd, which takes all locks [L-10].
        if (this.#sessions.store.isShared && this.#session?.validForMs === 0) this.hangUp();
        return;
      default:
        // No other commands are sent, and other effects have no form in this dialect.
    }
  }

  hangUp(): void {
    this.#wire.close(CLOSE.goingAway);
  }

  #carryOut(session: Session, request: LegacyRequest): void {
    const { Command, LockName: name } = request;
    const held = this.#held.get(name);
    if (Command === COMMAND.acquire) {
      if (held !== undefined) return this.#say(request, OUTCOME.noOp);
      return session.do({ id: this.#ask(request), op: "acquire", names: [name], mode: "EX", wait: 0 });
    }
    // For a lock of others, the answer only says whether it is held.
    if (held === undefined || Command === COMMAND.peek) {
      return session.do({ id: this.#ask(request), op: "who", name });
    }
    if (Command === COMMAND.verify) return session.do({ id: this.#ask(request), op: "verify", lock: held });
    this.#held.delete(name);
    session.do({ id: this.#ask(request), op: "release", lock: held });
  }

  #ask(request: LegacyRequest): number {
    this.#asked.set(++this.#lastId, request);
    return this.#lastId;
  }

  #answer(id: number, came: LegacyOutcome): void {
    const request = this.#asked.get(id);
    if (!request) return;
    this.#asked.delete(id);
    this.#answered?.resolve();
    this.#answered = undefined;
    this.#say(request, came);
  }

  #say(request: LegacyRequest, came: LegacyOutcome): void {
    this.#wire.send(JSON.stringify({ ...request, ...came }));
  }
}

function outcome(Result: LegacyOutcome["Result"], Reason: string, IsLocked: boolean): LegacyOutcome {
  return { Result, Reason, IsLocked };
}

/** Makes the outcome for errors that the original did not have. */
function broken({ code, message }: Fault): LegacyOutcome {
  return outcome(RESULT.internalError, `${code}: ${message}`, false);
}

function refusalOutcome(refused: Effect & { readonly type: "refused" }): LegacyOutcome {
  switch (refused.code) {
    case "BUSY":
      // `blockedBy` may also have waiters, and holders at other daemons: a party here with a token is a
      // holder here.
      return (refused.blockedBy ?? []).some(({ token, daemon }) =>
          token !== undefined && daemon === undefined
        )
        ? OUTCOME.otherSession
        : OUTCOME.otherProcess;
    // Others use the name with slots, which this dialect does not know.
    case "BAD_REQUEST":
      return OUTCOME.otherSession;
    case "NOT_HELD":
      return OUTCOME.notFound;
    default:
      return broken(refused);
  }
}

function peekOutcome(state: NameState, outside: Mode | null): LegacyOutcome {
  return outside !== null || isHeld(state) ? OUTCOME.done : OUTCOME.free;
}

/** Returns the outcome for a lock that the connection does not hold. */
function absenceOutcome(state: NameState): LegacyOutcome {
  const here = { ...state, held: state.held.filter(({ daemon }) => daemon === undefined) };
  return isHeld(here) ? OUTCOME.otherSession : OUTCOME.notFound;
}

function isHeld({ held }: NameState): boolean {
  return held.some(({ mode }) => mode !== "NL");
}

/** Longest message in bytes. A request with the longest lock name takes a tenth of it. */
const MESSAGE_BYTES_MAX = 4_096;
/** Numbers above 127 begin with the negated count of their bytes, at most 8. */
const LONG_NUMBER = 0xf8;
/** The id -64, which defines the first type of a program in newer releases of Go. Go 1.19 begins at 65. */
const FIRST_DEFINITION = 0x7f;
const ENCODER = new TextEncoder();

/** Type ids: those of gob's basic types, and the first two that a stream defines. */
const TYPE = { boolean: 1, unsigned: 3, text: 6, request: 65, answer: 66 } as const;

type Field = readonly [name: string, type: number];

const REQUEST_FIELDS: readonly Field[] = [
  ["VersionMajor", TYPE.unsigned],
  ["VersionMinor", TYPE.unsigned],
  ["Command", TYPE.unsigned],
  ["LockName", TYPE.text],
];
const ANSWER_FIELDS: readonly Field[] = [
  ["LockRequest", TYPE.request],
  ["Result", TYPE.unsigned],
  ["Reason", TYPE.text],
  ["IsLocked", TYPE.boolean],
];

/**
 * Whether a stream is gob, by its second byte, the first one of the type id: no line of text has it.
 */
export function isGob(second: number | undefined): boolean {
  return second !== undefined && (second >= LONG_NUMBER || second === FIRST_DEFINITION);
}

/**
 * Parses the requests in one stream of `gob`, the encoding of Go's package `encoding/gob`, and returns them
 * as the JSON that {@link readLegacyRequest} parses. Programs of the original send one struct, and expect
 * one; no other type is supported. After a fault it returns no more requests.
 *
 * A stream consists of messages, each preceded by its length. A message with a negative type id defines a
 * type, one with a positive id is a value of it. Fields that are zero are left out.
 *
 * Source: https://pkg.go.dev/encoding/gob, "Encoding Details".
 */
export class GobRequests {
  #unread: Uint8Array = new Uint8Array(0);
  /** The id that the peer has assigned to the type of its requests. */
  #type: number | undefined;
  /** Why reading has stopped, or undefined. */
  fault: FrameFault | undefined;

  /** Whether it has read all bytes, and they were good. */
  get isWhole(): boolean {
    return this.#unread.length === 0 && !this.fault;
  }

  /** Takes the bytes that were read, and returns the requests that they complete, as JSON. */
  push(bytes: Uint8Array): readonly string[] {
    const requests: string[] = [];
    let unread = join(this.#unread, bytes);
    while (this.fault === undefined) {
      const reader = new GobReader(unread);
      const length = reader.number();
      if (length > MESSAGE_BYTES_MAX) this.#fail("LIMIT", `it is longer than ${MESSAGE_BYTES_MAX} bytes`);
      // The length is NaN while a part of it is missing.
      if (!(reader.at + length <= unread.length)) break;
      const end = reader.at + length;
      const request = this.#read(unread.subarray(reader.at, end));
      if (request) requests.push(JSON.stringify(request));
      unread = unread.subarray(end);
    }
    this.#unread = unread;
    return requests;
  }

  #read(message: Uint8Array): LegacyRequest | undefined {
    const reader = new GobReader(message);
    const id = reader.signedNumber();
    if (id < 0 && isSame(message, definition(-id, "LockRequest", REQUEST_FIELDS))) {
      this.#type = -id;
      return undefined;
    }
    const request = id === this.#type ? readRequest(reader) : undefined;
    if (!request) this.#fail("BAD_REQUEST", "it is no LockRequest of distrilock 0.1");
    return request;
  }

  #fail(code: FrameFault["code"], why: string): void {
    this.fault = { code, message: `Cannot read the gob message: ${why}` };
  }
}

/** Parses a stream of gob with one request, as a WebSocket has it in a frame; undefined for any other. */
export function readGobRequest(stream: Uint8Array): string | undefined {
  if (stream.length > MESSAGE_BYTES_MAX) return undefined;
  const requests = new GobRequests();
  const [request, another] = requests.push(stream);
  return another === undefined && requests.isWhole ? request : undefined;
}

/** What comes before the first answer of a stream. */
const DEFINITIONS = [
  message(definition(TYPE.answer, "LockResponse", ANSWER_FIELDS)),
  message(definition(TYPE.request, "LockRequest", REQUEST_FIELDS)),
];

/** Encodes the answers of one stream as gob. */
export class GobAnswers {
  #hasDefined = false;

  /** Encodes an answer that is given as JSON. */
  encode(frame: string): Uint8Array {
    const { Result, Reason, IsLocked, ...request } = JSON.parse(frame) as LegacyRequest & LegacyOutcome;
    const { VersionMajor, VersionMinor, Command, LockName } = request;
    const asked = struct([VersionMajor, VersionMinor, Command, LockName]);
    const answer = message(
      join(signedNumber(TYPE.answer), struct([asked, Result, Reason, Number(IsLocked)])),
    );
    if (this.#hasDefined) return answer;
    this.#hasDefined = true;
    return join(...DEFINITIONS, answer);
  }
}

/** Encodes the only answer of a stream whose request is not read. */
export function gobRefusal(message: string): Uint8Array {
  return new GobAnswers().encode(
    JSON.stringify({ ...NO_REQUEST, ...outcome(RESULT.badRequest, message, false) }),
  );
}

/** Reads numbers and texts one after the other. A missing number is NaN, and a text may be incomplete. */
class GobReader {
  at = 0;
  readonly #bytes: Uint8Array;

  constructor(bytes: Uint8Array) {
    this.#bytes = bytes;
  }

  number(): number {
    const first = this.#bytes[this.at++] ?? NaN;
    if (!(first >= 0x80)) return first;
    // No such number is valid. One of 128 bytes would be Infinity, which cannot be encoded again.
    if (first < LONG_NUMBER) return 2 ** 64;
    let value = 0;
    for (let left = 0x100 - first; left > 0; left--) value = value * 0x100 + (this.#bytes[this.at++] ?? NaN);
    return value;
  }

  /** Reads a signed number: its lowest bit says whether all others are inverted. */
  signedNumber(): number {
    const value = this.number();
    return value % 2 === 0 ? value / 2 : -(value + 1) / 2;
  }

  text(): string {
    const length = this.number();
    const start = this.at;
    this.at += length;
    return new TextDecoder("utf-8", { ignoreBOM: true }).decode(this.#bytes.subarray(start, this.at));
  }
}

/** Reads the fields of a request; returns undefined for an invalid value. */
function readRequest(reader: GobReader): LegacyRequest | undefined {
  const request = { VersionMajor: 0, VersionMinor: 0, Command: 0, LockName: "" };
  let index = -1;
  for (let step = reader.number(); step !== 0; step = reader.number()) {
    index += step;
    const [name] = REQUEST_FIELDS[index] ?? [];
    if (name === "LockName") request.LockName = reader.text();
    else if (name === "VersionMajor" || name === "VersionMinor" || name === "Command") {
      request[name] = reader.number();
    } else return undefined;
  }
  return request;
}

function definition(id: number, name: string, fields: readonly Field[]): Uint8Array {
  const described = (name: string, type: number) => struct([name, signedNumber(type)]);
  const list = join(number(fields.length), ...fields.map(([field, type]) => described(field, type)));
  // Of the kinds of types that can be defined, the struct is the third.
  return join(signedNumber(-id), struct([0, 0, struct([described(name, id), list])]));
}

/** Encodes a struct of numbers, texts, and encoded values. */
function struct(fields: readonly (number | string | Uint8Array)[]): Uint8Array {
  const parts: Uint8Array[] = [];
  let step = 1;
  for (const field of fields) {
    if (field === 0 || field === "") step++;
    else {
      parts.push(number(step), typeof field === "number" ? number(field) : encoded(field));
      step = 1;
    }
  }
  return join(...parts, number(0));
}

function encoded(field: string | Uint8Array): Uint8Array {
  return typeof field === "string" ? message(ENCODER.encode(field)) : field;
}

/** Puts the length in front of a message. */
function message(bytes: Uint8Array): Uint8Array {
  return join(number(bytes.length), bytes);
}

function number(value: number): Uint8Array {
  if (value < 0x80) return Uint8Array.of(value);
  const bytes: number[] = [];
  for (let left = value; left > 0; left = Math.floor(left / 0x100)) bytes.unshift(left % 0x100);
  return Uint8Array.of(0x100 - bytes.length, ...bytes);
}

function signedNumber(value: number): Uint8Array {
  return number(value < 0 ? -2 * value - 1 : 2 * value);
}

function join(...parts: Uint8Array[]): Uint8Array {
  const bytes = new Uint8Array(parts.reduce((sum, { length }) => sum + length, 0));
  let at = 0;
  for (const part of parts) {
    bytes.set(part, at);
    at += part.length;
  }
  return bytes;
}

function isSame(one: Uint8Array, other: Uint8Array): boolean {
  return one.length === other.length && other.every((byte, index) => byte === one[index]);
}
