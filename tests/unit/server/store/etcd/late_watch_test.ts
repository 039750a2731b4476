/**
 * A daemon learns of a change twice: from the transaction's response, and from its watch, which can lag far
 * behind. These tests check that late watch events are not mistaken for the current state.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import type { Mode } from "../../../../../client/protocol/modes.ts";
import type { Acquire } from "../../../../../server/lock/commands.ts";
import { remove } from "../../../../../server/store/etcd/calls.ts";
import type { SessionId, StoreEffect } from "../../../../../server/store/store.ts";
import { eventually, NEVER_MS } from "../../../../support/eventually.ts";
import { pass, runBackgroundTasks, takeSortedEffects, turnsPass } from "../../../../support/stage_steps.ts";
import { playOnStores } from "../../../../support/store_scenario.ts";
import { FakeEtcdStage } from "../../../../support/store_stage.ts";

const [A, B] = ["a", "b"] as [SessionId, SessionId];
const TRY_SLOT = { names: ["x"], slots: 2, take: 1, waitMs: 0 };

/** A stage that pauses its watches after an initial scenario. Commands resolve to the emitted effects. */
class LateStage extends FakeEtcdStage {
  /** The last effect of the last command. */
  last: StoreEffect | undefined;

  static async after(scenario: string): Promise<LateStage> {
    const stage = new LateStage({ daemons: 2 });
    await playOnStores(stage, scenario);
    stage.etcd.isHeldBack = true;
    return stage;
  }

  async acquire(session: SessionId, request: number, wanted: Partial<Acquire> = {}): Promise<string[]> {
    const usual = { session, request, names: ["x"], mode: "EX", waitMs: Infinity } as const;
    this.home(session).acquire({ ...usual, ...wanted }, this.nowMs);
    return await this.#said();
  }

  /** Converts the first lock of a session. */
  async convert(session: SessionId, request: number, mode: Mode): Promise<string[]> {
    this.home(session).convert({ session, request, lock: 1, mode, waitMs: Infinity }, this.nowMs);
    return await this.#said();
  }

  async release(session: SessionId, lock: number): Promise<string[]> {
    this.home(session).release({ session, request: 90, lock }, this.nowMs);
    return await this.#said();
  }

  /** Drops the response to the next transaction. */
  loseAnswer(): void {
    let count = 0;
    this.etcd.fate = () => count++ === 0 ? "answer-lost" : "fine";
  }

  /** Sets how long the daemons wait for their watches, in milliseconds of real time. */
  setPatience(ms: number): void {
    for (const store of this.stores) {
      const reached = store.reached.bind(store);
      store.reached = (revision) => reached(revision, ms);
    }
  }

  /** Delivers the pending watch events to one session's daemon only. */
  tellOnly(session: SessionId): void {
    let watch = 0;
    this.etcd.deliverEvents(() => this.stores[watch++] === this.home(session) ? Infinity : 0);
  }

  /** Breaks the lock on x from a session, and waits for the response. */
  async break(session: SessionId, onBroken = () => {}): Promise<void> {
    const token = this.etcd.entries.get(this.etcd.keys("t/h/x")[0]!)!.created;
    this.home(session).break({ session, request: 80, name: "x", token, reason: "hangs" }, this.nowMs);
    const isAnswer = (effect: StoreEffect) => "request" in effect && effect.request === 80;
    const answer = await eventually("an answer", () => {
      if (this.etcd.keys("t/h/x").length === 0) onBroken();
      this.tellOnly(session);
      return this.effects.find(isAnswer);
    });
    this.effects = this.effects.filter((effect) => !isAnswer(effect));
    equal(answer.type, "broken");
  }

  async catchUp(): Promise<string[]> {
    this.etcd.isHeldBack = false;
    this.etcd.deliverEvents();
    return await this.#said();
  }

  /** Waits until the given effects have been emitted. */
  async until(...words: string[]): Promise<void> {
    const heard: string[] = [];
    await eventually(words.join(), () => {
      heard.push(...takeSortedEffects(this));
      return words.every((one) => heard.includes(one));
    });
  }

  async #said(): Promise<string[]> {
    await runBackgroundTasks();
    await runBackgroundTasks();
    this.last = this.effects.at(-1);
    return takeSortedEffects(this);
  }
}

