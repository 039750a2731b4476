/**
 * Derives ids and keys from a store's secret. Only the session id of a lease key is journaled, so no key can
 * leak, and any daemon of the store finds the key's leases without a table of keys.
 *
 * Source: RFC 7693. BLAKE2 is immune to length extension, so hashing with a secret prefix is a secure MAC.
 *
 * @module
 */
import { createHash } from "node:crypto";
import { KEY_LENGTH_MAX } from "../../../client/protocol/limits.ts";
import type { SessionId } from "../../lock/commands.ts";
import { withoutLeadingDash } from "../../runtime/random_string.ts";
import type { KeyHolder } from "./lease.ts";

/** The length of derived keys and session ids: 32 characters, as in DoubleDutch, which is 192 bits. */
const DIGEST_LENGTH = 32;
/** Enough for the leases that are renewed or released within moments. A hash costs a fifth of a lock. */
const RECENT_KEYS_MAX = 2_048;

export class KeyDigests {
  readonly #secret: Uint8Array;
  #recent = new Map<string, { readonly subject: string; readonly id: SessionId }>();

  /** `secret` has at least 32 random bytes, and all daemons of a store share it. */
  constructor(secret: Uint8Array) {
    this.#secret = secret;
  }

  derive(parts: readonly string[]): string {
    const hash = createHash("blake2b512").update(this.#secret).update(JSON.stringify(parts));
    return withoutLeadingDash(hash.digest("base64url").slice(0, DIGEST_LENGTH));
  }

  /** Includes the subject, so that a leaked or guessed key is useless to other subjects. */
  sessionIdOf({ access: { subject }, key }: KeyHolder): SessionId {
    const recent = this.#recent.get(key);
    if (recent?.subject === subject) return recent.id;
    const id = this.derive(["session", subject, key]) as SessionId;
    // DoubleDutch's clients can send a wrong key of any length.
    if (key.length > KEY_LENGTH_MAX) return id;
    if (this.#recent.size >= RECENT_KEYS_MAX) this.#recent = new Map();
    this.#recent.set(key, { subject, id });
    return id;
  }
}
