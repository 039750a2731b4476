/**
 * Checks the results of a suite run.
 *
 * @module
 */
import { deepEqual, ok } from "node:assert/strict";
import { CASE_NAMES, type Outcome } from "./suite/suite.ts";

/** Asserts that every case ran and passed, and reports all failures. */
export function checkOutcomes(outcomes: readonly Outcome[], names: readonly string[] = CASE_NAMES): void {
  const failed = outcomes.filter(({ error }) => error !== null);
  ok(failed.length === 0, failed.map(({ name, error }) => `\n${name}\n${error}`).join("\n"));
  deepEqual(outcomes.map(({ name }) => name), names);
}
