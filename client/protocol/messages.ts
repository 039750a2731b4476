/**
 * The messages of the native protocol, the same on TCP (one JSON object a line) and on WebSocket (one JSON
 * object a text frame). `docs/internals/protocol.md` is normative.
 *
 * A client sends requests, the server sends answers (one for each request, in any order) and pushes. Their
 * types are derived from the tables in `operations.ts`; the types of their fields are in `fields.ts`.
 *
 * Durations are milliseconds, points in time are milliseconds since 1970-01-01 UTC by the server's clock.
 *
 * @module
 */
import type { ErrorAnswer, Values } from "./fields.ts";
import type { ModeName } from "./modes.ts";
import type { OPERATIONS, PUSHES } from "./operations.ts";

export type * from "./fields.ts";

/** The operations of the native protocol. */
export type Operation = keyof typeof OPERATIONS;

/** A checked request: defaults are filled in, and a mode is no alias. */
export type CheckedRequest = { [O in Operation]: Checked<O> }[Operation];

/** A checked request of one operation. */
export type Checked<O extends Operation> =
  & { readonly id: number; readonly op: O }
  & Shaped<typeof OPERATIONS[O]["fields"]>;

/** A request as a client may write it. */
export type Request = {
  [O in Operation]:
    & { readonly id: number; readonly op: O; readonly mode?: ModeName }
    & Partial<Omit<Shaped<typeof OPERATIONS[O]["fields"]>, "mode">>;
}[Operation];

/** The answer to each operation when it succeeds. */
export type AnswerByOperation = {
  readonly [O in Operation]:
    & { readonly id: number; readonly ok: true }
    & Shaped<typeof OPERATIONS[O]["answer"]>;
};

/** Any answer. */
export type Answer = AnswerByOperation[Operation] | ErrorAnswer;

/** Any message that the server sends without a request. */
export type Push = {
  [P in keyof typeof PUSHES]: { readonly push: P } & Shaped<typeof PUSHES[P]>;
}[keyof typeof PUSHES];

/** Any message from the server. */
export type ServerMessage = Answer | Push;

/** An object with the fields of a table. Those whose word ends with `?` may be absent or undefined. */
type Shaped<Fields> =
  & { readonly [F in keyof Fields as Fields[F] extends `${string}?` ? never : F]: Value<Fields[F]> }
  & {
    readonly [F in keyof Fields as Fields[F] extends `${string}?` ? F : never]?: Value<Fields[F]> | undefined;
  };

/** The type that a word of a table stands for. */
type Value<Word> = Word extends `${infer One}?` ? Value<One>
  : Word extends `${infer One}|null` ? Value<One> | null
  : Word extends `${infer One}[]` ? readonly Value<One>[]
  : Word extends keyof Values ? Values[Word]
  : never;

/** Answer to a hello. */
export type HelloAnswer = AnswerByOperation["hello"];
/** Answer to a ping. */
export type PingAnswer = AnswerByOperation["ping"];
/** Answer to an acquire, when the lock is granted. */
export type GrantAnswer = AnswerByOperation["acquire"];
/** Answer to a cancel. */
export type CancelAnswer = AnswerByOperation["cancel"];
/** Answer to a list. */
export type ListAnswer = AnswerByOperation["list"];
/** Reports an event of a name to a watch. */
export type EventPush = Push & { readonly push: "event" };
/** Reports to a watch that events are missing here. */
export type ResyncPush = Push & { readonly push: "resync" };
