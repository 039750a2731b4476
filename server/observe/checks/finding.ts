/**
 * The results of health checks, and their formatting.
 *
 * @module
 */

/**
 * The outcome of one check:
 *
 * - `ok`: the check passed
 * - `skip`: the check could not run, and the text says why
 * - `warn`: locks are safe, but something needs attention
 * - `fail`: locking does not work, or may not provide mutual exclusion
 */
export type Verdict = "ok" | "skip" | "warn" | "fail";

/** The result of one check. */
export interface Finding {
  /** The subject of the check, in a word or two. */
  readonly check: string;
  readonly verdict: Verdict;
  /** What the check found. */
  readonly text: string;
  /** The event name in the daemon's log. Defaults to `directory.check_warning`. */
  readonly event?: string;
  /** How to fix the problem, if there is one. */
  readonly advice?: string;
}

/**
 * Returns a constructor for each verdict of one check. Each takes the text and optional advice.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * deepEqual(findings("mount").ok("rw"), { check: "mount", verdict: "ok", text: "rw" });
 * ```
 */
export function findings(check: string): Record<Verdict, (text: string, advice?: string) => Finding> {
  const as = (verdict: Verdict) => (text: string, advice?: string): Finding => {
    return advice === undefined ? { check, verdict, text } : { check, verdict, text, advice };
  };
  return { ok: as("ok"), skip: as("skip"), warn: as("warn"), fail: as("fail") };
}

/** Returns the worst verdict among findings. */
export function worstOf(results: readonly Finding[]): Verdict {
  const order: readonly Verdict[] = ["fail", "warn", "skip"];
  return order.find((verdict) => results.some((finding) => finding.verdict === verdict)) ?? "ok";
}

/**
 * Formats one finding as a sentence.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(formatFinding(findings("mount").fail("read-only", "remount it")), "mount: read-only; remount it");
 * ```
 */
export function formatFinding({ check, text, advice }: Finding): string {
  return `${check}: ${text}${advice === undefined ? "" : `; ${advice}`}`;
}

/** Formats findings as a report with one line per finding, and any advice on the line below. */
export function formatReport(results: readonly Finding[]): string {
  const width = Math.max(...results.map(({ check }) => check.length));
  return results.map(({ verdict, check, text, advice }) => {
    const head = `${verdict.padEnd(4)}  ${check.padEnd(width)}  `;
    return `${head}${text}\n${advice === undefined ? "" : `${" ".repeat(head.length)}→ ${advice}\n`}`;
  }).join("");
}
