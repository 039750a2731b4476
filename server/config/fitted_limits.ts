/**
 * Lowers the configured limits to what the process can provide, and explains each change. No I/O.
 *
 * @module
 */
import {
  type ConnectionLimit,
  connectionLimitsFor,
  type DescriptorPlan,
  type Limits,
  openFileAdvice,
  planDescriptors,
  planLocks,
  RELAY_DESCRIPTORS,
} from "../runtime/limits.ts";
import type { Config } from "./config.ts";
import { flagOf } from "./options.ts";

/**
 * Holders lose their locks if a takeover lasts longer than 20 s. A slow core restores this many leases, and
 * the default amount of data, in about half that time.
 */
const RESTORABLE_LOCKS_MAX = 200_000;

/** What the process may use. Each value can be Infinity. */
export interface Resources {
  readonly memoryBytes: number;
  readonly heapBytes: number;
  readonly openFilesMax: number;
}

export interface FittedLimits {
  readonly limits: Limits & Omit<DescriptorPlan, "isLowered"> & { readonly locksMax: number };
  readonly plan: DescriptorPlan;
  readonly loweredByMemory: readonly ConnectionLimit[];
  /** For the log: each limit that is lower than configured, with its cause and remedy. */
  readonly explanations: readonly string[];
}

/** Throws a LimitsError if the open file limit is too low to start. */
export function fitLimits(
  config: Pick<Config, "limits" | "limitsToFit" | "locksMax">,
  resources: Resources,
): FittedLimits {
  const limits = {
    ...config.limits,
    locksMax: config.locksMax ?? Math.min(planLocks(resources), RESTORABLE_LOCKS_MAX),
  };
  const affordable = connectionLimitsFor(resources.memoryBytes);
  const loweredByMemory = config.limitsToFit.filter((limit) => affordable[limit] < limits[limit]);
  for (const limit of loweredByMemory) limits[limit] = affordable[limit];
  const megabytes = Math.round(resources.memoryBytes / 2 ** 20);
  const explanations = loweredByMemory.map((limit) =>
    `${flagOf(limit)} is ${limits[limit]} to fit ${megabytes} MB of memory. Add memory, or set the option.`
  );

  const plan = planDescriptors(resources.openFilesMax, limits);
  const { isLowered, ...descriptorLimits } = plan;
  if (isLowered) {
    const count = plan.connectionDescriptorsMax;
    explanations.push(
      `Connections have ${count} file descriptors. A TCP connection uses 1, and an HTTP or WebSocket ` +
        `connection ${RELAY_DESCRIPTORS}. ${openFileAdvice(plan.openFilesMax)}.`,
    );
  }
  return { limits: { ...limits, ...descriptorLimits }, plan, loweredByMemory, explanations };
}
