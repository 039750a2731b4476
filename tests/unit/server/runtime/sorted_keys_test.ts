/**
 * Compares `SortedKeys` with sorting a set.
 *
 * @module
 */
import fc from "fast-check";
import { deepEqual } from "node:assert/strict";
import { SortedKeys } from "../../../../server/runtime/sorted_keys.ts";

const key = fc.nat(9_999).map(String);
const step = fc.oneof(
  fc.record({ add: key }),
  fc.record({ remove: key }),
  fc.record({ count: fc.constantFrom(1, 100, 2_000), after: fc.option(key), prefix: fc.option(fc.nat(20)) }),
);

Deno.test("pages equal those of a sorted set, while keys are added and deleted", () => {
  const steps = fc.array(step, { minLength: 50, maxLength: 100 });
  fc.assert(
    fc.property(fc.constantFrom(0, 20, 8_000), steps, (size, steps) => {
      const set = new Set(Array.from({ length: size }, (_, index) => String(index)));
      const keys = new SortedKeys(() => [...set]);
      for (const step of steps) {
        if ("add" in step) {
          set.add(step.add);
          keys.added(step.add);
        } else if ("remove" in step) {
          if (set.delete(step.remove)) keys.deleted();
        } else {
          const [after, prefix] = [step.after ?? "", String(step.prefix ?? "")];
          const expected = [...set].filter((key) => key > after && key.startsWith(prefix)).sort();
          const page = keys.first(step.count, { after, prefix, accepts: (key) => set.has(key) });
          deepEqual(page, expected.slice(0, step.count));
        }
      }
    }),
    { numRuns: 30 },
  );
});
