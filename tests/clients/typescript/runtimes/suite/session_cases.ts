/**
 * Test cases for opening and closing sessions.
 *
 * @module
 */
import { ConnectionError, LockError, LockLostError } from "@distrilock/client";
import { aborted, equal, failure, ok, within } from "./check.ts";
import type { Cases } from "./fixture.ts";

/** Sessions. */
export const SESSION_CASES: Cases = {
  "connect completes the handshake and identifies the server": async (fixture) => {
    const client = await fixture.open("hello");
    ok(client.session.length > 0, "the session has an id");
    equal(client.guarantee, "local");
    ok(/^\d+\.\d+\.\d+/.test(client.server.version), "the server reports its version");
    const holder = await client.acquire(fixture.name());
    equal((await client.who(fixture.name())).held[0]?.client?.name, "hello");
    await holder.release();
  },

  "close releases the locks and reports itself as the cause": async (fixture) => {
    const client = await fixture.open();
    const lock = await client.acquire(fixture.name());
    await client.close();
    equal(await client.closed, null);
    ok(lock.signal.reason instanceof LockLostError, "the signal of the lock is aborted");
    equal(lock.signal.reason.reason, "session");
    equal((await failure(client.acquire(fixture.name()), ConnectionError)).code, "SESSION_GONE");
    const other = await fixture.open();
    ok(await other.tryAcquire(fixture.name()), "the lock is free");
  },

  "a client can be disposed of with await using": async (fixture) => {
    let closed: Promise<unknown>;
    {
      await using client = await fixture.open();
      closed = client.closed;
      await client.acquire(fixture.name());
    }
    equal(await closed, null);
    ok(await (await fixture.open()).tryAcquire(fixture.name()), "disposal releases the client's lock");
  },

  "a kicked session is notified": async (fixture) => {
    const [client, admin] = [await fixture.open("case", { reconnect: false }), await fixture.open()];
    const lock = await client.acquire(fixture.name());
    await admin.administrator.kick(client.session, "maintenance");
    await aborted(lock.signal);
    ok(
      await within("the client closes", client.closed) instanceof ConnectionError,
      "closed resolves to a ConnectionError",
    );
  },

  "errors have a code": async (fixture) => {
    const client = await fixture.open();
    equal((await failure(client.acquire("a\tb"), LockError)).code, "BAD_REQUEST");
    const never = client.break(fixture.name(), { token: 1, reason: "none" });
    equal((await failure(never, LockError)).code, "NOT_HELD");
    const nobody = client.administrator.kick("nobody", "none");
    equal((await failure(nobody, LockError)).code, "SESSION_GONE");
  },
};
