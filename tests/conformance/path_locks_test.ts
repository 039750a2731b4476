// Path locks on every store: each pair of paths and modes against the definition of
// `docs/internals/protocol.md`, and random histories of several daemons.
import { deepEqual, equal } from "node:assert/strict";
import { type Mode, MODES } from "../../client/protocol/modes.ts";
import { namesOfPaths, subtreeName } from "../../server/lock/paths.ts";
import type { SessionId } from "../../server/store/store.ts";
import { COMPATIBLE_MODES } from "../support/compatible_modes.ts";
import { oneOf, randomFrom } from "../support/random.ts";
import { STAGES, type StoreStage } from "../support/store_stage.ts";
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
  const keepsOut = (upper: LockSpec, lower: LockSpec) =>
    `${lower.path}/`.startsWith(`${upper.path}/`) && EXCLUDED_ON_DESCENDANTS[upper.mode].includes(lower.mode);
  return !keepsOut(one, other) && !keepsOut(other, one);
}

function acquire(stage: StoreStage, session: string, request: number, wish: LockSpec, waitMs: number): void {
  const { path, mode, tree } = wish;
  const wanted = tree ? { names: namesOfPaths([path]), paths: [path] } : { names: [path] };
  stage.home(session).acquire(
    { session: session as SessionId, request, mode, waitMs, ...wanted },
    stage.nowMs,
  );
}

function release(stage: StoreStage, session: string, lock: number): void {
  stage.home(session).release({ session: session as SessionId, request: lock, lock }, stage.nowMs);
}

const PATHS = ["a", "a/b", "a/b/c", "a/d", "ab"] as const;
const WISHES: readonly LockSpec[] = PATHS.flatMap((
  path,
) => [...MODES.map((mode) => ({ path, mode, tree: true })), { path, mode: "EX" as const, tree: false }]);

for (const [title, open] of Object.entries(STAGES)) {
  Deno.test(`[P-103] every pair of paths and modes conflicts as defined, on ${title}`, async () => {
    await using stage = await open();
    let request = 0;
    for (const [row, held] of WISHES.entries()) {
      acquire(stage, "a", ++request, held, 0);
      await stage.settle();
      const lock = request;
      for (const [column, wanted] of WISHES.entries()) {
        // Test each pair once, alternating which lock is acquired first.
        if ((row + column) % 2 === 0 ? row > column : row < column) continue;
        stage.effects = [];
        acquire(stage, "b", ++request, wanted, 0);
        await stage.settle();
        const [answer] = stage.effects;
        equal(answer?.type === "granted", areCompatible(held, wanted), JSON.stringify({ held, wanted }));
        if (answer?.type === "granted") release(stage, "b", request);
        await stage.settle();
      }
      release(stage, "a", lock);
      await stage.settle();
    }
  });

  Deno.test(`[P-103] [I-1] [I-15] random path locks are mutually exclusive and all eventually granted, on ${title}`, async () => {
    for (let seed = 1; seed <= runsOf(8); seed++) await runHistory(open, seed);
  });
}

/** Acquires and releases paths at random, and checks that every wait is eventually granted. */
async function runHistory(open: () => StoreStage | Promise<StoreStage>, seed: number): Promise<void> {
  await using stage = await open();
  const random = randomFrom(seed);
  const [waiting, held] = [new Map<string, LockSpec>(), new Map<string, LockSpec>()];
  const follow = async () => {
    await stage.settle();
    for (const effect of stage.effects.splice(0)) {
      const id = "request" in effect ? `${effect.session} ${effect.request}` : "";
      if (effect.type !== "granted") continue;
      const wish = waiting.get(id)!;
      for (const [other, beside] of held) {
        equal(areCompatible(wish, beside), true, JSON.stringify({ seed, id, wish, other, beside }));
      }
      waiting.delete(id);
      held.set(id, wish);
    }
  };
  const releaseOne = () => {
    const id = oneOf(random, [...held.keys()] as [string, ...string[]]);
    const [session = "", lock] = id.split(" ");
    held.delete(id);
    release(stage, session, Number(lock));
  };
  for (let request = 1; request <= 40; request++) {
    const session = `s${random(4)}`;
    const wish = { path: oneOf(random, PATHS), mode: oneOf(random, MODES), tree: random(4) > 0 };
    waiting.set(`${session} ${request}`, wish);
    acquire(stage, session, request, wish, Infinity);
    await follow();
    if (held.size > 0 && random(2) === 0) releaseOne();
    await follow();
  }
  while (held.size > 0) {
    releaseOne();
    await follow();
  }
  deepEqual([...waiting], [], `seed ${seed}: what is free is granted`);
}

for (const [kind, makeStage] of Object.entries(STAGES)) {
  Deno.test(`[P-57] explain shows a path lock above a name (${kind})`, async () => {
    await using stage = await makeStage();
    acquire(stage, "a", 1, { path: "src", mode: "EX", tree: true }, 0);
    await stage.settle();
    stage.home("b").explain("b" as SessionId, 1, "src/db", stage.nowMs);
    await stage.settle();
    const names = stage.effects.flatMap((effect) => effect.type === "explained" ? effect.names : []);
    const modes = names.map(({ name, held, external }) => [name, held[0]?.mode ?? external]);
    deepEqual(modes, [["src/db", null], [subtreeName("src"), "EX"]]);
  });
}

for (const [title, open] of Object.entries(STAGES)) {
  Deno.test(`[P-53] [P-103] a path's holder gets one yield notice per waiter, on ${title}`, async () => {
    await using stage = await open();
    const [path, tree] = ["a/b", true];
    const pairs = MODES.flatMap((held) => MODES.map((mode) => [held, mode] as const));
    for (const [index, [held, mode]] of pairs.entries()) {
      if (areCompatible({ path, tree, mode: held }, { path, tree, mode })) continue;
      const request = index + 1;
      const wanted = { session: "a" as SessionId, request, names: namesOfPaths([path]), paths: [path] };
      stage.home("a").acquire({ ...wanted, mode: held, waitMs: 0, yieldNotice: true }, stage.nowMs);
      await stage.settle();
      stage.effects = [];
      acquire(stage, "b", request, { path, tree, mode }, Infinity);
      await stage.settle();
      deepEqual(stage.effects.map(({ type }) => type), ["yield"], `${mode} waits for ${held}`);
      for (const session of ["a", "b"]) {
        release(stage, session, request);
        await stage.settle();
      }
    }
  });
}
