/**
 * Test cases for acquiring, waiting, converting and releasing.
 *
 * @module
 */
import { LockBusyError, LockError, LockLostError } from "@distrilock/client";
import { aborted, equal, failure, ok, rejection, within } from "./check.ts";
import type { Cases } from "./fixture.ts";

/** Repetitions of the abort/grant race, enough for each side to win sometimes. */
const RACES = 12;

/** Locks and waits. */
export const LOCK_CASES: Cases = {
  "a refusal includes the caller's stack and points out a client waiting for itself": async (stage) => {
    const client = await stage.open();
    const lock = await client.acquire(stage.name());
    async function nestedRequest(): Promise<void> {
      await client.request(stage.name(), { wait: 0 }, () => {});
    }
    const error = await failure(nestedRequest(), LockError);
    ok(error.stack?.startsWith(`LockBusyError: ${error.message}\n`), `${error.stack}`);
    ok(error.stack?.includes("nestedRequest"), `${error.stack}`);
    ok(error.message.endsWith("held in EX by this client itself."), error.message);
    await lock.release();
  },

  "an unknown option is rejected": async (stage) => {
    const client = await stage.open();
    const error = await failure(client.acquire(stage.name(), { timeout: 300 } as object), LockError);
    equal([error.code, error.message], ["BAD_REQUEST", 'Invalid field "timeout": no such field.']);
  },

  "many waits sharing a signal cause no listener leak warning": async (stage) => {
    const [holder, client] = [await stage.open(), await stage.open()];
    const lock = await holder.acquire(stage.name());
    const warnings: string[] = [];
    const onWarning = ({ name }: Error) => warnings.push(name);
    // Browsers have no `process`.
    const { process } = globalThis as {
      process?: { on?(event: "warning", listener: typeof onWarning): void };
    };
    process?.on?.("warning", onWarning);
    const controller = new AbortController();
    const { signal } = controller;
    const waits = Array.from({ length: 20 }, () => rejection(client.acquire(stage.name(), { signal })));
    await stage.waiters(holder, stage.name(), waits.length);
    controller.abort(new Error("enough"));
    for (const error of await Promise.all(waits)) ok(error === signal.reason, `${error}`);
    equal(warnings, []);
    await lock.release();
  },

  "request includes the callback's result in the error if the lock is lost at the end": async (stage) => {
    const [client, admin] = [await stage.open(), await stage.open()];
    const running = client.request(stage.name(), async (lock) => {
      await admin.break(stage.name(), { token: lock.token, reason: "test" });
      await aborted(lock.signal);
      return 42;
    });
    const error = await failure(running, LockError);
    ok(error instanceof LockLostError, `${error}`);
    equal(error.result, 42);
  },

  "acquire waits until the lock is released": async (stage) => {
    const [one, other] = [await stage.open(), await stage.open()];
    const first = await one.acquire(stage.name());
    const waiting = other.acquire(stage.name());
    await stage.waiters(one, stage.name(), 1);
    await first.release();
    const second = await within("the grant", waiting);
    ok(second.token > first.token, "tokens grow");
    equal([first.held, second.held, second.name, second.mode], [false, true, stage.name(), "EX"]);
    await second.release();
    await second.release();
  },

  "tryAcquire returns null while another client holds the lock": async (stage) => {
    const [one, other] = [await stage.open(), await stage.open()];
    const lock = await one.acquire(stage.name());
    equal(await other.tryAcquire(stage.name()), null);
    await lock.release();
    const free = await other.tryAcquire(stage.name());
    ok(free, "it is free");
    await free.release();
  },

  "request holds the lock while its body runs": async (stage) => {
    const [one, other] = [await stage.open(), await stage.open()];
    const result = await one.request(stage.name(), { reason: "work" }, async (lock) => {
      equal(await other.tryAcquire(stage.name()), null);
      return lock.token;
    });
    ok(result > 0, "it gives the result of the body");
    const thrown = new Error("body");
    const failing = one.request(stage.name(), () => Promise.reject(thrown));
    ok(await rejection(failing) === thrown, "an error of the body is not hidden");
    ok(await other.tryAcquire(stage.name()), "it is free after both");
  },

  "await using releases a lock": async (stage) => {
    const client = await stage.open();
    {
      await using lock = await client.acquire(stage.name());
      ok(lock.held, "it is held");
      equal(await client.tryAcquire(stage.name()), null);
    }
    ok(await client.tryAcquire(stage.name()), "it is free");
  },

  "modes: readers share, a writer does not": async (stage) => {
    const [one, other] = [await stage.open(), await stage.open()];
    const reader = await one.acquire(stage.name(), { mode: "shared" });
    equal(reader.mode, "PR");
    const second = await other.tryAcquire(stage.name(), { mode: "PR" });
    ok(second, "readers share");
    for (const mode of ["PW", "CW"] as const) equal(await other.tryAcquire(stage.name(), { mode }), null);
    equal(await one.tryAcquire(stage.name()), null);
    ok(await one.tryAcquire(stage.name(), { mode: "CR" }), "CR goes with readers");
  },

  "several names are acquired atomically as one lock": async (stage) => {
    const [one, other] = [await stage.open(), await stage.open()];
    const [a, b] = [stage.name("a"), stage.name("b")];
    const held = await one.acquire(b);
    equal(await other.tryAcquire([a, b]), null);
    ok(await one.tryAcquire(a).then((lock) => lock?.release().then(() => true)), "nothing is left of it");
    await held.release();
    const both = await other.acquire([b, a]);
    equal(both.names, [a, b]);
    equal([...both.tokens.keys()], [a, b]);
    equal([await one.tryAcquire(a), await one.tryAcquire(b)], [null, null]);
    await both.release();
  },

  "a timed-out wait throws a LockBusyError that names the blocker": async (stage) => {
    const [one, other] = [await stage.open("in the way"), await stage.open()];
    const held = await one.acquire(stage.name(), { reason: "inventory", labels: { job: "7" } });
    const error = await failure(other.acquire(stage.name(), { wait: 30 }), LockBusyError);
    equal(error.code, "TIMEOUT");
    const [by] = error.blockedBy;
    equal([by?.client?.name, by?.reason, by?.mode, by?.labels], ["in the way", "inventory", "EX", {
      job: "7",
    }]);
    const busy = await failure(other.acquire(stage.name(), { wait: 0 }), LockError);
    equal([busy.code, busy.blockedBy.length], ["BUSY", 1]);
    await held.release();
  },

  "an abort cancels a wait and leaves no waiter": async (stage) => {
    const [one, other] = [await stage.open(), await stage.open()];
    const held = await one.acquire(stage.name());
    const controller = new AbortController();
    const reason = new Error("enough");
    const waiting = rejection(other.acquire(stage.name(), { signal: controller.signal }));
    await stage.waiters(one, stage.name(), 1);
    controller.abort(reason);
    ok(await waiting === reason, "it is the reason itself");
    equal((await one.who(stage.name())).waitingCount, 0);
    await held.release();
    ok(await one.tryAcquire(stage.name()), "nobody else has it");
  },

  "an abort that races a grant leaves a lock or nothing": async (stage) => {
    const [one, other] = [await stage.open(), await stage.open()];
    const reason = new Error("enough");
    for (let race = 0; race < RACES; race++) {
      const held = await one.acquire(stage.name(), { wait: 5_000 });
      const controller = new AbortController();
      const waiting = other.acquire(stage.name(), { signal: controller.signal });
      const outcome = waiting.then((lock) => lock.release(), (error) => ok(error === reason, `${error}`));
      await stage.waiters(one, stage.name(), 1);
      const releasing = held.release();
      if (race % 2 === 0) await new Promise((resolve) => setTimeout(resolve, 0));
      controller.abort(reason);
      await Promise.all([releasing, within("the end of the wait", outcome)]);
      const { heldCount, waitingCount } = await one.who(stage.name());
      equal([heldCount, waitingCount], [0, 0]);
    }
  },

  "convert changes the mode in place": async (stage) => {
    const [one, other] = [await stage.open(), await stage.open()];
    const lock = await one.acquire(stage.name(), { mode: "PR" });
    const { token } = lock;
    const reader = await other.acquire(stage.name(), { mode: "PR" });
    equal((await failure(lock.convert("EX", { wait: 0 }), LockError)).code, "BUSY");
    equal([lock.mode, lock.held], ["PR", true]);
    const converting = lock.convert("EX");
    await reader.release();
    await within("the conversion", converting);
    equal(lock.mode, "EX");
    ok(lock.token > token, "a conversion upward has a new token");
    await lock.convert("CR");
    ok(await other.tryAcquire(stage.name(), { mode: "PR" }), "it lets others in");
  },

  "a deadlock between owners is refused with the cycle": async (stage) => {
    const client = await stage.open();
    const [one, other] = [client.owner("one"), client.owner("other")];
    const [a, b] = [stage.name("a"), stage.name("b")];
    await one.acquire(a);
    const second = await other.acquire(b);
    const waiting = one.acquire(b);
    await stage.waiters(client, b, 1);
    const error = await failure(other.acquire(a), LockError);
    equal(error.code, "DEADLOCK");
    equal(error.cycle.length, 2);
    await second.release();
    await within("the other owner's lock", waiting);
  },
};
