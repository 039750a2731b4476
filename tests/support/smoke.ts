/**
 * Smoke tests are the end-to-end tests of every CI run. Each has a `[smoke:AREA]` tag in its title.
 *
 * @module
 */

/** The start of every smoke tag. */
export const SMOKE_TAG = "[smoke:";

/** Each of these areas must have a passing smoke test. */
export const SMOKE_AREAS = [
  "cli",
  "restart",
  "tls",
  "etcd",
  "postgres",
  "nfs",
  "web",
  "history",
  "local",
  "embedded",
  "http",
  "jobs",
  "agents",
  "init",
  "backup",
  "helm",
  "npm",
  "binary",
  "typescript",
  "python",
  "go",
  "java",
  "stores",
  "secrets",
  "examples",
] as const;

/** Returns the areas that have no passing smoke test in a JUnit report of `deno test`. */
export function uncoveredAreas(report: string): string[] {
  const passed = report.split("<testcase ").slice(1).filter((test) =>
    !/<(?:skipped|failure|error)\b/.test(test)
  );
  return SMOKE_AREAS.filter((area) => !passed.some((test) => test.includes(`${SMOKE_TAG}${area}]`)));
}
