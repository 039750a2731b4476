/**
 * Browser stub for `nesting.ts`, selected by the `browser` field of the npm package. Browsers have no async
 * context.
 *
 * @module
 */
import { invalidRequest } from "./errors.ts";

/** Always rejects. */
export function requestReentrant(): Promise<never> {
  return Promise.reject(invalidRequest('Option "reentrant" is not available in browsers.'));
}
