/**
 * Fencing tokens in Redis or Valkey. A Lua script checks the token and writes atomically. The value and token
 * share one hash, so they are replicated, expired and evicted together, and map to one cluster slot.
 *
 * @module
 */
import { StaleTokenError } from "./stale_token_error.ts";

/**
 * KEYS[1] is the hash; ARGV holds the token and value. Returns 1 if written, or 0 if the token is stale. Lua
 * numbers represent tokens exactly.
 */
export const FENCED_SET = `
  local seen = tonumber(redis.call("HGET", KEYS[1], "token") or "0")
  if tonumber(ARGV[1]) < seen then return 0 end
  redis.call("HSET", KEYS[1], "token", ARGV[1], "value", ARGV[2])
  return 1
`;

/** The required subset of a Redis client. Compatible with the npm package `redis`. */
export interface ScriptRunner {
  eval(
    script: string,
    options: { readonly keys: string[]; readonly arguments: string[] },
  ): Promise<unknown>;
}

/**
 * Sets the hash's `value` field.
 *
 * @throws {StaleTokenError} if the hash has a higher token. Nothing is written.
 */
export async function fencedSet(
  redis: ScriptRunner,
  key: string,
  { value, token }: { readonly value: string; readonly token: number },
): Promise<void> {
  const isWritten = await redis.eval(FENCED_SET, { keys: [key], arguments: [String(token), value] });
  if (isWritten !== 1) throw new StaleTokenError(key, token);
}
