// Tests WebLocks in races that cannot be reproduced with a real server.
import { deepEqual, equal, rejects } from "node:assert/strict";
import type { Client } from "../../../client/typescript/client.ts";
import { LockLostError } from "../../../client/typescript/errors.ts";
import type { Lock } from "../../../client/typescript/lock.ts";
import { WebLocks } from "../../../client/typescript/web_locks.ts";
import { openClient, settle, stateOf } from "./scripted_server.ts";

/** Creates WebLocks on a fake client that grants immediately and records releases. */
function scripted(signal: AbortSignal): { readonly locks: WebLocks; readonly events: string[] } {
  const events: string[] = [];
  const release = () => {
    events.push("released");
    return Promise.resolve();
  };
  const lock = {
    name: "a",
    token: 1,
    signal,
    assertHeld() {},
    release,
    [Symbol.asyncDispose]: release,
  } as unknown as Lock;
  const client = { acquire: () => Promise.resolve(lock) } as unknown as Client;
  return { locks: new WebLocks(client), events };
}

Deno.test("WebLocks.request releases the lock if aborted before the callback", async () => {
  const { locks, events } = scripted(new AbortController().signal);
  const controller = new AbortController();
  const request = locks.request("a", { signal: controller.signal }, () => events.push("called"));
  controller.abort("my reason");
  await rejects(request, (reason) => reason === "my reason");
  deepEqual(events, ["released"]);
});

Deno.test("WebLocks.request skips the callback if the lock is already lost", async () => {
  const lost = new LockLostError({ name: "a", token: 1 }, "broken");
  const { locks, events } = scripted(AbortSignal.abort(lost));
  const request = locks.request("a", () => events.push("called"));
  await rejects(request, (error: DOMException) => error.name === "AbortError" && error.cause === lost);
  deepEqual(events, ["released"]);
});

Deno.test("WebLocks.request lets the callback finish after a loss and ignores its outcome", async () => {
  const loss = new AbortController();
  const { locks, events } = scripted(loss.signal);
  const end = Promise.withResolvers<void>();
  const request = locks.request("a", async () => {
    await end.promise;
    events.push("ends");
    throw new Error("too late");
  });
  await Promise.resolve();
  loss.abort(new LockLostError({ name: "a", token: 1 }, "expired"));
  await rejects(request, { name: "AbortError" });
  deepEqual(events, []);
  end.resolve();
  for (let microtasks = 0; microtasks < 10; microtasks++) await Promise.resolve();
  equal(events.join(), "ends,released");
});

for (const unanswered of ["acquire", "who", "break"]) {
  Deno.test(`[I-17] A steal times out on an unanswered ${unanswered} and breaks nothing afterwards`, async () => {
    const { client, server, clock } = await openClient();
    const stealing = new WebLocks(client, { stealTimeout: 1_000 }).request("a", { steal: true }, () => {});
    const outcome = rejects(stealing, { name: "ConnectionError" });
    const held = [7, 8].map((
      token,
    ) => ({ session: "s2", request: token, mode: "PR", since: 1, token } as const));
    let respond = () => server.grant(server.take("acquire"));
    if (unanswered !== "acquire") {
      respond();
      await settle();
      server.take("convert");
      const report = { name: "a", held, waiting: [], heldCount: 2, waitingCount: 0, external: null };
      respond = () => server.deliver({ id: server.take("who").id, ok: true, ...report });
    }
    if (unanswered === "break") {
      respond();
      await settle();
      respond = () => server.refuse(server.take("break").id, "STALE_TOKEN");
    }
    await clock.advance(3_000);
    equal(await stateOf(stealing), "rejected");
    await outcome;
    respond();
    await settle();
    const sent = server.received.map(({ op }) => op);
    deepEqual(sent, unanswered === "acquire" ? ["cancel"] : ["cancel", "release"]);
  });
}

Deno.test("[P-86] Requests deferred by a steal are sent afterwards, unless aborted or expired", async () => {
  const { client, server, clock } = await openClient();
  const locks = new WebLocks(client, { stealTimeout: 0 });
  const steal = () => rejects(locks.request("a", { steal: true }, () => {}), { code: "UNREACHABLE" });
  const steals = [steal(), steal()];
  const controller = new AbortController();
  const aborted = locks.request("a", { signal: controller.signal }, () => {});
  const last = rejects(locks.request("a", { mode: "shared" }, () => {}), { code: "DENIED" });
  server.take("acquire");
  deepEqual(server.received, []);
  controller.abort("enough");
  await rejects(aborted, (reason) => reason === "enough");
  await clock.advance(2_000);
  server.take("cancel");
  const { id, mode } = server.take("acquire");
  deepEqual([mode, server.received], ["PR", []]);
  server.refuse(id, "DENIED");
  await Promise.all([...steals, last]);
});
