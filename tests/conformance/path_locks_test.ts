// Path locks on every store: each pair of paths and modes against the definition of
// `docs/internals/protocol.md`, and random histories of several daemons.
import { deepEqual, equal } from "node:assert/strict";
import { type Mode, MODES } from "../../client/protocol/modes.ts";
import { subtreeName } from "../../server/lock/internal_names.ts";
import { namesOfPaths } from "../../server/lock/paths.ts";
import type { SessionId } from "../../server/lock/commands.ts";
import { COMPATIBLE_MODES } from "../support/model/compatible_modes.ts";
import { oneOf, randomFrom } from "../support/random.ts";
import { STORE_HARNESSES, type StoreHarness } from "../support/daemon/store_harness.ts";
import { runsOf } from "../support/short_run.ts";

interface LockSpec {
  readonly path: string;
  readonly mode: Mode;
  readonly tree: boolean;
}

/** The modes that a path lock in each mode excludes on its descendants. */
const EXCLUDED_ON_DESCENDANTS: Readonly<Record<Mode, readonly Mode[]>> = {
  NL: [],
  CR: [],
  CW: [],
  PR: ["CW", "PW", "EX"],
  PW: ["CR", "CW", "PR", "PW", "EX"],
  EX: ["CR", "CW", "PR", "PW", "EX"],
};

/** Reference definition of whether two locks can be held at the same time. */
function areCompatible(one: LockSpec, other: LockSpec): boolean {
  if (one.path === other.path && !COMPATIBLE_MODES[one.mode].includes(other.mode)) return false;
  if (!one.tree || !other.tree) return true;
  const excludes = (upper: LockSpec, lower: LockSpec) =>
    `${lower.path}/`.startsWith(`${upper.path}/`) && EXCLUDED_ON_DESCENDANTS[upper.mode].includes(lower.mode);
  return !excludes(one, other) && !excludes(other, one);
}

function acquire(
  harness: StoreHarness,
  session: string,
  request: number,
  spec: LockSpec,
  waitMs: number,
): void {
  const { path, mode, tree } = spec;
  const requested = tree ? { names: namesOfPaths([path]), paths: [path] } : { names: [path] };
  harness.storeOf(session).table.acquire(
    { session: session as SessionId, request, mode, waitMs, ...requested },
    harness.nowMs,
  );
}

function release(harness: StoreHarness, session: string, lock: number): void {
  harness.storeOf(session).table.release(
    { session: session as SessionId, request: lock, lock },
    harness.nowMs,
  );
}

const PATHS = ["a", "a/b", "a/b/c", "a/d", "ab"] as const;
const SPECS: readonly LockSpec[] = PATHS.flatMap((
  path,
) => [...MODES.map((mode) => ({ path, mode, tree: true })), { path, mode: "EX" as const, tree: false }]);

for (const [title, open] of Object.entries(STORE_HARNESSES)) {
  Deno.test(`[P-103] every pair of paths and modes conflicts as defined, on ${title}`, async () => {
    await using harness = await open();
    let request = 0;
    for (const [row, held] of SPECS.entries()) {
      acquire(harness, "a", ++request, held, 0);
      await harness.settle();
      const lock = request;
      for (const [column, requested] of SPECS.entries()) {
        // Test each pair once, alternating which lock is acquired first.
        if ((row + column) % 2 === 0 ? row > column : row < column) continue;
        harness.effects = [];
        acquire(harness, "b", ++request, requested, 0);
        await harness.settle();
        const [response] = harness.effects;
        equal(
          response?.type === "granted",
          areCompatible(held, requested),
          JSON.stringify({ held, requested }),
        );
        if (response?.type === "granted") release(harness, "b", request);
        await harness.settle();
      }
      release(harness, "a", lock);
      await harness.settle();
    }
  });

  Deno.test(`[P-103] [I-1] [I-15] random path locks are mutually exclusive and all eventually granted, on ${title}`, async () => {
    for (let seed = 1; seed <= runsOf(8); seed++) await runHistory(open, seed);
  });
}

/** Acquires and releases paths at random, and checks that every wait is eventually granted. */
async function runHistory(open: () => StoreHarness | Promise<StoreHarness>, seed: number): Promise<void> {
  await using harness = await open();
  const random = randomFrom(seed);
  const [waiting, held] = [new Map<string, LockSpec>(), new Map<string, LockSpec>()];
  const checkGrants = async () => {
    await harness.settle();
    for (const effect of harness.effects.splice(0)) {
      const id = "request" in effect ? `${effect.session} ${effect.request}` : "";
      if (effect.type !== "granted") continue;
      const spec = waiting.get(id)!;
      for (const [other, otherLock] of held) {
        equal(areCompatible(spec, otherLock), true, JSON.stringify({ seed, id, spec, other, otherLock }));
      }
      waiting.delete(id);
      held.set(id, spec);
    }
  };
  const releaseOne = () => {
    const id = oneOf(random, [...held.keys()] as [string, ...string[]]);
    const [session = "", lock] = id.split(" ");
    held.delete(id);
    release(harness, session, Number(lock));
  };
  for (let request = 1; request <= 40; request++) {
    const session = `s${random(4)}`;
    const spec = { path: oneOf(random, PATHS), mode: oneOf(random, MODES), tree: random(4) > 0 };
    waiting.set(`${session} ${request}`, spec);
    acquire(harness, session, request, spec, Infinity);
    await checkGrants();
    if (held.size > 0 && random(2) === 0) releaseOne();
    await checkGrants();
  }
  while (held.size > 0) {
    releaseOne();
    await checkGrants();
  }
  deepEqual([...waiting], [], `seed ${seed}: no request is left waiting`);
}

for (const [kind, openHarness] of Object.entries(STORE_HARNESSES)) {
  Deno.test(`[P-57] explain shows a path lock above a name (${kind})`, async () => {
    await using harness = await openHarness();
    acquire(harness, "a", 1, { path: "src", mode: "EX", tree: true }, 0);
    await harness.settle();
    harness.storeOf("b").explain("b" as SessionId, 1, "src/db");
    await harness.settle();
    const names = harness.effects.flatMap((effect) => effect.type === "explained" ? effect.names : []);
    const modes = names.map(({ name, held, external }) => [name, held[0]?.mode ?? external]);
    deepEqual(modes, [["src/db", null], [subtreeName("src"), "EX"]]);
  });
}

for (const [title, open] of Object.entries(STORE_HARNESSES)) {
  Deno.test(`[P-53] [P-103] a path's holder gets one yield notice per waiter, on ${title}`, async () => {
    await using harness = await open();
    const [path, tree] = ["a/b", true];
    const pairs = MODES.flatMap((held) => MODES.map((mode) => [held, mode] as const));
    for (const [index, [held, mode]] of pairs.entries()) {
      if (areCompatible({ path, tree, mode: held }, { path, tree, mode })) continue;
      const request = index + 1;
      const requested = { session: "a" as SessionId, request, names: namesOfPaths([path]), paths: [path] };
      harness.storeOf("a").table.acquire(
        { ...requested, mode: held, waitMs: 0, yieldNotice: true },
        harness.nowMs,
      );
      await harness.settle();
      harness.effects = [];
      acquire(harness, "b", request, { path, tree, mode }, Infinity);
      await harness.settle();
      deepEqual(harness.effects.map(({ type }) => type), ["yield"], `${mode} waits for ${held}`);
      for (const session of ["a", "b"]) {
        release(harness, session, request);
        await harness.settle();
      }
    }
  });
}
