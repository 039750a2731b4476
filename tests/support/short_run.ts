/**
 * `deno task test` sets `SHORT=1`, as in `go test -short`: sweeps run a sample of their cases, and slow
 * tests are left out. Every other command runs everything.
 *
 * Tests that are left out are not registered, because CI treats an ignored test as a sign of a missing tool.
 *
 * @module
 */

export const IS_SHORT = Deno.env.get("SHORT") === "1";

/** Registers an exhaustive or high-volume test that cannot be sampled. A short run leaves it out. */
export function slowTest(name: string, fn: () => void | Promise<void>): void {
  if (!IS_SHORT) Deno.test(name, fn);
}

/** A short run samples one case in this many. Prime, so that every value of a nested loop is covered. */
export const STRIDE = IS_SHORT ? 7 : 1;

/** Returns how many of `count` random cases to run. */
export function runsOf(count: number): number {
  return Math.ceil(count / STRIDE);
}

/** Returns a deterministic sample. In a nested loop, pass the outer index as `offset` to vary the sample. */
export function sampleOf<T>(cases: readonly T[], offset = 0): T[] {
  return cases.filter((_, index) => index % STRIDE === offset % STRIDE);
}
