import { deepEqual } from "node:assert/strict";
import { SmallMap } from "../../../../server/runtime/small_map.ts";

Deno.test("a SmallMap behaves like a Map after any four changes", () => {
  const changes = [0, 1, 2].flatMap((key) => [{ key, isSet: true }, { key, isSet: false }]);
  for (let sequence = 0; sequence < changes.length ** 4; sequence++) {
    const [actual, expected] = [new SmallMap<number, number>(), new Map<number, number>()].map((map) =>
      [0, 1, 2, 3].map((step) => {
        const { key, isSet } = changes[Math.floor(sequence / changes.length ** step) % changes.length]!;
        if (isSet) map.set(key, step);
        else map.delete(key);
        return [
          map.size,
          [...map],
          [...map.values()],
          [0, 1, 2].map((each) => [map.has(each), map.get(each)]),
        ];
      })
    );
    deepEqual(actual, expected);
  }
});
