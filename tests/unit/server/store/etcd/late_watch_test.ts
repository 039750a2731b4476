/**
 * A daemon hears of a change twice: by the answer to its transaction, and by its watch, which may be far
 * behind. What the watch tells late must not be taken for the present.
 *
 * @module
 */
import { deepEqual, ok } from "node:assert/strict";
import type { Mode } from "../../../../../client/protocol/modes.ts";
import type { Acquire } from "../../../../../server/lock/commands.ts";
import { remove } from "../../../../../server/store/etcd/calls.ts";
import type { SessionId, StoreEffect } from "../../../../../server/store/store.ts";
import { eventually } from "../../../../support/eventually.ts";
import { breathe, pass, said } from "../../../../support/stage_steps.ts";
import { playOnStores } from "../../../../support/store_scenario.ts";
import { FakeEtcdStage } from "../../../../support/store_stage.ts";

const [A, B] = ["a", "b"] as [SessionId, SessionId];

/** A stage whose watches are held back after a scenario. Its commands resolve to what was said. */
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

  /** Has the answer to the next transaction lost. */
  loseAnswer(): void {
    let count = 0;
    this.etcd.fate = () => count++ === 0 ? "answer-lost" : "fine";
  }

  async catchUp(): Promise<string[]> {
    this.etcd.isHeldBack = false;
    this.etcd.tell();
    return await this.#said();
  }

  /** Waits until these things were said. */
  async until(...words: string[]): Promise<void> {
    const heard: string[] = [];
    await eventually(words.join(), () => {
      heard.push(...said(this));
      return words.every((one) => heard.includes(one));
    });
  }

  async #said(): Promise<string[]> {
    await breathe();
    await breathe();
    this.last = this.effects.at(-1);
    return said(this);
  }
}

Deno.test("[I-1] EtcdStore takes no earlier conversion of a lock for the one that waits", async () => {
  await using stage = await LateStage.after("a 1 NL -> +a1\nb 1 NL -> +b1");
  deepEqual(await stage.convert(A, 2, "EX"), ["converted a2"]);
  deepEqual(await stage.convert(A, 3, "NL"), ["converted a3"]);
  deepEqual(await stage.acquire(B, 2), ["granted b2"]);
  deepEqual(await stage.convert(A, 4, "EX"), []);
  deepEqual(await stage.catchUp(), []);
  await playOnStores(stage, "b off 2 -> =b2, ~a4 EX\na off 1 -> =a1\nb 3 EX wait 0 -> +b3");
});

Deno.test("[I-9] EtcdStore refuses no conversion for the circle of an earlier one", async () => {
  await using stage = await LateStage.after("a 1 PR -> +a1\nb 1 PR -> +b1\nb conv 1 EX as 2 ->");
  deepEqual(await stage.convert(A, 2, "EX"), []);
  stage.home(A).cancel(A, 3, 2, 0);
  stage.home(B).cancel(B, 3, 2, 0);
  await stage.until("cancelled a3", "cancelled b3");
  deepEqual(await stage.convert(A, 4, "EX"), []);
  deepEqual(await stage.catchUp(), []);
  await playOnStores(stage, "b off 1 -> =b1, ~a4 EX");
});

Deno.test("[I-17] EtcdStore refuses a conversion under its own id, not that of an earlier one", async () => {
  await using stage = await LateStage.after("a 1 PR -> +a1\nb 1 PR -> +b1\na conv 1 EX as 2 ->");
  stage.home(A).cancel(A, 3, 2, 0);
  await stage.until("cancelled a3");
  stage.home(A).convert({ session: A, request: 4, lock: 1, mode: "EX", waitMs: 0 }, 0);
  await stage.until("refused a4 BUSY");
});

Deno.test("[P-59] EtcdStore grants the newest value, also when the answer to the acquire was lost", async () => {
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

Deno.test("[P-50] EtcdStore tells of locks and waits that began and ended in a compacted part of the history", async () => {
  await using stage = await LateStage.after("a 1 EX z -> +a1\nb 1 EX y -> +b1");
  deepEqual(await stage.acquire(A, 2), ["granted a2"]);
  deepEqual(await stage.acquire(A, 3, { names: ["y"] }), []);
  const then = [...stage.etcd.keys("t/h/x"), ...stage.etcd.keys("t/w/y")].map(remove);
  stage.etcd.transact({ when: [], then, otherwise: [] });
  stage.etcd.cut();
  stage.etcd.compact();
  await stage.until("lost a2 store", "refused a3 CANCELLED");
});

Deno.test("[I-15] EtcdStore answers a conversion that came back to its mode in a compacted part of the history", async () => {
  await using stage = await LateStage.after("a 1 EX -> +a1\nb 1 NL -> +b1");
  deepEqual(await stage.convert(A, 2, "NL"), ["converted a2"]);
  deepEqual(await stage.acquire(B, 2), ["granted b2"]);
  deepEqual(await stage.convert(A, 3, "EX"), []);
  // Only the daemon of b catches up, and converts the lock with its release.
  let watch = 0;
  stage.etcd.tell(() => watch++ === 1 ? Infinity : 0);
  deepEqual(await stage.release(B, 2), ["released b90"]);
  stage.etcd.cut();
  stage.etcd.compact();
  await stage.until("converted a3");
});

Deno.test("[I-17] EtcdStore ends a wait in time that was granted while its watch is silent", async () => {
  await using stage = await LateStage.after("b 1 EX -> +b1\na 1 EX wait 1000 ->");
  await stage.release(B, 1);
  await pass(stage, 2_000);
  deepEqual(said(stage), ["refused a1 TIMEOUT"]);
  deepEqual(await stage.catchUp(), []);
  await playOnStores(stage, "b 2 EX wait 0 -> +b2");
});
