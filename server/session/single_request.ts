/**
 * Runs one query or break in a temporary session, for an HTTP request.
 *
 * @module
 */
import type { Effect } from "../lock/commands.ts";
import { assert } from "../runtime/assert.ts";
import { deferred } from "../runtime/portable.ts";
import { Refusal, refusalOfAbort, sessionClosed } from "../runtime/refusal.ts";
import type { Caller, Command, SessionListener } from "./session.ts";
import type { SessionContext } from "./sessions.ts";

type EffectOf<T extends Effect["type"]> = Extract<Effect, { readonly type: T }>;

/** A command without its id. */
type CommandWithoutId<C = Command> = C extends Command ? Omit<C, "id"> : never;

/** Resolves to the response, or rejects with a {@link Refusal}. Call it outside a batch. */
export async function executeOnce<T extends "listed" | "described" | "explained" | "broken">(
  { sessions, batch }: SessionContext,
  { access, client, signal }: Caller,
  expectedType: T,
  command: CommandWithoutId,
): Promise<EffectOf<T>> {
  if (signal?.aborted) throw refusalOfAbort(signal);
  const { promise, resolve, reject } = deferred<EffectOf<T>>();
  const listener: SessionListener = {
    onEffect(effect) {
      if (effect.type === "refused") return reject(new Refusal(effect));
      assert(effect.type === expectedType, `the response has type ${expectedType}`);
      resolve(effect as EffectOf<T>);
    },
    disconnect: (reason) => reject(new Refusal(sessionClosed(reason))),
  };
  const session = sessions.open(listener, client, { access, transport: "http" });
  signal?.addEventListener("abort", () => reject(refusalOfAbort(signal)));
  try {
    batch(() => session.execute({ ...command, id: 1 } as Command));
    return await promise;
  } finally {
    batch(() => session.end());
  }
}
