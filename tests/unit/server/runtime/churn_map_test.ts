import { deepEqual, ok } from "node:assert/strict";
import { ChurnMap } from "../../../../server/runtime/churn_map.ts";

Deno.test("ChurnMap keeps its entries in order, and an open iterator sees later changes", () => {
  const map = new ChurnMap<string | number, number>();
  const churn = () => {
    for (let key = 0; key < 1_000; key++) {
      map.set(key, 0);
      map.delete(key);
    }
  };
  for (const key of "abc") map.set(key, 0);
  churn();
  const keys = map.keys();
  const first = keys.next().value;
  churn();
  map.delete("b");
  map.set("d", 0);
  deepEqual([first, ...keys], ["a", "c", "d"]);
});

Deno.test("a large ChurnMap behaves like a Map", () => {
  const [actual, expected] = [new ChurnMap<number, number>(), new Map<number, number>()].map((map) => {
    const results = Array.from({ length: 30_000 }, (_, step) => {
      map.set(step * 7 % 20_011, step);
      return step % 3 === 0 ? map.delete(step * 5 % 20_011) : map.get(step >> 1);
    });
    return JSON.stringify([results, map.size, ...map]);
  });
  ok(actual === expected);
});

Deno.test("V8 still retains the deleted entries of a Map, but not those of a ChurnMap", async () => {
  const program = `
    import { ChurnMap } from "${import.meta.resolve("../../../../server/runtime/churn_map.ts")}";
    console.log(JSON.stringify([new Map(), new ChurnMap()].map((map) => {
      gc(), gc();
      const before = Deno.memoryUsage().heapUsed;
      for (let key = 0; key < 20_000; key++) map.set(key, key), map.delete(key - 3);
      gc({ type: "minor" });
      return Deno.memoryUsage().heapUsed - before;
    })));`;
  // V8's background threads would change the heap's size by up to 500 KB.
  const args = ["eval", "--v8-flags=--expose-gc,--single-threaded", program];
  const { stdout } = await new Deno.Command(Deno.execPath(), { args, stderr: "inherit" }).output();
  const [plainBytes, churnBytes] = JSON.parse(new TextDecoder().decode(stdout));
  ok(plainBytes > 500_000, `ChurnMap is no longer needed: a Map retained ${plainBytes} bytes`);
  ok(churnBytes < plainBytes / 3, `ChurnMap retained ${churnBytes} of ${plainBytes} bytes`);
});
