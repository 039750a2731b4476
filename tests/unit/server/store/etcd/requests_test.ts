import fc from "fast-check";
import { deepEqual, equal, ok } from "node:assert/strict";
import { MODES } from "../../../../../client/protocol/modes.ts";
import { compatible } from "../../../../../server/lock/mode.ts";
import type { Comparison } from "../../../../../server/store/etcd/calls.ts";
import { Layout } from "../../../../../server/store/etcd/entries.ts";
import { SendOrder, type SendTicket } from "../../../../../server/store/etcd/send_order.ts";

const LAYOUT = new Layout("t/");

function isFree(comparisons: readonly Comparison[], key: string): boolean {
  return comparisons.every(({ key: from, end }) =>
    end === undefined ? key !== from : key < from || key >= end
  );
}

Deno.test("[P-22] Layout.free rejects exactly the conflicting modes with one range, for all 36 pairs", () => {
  for (const wanted of MODES) {
    const free = LAYOUT.free("h", "a/b", wanted);
    equal(free.length, wanted === "NL" ? 0 : 1);
    for (const held of MODES) {
      const key = LAYOUT.request("h", "a/b", held, "s.1");
      equal(isFree(free, key), compatible(wanted, held), `${wanted} beside ${held}`);
      // Longer names with the same prefix, and other sections, do not conflict.
      equal(isFree(free, LAYOUT.request("h", "a/b/c", held, "s.1")), true);
      equal(isFree(free, LAYOUT.request("w", "a/b", held, "s.1")), true);
    }
  }
});

Deno.test("Layout.free ignores only the request's own keys", () => {
  const own = ["CW", "EX", "PR"].map((mode) => LAYOUT.request("h", "x", mode as "CW", "s.1"));
  const free = LAYOUT.free("h", "x", "EX", own);
  for (const key of own) {
    equal(isFree(free, key), true);
    equal(isFree(free, `${key}0`), false);
  }
  equal(isFree(free, LAYOUT.request("h", "x", "PW", "s.1")), false);
});

Deno.test("Layout.parse round-trips its own keys and rejects others", () => {
  for (const section of ["h", "w", "c"] as const) {
    for (const mode of MODES) {
      const id = "hq-2_v.7";
      deepEqual(LAYOUT.parse(LAYOUT.request(section, "a/b", mode, id)), { section, name: "a/b", mode, id });
    }
  }
  deepEqual(LAYOUT.parse(LAYOUT.session("hq2v")), { section: "s", id: "hq2v" });
  deepEqual(LAYOUT.parse(LAYOUT.note("hq2v.7")), { section: "n", id: "hq2v.7" });
  deepEqual(LAYOUT.parse(LAYOUT.value("a/b")), { section: "v", name: "a/b" });
  deepEqual(LAYOUT.parse(LAYOUT.barrier), { section: "b" });
  for (const key of ["t/h/x", "t/h/x\x009s.1", "t/x/y\x001s.1", "u/s/hq2v", "u/b/"]) {
    equal(LAYOUT.parse(key), undefined);
  }
});

Deno.test("[I-16] SendOrder sends exactly the unblocked transactions under random operations", async () => {
  const step = fc.record({
    names: fc.subarray(["x", "y", "z"], { minLength: 1 }),
    mode: fc.constantFrom(...MODES),
    leaving: fc.option(fc.nat()),
  });
  await fc.assert(fc.asyncProperty(fc.array(step, { maxLength: 30, size: "max" }), async (steps) => {
    const order = new SendOrder();
    const sent = new Set<SendTicket>();
    let all: SendTicket[] = [];
    for (const { leaving, ...sending } of steps) {
      const gone = leaving === null ? undefined : [...sent][leaving % sent.size];
      all = [...all.filter((one) => one !== gone), sending];
      if (gone && sent.delete(gone)) order.leave(gone);
      void Promise.resolve(order.enter(sending)).then(() => sent.add(sending));
      await Promise.resolve();
      const isFree = ({ names, mode }: SendTicket, index: number) =>
        all.slice(0, index).every((one) =>
          compatible(mode, one.mode) || !one.names.some((name) => names.includes(name))
        );
      deepEqual(all.map((one) => sent.has(one)), all.map(isFree));
    }
  }));
});

Deno.test("[P-86] SendOrder wakes a transaction that leaves early, but not its successor", async () => {
  const order = new SendOrder();
  const all = [1, 2, 3].map((): SendTicket => ({ names: ["x", "y"], mode: "EX" }));
  const ended: number[] = [];
  all.forEach((sending, index) => void order.enter(sending)?.then(() => ended.push(index)));
  await Promise.resolve(order.leave(all[1]!));
  deepEqual(ended, [1]);
  await Promise.resolve(order.leave(all[0]!));
  deepEqual(ended, [1, 2]);
});

Deno.test("[P-86] SendOrder does linear work for a long queue", () => {
  const order = new SendOrder();
  let looks = 0;
  const all = Array.from({ length: 500 }, (_, index): SendTicket => ({
    names: ["x"],
    get mode() {
      return looks++, index === 0 ? "EX" : "PR";
    },
  }));
  for (const sending of all) void order.enter(sending);
  for (const sending of all) order.leave(sending);
  ok(looks < 10 * all.length, `${looks}`);
});

Deno.test("[P-86] SendOrder does not leak memory on a name that is always busy", async () => {
  // Run in a subprocess that can force garbage collection.
  const program = `
    import { SendOrder } from "${import.meta.resolve("../../../../../server/store/etcd/send_order.ts")}";
    const order = new SendOrder();
    const used = () => (gc(), gc(), Deno.memoryUsage().heapUsed);
    for (const _ of [1, 2]) order.enter({ names: ["x"], mode: "EX" });
    const before = used();
    for (let count = 0; count < 200_000; count++) {
      const sending = { names: ["x"], mode: "EX" };
      order.join(sending);
      order.leave(sending);
    }
    console.log(String(used() - before), order);`;
  const args = ["eval", "--quiet", "--v8-flags=--expose-gc", program];
  const { stdout, stderr } = await new Deno.Command(Deno.execPath(), { args, stdin: "null" }).output();
  const bytes = new TextDecoder().decode(stdout);
  ok(parseInt(bytes) < 1_000_000, `kept: ${bytes}${new TextDecoder().decode(stderr)}`);
});
