/**
 * Translates between the JSON messages of the original distrilock and their form in Go's `encoding/gob`.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { FrameFault } from "../../../client/protocol/frames.ts";
import { badRequest, NO_REQUEST, type OriginalOutcome, type OriginalRequest } from "./original.ts";

/** Maximum size of a gob message, about ten times the largest valid request. */
const MESSAGE_BYTES_MAX = 4_096;
/** gob prefixes integers above 127 with their negated byte count. This is the lowest prefix, -8. */
const LONG_NUMBER = 0xf8;
/** Encodes type id -64, the first type definition in recent Go releases. Go 1.19 starts at 65. */
const FIRST_DEFINITION = 0x7f;
const NO_BYTES = new Uint8Array(0);
const DECODER = new TextDecoder("utf-8", { ignoreBOM: true });

/** Ids of gob's built-in types, and of the two types that our responses define. */
const TYPE = { boolean: 1, unsigned: 3, text: 6, request: 65, response: 66 } as const;

type Field = readonly [name: string, type: number];

const REQUEST_FIELDS: readonly Field[] = [
  ["VersionMajor", TYPE.unsigned],
  ["VersionMinor", TYPE.unsigned],
  ["Command", TYPE.unsigned],
  ["LockName", TYPE.text],
];
const RESPONSE_FIELDS: readonly Field[] = [
  ["LockRequest", TYPE.request],
  ["Result", TYPE.unsigned],
  ["Reason", TYPE.text],
  ["IsLocked", TYPE.boolean],
];

/** Detects gob by the stream's second byte, which starts a type id and never occurs in the text protocol. */
export function isGob(second: number | undefined): boolean {
  return second !== undefined && (second >= LONG_NUMBER || second === FIRST_DEFINITION);
}

/**
 * Decodes a stream in Go's `encoding/gob` format into JSON requests for {@link parseOriginalRequest}. Only
 * the original client's request struct is supported. Decoding stops at the first error.
 *
 * A stream is a sequence of length-prefixed messages. A negative type id introduces a type definition, and a
 * positive id a value of that type. Zero-valued fields are omitted.
 *
 * Source: https://pkg.go.dev/encoding/gob, "Encoding Details".
 */
export class GobDecoder {
  #unread: Uint8Array = NO_BYTES;
  /** The type id that the peer assigned to its request struct. */
  #type: number | undefined;
  /** The error that stopped decoding. */
  fault: FrameFault | undefined;

  /** Whether all input was decoded without error. */
  get isComplete(): boolean {
    return this.#unread.length === 0 && !this.fault;
  }

  /** Adds input and returns the requests that are now complete, as JSON. */
  push(bytes: Uint8Array): readonly string[] {
    const requests: string[] = [];
    let unread: Uint8Array = this.#unread.length === 0 ? bytes : Buffer.concat([this.#unread, bytes]);
    while (this.fault === undefined) {
      const reader = new GobReader(unread);
      const length = reader.number();
      if (length > MESSAGE_BYTES_MAX) this.#fail("LIMIT", `longer than ${MESSAGE_BYTES_MAX} bytes`);
      // Negated because `length` is NaN while the length prefix is incomplete.
      if (!(reader.at + length <= unread.length)) break;
      const end = reader.at + length;
      const request = this.#read(unread.subarray(reader.at, end));
      if (request) requests.push(JSON.stringify(request));
      unread = unread.subarray(end);
    }
    // A copy, because the caller reuses its buffer.
    this.#unread = unread.length === 0 ? NO_BYTES : new Uint8Array(unread);
    return requests;
  }

  #read(message: Uint8Array): OriginalRequest | undefined {
    const reader = new GobReader(message);
    const id = reader.signedNumber();
    if (id < 0 && bytesEqual(message, requestDefinition(-id))) {
      this.#type = -id;
      return undefined;
    }
    const request = id === this.#type ? readRequest(reader) : undefined;
    if (!request) this.#fail("BAD_REQUEST", "expected a LockRequest of the original distrilock");
    return request;
  }

  #fail(code: FrameFault["code"], why: string): void {
    this.fault = { code, message: `Invalid gob message: ${why}.` };
  }
}

/**
 * The clients of one program all choose the same id, and encoding its definition costs more than a request.
 */
let lastDefinition = { id: NaN, bytes: [] as Bytes };

function requestDefinition(id: number): Bytes {
  if (lastDefinition.id !== id) lastDefinition = { id, bytes: definition(id, "LockRequest", REQUEST_FIELDS) };
  return lastDefinition.bytes;
}

/** Decodes a WebSocket frame. Returns undefined unless it is a gob stream with exactly one request. */
export function readGobRequest(stream: Uint8Array): string | undefined {
  if (stream.length > MESSAGE_BYTES_MAX) return undefined;
  const requests = new GobDecoder();
  const [request, another] = requests.push(stream);
  return another === undefined && requests.isComplete ? request : undefined;
}

/** The type definitions that precede the first response on a stream. */
const DEFINITIONS = Buffer.from([
  ...message(definition(TYPE.response, "LockResponse", RESPONSE_FIELDS)),
  ...message(definition(TYPE.request, "LockRequest", REQUEST_FIELDS)),
]);

