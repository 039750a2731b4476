/**
 * The protocol version, which client and server must agree on, and the software version, which is
 * informational.
 *
 * @module
 */

/** The native protocol version, sent in the hello. See `docs/internals/protocol.md` [P-10]. */
export const PROTOCOL_VERSION = 1;

/** Must match `version` in both `deno.json` files, which the tidy test checks. */
export const SOFTWARE_VERSION = "0.1.0";
