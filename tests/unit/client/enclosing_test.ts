/**
 * Tests which enclosing locks a request lists, against a scripted server.
 *
 * @module
 */
import { deepEqual } from "node:assert/strict";
import { openClient, settle } from "./scripted_server.ts";

for (const enclosingMax of [undefined, 1, 16]) {
  Deno.test(`[P-195] a request lists the innermost locks that a limit of ${enclosingMax} allows`, async () => {
    const limits = { frameBytesMax: 65_536, locksPerSessionMax: 10, ...enclosingMax && { enclosingMax } };
    const { client, server } = await openClient({}, undefined, { limits });
    void client.request("a", () => client.request("b", () => client.acquire("c")));
    const outer: { session: string; lock: number }[] = [];
    for (let depth = 0; depth < 3; depth++) {
      await settle();
      const request = server.take("acquire");
      const expected = outer.slice(0, enclosingMax ?? 0);
      deepEqual(request.enclosing, expected.length > 0 ? expected : undefined);
      outer.unshift({ session: client.session!, lock: request.id });
      if (depth < 2) server.grant(request);
    }
  });
}
