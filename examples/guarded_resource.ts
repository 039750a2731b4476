/**
 * A minimal fenced resource, which rejects tokens lower than the highest it has seen. See `examples/fencing/`
 * for databases, object stores and HTTP servers.
 *
 * @module
 */
import { StaleTokenError } from "./fencing/stale_token_error.ts";

/** A number that only holders of a lock may write. */
export class GuardedNumber {
  #value = 0;
  #greatestToken = 0;

  get value(): number {
    return this.#value;
  }

  /** Stores the value. Throws StaleTokenError if a newer holder has already written. */
  write(value: number, token: number): void {
    if (token < this.#greatestToken) throw new StaleTokenError("the number", token);
    this.#greatestToken = token;
    this.#value = value;
  }
}
