/**
 * Message types of the native protocol. Each message is a JSON object, sent as one line over TCP or one text
 * frame over WebSocket. `docs/internals/protocol.md` is normative.
 *
 * The client sends requests. The server sends one response per request, in any order, and unsolicited pushes.
 * The types are derived from the schemas in `operations.ts` and the field types in `fields.ts`.
 *
 * Durations are in milliseconds. Timestamps are Unix milliseconds on the server's clock.
 *
 * @module
 */
import type { ErrorResponse, Values } from "./fields.ts";
import type { ModeName } from "./modes.ts";
import type { OPERATIONS, PUSHES } from "./operations.ts";

export type * from "./fields.ts";

/** The operations of the native protocol. */
export type Operation = keyof typeof OPERATIONS;

/** A validated request, with defaults applied and mode aliases resolved. */
export type CheckedRequest = { [O in Operation]: Checked<O> }[Operation];

/** A validated request for one operation. */
export type Checked<O extends Operation> =
  & { readonly id: number; readonly op: O }
  & Shaped<typeof OPERATIONS[O]["fields"]>;

/** A request as sent, before validation. */
export type Request = {
  [O in Operation]:
    & { readonly id: number; readonly op: O; readonly mode?: ModeName }
    & Partial<Omit<Shaped<typeof OPERATIONS[O]["fields"]>, "mode">>;
}[Operation];

/** The success response of each operation. */
export type ResponseByOperation = {
  readonly [O in Operation]:
    & { readonly id: number; readonly ok: true }
    & Shaped<typeof OPERATIONS[O]["response"]>;
};

/** A success or error response. */
export type ServerResponse = ResponseByOperation[Operation] | ErrorResponse;

/** Any message that the server sends without a request. */
export type Push = {
  [P in keyof typeof PUSHES]: { readonly push: P } & Shaped<typeof PUSHES[P]>;
}[keyof typeof PUSHES];

/** Any message from the server. */
export type ServerMessage = ServerResponse | Push;

/** The object type for a schema. Fields whose type name ends in `?` are optional. */
type Shaped<Fields> =
  & { readonly [F in keyof Fields as Fields[F] extends `${string}?` ? never : F]: Value<Fields[F]> }
  & {
    readonly [F in keyof Fields as Fields[F] extends `${string}?` ? F : never]?: Value<Fields[F]> | undefined;
  };

/** Maps a type name in a schema to its TypeScript type. */
type Value<Word> = Word extends `${infer One}?` ? Value<One>
  : Word extends `${infer One}|null` ? Value<One> | null
  : Word extends `${infer One}[]` ? readonly Value<One>[]
  : Word extends keyof Values ? Values[Word]
  : never;

/** Response to a hello. */
export type HelloResponse = ResponseByOperation["hello"];
/** Response to a ping. */
export type PingResponse = ResponseByOperation["ping"];
/** Response to an acquire, when the lock is granted. */
export type GrantResponse = ResponseByOperation["acquire"];
/** Response to a `getLease` or `renewLease`. */
export type LeaseResponse = ResponseByOperation["getLease"];
/** Response to a cancel. */
export type CancelResponse = ResponseByOperation["cancel"];
/** A lock event for a watch. */
export type EventPush = Push & { readonly push: "event" };
/** Notifies a watch that events were dropped. */
export type ResyncPush = Push & { readonly push: "resync" };
