/**
 * Transactions that are dropped, lose their response, or are applied long after they timed out.
 *
 * @module
 */
import { deepEqual } from "node:assert/strict";
import { SILENT_LOG } from "../../../../../server/runtime/log.ts";
import type { SessionId } from "../../../../../server/store/store.ts";
import { yieldEventLoop } from "../../../../support/event_loop.ts";
import { eventually } from "../../../../support/eventually.ts";
import type { TransactionFault } from "../../../../support/fake_etcd.ts";
import { pass, runBackgroundTasks, takeSortedEffects } from "../../../../support/stage_steps.ts";
import { playOnStores } from "../../../../support/store_scenario.ts";
import { FakeEtcdStage } from "../../../../support/store_stage.ts";

Deno.test("EtcdStore serves reads promptly after a no-op delete on a cluster with other writers", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 PR -> +a1");
  const a = stage.home("a");
  const session = "a" as SessionId;
  let lost = 0;
  const converts = (text: string) => text.includes("t/h/x");
  stage.etcd.fate = ({ then }) => {
    stage.etcd.transact({ when: [], then: [{ do: "put", key: "other", value: "" }], otherwise: [] });
    return converts(JSON.stringify(then)) && lost++ === 0 ? "answer-lost" : "fine";
  };
  a.convert({ session, request: 5, lock: 1, mode: "CR", waitMs: 0 }, 0);
  await runBackgroundTasks();
  await stage.stores[0]?.settled();
  a.who(session, 9, "x", 0);
  await runBackgroundTasks();
  deepEqual(takeSortedEffects(stage), ["converted a5", "described a9"]);
});

Deno.test("EtcdStore retries only one new session while etcd is full, then opens them all", async () => {
  await using stage = new FakeEtcdStage({ daemons: 1 });
  const asked: string[] = [];
  stage.etcd.fate = ({ then }) => (asked.push(...JSON.stringify(then).match(/t\/s\/s\d+/) ?? []), "full");
  for (let id = 0; id < 20; id++) {
    stage.stores[0]!.openSession(`s${id}` as SessionId, undefined, 0, { graceMs: 60_000 });
  }
  const again = () => asked.filter((text, index) => asked.indexOf(text) < index);
  await eventually("all have asked, and some again", () => new Set(asked).size === 20 && again().length >= 5);
  deepEqual(new Set(again()).size, 1);
  stage.etcd.fate = () => "fine";
  await stage.settle();
  deepEqual(stage.etcd.keys("t/s/").length, 20);
});

Deno.test("[I-15] EtcdStore cleans up an acquire that etcd both rejects and applies as it fills up", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX z -> +a1\nb 1 EX y -> +b1");
  const session = "a" as SessionId;
  for (const [request, name] of [[2, "x"], [3, "y"]] as const) {
    let sent = 0;
    stage.etcd.fate = () => sent++ === 0 ? "fills" : "full";
    stage.home("a").acquire({ session, request, names: [name], mode: "EX", waitMs: Infinity }, 0);
    await stage.settle();
    deepEqual(takeSortedEffects(stage), [`refused a${request} STORE_UNAVAILABLE`]);
  }
  deepEqual([...stage.etcd.keys("t/h/x"), ...stage.etcd.keys("t/w/")], []);
});

Deno.test("[I-4] EtcdStore frees all slots of an acquire that fills etcd up, without help from the watch", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX z -> +a1");
  let sent = 0;
  stage.etcd.fate = () => sent++ === 0 ? "fills" : "full";
  stage.etcd.isHeldBack = true;
  const session = "a" as SessionId;
  stage.home("a").acquire({ session, request: 2, names: ["x"], mode: "EX", waitMs: 0, slots: 3, take: 2 }, 0);
  await yieldEventLoop(50);
  deepEqual(takeSortedEffects(stage), ["refused a2 STORE_UNAVAILABLE"]);
  deepEqual(stage.etcd.keys("t/h/x"), []);
});

