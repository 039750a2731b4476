/**
 * The results of an examination, and their format.
 *
 * @module
 */

/**
 * The verdict on one point:
 *
 * - `ok`: as it should be
 * - `skip`: it could not be checked, and the text says why
 * - `warn`: locks are safe, but there is another problem
 * - `fail`: locks may not exclude, or are impossible
 */
export type Verdict = "ok" | "skip" | "warn" | "fail";

/** One point of an examination. */
export interface Finding {
  /** The subject of the check, in a word or two. */
  readonly check: string;
  readonly verdict: Verdict;
  /** The result. */
  readonly text: string;
  /** The event in the log of a daemon; default: `directory.doubtful`. */
  readonly event?: string;
  /** What to change; absent if nothing. */
  readonly advice?: string;
}

/**
 * Makes findings for one check: one function for each verdict, which takes the text and the advice.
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
export function worstOf(found: readonly Finding[]): Verdict {
  const order: readonly Verdict[] = ["fail", "warn", "skip"];
  return order.find((verdict) => found.some((finding) => finding.verdict === verdict)) ?? "ok";
}

/**
 * Formats one finding as a sentence.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(sentence(findings("mount").fail("read-only", "remount it")), "mount: read-only; remount it");
 * ```
 */
export function sentence({ check, text, advice }: Finding): string {
  return `${check}: ${text}${advice === undefined ? "" : `; ${advice}`}`;
}

/** Formats findings for people, one per line, each with its advice on the next line. */
export function findingLines(found: readonly Finding[]): string {
  const width = Math.max(...found.map(({ check }) => check.length));
  return found.map(({ verdict, check, text, advice }) => {
    const head = `${verdict.padEnd(4)}  ${check.padEnd(width)}  `;
    return `${head}${text}\n${advice === undefined ? "" : `${" ".repeat(head.length)}→ ${advice}\n`}`;
  }).join("");
}
