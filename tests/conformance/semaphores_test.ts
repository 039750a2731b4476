// Semaphores and locks on any of several names, on every store: rules and randomized histories.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Effect, SessionId } from "../../server/lock/commands.ts";
import { COMPATIBLE_MODES } from "../support/model/compatible_modes.ts";
import { oneOf, randomFrom } from "../support/random.ts";
import { STORE_HARNESSES, type StoreHarness } from "../support/daemon/store_harness.ts";
import { runsOf } from "../support/short_run.ts";

interface LockSpec {
  readonly names: readonly string[];
  readonly mode: Mode;
  /** The semaphore's size. */
  readonly slots?: number;
  readonly take?: number;
}

/** Sends acquire requests to a store fixture, with increasing request ids. */
class Requesters {
  #request = 0;

  constructor(readonly harness: StoreHarness) {}

  /** Requests a lock and returns its id, the response if there is one, and all effects. */
  async acquire(
    session: string,
    { names, slots, ...spec }: LockSpec,
    waitMs = Infinity,
  ): Promise<[string, Effect | undefined, readonly Effect[]]> {
    const request = ++this.#request;
    const command = { session: session as SessionId, request, names, slots, waitMs, ...spec };
    this.harness.storeOf(session).table.acquire(command, this.harness.nowMs);
    await this.harness.settle();
    const id = `${session} ${request}`;
    const effects = this.effects();
    return [id, effects.find((effect) => idOf(effect) === id), effects];
  }

  async release(id: string): Promise<readonly Effect[]> {
    const [session = "", lock] = id.split(" ");
    const command = { session: session as SessionId, request: Number(lock), lock: Number(lock) };
    this.harness.storeOf(session).table.release(command, this.harness.nowMs);
    await this.harness.settle();
    return this.effects();
  }

  effects(): Effect[] {
    return this.harness.effects.splice(0) as Effect[];
  }
}

function idOf(effect: Effect): string {
  return "request" in effect ? `${effect.session} ${effect.request}` : "";
}

function slotsIn(effect: Effect | undefined): (number | undefined)[] {
  return effect?.type === "granted" ? effect.fenced.map(({ slot }) => slot) : [];
}

