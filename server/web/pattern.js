/**
 * Stands in for the shared module during type checks. Browsers get that module at this path (`assets.ts`).
 *
 * @module
 */
export * from "../../client/protocol/pattern.js";
