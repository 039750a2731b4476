/**
 * The test suite that every read-modify-write recipe must pass. The locks come from a real daemon.
 *
 * @module
 */
import { equal, rejects } from "node:assert/strict";
import { StaleTokenError } from "../../../examples/fencing/stale_token_error.ts";
import { type Client, createClient, type Lock } from "../../../mod.ts";
import { startDaemon } from "../daemon/daemon.ts";

/** Computes the new total from the total that was read, which is undefined if there is none. */
export type Recalculate = (total: unknown) => Promise<string>;

/** A recipe, applied to one total. */
export interface Recipe {
  /** Reads the total, calls `recalculate`, and writes the result. */
  update(lock: Pick<Lock, "name" | "token">, recalculate: Recalculate): Promise<void>;
  /** Reads the total without a token. Returns undefined if there is none. */
  read(): Promise<unknown>;
  /** Matches the error for a stale token. Default: StaleTokenError. */
  readonly staleError?: RegExp;
}

export interface LostUpdateCase {
  readonly title: string;
  /** The total that the resource must have before the case runs, or undefined if it must not exist. */
  readonly initial: string | undefined;
  run(recipe: Recipe): Promise<void>;
}

const NAME = "invoice/42";

export const LOST_UPDATE_CASES: readonly LostUpdateCase[] = ["700", undefined].flatMap((initial) => {
  const state = initial === undefined ? "a missing value" : "an existing value";
  return [
    {
      title: `rejects a late write to ${state} once the next holder has read`,
      initial,
      run: (recipe) => withClient((client) => lateWrite(client, recipe, initial)),
    },
    {
      title: `rejects a late read of ${state} without disturbing the next holder`,
      initial,
      run: (recipe) => withClient((client) => lateRead(client, recipe, initial)),
    },
  ];
});

/** A reads and loses its lock, B locks and reads, A writes, B writes. */
async function lateWrite(client: Client, recipe: Recipe, initial: string | undefined): Promise<void> {
  const old = await client.owner("old").acquire(NAME);
  const finishOld = await pauseAfterRead(recipe, old, 1);
  const next = await takeOver(client, old);
  const finishNext = await pauseAfterRead(recipe, next, 10);

  await rejects(finishOld(), recipe.staleError ?? StaleTokenError, "the late write must be rejected");
  equal((await recipe.read())?.toString(), initial);
  await finishNext();
  equal(String(await recipe.read()), add(initial, 10));

  await recipe.update(next, (total) => Promise.resolve(add(total, 100)));
  equal(String(await recipe.read()), add(initial, 110));
}

/** A loses its lock, B locks and reads, A reads, B writes. */
async function lateRead(client: Client, recipe: Recipe, initial: string | undefined): Promise<void> {
  const old = await client.owner("old").acquire(NAME);
  const finishNext = await pauseAfterRead(recipe, await takeOver(client, old), 10);

  await rejects(
    pauseAfterRead(recipe, old, 1),
    recipe.staleError ?? StaleTokenError,
    "the late read must be rejected",
  );
  await finishNext();
  equal(String(await recipe.read()), add(initial, 10));
}

/** Runs a recipe until it has read. The returned function lets the recipe add `amount` and write. */
async function pauseAfterRead(recipe: Recipe, lock: Lock, amount: number): Promise<() => Promise<void>> {
  const [hasRead, mayWrite] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
  const updated = recipe.update(lock, async (total) => {
    hasRead.resolve();
    await mayWrite.promise;
    return add(total, amount);
  });
  await Promise.race([hasRead.promise, updated]);
  return () => {
    mayWrite.resolve();
    return updated;
  };
}

async function takeOver(client: Client, { token }: Lock): Promise<Lock> {
  await client.break(NAME, { token, reason: "the holder is paused" });
  return await client.owner("next").acquire(NAME);
}

async function withClient(body: (client: Client) => Promise<void>): Promise<void> {
  await using daemon = await startDaemon();
  await using client = createClient(daemon.url);
  await body(client);
}

function add(total: unknown, amount: number): string {
  return String(Number(total ?? 0) + amount);
}