for (const [title, open] of Object.entries(STORE_HARNESSES)) {
  const test = (name: string, body: (requesters: Requesters) => Promise<void>) => {
    Deno.test(`${name}, on ${title}`, async () => {
      await using harness = await open();
      await body(new Requesters(harness));
    });
  };

  test("[P-104] a semaphore admits one holder per slot", async (requesters) => {
    const spec = { names: ["api"], mode: "EX", slots: 3, take: 1 } as const;
    const [first, one] = await requesters.acquire("a", spec);
    const [, two] = await requesters.acquire("b", spec);
    const [, three] = await requesters.acquire("c", spec);
    deepEqual([one, two, three].flatMap(slotsIn), [0, 1, 2]);
    const [, busy] = await requesters.acquire("d", spec, 0);
    equal(busy?.type === "refused" && busy.code, "BUSY");
    const [waits, none] = await requesters.acquire("d", spec);
    equal(none, undefined);
    const next = (await requesters.release(first)).find((effect) => idOf(effect) === waits);
    deepEqual(slotsIn(next), [0]);
    ok(next?.type === "granted" && one?.type === "granted");
    ok(next.fenced[0].token > one.fenced[0].token, "the slot's token increases");
  });

  test(
    "[P-104] a request for several slots gets all or none, and is not overtaken",
    async (requesters) => {
      const spec = { names: ["api"], mode: "EX", slots: 3 } as const;
      const [first] = await requesters.acquire("a", { ...spec, take: 1 });
      const [second] = await requesters.acquire("b", { ...spec, take: 1 });
      const [big] = await requesters.acquire("c", { ...spec, take: 2 });
      const [small, none] = await requesters.acquire("d", { ...spec, take: 1 });
      equal(none, undefined, "one slot is free, but an earlier request waits for two");
      const granted = (effects: readonly Effect[]) =>
        effects.filter(({ type }) => type === "granted").map(idOf);
      deepEqual(granted(await requesters.release(first)), [big]);
      deepEqual(granted(await requesters.release(second)), [small]);
    },
  );

  test("[P-104] [I-27] a smaller size counts the holders of all slots (L2)", async (requesters) => {
    const acquire = (session: string, slots: number) =>
      requesters.acquire(session, { names: ["api"], mode: "EX", slots });
    const release = async (id: string) =>
      (await requesters.release(id)).flatMap((effect) => slotsIn(effect).map((slot) => [idOf(effect), slot]));
    const held: string[] = [];
    for (let count = 0; count < 8; count++) held.push((await acquire("a", 8))[0]);
    for (const id of held.splice(0, 2)) await release(id);
    const [[first, one], [second, two]] = [await acquire("b", 2), await acquire("c", 2)];
    deepEqual([one, two], [undefined, undefined], "slots 0 and 1 are free, but six are in use");
    for (const id of held.splice(0, 4)) deepEqual(await release(id), []);
    deepEqual(await release(held[0]!), [[first, 0]]);
    deepEqual(await release(held[1]!), [[second, 1]]);
  });

  test("[P-104] [I-16] a larger size does not overtake an earlier waiter", async (requesters) => {
    const spec = { names: ["api"], mode: "EX" } as const;
    const [held] = await requesters.acquire("a", { ...spec, slots: 1 });
    const [small] = await requesters.acquire("b", { ...spec, slots: 1 });
    const [large, none] = await requesters.acquire("c", { ...spec, slots: 10_000, take: 2 });
    equal(none, undefined);
    const grants = (await requesters.release(held)).filter(({ type }) => type === "granted");
    deepEqual(grants.map((effect) => [idOf(effect), slotsIn(effect)]), [[small, [0]], [large, [1, 2]]]);
  });

  test("[P-104] a name cannot be both a semaphore and an ordinary lock", async (requesters) => {
    const [plain, semaphore] = [{}, { slots: 3, take: 1 }];
    for (
      const [first, second, kind] of [
        [plain, semaphore, "an ordinary lock"],
        [semaphore, plain, "a semaphore"],
      ] as const
    ) {
      const [held] = await requesters.acquire("a", { names: ["api"], mode: "EX", ...first });
      const [, refused] = await requesters.acquire("b", { names: ["api"], mode: "EX", ...second });
      ok(refused?.type === "refused");
      equal(refused.code, "BAD_REQUEST");
      match(refused.message, new RegExp(`the name is in use as ${kind}`));
      await requesters.release(held);
    }
  });

  test("[P-104] a plain lock is not granted even if the first slot is free", async (requesters) => {
    const spec = { names: ["api"], mode: "EX", slots: 5 } as const;
    const [first] = await requesters.acquire("a", { ...spec, take: 1 });
    await requesters.acquire("a", { ...spec, take: 1 });
    await requesters.release(first);
    const [, response] = await requesters.acquire("a", { names: ["api"], mode: "EX" }, 0);
    equal(response?.type === "refused" && response.code, "BAD_REQUEST");
    const [, fits] = await requesters.acquire("a", { ...spec, take: 1 }, 0);
    deepEqual(slotsIn(fits), [0]);
  });

  test("[P-44] [P-104] a lock on several slots is broken once", async (requesters) => {
    const spec = { names: ["api"], mode: "EX", slots: 2 } as const;
    const [, granted] = await requesters.acquire("a", { ...spec, take: 2 });
    ok(granted?.type === "granted");
    const command = {
      session: "a" as SessionId,
      request: 9_999,
      name: "api",
      token: granted.fenced[0].token,
      reason: "x",
    };
    requesters.harness.storeOf("a").table.break(command, requesters.harness.nowMs);
    await requesters.harness.settle();
    const effects = requesters.effects();
    equal(effects.filter(({ type }) => type === "lost").length, 1);
    equal(effects.flatMap((effect) => effect.type === "broken" ? effect.parties : []).length, 1);
  });

  test("[P-104] list pages contain each name once and in order, including semaphores", async (requesters) => {
    const names = Array.from({ length: 30 }, (_, index) => `n${10 + index * 7 % 30}`);
    for (const [index, name] of names.entries()) {
      await requesters.acquire("a", { names: [name], mode: "EX", ...index % 2 ? { slots: 3, take: 3 } : {} });
    }
    const listed: string[] = [];
    for (let after: string | null = ""; after !== null;) {
      const query = { prefix: "", after, limit: 2, isVisible: () => true };
      requesters.harness.storeOf("a").list("a" as SessionId, 999, query);
      await requesters.harness.settle();
      const [page] = requesters.effects();
      ok(page?.type === "listed");
      listed.push(...page.names.map(({ name }) => name));
      after = page.next;
    }
    deepEqual(listed, names.toSorted());
  });

  test("[P-105] a request for any of several names takes the first free ones", async (requesters) => {
    const spec = { names: ["z", "a", "m"], mode: "EX", take: 1 } as const;
    const namesIn = (effect?: Effect) => effect?.type === "granted" && effect.fenced.map(({ name }) => name);
    const [first, one] = await requesters.acquire("a", spec);
    deepEqual(namesIn(one), ["z"]);
    const [, two] = await requesters.acquire("b", { ...spec, take: 2 });
    deepEqual(namesIn(two), ["a", "m"]);
    const [waits] = await requesters.acquire("c", spec);
    const next = (await requesters.release(first)).find((effect) => idOf(effect) === waits);
    deepEqual(namesIn(next), ["z"]);
  });

  Deno.test(`[P-104] [P-105] [I-1] [I-15] random requests are all eventually granted, on ${title}`, async () => {
    for (let seed = 1; seed <= runsOf(12); seed++) await runHistory(open, seed);
  });
}

