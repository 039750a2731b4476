/**
 * Comparison of secrets.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { timingSafeEqual } from "node:crypto";

/** Compares strings in constant time. Only the secret's length can leak. */
export function constantTimeEqual(secret: string, shown: string): boolean {
  const [one, other] = [Buffer.from(secret), Buffer.from(shown)];
  const isAsLong = one.length === other.length;
  return timingSafeEqual(one, isAsLong ? other : one) && isAsLong;
}