Deno.test("[I-1] EtcdStore does not mistake an earlier conversion for the waiting one", async () => {
  await using stage = await LateStage.after("a 1 NL -> +a1\nb 1 NL -> +b1");
  deepEqual(await stage.convert(A, 2, "EX"), ["converted a2"]);
  deepEqual(await stage.convert(A, 3, "NL"), ["converted a3"]);
  deepEqual(await stage.acquire(B, 2), ["granted b2"]);
  deepEqual(await stage.convert(A, 4, "EX"), []);
  deepEqual(await stage.catchUp(), []);
  await playOnStores(stage, "b off 2 -> =b2, ~a4 EX\na off 1 -> =a1\nb 3 EX wait 0 -> +b3");
});

Deno.test("[I-9] EtcdStore does not refuse a conversion for an earlier conversion's deadlock", async () => {
  await using stage = await LateStage.after("a 1 PR -> +a1\nb 1 PR -> +b1\nb conv 1 EX as 2 ->");
  deepEqual(await stage.convert(A, 2, "EX"), []);
  stage.home(A).cancel(A, 3, 2, 0);
  stage.home(B).cancel(B, 3, 2, 0);
  await stage.until("cancelled a3", "cancelled b3");
  deepEqual(await stage.convert(A, 4, "EX"), []);
  deepEqual(await stage.catchUp(), []);
  await playOnStores(stage, "b off 1 -> =b1, ~a4 EX");
});

Deno.test("[I-17] EtcdStore refuses a conversion with its own request id", async () => {
  await using stage = await LateStage.after("a 1 PR -> +a1\nb 1 PR -> +b1\na conv 1 EX as 2 ->");
  stage.home(A).cancel(A, 3, 2, 0);
  await stage.until("cancelled a3");
  stage.home(A).convert({ session: A, request: 4, lock: 1, mode: "EX", waitMs: 0 }, 0);
  await stage.until("refused a4 BUSY");
});

Deno.test("[P-59] EtcdStore grants the latest value even if the acquire response was lost", async () => {
  await using stage = await LateStage.after(
    'a 1 EX -> +a1\na set 1 old -> =a1 set\na off 1 -> =a1\nb 1 EX -> +b1 "old"',
  );
  stage.home(B).setValue({ session: B, request: 2, lock: 1, value: "new" }, 0);
  await stage.release(B, 1);
  stage.loseAnswer();
  deepEqual(await stage.acquire(A, 2), ["granted a2"]);
  ok(stage.last?.type === "granted");
  deepEqual(stage.last.fenced[0].value, { text: "new", valid: true });
});

for (const answer of ["arrives", "is lost"]) {
  Deno.test(`[P-59] EtcdStore returns a value not yet in the mirror on conversion (the response ${answer})`, async () => {
    await using stage = await LateStage.after("a 1 NL -> +a1\nb 1 EX -> +b1");
    stage.home(B).setValue({ session: B, request: 2, lock: 1, value: "new" }, 0);
    await stage.release(B, 1);
    if (answer === "is lost") stage.loseAnswer();
    deepEqual(await stage.convert(A, 2, "EX"), ["converted a2"]);
    ok(stage.last?.type === "converted");
    deepEqual(stage.last.value, { text: "new", valid: true });
  });
}

Deno.test("[P-50] EtcdStore reports locks and waits that started and ended in compacted history", async () => {
  await using stage = await LateStage.after("a 1 EX z -> +a1\nb 1 EX y -> +b1");
  deepEqual(await stage.acquire(A, 2), ["granted a2"]);
  deepEqual(await stage.acquire(A, 3, { names: ["y"] }), []);
  const then = [...stage.etcd.keys("t/h/x"), ...stage.etcd.keys("t/w/y")].map(remove);
  stage.etcd.transact({ when: [], then, otherwise: [] });
  stage.etcd.cut();
  stage.etcd.compact();
  await stage.until("lost a2 store", "refused a3 CANCELLED");
});

Deno.test("[I-15] EtcdStore completes a conversion back to an earlier mode in compacted history", async () => {
  await using stage = await LateStage.after("a 1 EX -> +a1\nb 1 NL -> +b1");
  deepEqual(await stage.convert(A, 2, "NL"), ["converted a2"]);
  deepEqual(await stage.acquire(B, 2), ["granted b2"]);
  deepEqual(await stage.convert(A, 3, "EX"), []);
  // Only b's daemon catches up, and its release promotes the conversion.
  stage.tellOnly(B);
  deepEqual(await stage.release(B, 2), ["released b90"]);
  stage.etcd.cut();
  stage.etcd.compact();
  await stage.until("converted a3");
});

