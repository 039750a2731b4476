/**
 * Fake sessions that simulate a slow store. Tests inspect the recorded commands and supply the effects.
 *
 * @module
 */
import type { Channel, CloseCode } from "../../../../server/api/protocol_handler.ts";
import { type Gate, OPEN_GATE } from "../../../../server/session/access.ts";
import type { Command, Session, SessionListener } from "../../../../server/session/session.ts";
import type { Sessions } from "../../../../server/session/sessions.ts";
import type { Effect } from "../../../../server/store/store.ts";

/** An effect without its session id. */
type Told = Effect extends infer E ? E extends Effect ? Omit<E, "session"> : never : never;

/** A recording fake for both the sessions and the channel. */
export class ScriptedSessions {
  /** The commands received, each with its id and arguments. */
  readonly asked: string[] = [];
  /** The frames sent. Closing is recorded as `close` and the code. */
  readonly said: string[] = [];
  /** Whether new sessions are rejected. */
  full = false;
  /** Authenticates clients. */
  gate: Gate = OPEN_GATE;
  #listener: SessionListener | undefined;

  /** Implements only the subset that protocol handlers use. */
  get sessions(): Sessions {
    return this as unknown as Sessions;
  }

  get wire(): Channel {
    const { said } = this;
    const wire = {
      admit: () => undefined,
      send: (frame: string) => said.push(frame),
      close: (code: CloseCode) => said.push(`close ${code}`),
    };
    return wire as unknown as Channel;
  }

  open(listener: SessionListener): Session | undefined {
    if (this.full) return undefined;
    this.#listener = listener;
    const session = {
      id: "s",
      validForMs: 1_000,
      execute: ({ op, id, ...fields }: Command) => {
        // Except for acquire, record only the argument values.
        const shown = op === "acquire" ? [fields] : Object.values(fields);
        this.asked.push([op, id, ...shown.map(text)].join(" "));
      },
      end: () => void this.asked.push("end"),
      detach: () => void this.asked.push("end"),
    };
    return session as unknown as Session;
  }

  /** Delivers an effect to the protocol handler. */
  tell(effect: Told): void {
    this.#listener?.onEffect({ session: "s", ...effect } as Effect);
  }

  /** Delivers an exclusive grant for one name. */
  grant(request: number, name: string, token: number): void {
    this.tell({ type: "granted", request, mode: "EX", fenced: [{ name, token }] });
  }

  /** Returns the frames sent since the last call. */
  heard(): string[] {
    return this.said.splice(0);
  }
}

function text(value: unknown): string {
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}
