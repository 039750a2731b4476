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

  /** The value, for display. To compute a new value, use {@link read}. */
  get value(): number {
    return this.#value;
  }

  /** Returns the value, and rejects earlier holders from now on. Throws StaleTokenError for a stale token. */
  read(token: number): number {
    this.#claim(token);
    return this.#value;
  }

  /** Stores the value. Throws StaleTokenError if a newer holder has already read or written. */
  write(value: number, token: number): void {
    this.#claim(token);
    this.#value = value;
  }

  #claim(token: number): void {
    if (token < this.#greatestToken) throw new StaleTokenError("the number", token);
    this.#greatestToken = token;
  }
}
