import { deepEqual } from "node:assert/strict";
import { TransientMap } from "../../../client/typescript/transient_map.ts";

Deno.test("TransientMap keeps its other entries through a deletion, and is usable after it was empty", () => {
  const map = new TransientMap<number, string>();
  map.set(1, "a");
  map.set(2, "b");
  map.delete(1);
  map.delete(3);
  deepEqual([...map], [[2, "b"]]);
  map.delete(2);
  map.set(4, "c");
  deepEqual([map.size, map.has(2), map.get(4), [...map.values()]], [1, false, "c", ["c"]]);
});
