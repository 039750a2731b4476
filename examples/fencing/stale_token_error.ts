/**
 * The error shared by the fencing examples.
 *
 * @module
 */

/** A read or write carried a token lower than one already seen. Do not retry: the lock has been lost. */
export class StaleTokenError extends Error {
  override readonly name = "StaleTokenError";

  constructor(name: string, token: number, cause?: unknown) {
    super(`Cannot access ${name} with stale token ${token}: a newer lock holder has claimed it.`, {
      cause,
    });
  }
}
