/**
 * The protocol version, which the client chooses, and the software version, which is informational.
 *
 * @module
 */

/** The native protocol version, sent in the hello. See `docs/internals/protocol.md` [P-10]. */
export const PROTOCOL_VERSION = 1;

/** Whether a server of this release serves a client's version. Clients work with every later release. */
export function isSupportedVersion(version: number): boolean {
  return version >= 1 && version <= PROTOCOL_VERSION;
}

/** Must match `version` in both `deno.json` files, which the tidy test checks. */
export const SOFTWARE_VERSION = "0.1.0";