for (const isDone of [false, true]) {
  Deno.test(
    `[P-38] [I-1] [I-7] [I-17] EtcdStore keeps the mode reported to the client during an outage, when the convert was ${
      isDone ? "" : "not "
    }carried out`,
    async () => {
      for (const [from, to] of [["PR", "EX"], ["PW", "EX"], ["EX", "PR"], ["EX", "NL"]] as const) {
        for (const waitMs of [0, 1_500]) {
          await using stage = new FakeEtcdStage();
          await playOnStores(stage, `a 1 ${from} -> +a1`);
          const [a, session] = [stage.home("a"), "a" as SessionId];
          const [before] = a.holdingsOf(session).locks;
          stage.etcd.fate = (transaction) => {
            if (isDone && !stage.etcd.isDown) stage.etcd.transact(transaction);
            stage.etcd.isDown = true;
            return "fine";
          };
          a.convert({ session, request: 2, lock: 1, mode: to, waitMs }, 0);
          await pass(stage, waitMs + 1_000);
          const isWeaker = from === "EX";
          const how = `${from} to ${to}, wait ${waitMs}`;
          deepEqual(
            takeSortedEffects(stage),
            [isWeaker ? "converted a2" : "refused a2 STORE_UNAVAILABLE"],
            how,
          );
          const mode = isWeaker ? to : from;
          deepEqual(a.holdingsOf(session), { locks: [{ ...before, mode }], waiting: [] }, how);
          // etcd rejects puts at first.
          stage.etcd.fate = () => "full";
          stage.etcd.isDown = false;
          await pass(stage, 1_000);
          stage.etcd.fate = () => "fine";
          await stage.settle();
          deepEqual(takeSortedEffects(stage), [], how);
          deepEqual(a.holdingsOf(session), { locks: [{ ...before, mode }], waiting: [] }, how);
          stage.home("b").who("b" as SessionId, 1, "x", stage.nowMs);
          await stage.settle();
          const [described] = stage.effects;
          const held = described?.type === "described" ? described.state.held : [];
          deepEqual(held.map((party) => [party.mode, party.token]), [[mode, before?.token]], how);
          await playOnStores(stage, "a off 1 -> =a1\nb 2 EX -> +b2");
        }
      }
    },
  );
}

Deno.test("[I-6] [I-15] EtcdStore renews and releases a lock whose downgrade a full etcd rejects", async () => {
  for (const [from, to, isDone] of [["EX", "PR", false], ["PR", "EX", true]] as const) {
    for (const end of ["release", "room"] as const) {
      await using stage = new FakeEtcdStage();
      await playOnStores(stage, `a 1 ${from} ttl 9000 -> +a1`);
      const [a, session] = [stage.home("a"), "a" as SessionId];
      stage.etcd.fate = (transaction) => {
        if (isDone && !stage.etcd.isDown) stage.etcd.transact(transaction);
        stage.etcd.isDown = true;
        return "fine";
      };
      a.convert({ session, request: 2, lock: 1, mode: to, waitMs: 0 }, 0);
      await pass(stage, 1_000);
      deepEqual(takeSortedEffects(stage), [isDone ? "refused a2 STORE_UNAVAILABLE" : "converted a2"]);
      stage.etcd.fate = () => "full";
      stage.etcd.isDown = false;
      a.renew({ session, request: 3, lock: 1 }, stage.nowMs);
      a.verify({ session, request: 4, lock: 1 }, stage.nowMs);
      a.convert({ session, request: 5, lock: 1, mode: "CR", waitMs: 0 }, stage.nowMs);
      await eventually("all are answered", () => stage.effects.length === 3);
      deepEqual(takeSortedEffects(stage), ["refused a5 STORE_UNAVAILABLE", "renewed a3", "verified a4"]);
      if (end === "room") {
        stage.etcd.fate = () => "fine";
        await playOnStores(stage, "a set 1 text as 6 -> -a6 BAD_REQUEST\nb 1 PR -> +b1");
      } else {
        await playOnStores(stage, "a off 1 -> =a1");
        deepEqual(stage.etcd.keys("t/h/"), []);
      }
    }
  }
});

/**
 * Makes etcd apply a conversion of `a1` from PR to EX, but not respond until the conversion has timed out.
 */
async function refuseDoneConversion(stage: FakeEtcdStage): Promise<void> {
  await playOnStores(stage, "a 1 PR ttl 9000 -> +a1");
  stage.etcd.fate = (transaction) => {
    if (!stage.etcd.isDown) stage.etcd.transact(transaction);
    stage.etcd.isDown = true;
    return "fine";
  };
  stage.home("a").convert({ session: "a" as SessionId, request: 2, lock: 1, mode: "EX", waitMs: 0 }, 0);
  await pass(stage, 1_000);
  deepEqual(takeSortedEffects(stage), ["refused a2 STORE_UNAVAILABLE"]);
}

