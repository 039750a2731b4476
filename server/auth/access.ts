/**
 * Who a client is. Every API identifies its clients through the {@link Authenticator}. `permissions.ts`
 * decides what they may do, and `redaction.ts` what they may see.
 *
 * @module
 */
import type { ClientProfile } from "../../client/protocol/messages.ts";
import { clientText, isAccessKeyText } from "../../client/protocol/text.ts";
import { refuse } from "../runtime/refusal.ts";

/**
 * The permissions: see who holds a name, lock it, break other clients' locks, see the daemon's status,
 * health and metrics, and administer the daemon. `admin` includes `monitor`.
 */
export const PERMISSIONS = ["read", "acquire", "break", "monitor", "admin"] as const;

export type Permission = typeof PERMISSIONS[number];

/** The placeholder name for checking a daemon-wide permission such as `admin`. */
export const WHOLE_DAEMON = "";

/** One permission in an access keys file. See `parseRule`. */
export interface Rule {
  readonly permission: Permission;
  readonly allows: boolean;
  /** A lock name or a prefix. */
  readonly pattern: string;
  /** Whether the pattern must match the whole name. */
  readonly whole: boolean;
}

/** A live view of a client's permissions. Results change when access keys are reloaded or expire. */
export interface Access {
  /** The identity behind the access key. Keys with the same subject count as the same user. */
  readonly subject: string;
  /** The start of the access key's digest [P-210]. Undefined if there is no key, or if it is unknown. */
  readonly keyId?: string | undefined;
  /** The account for quotas: the subject, or the address of an anonymous client. */
  readonly account: string;
  /** Why access was revoked, as a clause for an error message. Once set, every permission check fails. */
  readonly ended: string | undefined;
  /** Whether the key is no longer valid but its subject has another valid key, as after a key rotation. */
  readonly isReplaced?: boolean;
  /** The rules behind {@link allows}, for checks in another thread or daemon. */
  readonly rules?: readonly Rule[] | undefined;
  /** Whether the client currently has the permission for `name`. */
  allows(permission: Permission, name: string): boolean;
  /** Whether the client currently has the permission for at least one name that starts with `prefix`. */
  allowsUnderPrefix(permission: Permission, prefix: string): boolean;
}

/** Authenticates clients by access key. */
export interface Authenticator {
  /** Whether clients without an access key have any permissions. */
  readonly allowsAnonymous: boolean;
  /** When the next access key expires, in Unix milliseconds, or Infinity if none does. */
  readonly nextExpiryWallMs: number;
  /** Equal on two daemons if they have loaded the same keys and permissions, in any order. */
  readonly fingerprint: string;
  /**
   * Authenticates an access key, or an anonymous client if there is none. `peer` is the client's address.
   * Throws a {@link Refusal}, which is the same for every wrong key, so that guessing reveals nothing.
   */
  authenticate(accessKey: string | undefined, peer?: string): Access;
  /** Whether the subject has a valid access key. */
  knows(subject: string): boolean;
}

/** Grants every permission. Used when no access keys file is configured. */
export const OPEN_ACCESS: Access = Object.freeze({
  subject: "anybody",
  account: "anybody",
  ended: undefined,
  allows: () => true,
  allowsUnderPrefix: () => true,
});

export const KEY_REVOKED = "the access key was revoked or has expired";

/**
 * Identifies the owner of a restored session, which may do nothing until its client has authenticated. Its
 * key is unknown, so the access ends with the subject's last key.
 */
export function accessOfRestored(authenticator: Authenticator, subject: string, account: string): Access {
  return {
    subject,
    account,
    get ended() {
      return authenticator.knows(subject) ? undefined : KEY_REVOKED;
    },
    allows: () => false,
    allowsUnderPrefix: () => false,
  };
}

/** Admits all clients, and ignores access keys. */
export const NO_AUTHENTICATION: Authenticator = Object.freeze({
  allowsAnonymous: true,
  nextExpiryWallMs: Infinity,
  fingerprint: "none",
  knows: () => true,
  authenticate: (_accessKey: string | undefined, peer?: string) =>
    peer === undefined ? OPEN_ACCESS : { ...OPEN_ACCESS, account: peer },
});

/** Names a caller by its own profile and, if access keys are in use, by its authenticated subject. */
export function callerText({ subject }: Access, client: ClientProfile | undefined): string {
  const profile = clientText(client, "a client");
  return subject === OPEN_ACCESS.subject ? profile : `${profile} as ${subject}`;
}

const BEARER_SUBPROTOCOL = "bearer.";

/**
 * Authenticates an HTTP request; `peer` is its address, for the log. Throws a {@link Refusal}.
 *
 * The access key is read from `Authorization: Bearer …` (RFC 6750 section 2.1), never from the URL, which
 * leaks into logs, browser history and `Referer` headers. Browsers cannot set headers on a WebSocket
 * handshake, so they may instead offer an extra subprotocol, `bearer.ACCESS_KEY` (RFC 6455 section 1.9).
 */
export function accessOf(
  request: { readonly headers: Headers },
  authenticator: Authenticator,
  peer?: string,
): Access {
  const accessKey = accessKeyOf(request.headers);
  if (!request.headers.has("authorization") || isAccessKeyText(accessKey ?? "")) {
    return authenticator.authenticate(accessKey, peer);
  }
  // Other schemes and invalid access keys must not count as anonymous.
  refuse("UNAUTHENTICATED", "Authentication failed: expected the header Authorization: Bearer ACCESS_KEY.");
}

/** Returns the access key that {@link accessOf} checks. */
export function accessKeyOf(headers: Headers): string | undefined {
  const header = headers.get("authorization");
  if (header !== null) return /^bearer +([^ ]+) *$/i.exec(header)?.[1];
  const named = headers.get("sec-websocket-protocol")?.split(",").map((word) => word.trim()) ?? [];
  return named.find((word) => word.startsWith(BEARER_SUBPROTOCOL))?.slice(BEARER_SUBPROTOCOL.length);
}