Deno.test("[I-17] EtcdStore times out a wait that was granted while the watch is stalled", async () => {
  await using stage = await LateStage.after("b 1 EX -> +b1\na 1 EX wait 1000 ->");
  await stage.release(B, 1);
  await pass(stage, 2_000);
  deepEqual(takeSortedEffects(stage), ["refused a1 TIMEOUT"]);
  deepEqual(await stage.catchUp(), []);
  await playOnStores(stage, "b 2 EX wait 0 -> +b2");
});

for (const isTaken of [false, true]) {
  Deno.test(`[I-15] EtcdStore leaves no keys of a lock broken before its acquire was retried (${isTaken ? "taken" : "free"})`, async () => {
    await using stage = await LateStage.after("a 1 EX z -> +a1\nb 1 EX y -> +b1");
    // Drop the response, and all of a's other transactions until the break has completed.
    let count = 0;
    stage.etcd.fate = (transaction) => {
      return !JSON.stringify(transaction).includes("t/s/a")
        ? "fine"
        : count++
        ? "request-lost"
        : "answer-lost";
    };
    deepEqual(await stage.acquire(A, 2), []);
    await stage.break(B);
    if (isTaken) deepEqual(await stage.acquire(B, 2), ["granted b2"]);
    stage.etcd.fate = () => "fine";
    await eventually("it is repeated", () => stage.etcd.keys("t/").some((key) => key.endsWith("4a.2")));
    await runBackgroundTasks();
    const told = isTaken ? ["refused a2 CANCELLED"] : ["granted a2", "lost a2 broken"];
    deepEqual(await stage.catchUp(), told);
    deepEqual(stage.etcd.keys("t/").filter((key) => key.endsWith("4a.2")), []);
  });
}

Deno.test("[P-44] EtcdStore confirms a break even if the holder's session ends immediately, as over HTTP", async () => {
  await using stage = await LateStage.after("a 1 EX -> +a1\nb 1 EX y -> +b1");
  const { lease } = stage.etcd.entries.get("t/s/a")!;
  await stage.break(B, () => stage.etcd.endLease(lease));
});

Deno.test("[P-104] EtcdStore grants a semaphore try-lock while a slot is free", async () => {
  await using stage = await LateStage.after("a 1 EX z -> +a1\nb 1 EX y -> +b1");
  deepEqual(await stage.acquire(B, 2, TRY_SLOT), ["granted b2"]);
  // The response carries a revision that the watch never delivers.
  stage.etcd.transact({ when: [], then: [{ do: "put", key: "other", value: "" }], otherwise: [] });
  deepEqual(await stage.acquire(A, 2, TRY_SLOT), []);
  stage.etcd.isHeldBack = false;
  stage.etcd.deliverEvents();
  await stage.until("granted a2");
});

Deno.test("[I-7] EtcdStore leaves no conversion key when the retry succeeds immediately", async () => {
  await using stage = await LateStage.after("a 1 EX -> +a1\nb 1 NL -> +b1");
  const { etcd } = stage;
  const [holder = ""] = etcd.keys("t/h/x\x004");
  let count = 0;
  etcd.fate = () => {
    // The first attempt is queued. The blocker releases before the retry, and nothing reaches etcd after the
    // retry.
    if (++count === 1) return "answer-lost";
    if (count === 2) etcd.transact({ when: [], then: [remove(holder)], otherwise: [] });
    return etcd.keys("t/h/x\x005").length > 0 ? "request-lost" : "fine";
  };
  const heard = await stage.convert(B, 2, "PR");
  if (heard.length === 0) await stage.until("converted b2");
  etcd.fate = () => "fine";
  const waits = etcd.keys("t/c/");
  await stage.catchUp();
  deepEqual([etcd.keys("t/h/"), waits], [["t/h/x\x005b.1"], []]);
});

Deno.test("[P-30] EtcdStore accepts a different slot count for a name that was just released", async () => {
  await using stage = await LateStage.after("a 1 EX -> +a1");
  deepEqual(await stage.release(A, 1), ["released a90"]);
  const heard = await stage.acquire(A, 2, { names: ["x"], slots: 5, take: 1 });
  deepEqual([...heard, ...await stage.catchUp()], ["granted a2"]);
});