for (const verb of ["cancelled", "drained"] as const) {
  Deno.test(`[P-31] [I-6] EtcdStore rolls back a refused conversion that is ${verb} in the meantime`, async () => {
    await using stage = new FakeEtcdStage();
    await refuseDoneConversion(stage);
    const [a, session] = [stage.home("a"), "a" as SessionId];
    if (verb === "cancelled") a.cancel(session, 3, 2, stage.nowMs);
    else a.drain(stage.nowMs);
    stage.etcd.fate = () => "fine";
    stage.etcd.isDown = false;
    await stage.settle();
    deepEqual(takeSortedEffects(stage), verb === "cancelled" ? ["cancelled a3"] : []);
    await playOnStores(stage, "b 1 PR -> +b1\na off 1 -> =a1");
  });
}

Deno.test("[I-6] EtcdStore renews a lock whose downgrade response was lost just before etcd filled up", async () => {
  await using stage = new FakeEtcdStage();
  await refuseDoneConversion(stage);
  const isLowered = () => stage.etcd.keys("t/h/").join() !== strong;
  const strong = stage.etcd.keys("t/h/").join();
  stage.etcd.fate = ({ then }) => {
    if (isLowered()) return "full";
    return then.some((operation) => operation.do === "put" && operation.key.startsWith("t/h/"))
      ? "answer-lost"
      : "fine";
  };
  stage.etcd.isDown = false;
  await eventually("it is lowered", isLowered);
  stage.home("a").renew({ session: "a" as SessionId, request: 3, lock: 1 }, stage.nowMs);
  await eventually("an answer", () => stage.effects.length > 0);
  deepEqual(takeSortedEffects(stage), ["renewed a3"]);
});

Deno.test("[P-38] [I-1] EtcdStore keeps the mode if a convert is cancelled while an earlier one is being reconciled", async () => {
  await using stage = new FakeEtcdStage();
  await refuseDoneConversion(stage);
  const [a, session] = [stage.home("a"), "a" as SessionId];
  stage.etcd.fate = () => "full";
  stage.etcd.isDown = false;
  a.verify({ session, request: 3, lock: 1 }, stage.nowMs);
  await eventually("it waits for room", () => takeSortedEffects(stage).length > 0);
  let isCancelled = false;
  stage.etcd.fate = () => {
    if (!isCancelled) a.cancel(session, 5, 4, stage.nowMs);
    isCancelled = true;
    return "fine";
  };
  a.convert({ session, request: 4, lock: 1, mode: "NL", waitMs: 0 }, stage.nowMs);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["cancelled a5", "refused a4 CANCELLED"]);
  await playOnStores(stage, "b 1 EX wait 0 -> -b1 BUSY");
});

Deno.test("[P-38] [I-1] EtcdStore does not refuse a downgrade that a delayed transaction may still apply", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX -> +a1");
  let sent = 0;
  stage.etcd.fate = () => sent++ === 0 ? "late" : "full";
  stage.home("a").convert({ session: "a" as SessionId, request: 2, lock: 1, mode: "PR", waitMs: 0 }, 0);
  await eventually("an answer", () => stage.effects.length > 0);
  deepEqual(takeSortedEffects(stage), ["converted a2"]);
  stage.etcd.fate = () => "fine";
  stage.etcd.deliver();
  await playOnStores(stage, "b 1 PR -> +b1\na off 1 -> =a1\nb off 1 -> =b1\nb 2 EX -> +b2");
});

Deno.test("[I-1] EtcdStore reports a downgrade as soon as others may share the lock", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX -> +a1");
  const [store, session] = [stage.home("a"), "a" as SessionId];
  const shown = new Set<string | undefined>();
  stage.etcd.fate = () => {
    shown.add(store.holdingOf(session, 1)?.mode);
    return "fine";
  };
  store.convert({ session, request: 2, lock: 1, mode: "PR", waitMs: 0 }, 0);
  await stage.settle();
  deepEqual([...shown], ["PR"]);
});

