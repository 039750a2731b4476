/**
 * The id by which clients notice that their addresses lead to different stores ([P-185]).
 *
 * @module
 */
import { createHash } from "node:crypto";

const STORE_ID_LENGTH = 16;

/**
 * Derives a store's id from the random secret that its first daemon has put into the journal. The id reveals
 * nothing about the secret. A standby's idle service has an empty secret, and therefore no id.
 */
export function storeIdOf(keySecret: Uint8Array): string | undefined {
  if (keySecret.length === 0) return undefined;
  return createHash("sha256").update("store id").update(keySecret).digest("base64url").slice(
    0,
    STORE_ID_LENGTH,
  );
}
