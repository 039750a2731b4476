/**
 * `deno task test` sets `SHORT=1`, as in `go test -short`: it runs every test, and a long search plays a part
 * of its cases. Every other command plays all.
 *
 * @module
 */

export const IS_SHORT = Deno.env.get("SHORT") === "1";

/** A short run plays one case in this many. A prime: every value of a nested loop has its turn. */
export const STRIDE = IS_SHORT ? 7 : 1;

/** Returns how many of `count` random cases this run plays. */
export function runsOf(count: number): number {
  return Math.ceil(count / STRIDE);
}

/** Returns the cases that this run plays: the same each time, the first among them. */
export function sampleOf<T>(cases: readonly T[]): T[] {
  return cases.filter((_, index) => index % STRIDE === 0);
}