Deno.test("[I-15] EtcdStore grants an any-of request when a conversion takes the first free name", async () => {
  await using stage = await LateStage.after("a 1 EX z -> +a1\nb 1 NL -> +b1\nb 2 EX -> +b2\nb 3 EX y -> +b3");
  deepEqual(await stage.acquire(A, 2, { names: ["x", "y"], take: 1 }), []);
  stage.tellOnly(A);
  await stage.release(B, 2);
  deepEqual(await stage.convert(B, 4, "EX"), ["converted b4"]);
  await stage.release(B, 3);
  stage.etcd.isHeldBack = false;
  stage.etcd.deliverEvents();
  await stage.until("granted a2");
});

Deno.test("[P-39] EtcdStore does not grant a waiter ahead of a conversion missing from the mirror", async () => {
  await using stage = await LateStage.after("a 1 PW -> +a1\nb 1 CR -> +b1\nb 2 PR ->");
  deepEqual(await stage.convert(B, 3, "EX"), []);
  deepEqual(await stage.release(A, 1), ["released a90"]);
  await stage.catchUp();
  deepEqual(stage.home(B).holdingsOf(B).locks.map(({ lock, mode }) => `${lock} ${mode}`), ["1 EX"]);
});

Deno.test("[P-59] EtcdStore reports an open value as valid only while its writer is alive", async () => {
  for (const [mode, isDead] of [["PR", true], ["CR", true], ["CR", false]] as const) {
    await using stage = await LateStage.after(`a 1 EX z -> +a1\nb 1 ${isDead ? "PW" : "NL"} -> +b1`);
    if (!isDead) await stage.acquire(B, 2, { mode: "PW" });
    stage.home(B).setValue({ session: B, request: 3, lock: isDead ? 1 : 2, value: "half" }, 0);
    await stage.until("value-set b3");
    if (isDead) await stage.home(B).endSession(B, 0);
    stage.setPatience(NEVER_MS);
    stage.home(A).acquire({ session: A, request: 2, names: ["x"], mode, waitMs: 0 }, 0);
    await turnsPass(10);
    await stage.catchUp();
    ok(stage.last?.type === "granted");
    deepEqual(stage.last.fenced[0].value, { text: "half", valid: !isDead }, mode);
  }
});

for (const how of ["acquire", "convert"]) {
  Deno.test(`[P-59] EtcdStore keeps a value valid if its writer releases during a CR grant (${how})`, async () => {
    await using stage = await LateStage.after("a 1 NL -> +a1\nb 1 PW -> +b1");
    stage.home(B).setValue({ session: B, request: 2, lock: 1, value: "good" }, 0);
    await stage.until("value-set b2");
    stage.setPatience(NEVER_MS);
    const asked = { session: A, request: 2, mode: "CR", waitMs: 0 } as const;
    if (how === "acquire") stage.home(A).acquire({ ...asked, names: ["x"] }, 0);
    else stage.home(A).convert({ ...asked, lock: 1 }, 0);
    await turnsPass(10);
    await stage.release(B, 1);
    await stage.catchUp();
    const { last } = stage;
    ok(last?.type === "granted" || last?.type === "converted");
    deepEqual(last.type === "granted" ? last.fenced[0].value : last.value, { text: "good", valid: true });
  });
}

Deno.test("[I-9] EtcdStore picks the same deadlock victim from a listing as from events", async () => {
  await using stage = await LateStage.after(`
    a 1 PR x owner o -> +a1
    b 1 PR x owner o -> +b1
    a 2 EX y owner o -> +a2`);
  deepEqual(await stage.convert(A, 3, "EX"), []);
  deepEqual(await stage.acquire(B, 2, { names: ["y"], owner: "o" }), []);
  stage.tellOnly(A);
  stage.etcd.cut();
  stage.etcd.compact();
  await stage.until("refused b2 DEADLOCK");
});

