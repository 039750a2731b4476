/**
 * Kubernetes-style liveness and readiness checks for `/livez` and `/readyz`. Pure.
 *
 * Source: https://kubernetes.io/docs/reference/using-api/health-checks/
 *
 * @module
 */
/** The result of one health check. */
export interface Check {
  readonly name: string;
  /** Why the check failed, or undefined if it passed. */
  readonly fault: string | undefined;
  /** A problem that does not fail the check, or more detail about the failure. */
  readonly warning?: string | undefined;
}

/** The sources of the readiness checks. */
export interface HealthSources {
  readonly store: { readonly available: boolean; readonly problem?: string | undefined };
  readonly isDraining: boolean;
  /** Returns the error that a new connection would get, if any. */
  readonly refusal: () => { readonly message: string } | undefined;
  /** Set with managed etcd. Returns why this daemon's own member does not work, if that is the case. */
  readonly memberFault?: (() => string | undefined) | undefined;
}

/** Runs the readiness checks. */
export function readinessChecks(
  { store, isDraining, refusal, memberFault }: HealthSources,
): readonly Check[] {
  return [
    { name: "draining", fault: isDraining ? "the server is shutting down" : undefined },
    { name: "accepting", fault: refusal()?.message },
    {
      name: "store",
      fault: store.available ? undefined : "the store is unavailable",
      warning: store.problem,
    },
    // Kubernetes counts ready pods to decide whether another one may be evicted [P-163].
    ...memberFault ? [{ name: "member", fault: memberFault() }] : [],
  ];
}

export function isHealthy(checks: readonly Check[]): boolean {
  return checks.every(({ fault }) => fault === undefined);
}

/**
 * Formats one line per check, followed by the overall result.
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
