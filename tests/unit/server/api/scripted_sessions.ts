/**
 * Fake sessions that simulate a slow store. Tests inspect the recorded commands and supply the effects.
 *
 * @module
 */
import type { Channel, CloseCode } from "../../../../server/api/protocol_handler.ts";
import { type Authenticator, NO_AUTHENTICATION } from "../../../../server/auth/access.ts";
import type { Command, Session, SessionListener } from "../../../../server/session/session.ts";
import type { Sessions } from "../../../../server/session/sessions.ts";
import type { Effect } from "../../../../server/lock/commands.ts";
import { Refusal, SHUTTING_DOWN } from "../../../../server/runtime/refusal.ts";

/** An effect without its session id. */
type SessionEffect = Effect extends infer E ? E extends Effect ? Omit<E, "session"> : never : never;

/** A recording fake for both the sessions and the channel. */
export class ScriptedSessions {
  /** The commands received, each with its id and arguments. */
  readonly commands: string[] = [];
  /** The frames sent. Closing is recorded as `close` and the code. */
  readonly frames: string[] = [];
  /** Whether new sessions are rejected. */
  isDraining = false;
  /** Authenticates clients. */
  readonly authenticator: Authenticator = NO_AUTHENTICATION;
  #listener: SessionListener | undefined;

  /** Implements only the subset that protocol handlers use. */
  get sessions(): Sessions {
    return this as unknown as Sessions;
  }

  get channel(): Channel {
    const { frames } = this;
    const channel = {
      admit: () => undefined,
      send: (frame: string) => frames.push(frame),
      close: (code: CloseCode) => frames.push(`close ${code}`),
    };
    return channel as unknown as Channel;
  }

  open(listener: SessionListener): Session {
    if (this.isDraining) throw new Refusal(SHUTTING_DOWN);
    this.#listener = listener;
    const session = {
      id: "s",
      validForMs: 1_000,
      execute: ({ op, id, ...fields }: Command) => {
        // Except for acquire, record only the argument values.
        const shown = op === "acquire" ? [fields] : Object.values(fields);
        this.commands.push([op, id, ...shown.map(text)].join(" "));
      },
      end: () => void this.commands.push("end"),
      detach: () => void this.commands.push("end"),
    };
    return session as unknown as Session;
  }

  /** Delivers an effect to the protocol handler. */
  deliver(effect: SessionEffect): void {
    this.#listener?.onEffect({ session: "s", ...effect } as Effect);
  }

  /** Delivers an exclusive grant for one name. */
  grant(request: number, name: string, token: number): void {
    this.deliver({ type: "granted", request, mode: "EX", fenced: [{ name, token }] });
  }

  /** Returns the frames sent since the last call. */
  takeFrames(): string[] {
    return this.frames.splice(0);
  }
}

function text(value: unknown): string {
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}
