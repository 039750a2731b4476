/**
 * Browser stub for `nesting.ts`, selected by the `browser` field of the npm package. Browsers have no async
 * context, so no request is known to be nested.
 *
 * @module
 */
import { invalidRequest } from "./errors.ts";

export function enclosingLocks(): never[] {
  return [];
}

export function runEnclosed<L, T>({ lock }: { readonly lock: L }, body: (lock: L) => T): T {
  return body(lock);
}

export function shareEnclosing(_client: unknown, { reentrant }: { readonly reentrant?: boolean }): undefined {
  if (reentrant) throw invalidRequest('Option "reentrant" is not available in browsers.');
}

export function checkNesting(): void {}
