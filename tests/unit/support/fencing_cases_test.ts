// Verifies that the fencing suite detects incorrect resources.
import { rejects } from "node:assert/strict";
import { StaleTokenError } from "../../../examples/fencing/stale_token_error.ts";
import { FENCING_CASES, type FencingCase, type OpenGuarded } from "../../support/fencing/fencing_cases.ts";

const [inOrder, concurrentWrites, concurrentRead] = FENCING_CASES as readonly [
  FencingCase,
  FencingCase,
  FencingCase,
];
const pause = () => new Promise((resolve) => setTimeout(resolve, 0));

/** An in-memory resource. `accepts` checks the token; `isAtomic` makes the check and write atomic. */
function guarded(accepts: (token: number, highestToken: number) => boolean, isAtomic: boolean): OpenGuarded {
  let [value, highestToken] = [undefined as string | undefined, 0];
  return () =>
    Promise.resolve({
      async write(text, token) {
        if (!accepts(token, highestToken)) throw new StaleTokenError("x", token);
        const pauses = isAtomic ? 0 : token % 7;
        for (let count = 0; count < pauses; count++) await pause();
        [value, highestToken] = [text, token];
      },
      read: () => Promise.resolve(value),
    });
}

Deno.test("the fencing suite passes a correct resource", async () => {
  for (const { run } of FENCING_CASES) {
    await run(guarded((token, highestToken) => token >= highestToken, true));
  }
});

Deno.test("the fencing suite detects accepting stale tokens or rejecting equal ones", async () => {
  await rejects(inOrder.run(guarded(() => true, true)));
  await rejects(inOrder.run(guarded((token, highestToken) => token > highestToken, true)));
  await rejects(concurrentWrites.run(guarded(() => true, true)));
});

Deno.test("the fencing suite detects a non-atomic check and write", async () => {
  const racy = (token: number, highestToken: number) => token >= highestToken;
  await inOrder.run(guarded(racy, false));
  await rejects(concurrentWrites.run(guarded(racy, false)));
  await rejects(concurrentRead.run(guarded(racy, false)));
});
