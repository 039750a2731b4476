/**
 * Assertions about the `Refusal` that server code throws.
 *
 * @module
 */
import { equal, match } from "node:assert/strict";
import type { ErrorCode } from "../../client/protocol/codes.ts";
import { faultOf } from "../../server/runtime/refusal.ts";

/** Returns a validator for `throws` and `rejects`. */
export function refusedAs(code: ErrorCode, message?: RegExp): (error: unknown) => true {
  return (error) => {
    const fault = faultOf(error);
    equal(fault.code, code, fault.message);
    if (message) match(fault.message, message);
    return true;
  };
}
