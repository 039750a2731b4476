/**
 * Health checks: whether the daemon lives, and whether it should get new work, for `/livez` and `/readyz` as
 * in Kubernetes. Pure.
 *
 * Source: https://kubernetes.io/docs/reference/using-api/health-checks/
 *
 * @module
 */
/** One condition of health. */
export interface Check {
  readonly name: string;
  /** Why it is not met, for people; undefined when it is. */
  readonly fault: string | undefined;
  /** A problem although it is met, or more about the fault. */
  readonly warning?: string | undefined;
}

/** The sources of the readiness checks. */
export interface HealthSources {
  readonly store: { readonly available: boolean; readonly trouble?: string | undefined };
  readonly sessions: { readonly draining: boolean };
  /** Returns why no more connections are accepted; undefined when they are. */
  readonly refusal: () => { readonly message: string } | undefined;
}

/** Returns the readiness checks, in the order of the report. */
export function readinessChecks({ store, sessions, refusal }: HealthSources): readonly Check[] {
  return [
    { name: "draining", fault: sessions.draining ? "the daemon leaves service" : undefined },
    { name: "accepting", fault: refusal()?.message },
    {
      name: "store",
      fault: store.available ? undefined : "the store cannot arbitrate now",
      warning: store.trouble,
    },
  ];
}

/** Whether all conditions are met. */
export function isHealthy(checks: readonly Check[]): boolean {
  return checks.every(({ fault }) => fault === undefined);
}

/**
 * Formats the checks, one per line, and the verdict.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const checks = [{ name: "store", fault: undefined }, { name: "accepting", fault: "full" }];
 * equal(describeChecks("readyz", checks), "[+]store ok\n[-]accepting failed: full\nreadyz check failed\n");
 * ```
 */
export function describeChecks(what: string, checks: readonly Check[]): string {
  const lines = checks.map(({ name, fault, warning }) => {
    if (fault !== undefined) {
      return `[-]${name} failed: ${fault}${warning === undefined ? "" : `; ${warning}`}`;
    }
    return `[+]${name} ok${warning === undefined ? "" : `, but ${warning}`}`;
  });
  return [...lines, `${what} check ${isHealthy(checks) ? "passed" : "failed"}`, ""].join("\n");
}
