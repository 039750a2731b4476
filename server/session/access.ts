/**
 * Authentication and rights: the interface between sessions and access keys. Every interface calls the {@link
 * Gate} to authenticate a request. Its rights are checked in `session.ts` and `administration.ts`, the same
 * for all interfaces, and `redact` in `sessions.ts` hides what it may not read.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { isAccessKeyText } from "../../client/protocol/text.ts";

/** The rights: read who holds a name, lock it, break locks of others, administrate the daemon. */
export const RIGHTS = ["read", "acquire", "break", "admin"] as const;

export type Right = typeof RIGHTS[number];

/** Stands for the name where a right concerns the whole daemon, as `admin` always does. */
export const WHOLE_DAEMON = "";

/**
 * The rights of an authenticated client. Its answers may change while it lives: access keys are reloaded, and
 * expire.
 */
export interface Access {
  /** The owner of the access key, for logs and for people. Access keys with the same subject are equal. */
  readonly subject: string;
  /**
   * Its use of shared resources counts for this account: its subject, or its address without an access key.
   */
  readonly account: string;
  /** Equal for all that have the same access key, and so the same rights. It does not reveal the key. */
  readonly keyId?: string;
  /**
   * Why the access is over, as the end of a sentence; undefined while it is valid. After its end it allows
   * nothing.
   */
  readonly ended: string | undefined;
  /** Whether it is over, but its subject has another access key that is valid. */
  readonly isReplaced?: boolean;
  /** Whether it has a right for that name now. */
  allows(right: Right, name: string): boolean;
  /** Whether it has a right now for some name that begins with `prefix`. */
  allowsBelow(right: Right, prefix: string): boolean;
}

/** Why a request is not allowed. */
export type Denial = Fault<"DENIED">;

/**
 * Why authentication failed. The message is the same for every wrong access key, so guessing reveals nothing.
 */
export type Unauthenticated = Fault<"UNAUTHENTICATED">;

/** Authenticates clients by their access keys. */
export interface Gate {
  /** Whether clients without an access key have any rights. */
  readonly admitsStrangers: boolean;
  /** When the next access may end by itself, in milliseconds since 1970; Infinity if none ever does. */
  readonly nextEndWallMs: number;
  /**
   * Returns the access for an access key; without one, that of anonymous clients. `peer` is the address of
   * the client, for the log.
   */
  identify(accessKey: string | undefined, peer?: string): Access | Unauthenticated;
}

/**
 * Allows everything to all clients: for a daemon without a file of access keys, and for a program with an
 * embedded lock table.
 */
export const OPEN_ACCESS: Access = Object.freeze({
  subject: "anybody",
  account: "anybody",
  ended: undefined,
  allows: () => true,
  allowsBelow: () => true,
});

/** Admits all clients, and ignores access keys. */
export const OPEN_GATE: Gate = Object.freeze({
  admitsStrangers: true,
  nextEndWallMs: Infinity,
  identify: (_accessKey: string | undefined, peer?: string) =>
    peer === undefined ? OPEN_ACCESS : { ...OPEN_ACCESS, account: peer },
});

/** Whether authentication succeeded. */
export function isAccess(who: Access | Unauthenticated): who is Access {
  return "allows" in who;
}

/**
 * Returns why `access` does not allow an operation on the name; undefined when it does. `cannot` begins the
 * message, as in `Cannot lock`; the name follows, if there is one.
 */
export function denial(
  access: Access,
  { right, name, cannot }: { readonly right: Right; readonly name: string; readonly cannot: string },
): Denial | undefined {
  if (access.allows(right, name)) return undefined;
  const [what, whose] = name === WHOLE_DAEMON ? ["", ""] : [` ${name}`, ` for ${name}`];
  const state = access.ended ?? `${access.subject} lacks the right ${right}${whose}`;
  return { code: "DENIED", message: `${cannot}${what}: ${state}` };
}

const BEARER_SUBPROTOCOL = "bearer.";

/**
 * Authenticates an HTTP request; `peer` is its address, for the log.
 *
 * The access key comes from the header `Authorization: Bearer …` (RFC 6750 section 2.1). It is never taken
 * from the URL, which ends up in logs, in histories and in `Referer` headers. A browser cannot set headers on
 * the request for a WebSocket, but it can name subprotocols (RFC 6455 section 1.9): besides a real one it may
 * name `bearer.` followed by the access key.
 */
export function accessOf(
  request: { readonly headers: Headers },
  gate: Gate,
  peer?: string,
): Access | Unauthenticated {
  const header = request.headers.get("authorization");
  if (header === null) return gate.identify(subprotocolAccessKey(request.headers), peer);
  const [, accessKey = ""] = /^bearer +([^ ]+) *$/i.exec(header) ?? [];
  if (isAccessKeyText(accessKey)) return gate.identify(accessKey, peer);
  // Other schemes and invalid access keys must not count as anonymous.
  const message = "Cannot tell who asks: want the header Authorization: Bearer ACCESS_KEY";
  return { code: "UNAUTHENTICATED", message };
}

function subprotocolAccessKey(headers: Headers): string | undefined {
  const named = headers.get("sec-websocket-protocol")?.split(",").map((word) => word.trim()) ?? [];
  return named.find((word) => word.startsWith(BEARER_SUBPROTOCOL))?.slice(BEARER_SUBPROTOCOL.length);
}
