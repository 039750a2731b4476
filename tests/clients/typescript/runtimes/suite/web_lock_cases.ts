/**
 * Test cases for the Web Locks API, which must behave the same with or without a native `navigator.locks`.
 *
 * @module
 */
import { type WebLock, WebLocks } from "@distrilock/client";
import { equal, failure, ok, rejection, within } from "./check.ts";
import type { Cases } from "./fixture.ts";

/** The Web Locks API. */
export const WEB_LOCK_CASES: Cases = {
  "WebLocks holds a lock while its callback runs": async (fixture) => {
    const [one, other] = [new WebLocks(await fixture.open()), new WebLocks(await fixture.open())];
    const result = await one.request(fixture.name(), async (lock: WebLock) => {
      equal([lock.name, lock.mode], [fixture.name(), "exclusive"]);
      const ifAvailable = { ifAvailable: true };
      return await other.request(fixture.name(), ifAvailable, (second) => second === null ? "busy" : "free");
    });
    equal(result, "busy");
    await other.request(fixture.name(), { mode: "shared" }, ({ mode }) => equal(mode, "shared"));
  },

  "WebLocks reports holders and waiters, and a signal aborts a wait": async (fixture) => {
    const [one, other] = [await fixture.open(), await fixture.open()];
    const [holder, waiter] = [
      new WebLocks(one, { prefix: fixture.prefix }),
      new WebLocks(other, { prefix: fixture.prefix }),
    ];
    await holder.request("a", async () => {
      const controller = new AbortController();
      const reason = new Error("enough");
      const waiting = rejection(waiter.request("a", { signal: controller.signal }, () => {}));
      await fixture.waiters(one, fixture.name("a"), 1);
      const { held, pending } = await holder.query();
      equal([held.map(({ name }) => name), pending.map(({ name }) => name)], [["a"], ["a"]]);
      controller.abort(reason);
      ok(await waiting === reason, "the call rejects with the signal's reason");
    });
  },

  "WebLocks steals a lock and notifies its holder": async (fixture) => {
    const [one, other] = [new WebLocks(await fixture.open()), new WebLocks(await fixture.open())];
    let hold = () => {};
    let isHeld = () => {};
    const held = new Promise<void>((resolve) => isHeld = resolve);
    const losing = failure(
      one.request(fixture.name(), () => {
        isHeld();
        return new Promise<void>((resolve) => hold = resolve);
      }),
      DOMException,
    );
    await within("the first lock is granted", held);
    await within(
      "the lock is stolen",
      other.request(
        fixture.name(),
        { steal: true },
        ({ token }) => ok(token > 0, "the stolen lock has a token"),
      ),
    );
    equal((await losing).name, "AbortError");
    hold();
  },
};
