/**
 * Sessions that answer nothing by themselves, as a store does that takes its time: a test sees what they were
 * asked, and says what came of it.
 *
 * @module
 */
import type { CloseCode, Wire } from "../../../../server/api/conversation.ts";
import { type Gate, OPEN_GATE } from "../../../../server/session/access.ts";
import type { Command, Session, SessionListener } from "../../../../server/session/session.ts";
import type { Sessions } from "../../../../server/session/sessions.ts";
import type { Effect } from "../../../../server/store/store.ts";

/** An effect, but for the session that it is for. */
type Told = Effect extends infer E ? E extends Effect ? Omit<E, "session"> : never : never;

/** Stands for sessions and wire at once, and remembers. */
export class ScriptedSessions {
  /** What the session was asked: a command, its id, and what it is about. */
  readonly asked: string[] = [];
  /** What was said on the wire; `close` with its code at the end. */
  readonly said: string[] = [];
  /** Whether the daemon takes no more sessions. */
  full = false;
  /** Knows who may open a session. */
  gate: Gate = OPEN_GATE;
  /** As that of a directory. */
  readonly store = { isShared: false };
  #listener: SessionListener | undefined;

  /** For what opens a session: only what the dialects use. */
  get sessions(): Sessions {
    return this as unknown as Sessions;
  }

  /** The wire of the conversation. */
  get wire(): Wire {
    const { said } = this;
    const wire = {
      admit: () => undefined,
      send: (frame: string) => said.push(frame),
      close: (code: CloseCode) => said.push(`close ${code}`),
    };
    return wire as unknown as Wire;
  }

  /** As sessions do. */
  open(listener: SessionListener): Session | undefined {
    if (this.full) return undefined;
    this.#listener = listener;
    const session = {
      id: "s",
      validForMs: 1_000,
      do: ({ op, id, ...fields }: Command) => {
        // What is about one thing is shown as that thing.
        const shown = op === "acquire" ? [fields] : Object.values(fields);
        this.asked.push([op, id, ...shown.map(text)].join(" "));
      },
      end: () => void this.asked.push("end"),
    };
    return session as unknown as Session;
  }

  /** Something came of what was asked, or just happened. */
  tell(effect: Told): void {
    this.#listener?.hear({ session: "s", ...effect } as Effect);
  }

  /** A grant of one name in EX. */
  grant(request: number, name: string, token: number): void {
    this.tell({ type: "granted", request, mode: "EX", fenced: [{ name, token }] });
  }

  /** What was said since the last look. */
  heard(): string[] {
    return this.said.splice(0);
  }
}

function text(value: unknown): string {
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}