/** Encodes the responses on one stream as gob. */
export class GobEncoder {
  #hasDefined = false;

  /** Converts a JSON response to gob. */
  encode(frame: string): Uint8Array {
    const fields = JSON.parse(frame) as OriginalRequest & OriginalOutcome;
    const echoed = struct([fields.VersionMajor, fields.VersionMinor, fields.Command, fields.LockName]);
    const outcome = [echoed, fields.Result, fields.Reason, Number(fields.IsLocked)];
    const response = Buffer.from(message(struct(outcome, signedNumber(TYPE.response))));
    if (this.#hasDefined) return response;
    this.#hasDefined = true;
    return Buffer.concat([DEFINITIONS, response]);
  }
}

/** Encodes a standalone error response for a connection that is rejected before its request is read. */
export function gobRefusal(message: string): Uint8Array {
  return new GobEncoder().encode(
    JSON.stringify({ ...NO_REQUEST, ...badRequest(message) }),
  );
}

/** Reads gob values sequentially. Past the end of input, numbers are NaN and strings are truncated. */
class GobReader {
  at = 0;
  readonly #bytes: Uint8Array;

  constructor(bytes: Uint8Array) {
    this.#bytes = bytes;
  }

  number(): number {
    const first = this.#bytes[this.at++] ?? NaN;
    if (!(first >= 0x80)) return first;
    // Integers over 8 bytes are invalid. Cap them, because Infinity could not be encoded in the response.
    if (first < LONG_NUMBER) return 2 ** 64;
    let value = 0;
    for (let bytesLeft = 0x100 - first; bytesLeft > 0; bytesLeft--) {
      value = value * 0x100 + (this.#bytes[this.at++] ?? NaN);
    }
    return value;
  }

  /** Reads a signed integer, whose lowest bit indicates that the remaining bits are complemented. */
  signedNumber(): number {
    const value = this.number();
    return value % 2 === 0 ? value / 2 : -(value + 1) / 2;
  }

  text(): string {
    const length = this.number();
    const start = this.at;
    this.at += length;
    return DECODER.decode(this.#bytes.subarray(start, this.at));
  }
}

/** Decodes a request struct, or returns undefined if it is invalid. */
function readRequest(reader: GobReader): OriginalRequest | undefined {
  const request = { VersionMajor: 0, VersionMinor: 0, Command: 0, LockName: "" };
  let index = -1;
  for (let fieldDelta = reader.number(); fieldDelta !== 0; fieldDelta = reader.number()) {
    index += fieldDelta;
    const [name] = REQUEST_FIELDS[index] ?? [];
    if (name === "LockName") request.LockName = reader.text();
    else if (name === "VersionMajor" || name === "VersionMinor" || name === "Command") {
      request[name] = reader.number();
    } else return undefined;
  }
  return request;
}

/** Bytes while they are being encoded. Many small typed arrays would be much slower. */
type Bytes = number[];

function definition(id: number, name: string, fields: readonly Field[]): Bytes {
  const described = (name: string, type: number) => struct([name, signedNumber(type)]);
  const list = addNumber([], fields.length).concat(...fields.map(([field, type]) => described(field, type)));
  // A struct definition is the third field of gob's `wireType`.
  return struct([0, 0, struct([described(name, id), list])], signedNumber(-id));
}

/** Appends a struct to `bytes`. Its fields are numbers, strings or already encoded values. */
function struct(fields: readonly (number | string | Bytes)[], bytes: Bytes = []): Bytes {
  let fieldDelta = 0;
  for (const field of fields) {
    fieldDelta++;
    if (field === 0 || field === "") continue;
    addNumber(bytes, fieldDelta);
    fieldDelta = 0;
    if (typeof field === "number") addNumber(bytes, field);
    else if (typeof field === "string") message(Buffer.from(field), bytes);
    else addBytes(bytes, field);
  }
  return addNumber(bytes, 0);
}

/** Appends `body` to `bytes`, with its length before it. */
function message(body: ArrayLike<number>, bytes: Bytes = []): Bytes {
  return addBytes(addNumber(bytes, body.length), body);
}

function addBytes(bytes: Bytes, more: ArrayLike<number>): Bytes {
  for (let index = 0; index < more.length; index++) bytes.push(more[index]!);
  return bytes;
}

function addNumber(bytes: Bytes, value: number): Bytes {
  if (value < 0x80) {
    bytes.push(value);
    return bytes;
  }
  const digits: Bytes = [];
  for (let rest = value; rest > 0; rest = Math.floor(rest / 0x100)) digits.unshift(rest % 0x100);
  bytes.push(0x100 - digits.length);
  return addBytes(bytes, digits);
}

function signedNumber(value: number): Bytes {
  return addNumber([], value < 0 ? -2 * value - 1 : 2 * value);
}

function bytesEqual(one: Uint8Array, other: Bytes): boolean {
  return one.length === other.length && other.every((byte, index) => byte === one[index]);
}