Deno.test("[I-4] EtcdStore frees the slot of a request refused after a lost response and a stalled watch", async () => {
  await using stage = await LateStage.after("a 1 EX z -> +a1");
  stage.setPatience(1);
  stage.loseAnswer();
  stage.home(A).acquire({ session: A, request: 2, mode: "EX", ...TRY_SLOT }, 0);
  await turnsPass(4);
  stage.home(A).cancel(A, 3, 2, 0);
  await pass(stage, 1_000);
  ok(takeSortedEffects(stage).includes("refused a2 CANCELLED"));
  await stage.catchUp();
  deepEqual(stage.etcd.keys("t/h/x"), []);
});

Deno.test("[P-104] EtcdStore grants a try-lock a slot whose release is not yet in the mirror", async () => {
  await using stage = await LateStage.after("a 1 EX z -> +a1\nb 1 EX y -> +b1");
  for (const request of [2, 3]) {
    deepEqual(await stage.acquire(B, request, TRY_SLOT), [`granted b${request}`]);
    stage.etcd.deliverEvents();
  }
  await stage.release(B, 3);
  const { revision } = stage.etcd;
  deepEqual(await stage.acquire(A, 2, TRY_SLOT), []);
  await eventually(
    "it has the watch catch up",
    () => stage.etcd.revision > revision || stage.effects.length > 0,
  );
  deepEqual(await stage.catchUp(), ["granted a2"]);
});

Deno.test("[I-4] [P-104] EtcdStore cancels a wait that was granted a slot which the mirror does not show", async () => {
  await using stage = await LateStage.after("a 1 EX z -> +a1\nb 1 EX y -> +b1");
  for (const [session, request] of [[A, 2], [A, 3], [B, 2]] as const) {
    await stage.acquire(session, request, { slots: 2, take: 1 });
    await stage.catchUp();
  }
  stage.etcd.isHeldBack = true;
  await stage.release(A, 3);
  equal(stage.etcd.keys("t/h/x").length, 2);
  stage.home(B).cancel(B, 3, 2, 0);
  await eventually("the response", () => stage.effects.some(({ type }) => type === "cancelled"));
  equal(stage.etcd.keys("t/h/x").length, 1);
});

Deno.test("[I-19] [P-104] EtcdStore releases a slot that a full etcd granted despite its error", async () => {
  await using stage = await LateStage.after("a 1 EX z -> +a1");
  await stage.acquire(A, 2, TRY_SLOT);
  await stage.catchUp();
  stage.etcd.isHeldBack = true;
  stage.etcd.fate = () => {
    stage.etcd.fate = () => "fine";
    return "fills";
  };
  deepEqual(await stage.acquire(A, 3, TRY_SLOT), ["refused a3 STORE_UNAVAILABLE"]);
  await stage.catchUp();
  equal(stage.etcd.keys("t/h/x").length, 1);
});

Deno.test("[P-44] EtcdStore breaks a multi-slot lock once", async () => {
  await using stage = await LateStage.after("a 1 EX z -> +a1\nb 1 EX y -> +b1");
  await stage.acquire(A, 2, { ...TRY_SLOT, names: ["x"], slots: 3, take: 3 });
  await stage.catchUp();
  const before = stage.etcd.transactions;
  await stage.break(B);
  // Two of the transactions are barrier writes.
  equal(stage.etcd.transactions - before, 3);
  deepEqual(stage.etcd.keys("t/n/").map((key) => stage.etcd.entries.get(key)!.lease > 0), [true]);
});

Deno.test("[P-39] EtcdStore converts immediately if the timeout is short and the owner has no other waits", async () => {
  await using stage = await LateStage.after("a 1 PR owner o -> +a1\nb 1 EX ->");
  stage.home(A).convert({ session: A, request: 2, lock: 1, mode: "EX", waitMs: 100 }, 0);
  await stage.until("converted a2");
});

Deno.test("[P-43] EtcdStore preserves a renewal that the daemon granting a conversion has not seen", async () => {
  await using stage = await LateStage.after("a 1 PR ttl 1500 -> +a1\nb 1 PR -> +b1\na conv 1 EX as 2 ->");
  stage.home(A).renew({ session: A, request: 3, lock: 1, ttlMs: 60_000 }, 0);
  await stage.until("renewed a3");
  const heard = await stage.release(B, 1);
  deepEqual([...heard, ...await stage.catchUp()], ["released b90", "converted a2"]);
  const values = stage.etcd.keys("t/h/x").map((key) => JSON.parse(stage.etcd.entries.get(key)!.value));
  deepEqual(values.map(({ ttlMs }) => ttlMs), [60_000]);
});