const SPECS: readonly LockSpec[] = [
  { names: ["api"], mode: "EX", slots: 4, take: 1 },
  { names: ["api"], mode: "EX", slots: 4, take: 3 },
  { names: ["api"], mode: "EX", slots: 1, take: 1 },
  { names: ["api"], mode: "EX", slots: 2, take: 2 },
  { names: ["api"], mode: "EX", slots: 6, take: 1 },
  { names: ["x", "y", "z"], mode: "EX", take: 1 },
  { names: ["z", "x"], mode: "PR", take: 1 },
  { names: ["z", "y", "x"], mode: "EX", take: 2 },
  { names: ["x"], mode: "EX" },
  { names: ["y", "z"], mode: "PR" },
];

/** Acquires, cancels and releases at random, and checks that every remaining wait is eventually granted. */
async function runHistory(open: () => StoreHarness | Promise<StoreHarness>, seed: number): Promise<void> {
  await using harness = await open();
  const random = randomFrom(seed);
  const requesters = new Requesters(harness);
  const waiting = new Map<string, LockSpec>();
  const held = new Map<string, { readonly mode: Mode; readonly entries: readonly string[] }>();
  const tokens = new Map<string, number>();
  const checkGrants = (effects: readonly Effect[]) => {
    for (const effect of effects) {
      if (effect.type !== "granted") continue;
      const id = idOf(effect);
      const { take, names, mode, slots = 1 } = waiting.get(id)!;
      ok(effect.fenced.every(({ slot = 0 }) => slot < slots), JSON.stringify({ seed, id }));
      const entries = effect.fenced.map(({ name, slot }) => slot === undefined ? name : `${name} ${slot}`);
      equal(new Set(entries).size, take ?? names.length, JSON.stringify({ seed, id, entries }));
      const inUse = [...held.values()].flatMap((lock) => lock.entries).filter((entry) =>
        entry.startsWith("api ")
      );
      ok(names[0] !== "api" || inUse.length + entries.length <= slots, JSON.stringify({ seed, id, inUse }));
      for (const [other, otherLock] of held) {
        const isShared = otherLock.entries.some((entry) => entries.includes(entry));
        const fits = !isShared || COMPATIBLE_MODES[mode].includes(otherLock.mode);
        ok(fits, JSON.stringify({ seed, id, entries, other, otherLock }));
      }
      for (const [index, { token }] of effect.fenced.entries()) {
        const entry = entries[index]!;
        if (mode === "EX") ok(token > (tokens.get(entry) ?? 0), JSON.stringify({ seed, id, entry, token }));
        tokens.set(entry, Math.max(token, tokens.get(entry) ?? 0));
      }
      waiting.delete(id);
      held.set(id, { mode, entries });
    }
  };
  const releaseOne = async () => {
    const id = oneOf(random, [...held.keys()] as [string, ...string[]]);
    held.delete(id);
    checkGrants(await requesters.release(id));
  };
  for (let request = 1; request <= 50; request++) {
    const [session, spec] = [`s${random(5)}`, oneOf(random, SPECS as [LockSpec, ...LockSpec[]])];
    waiting.set(`${session} ${request}`, spec);
    checkGrants((await requesters.acquire(session, spec))[2]);
    if (held.size > 0 && random(2) === 0) await releaseOne();
  }
  while (held.size > 0) await releaseOne();
  deepEqual([...waiting], [], `seed ${seed}: no request is left waiting`);
}
