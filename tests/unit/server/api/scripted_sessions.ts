/**
 * Fake sessions that simulate a slow store. Tests inspect the recorded commands and supply the effects.
 *
 * @module
 */
import { equal, ok } from "node:assert/strict";
import type { ErrorCode } from "../../../../client/protocol/codes.ts";
import type { Channel, CloseCode, ProtocolHandler } from "../../../../server/api/protocol_handler.ts";
import { type Authenticator, NO_AUTHENTICATION } from "../../../../server/auth/access.ts";
import type { Command, Session, SessionListener } from "../../../../server/session/session.ts";
import type { Sessions } from "../../../../server/session/sessions.ts";
import type { Effect } from "../../../../server/lock/commands.ts";
import { Refusal, SHUTTING_DOWN } from "../../../../server/runtime/refusal.ts";

/** An effect without its session id. */
type SessionEffect = Effect extends infer E ? E extends Effect ? Omit<E, "session"> : never : never;

/** A recording fake for both the sessions and the channel. */
export class ScriptedSessions {
  readonly commands: Command[] = [];
  /** Whether the handler has ended or detached its session. */
  hasEnded = false;
  /** The frames sent. Closing is recorded as `close` and the code. */
  readonly frames: string[] = [];
  /** Whether new sessions are rejected. */
  isDraining = false;
  /** Authenticates clients. */
  readonly authenticator: Authenticator = NO_AUTHENTICATION;
  readonly clock = { now: () => 0 };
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
      execute: (command: Command) => this.commands.push(command),
      end: () => this.hasEnded = true,
      detach: () => this.hasEnded = true,
    };
    return session as unknown as Session;
  }

  /** Delivers an effect to the protocol handler. */
  deliver(effect: SessionEffect): void {
    this.#listener?.onEffect({ session: "s", ...effect } as Effect);
  }

  /** Passes a frame to a handler, and returns the command that it causes. Asserts that there is one. */
  send(handler: ProtocolHandler, frame: string): Command {
    const { length } = this.commands;
    handler.receive(frame);
    equal(this.commands.length, length + 1, `${frame} causes one command`);
    return this.commands[length]!;
  }

  refuse({ id: request }: Command, code: ErrorCode, message = ""): void {
    this.deliver({ type: "refused", request, code, message, blockedBy: [] });
  }

  grant(acquire: Command, { token }: { readonly token: number }): void {
    ok(acquire.op === "acquire");
    const { id: request, names: [name] } = acquire;
    this.deliver({ type: "granted", request, mode: "EX", fenced: [{ name: name!, token }] });
  }

  /** Returns the frames sent since the last call. */
  takeFrames(): string[] {
    return this.frames.splice(0);
  }
}
