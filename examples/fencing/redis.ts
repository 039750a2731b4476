/**
 * Fencing tokens in Redis or Valkey. Lua scripts check the token and access the value atomically. The value
 * and token share one hash, so they are replicated, expired and evicted together, and map to one cluster
 * slot.
 *
 * @module
 */
import { StaleTokenError } from "./stale_token_error.ts";

/**
 * The start of both scripts. Stores the token ARGV[1] in the hash KEYS[1], or returns 0 if the token is
 * stale. Lua numbers represent tokens exactly.
 */
const CLAIM = `
  local seen = tonumber(redis.call("HGET", KEYS[1], "token") or "0")
  if tonumber(ARGV[1]) < seen then return 0 end
  redis.call("HSET", KEYS[1], "token", ARGV[1])
`;
const FENCED_GET = `${CLAIM} return redis.call("HGET", KEYS[1], "value")`;
const FENCED_SET = `${CLAIM} redis.call("HSET", KEYS[1], "value", ARGV[2]) return 1`;

/** The required subset of a Redis client. Compatible with the npm package `redis`. */
export interface ScriptRunner {
  eval(
    script: string,
    options: { readonly keys: string[]; readonly arguments: string[] },
  ): Promise<unknown>;
}

/**
 * Stores the token, so that earlier holders can no longer write, and returns the hash's `value` field. If the
 * hash does not exist, creates it with only the token and returns undefined.
 *
 * @throws {StaleTokenError} if the hash has a higher token.
 */
export async function fencedGet(
  redis: ScriptRunner,
  key: string,
  { token }: { readonly token: number },
): Promise<string | undefined> {
  const value = await redis.eval(FENCED_GET, { keys: [key], arguments: [String(token)] });
  if (value === 0) throw new StaleTokenError(key, token);
  return value === null ? undefined : String(value);
}

/**
 * Sets the hash's `value` field. If the new value depends on the old one, read with {@link fencedGet}.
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