Deno.test("[P-38] [I-1] EtcdStore responds to a PR to CW convert only once delayed transactions are fenced", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 PR -> +a1");
  let sent = 0;
  stage.etcd.fate = () => sent++ === 0 ? "late" : "full";
  stage.home("a").convert({ session: "a" as SessionId, request: 2, lock: 1, mode: "CW", waitMs: 0 }, 0);
  await eventually("etcd is full", () => sent > 3 || stage.effects.length > 0);
  deepEqual(takeSortedEffects(stage), []);
  stage.etcd.fate = () => "fine";
  stage.etcd.deliver();
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["converted a2"]);
});

for (const refusal of ["busy", "denied"] as const) {
  /** Applies the faults in `first`, then makes etcd reject the following transactions. */
  const refuse = ({ etcd }: FakeEtcdStage, ...first: TransactionFault[]) => {
    const fates = [...first, ...Array<TransactionFault>(4).fill(refusal)];
    etcd.fate = () => fates.shift() ?? "fine";
  };

  Deno.test(`[P-38] [I-1] EtcdStore reports the stored mode when rejections follow a lost response (${refusal})`, async () => {
    await using stage = new FakeEtcdStage();
    await playOnStores(stage, "a 1 PR -> +a1");
    refuse(stage, "answer-lost");
    stage.home("a").convert({ session: "a" as SessionId, request: 2, lock: 1, mode: "CW", waitMs: 0 }, 0);
    await stage.settle();
    deepEqual(takeSortedEffects(stage), ["converted a2"]);
    await playOnStores(stage, "a off 1 -> =a1\nb 1 EX -> +b1");
  });

  Deno.test(`[P-31] [I-4] EtcdStore withdraws a cancelled conversion although etcd rejects the first delete (${refusal})`, async () => {
    await using stage = new FakeEtcdStage();
    await playOnStores(stage, "a 1 PR -> +a1\nb 1 PR -> +b1\na conv 1 EX as 2 ->");
    refuse(stage);
    stage.home("a").cancel("a" as SessionId, 3, 2, 0);
    await stage.settle();
    deepEqual(takeSortedEffects(stage), ["cancelled a3", "refused a2 CANCELLED"]);
    await playOnStores(stage, "b off 1 -> =b1\nc 1 PR wait 0 -> +c1");
  });

  Deno.test(`[P-59] EtcdStore closes the value block although etcd rejects the first release (${refusal})`, async () => {
    await using stage = new FakeEtcdStage();
    await playOnStores(stage, "a 1 EX -> +a1");
    stage.home("a").setValue({ session: "a" as SessionId, request: 2, lock: 1, value: "v" }, 0);
    await stage.settle();
    deepEqual(takeSortedEffects(stage), ["value-set a2"]);
    refuse(stage);
    await playOnStores(stage, "a off 1 -> =a1");
    stage.home("b").acquire(
      { session: "b" as SessionId, request: 1, names: ["x"], mode: "EX", waitMs: 0 },
      0,
    );
    await stage.settle();
    const values = stage.effects.map((effect) => effect.type === "granted" && effect.fenced[0].value);
    deepEqual(values, [{ text: "v", valid: true }]);
  });
}

Deno.test("EtcdStore reports an etcd overload to clients and the log while it lasts", async () => {
  const logged: unknown[] = [];
  await using stage = new FakeEtcdStage({
    log: { ...SILENT_LOG, error: (...line) => void logged.push(line) },
  });
  await playOnStores(stage, "a 1 EX -> +a1");
  const [a, session] = [stage.home("a"), "a" as SessionId];
  const cases = [[2, "busy", "too many requests"], [3, "request-lost", "etcd is not responding"]] as const;
  for (const [request, fate, why] of cases) {
    stage.etcd.fate = () => fate;
    a.acquire({ session, request, names: [`n${request}`], mode: "EX", waitMs: 0 }, stage.nowMs);
    await pass(stage, 2_000);
    const messages = stage.effects.splice(0).map((effect) => effect.type === "refused" && effect.message);
    deepEqual(messages, [`Cannot lock "n${request}" in EX mode: ${why}.`]);
  }
  deepEqual(logged, [["etcd.request_rejected", { error: "too many requests" }]]);
});

