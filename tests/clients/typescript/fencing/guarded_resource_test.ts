import { GuardedNumber } from "../../../../examples/guarded_resource.ts";
import { LOST_UPDATE_CASES } from "../../../support/fencing/lost_update_cases.ts";

// A GuardedNumber always has a value.
for (const { title, initial, run } of LOST_UPDATE_CASES.filter(({ initial }) => initial !== undefined)) {
  Deno.test(`[I-3] GuardedNumber ${title}`, async () => {
    const number = new GuardedNumber();
    number.write(Number(initial), 0);
    await run({
      async update({ token }, recalculate) {
        number.write(Number(await recalculate(number.read(token))), token);
      },
      read: () => Promise.resolve(number.value),
    });
  });
}
