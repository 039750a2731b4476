/**
 * The active daemon's side of a *proxied session*, which holds the locks of an original distrilock client
 * that is connected to a standby. `server/cluster/proxy.ts` is the other side. See
 * `docs/internals/design/cluster.md#proxies`.
 *
 * Messages are lines of JSON. They are not validated, because only daemons can send them.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { Effect } from "../../lock/commands.ts";
import { assertNever } from "../../runtime/assert.ts";
import { type Access, NO_AUTHENTICATION } from "../../auth/access.ts";
import { faultOf, unavailable } from "../../runtime/refusal.ts";
import type { Session, SessionListener } from "../../session/session.ts";
import type { Sessions } from "../../session/sessions.ts";
import { type Channel, CLOSE, type ProtocolHandler } from "../protocol_handler.ts";
import { ORIGINAL_CLIENT, OriginalCommands, type OriginalOutcome, type OriginalRequest } from "./original.ts";

/** Resumes a session, or opens it if the active daemon does not know it. */
export interface ProxyHello {
  readonly op: "hello";
  /** The ids of the session, which the proxy chooses, and of the proxy's daemon. */
  readonly session: string;
  readonly daemon: string;
  /** Exceeds the ids of all earlier hellos and requests. The requests that follow count on from it. */
  readonly resumeId: number;
  /** Whether the client has been admitted before, and so is exempt from the connection limits. */
  readonly isResume: boolean;
  /** Whether to release all locks, because the client was told that its last request has failed. */
  readonly shouldReset: boolean;
  readonly transport: string;
  readonly accessKey: string | undefined;
  /** Whether the proxy's daemon authenticates its clients. */
  readonly hasAccessKeys: boolean;
  /** That daemon's `--cluster-validity`, within which it disconnects a client that it cannot confirm. */
  readonly validityMs: number;
}

/** What a proxy sends. A connection starts with a hello or a bye, and has one request at a time. */
export type ProxyMessage =
  | ProxyHello
  | { readonly op: "request"; readonly request: OriginalRequest }
  | { readonly op: "ping"; readonly sentMs: number }
  | { readonly op: "bye"; readonly session: string };

/** What the active daemon sends. After "disconnect", the proxy closes its client's connection. */
export type ActiveMessage =
  | { readonly op: "welcome"; readonly held: readonly string[] }
  | { readonly op: "response"; readonly outcome: OriginalOutcome }
  | { readonly op: "pong"; readonly sentMs: number }
  | { readonly op: "disconnect"; readonly fault?: Fault | undefined }
  | { readonly op: "ended" };

/** Why a daemon with access keys does not pass its clients on to the active daemon. */
export const ACTIVE_UNPROTECTED = "the active server has no --access-keys, but this one has.";

export class ProxiedHandler implements ProtocolHandler, SessionListener {
  isHandshakeDone = false;
  readonly #sessions: Sessions;
  readonly #channel: Channel;
  #session: Session | undefined;
  /** Undefined before the hello, and after a loss, so that no request can acquire the lost lock again. */
  #commands: OriginalCommands | undefined;

  constructor(sessions: Sessions, channel: Channel) {
    this.#sessions = sessions;
    this.#channel = channel;
  }

  receive(frame: string): void {
    const message = JSON.parse(frame) as ProxyMessage;
    this.isHandshakeDone = true;
    switch (message.op) {
      case "hello":
        return this.#hello(message);
      case "request":
        return this.#commands?.execute(message.request);
      case "ping":
        return this.#send({ op: "pong", sentMs: message.sentMs });
      case "bye":
        return this.#bye(message.session);
      default:
        return assertNever(message, "proxy message");
    }
  }

  #hello(hello: ProxyHello): void {
    const [sessions, channel] = [this.#sessions, this.#channel];
    if (hello.hasAccessKeys && sessions.authenticator === NO_AUTHENTICATION) {
      return this.#disconnectClient(unavailable(ACTIVE_UNPROTECTED));
    }
    let access: Access;
    try {
      access = sessions.authenticator.authenticate(hello.accessKey, channel.peer);
    } catch (error) {
      return this.#disconnectClient(faultOf(error));
    }
    const limitError = channel.admit(access.account, hello.isResume, hello.transport);
    if (limitError) return this.#disconnectClient(limitError);
    const client = { host: channel.peer, ...ORIGINAL_CLIENT };
    const session = this.#session = sessions.attachProxy(this, client, { ...hello, access });
    if (!session) return this.disconnect();
    // An acquire of the previous connection may still be waiting for the store. The proxy sends it again.
    session.cancelWaits();
    const held = new Map<string, number>();
    for (const { id, entry } of session.locks.allHeld()) {
      if (hello.shouldReset) session.withdraw(id);
      else held.set(entry.resource.name, id);
    }
    this.#commands = new OriginalCommands(sessions, session, {
      held,
      lastId: hello.resumeId,
      respond: (_request, outcome) => this.#send({ op: "response", outcome }),
      onLost: (fault) => this.#disconnectClient(fault),
    });
    this.#send({ op: "welcome", held: [...held.keys()] });
  }

  #bye(id: string): void {
    const session = this.#sessions.find(id);
    const listener = session?.listener;
    if (session) this.#sessions.end(session, { outcome: "disconnected" });
    this.#send({ op: "ended" });
    listener?.disconnect();
    this.disconnect();
  }

  /** The session stays until the proxy's bye, because the client relies on its other locks until then. */
  #disconnectClient(fault: Fault | undefined): void {
    this.#commands = undefined;
    this.#send({ op: "disconnect", fault });
  }

  #send(message: ActiveMessage): void {
    this.#channel.send(JSON.stringify(message), { dueMs: Infinity, isPong: message.op === "pong" });
  }

  onEffect(effect: Effect): void {
    this.#commands?.onEffect(effect);
  }

  /** Without a reason, the proxy reconnects. */
  disconnect(reason?: string): void {
    if (reason !== undefined) this.#disconnectClient(undefined);
    this.#channel.close(CLOSE.goingAway);
  }

  fail(): void {
    this.disconnect();
  }

  onTimeout(): void {
    this.disconnect();
  }

  onClose(): void {
    this.#commands = undefined;
    this.#session?.detach(this);
  }
}