Deno.test("EtcdStore does not count requests that it refused during an outage", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 PR -> +a1\nb 1 PR -> +b1\nb 2 EX y -> +b2");
  await playOnStores(stage, "a conv 1 EX as 2 wait 100 ->\na 3 EX y wait 100 ->");
  const [a, session] = [stage.home("a"), "a" as SessionId];
  const counts = () => [a.countsOf(session), a.locksOf(session), a.waiterCount];
  stage.etcd.fate = () => "request-lost";
  a.acquire({ session, request: 4, names: ["z"], mode: "EX", waitMs: 0 }, stage.nowMs);
  deepEqual(counts(), [{ locks: 1, waits: 3 }, 3, 3]);
  await pass(stage, 2_000);
  deepEqual(takeSortedEffects(stage), [
    "refused a2 TIMEOUT",
    "refused a3 TIMEOUT",
    "refused a4 STORE_UNAVAILABLE",
  ]);
  deepEqual(counts(), [{ locks: 1, waits: 0 }, 1, 0]);
});

Deno.test("[P-38] [I-17] EtcdStore times out a conversion during an outage, even if it was granted at the last moment", async () => {
  for (const renews of [false, true]) {
    for (const isFree of [false, true]) {
      await using stage = new FakeEtcdStage();
      await playOnStores(stage, "a 1 PR -> +a1\nb 1 PR -> +b1\na conv 1 EX as 2 wait 1500 ->");
      const [a, session] = [stage.home("a"), "a" as SessionId];
      const before = a.holdingsOf(session).locks;
      stage.etcd.fate = (transaction) => {
        // The release promotes the conversion, but no daemon sees the event.
        if (isFree && !stage.etcd.isDown) stage.etcd.transact(transaction);
        stage.etcd.isDown = true;
        stage.etcd.cut();
        return "fine";
      };
      stage.home("b").release({ session: "b" as SessionId, request: 2, lock: 1 }, stage.nowMs);
      await pass(stage, 1_000);
      if (renews) a.renew({ session, request: 3, lock: 1 }, stage.nowMs);
      await pass(stage, 1_500);
      deepEqual(takeSortedEffects(stage), ["refused a2 TIMEOUT"]);
      stage.etcd.fate = () => "fine";
      stage.etcd.isDown = false;
      await pass(stage, 1_000);
      await stage.settle();
      deepEqual(takeSortedEffects(stage), ["released b2", ...renews ? ["renewed a3"] : []]);
      deepEqual(a.holdingsOf(session), { locks: before, waiting: [] });
      await playOnStores(stage, "c 1 PR -> +c1");
    }
  }
});

Deno.test("[I-1] EtcdStore waits for etcd on a PR to CW convert, because neither mode is safe to report", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 PR -> +a1");
  stage.etcd.isDown = true;
  stage.home("a").convert({ session: "a" as SessionId, request: 2, lock: 1, mode: "CW", waitMs: 0 }, 0);
  await pass(stage, 7_000);
  deepEqual(takeSortedEffects(stage), []);
  stage.etcd.isDown = false;
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["converted a2"]);
});

Deno.test("[P-59] EtcdStore does not let a delayed write overwrite a newer value", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX -> +a1");
  let count = 0;
  stage.etcd.fate = () => count++ === 0 ? "late" : "fine";
  await playOnStores(stage, "a set 1 old -> =a1 set\na set 1 new -> =a1 set");
  stage.etcd.deliver();
  await playOnStores(stage, 'a end ->\nb 1 EX -> +b1 "new"?');
});

Deno.test("[P-59] EtcdStore does not let a delayed write overwrite a value set after etcd was full", async () => {
  await using stage = new FakeEtcdStage();
  await playOnStores(stage, "a 1 EX -> +a1");
  let count = 0;
  stage.etcd.fate = () => count++ === 0 ? "late" : "full";
  stage.home("a").setValue({ session: "a" as SessionId, request: 2, lock: 1, value: "old" }, 0);
  await stage.settle();
  deepEqual(takeSortedEffects(stage), ["refused a2 STORE_UNAVAILABLE"]);
  stage.etcd.fate = () => "fine";
  await playOnStores(stage, "a set 1 new -> =a1 set");
  stage.etcd.deliver();
  await playOnStores(stage, 'a end ->\nb 1 EX -> +b1 "new"?');
});
