/**
 * The test suite that every fenced resource must pass.
 *
 * @module
 */
import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { StaleTokenError } from "../../../examples/fencing/stale_token_error.ts";

/** One connection to a fenced value. */
export interface GuardedValue {
  /** Throws StaleTokenError if the token is stale. */
  write(value: string, token: number): Promise<void>;
  read(): Promise<string | undefined>;
}

/** Opens another connection to the same value. */
export type OpenGuarded = () => Promise<GuardedValue>;

export interface FencingCase {
  readonly title: string;
  run(open: OpenGuarded): Promise<void>;
}

/** Too large for 32 bits. */
const TOKEN = 1_805_234_567_890;
const WRITERS = 8;

export const FENCING_CASES: readonly FencingCase[] = [
  {
    title: "accepts higher and equal tokens, and rejects a stale token without writing",
    async run(open) {
      const [old, next] = [await open(), await open()];
      await old.write("first", TOKEN);
      await old.write("again", TOKEN);
      await next.write("second", TOKEN + 1);
      await rejects(old.write("late", TOKEN), StaleTokenError);
      equal(await old.read(), "second");
      await next.write("third", TOKEN + 1);
      await rejects(old.write("later", TOKEN), StaleTokenError);
      await next.write("fourth", Number.MAX_SAFE_INTEGER);
      await rejects(old.write("latest", Number.MAX_SAFE_INTEGER - 1), StaleTokenError);
      equal(await next.read(), "fourth");
    },
  },
  {
    title: "no concurrent write succeeds after one with a higher token",
    async run(open) {
      const writers = await Promise.all(Array.from({ length: WRITERS }, open));
      for (let round = 0; round < 10; round++) {
        const tokens = shuffled(round).map((which) => TOKEN + round * WRITERS + which);
        let greatestDone = 0;
        await Promise.all(writers.map(async (writer, which) => {
          const token = tokens[which]!;
          const greatestBefore = greatestDone;
          try {
            await writer.write(String(token), token);
          } catch (error) {
            ok(error instanceof StaleTokenError, String(error));
            return;
          }
          ok(token >= greatestBefore, "no write succeeds after a write with a higher token");
          greatestDone = Math.max(greatestDone, token);
        }));
        equal(await writers[0]!.read(), String(Math.max(...tokens)), "the write with the highest token wins");
      }
    },
  },
  {
    title: "a reader never sees the token decrease",
    async run(open) {
      const writers = await Promise.all(Array.from({ length: WRITERS }, open));
      const reader = await open();
      let isDone = false;
      const done = Promise.all(writers.map(async (writer, which) => {
        for (let round = 0; round < 10; round++) {
          const token = TOKEN + round * WRITERS + which;
          await writer.write(String(token), token).catch((error) => ok(error instanceof StaleTokenError));
        }
      })).finally(() => isDone = true);
      const observed: number[] = [];
      while (!isDone) {
        observed.push(Number(await reader.read() ?? 0));
        // Yield, or synchronous reads would starve the writers.
        await new Promise((resolve) => setTimeout(resolve, 0));
      }
      await done;
      deepEqual(observed, observed.toSorted((a, b) => a - b));
      equal(await reader.read(), String(TOKEN + 10 * WRITERS - 1));
    },
  },
];

/** 0 to WRITERS - 1 in an order that differs by round. */
function shuffled(round: number): number[] {
  return Array.from({ length: WRITERS }, (_none, which) => (which * 5 + round * 3) % WRITERS);
}
