/**
 * Sends and replays the exchanges of a wire transcript.
 *
 * @module
 */
import { equal, ok } from "node:assert/strict";
import type { Clock } from "../../../server/runtime/clock.ts";
import type { DaemonAddress } from "../daemon/daemon.ts";
import { connectRaw, type RawMessage, type RawPeer } from "../daemon/raw_peer.ts";
import { RestPeer } from "../daemon/rest_peer.ts";

/** The time at which every fixture is recorded and read, so that nothing expires as the years pass. */
export const RECORDED_AT_MS = Date.UTC(2027, 0, 4, 12);
/** Makes the times in a transcript reproducible. */
export const STOPPED_CLOCK: Clock = { now: () => 0, wallMs: () => RECORDED_AT_MS };

/** One line of a transcript. `peer` names a native connection, or is "rest". */
export interface Exchange {
  readonly peer: string;
  /** Absent if the peer only receives a message. */
  readonly request?: RawMessage;
  /** Absent if the request has to wait. */
  readonly response?: RawMessage;
}

/** The connections of a transcript. */
export class Peers implements AsyncDisposable {
  readonly #daemon: DaemonAddress;
  readonly #native = new Map<string, RawPeer>();

  constructor(daemon: DaemonAddress) {
    this.#daemon = daemon;
  }

  /** Sends the request if there is one, and returns the next message if the exchange has a response. */
  async run({ peer, request, response }: Exchange): Promise<RawMessage> {
    if (peer === "rest") {
      const { status, body } = await new RestPeer(this.#daemon).request(request.line, request);
      return { status, body };
    }
    const connection = this.#native.get(peer) ?? await connectRaw(this.#daemon, "tcp", { hello: false });
    this.#native.set(peer, connection);
    if (request) await connection.send(request);
    if (!response) return undefined;
    return await (request ? connection.response(request.id) : connection.receive());
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const connection of this.#native.values()) await connection[Symbol.asyncDispose]();
  }
}

/** Fields that the server chooses freely, but then has to use consistently. */
const OPAQUE_FIELDS = ["token", "session", "secret", "key", "lock", "storeId"];
/** Fields of which only the type is stable. */
const VARYING_FIELDS = ["message", "detail", "title", "address", "by", "pausedBy"];

/** Compares responses with recorded ones, and learns which opaque values correspond. */
export class Matcher {
  readonly #actualByRecorded = new Map<unknown, unknown>();

  /** Replaces the opaque values in a recorded request. */
  translate(request: RawMessage): RawMessage {
    const actual = (value: unknown) => this.#actualByRecorded.get(value) ?? value;
    return request && JSON.parse(JSON.stringify(request), (field, value) => {
      if (field === "line") return value.split("/").map(actual).join("/");
      return OPAQUE_FIELDS.includes(field) ? actual(value) : value;
    });
  }

  /** Fails unless `actual` has every recorded field. It may have more. */
  check(actual: RawMessage, recorded: RawMessage, path: string): void {
    const field = path.split(".").at(-1)!;
    equal(typeof actual, typeof recorded, `the type of ${path}`);
    if (typeof recorded === "object" && recorded !== null) {
      ok(actual !== null, `${path} is null`);
      if (Array.isArray(recorded)) equal(actual.length, recorded.length, `the length of ${path}`);
      for (const key in recorded) this.check(actual[key], recorded[key], `${path}.${key}`);
      return;
    }
    if (VARYING_FIELDS.includes(field) || /\.(server|limits)\./.test(path)) return;
    const isOpaque = OPAQUE_FIELDS.includes(field) && (field === "token" || typeof recorded === "string");
    const expected = isOpaque ? this.#actualByRecorded.getOrInsert(recorded, actual) : recorded;
    equal(actual, expected, `${path} is ${JSON.stringify(actual)} instead of ${JSON.stringify(expected)}`);
  }
}
