/**
 * Test cases for unreachable servers, dropped connections and failover. They do not apply to embedded
 * clients.
 *
 * @module
 */
import { type Client, connect, ConnectionError, LockLostError, type StatusEvent } from "@distrilock/client";
import { aborted, equal, eventually, failure, ok, rejection, within } from "./check.ts";
import type { Cases, ConnectionFixture } from "./fixture.ts";

/** A grace period that outlasts any test case, in milliseconds. */
const GRACE_MS = 30_000;

/** Connection cases. */
export const CONNECTION_CASES: Cases<ConnectionFixture> = {
  "connect rejects with a ConnectionError if the port is closed": async (fixture) => {
    const relay = await fixture.start("relays");
    await fixture.stop("relays", relay);
    const options = { webSocket: fixture.setting.webSocket, connectTimeout: 300 };
    equal((await failure(connect(relay.url, options), ConnectionError)).code, "UNREACHABLE");
  },

  "connect times out if the server does not respond": async ({ setting: { muteUrl, webSocket } }) => {
    const error = await failure(connect(muteUrl, { webSocket, connectTimeout: 50 }), ConnectionError);
    ok(error.message.includes("no response within 50 ms"), error.message);
  },

  "connect is rejected with the reason of its signal": async ({ setting: { muteUrl, webSocket } }) => {
    const controller = new AbortController();
    const reason = new Error("never mind");
    const connecting = connect(muteUrl, { webSocket, signal: controller.signal });
    setTimeout(() => controller.abort(reason), 20);
    ok(await rejection(connecting) === reason, "the call rejects with the signal's reason");
  },

  "without reconnection, a disconnect closes the client with its locks, waits and watches": async (
    fixture,
  ) => {
    const relay = await fixture.start("relays");
    const client = await fixture.openAt([relay.url], { reconnect: false });
    const lock = await client.acquire(fixture.name());
    const watch = client.watch(fixture.prefix);
    await watch.ready;
    const watching = (async () => {
      for await (const event of watch) ok(event.event === "waiting", "the watch reports only the wait");
    })();
    const ends = [client.acquire(fixture.name()), watching].map((end) => failure(end, ConnectionError));
    await fixture.waiters(client, fixture.name(), 1);
    await fixture.disconnect(relay);
    const reason = await aborted(lock.signal);
    ok(reason instanceof LockLostError && reason.reason === "session", "the lock is lost with its session");
    ok(
      await within("the client closes", client.closed) instanceof ConnectionError,
      "closed resolves to a ConnectionError",
    );
    await Promise.all(ends);
    ok(!lock.held, "the lock is no longer held");
    await failure(lock.release(), LockLostError);
    const other = await fixture.open();
    await (await other.acquire(fixture.name(), { wait: 5_000 })).release();
  },

  "a disconnected client reconnects in a new session, without its locks": async (fixture) => {
    const relay = await fixture.start("relays");
    const client = await fixture.openAt([relay.url]);
    const events = recordStatus(client);
    const lock = await client.acquire(fixture.name());
    const { session } = client;
    await fixture.disconnect(relay);
    const reason = await aborted(lock.signal);
    ok(reason instanceof LockLostError && reason.reason === "session", "the lock is lost with its session");
    const again = await within("the new session gets the lock", client.acquire(fixture.name()));
    ok(client.session !== session, "the client has a new session");
    ok(again.token > lock.token, "the new lock has a greater token");
    ok(!lock.held, "the old lock stays lost");
    await eventually(
      "the client reports the reconnect",
      () => events.some(({ type }) => type === "connected"),
    );
    const [first, last] = [events[0], events.at(-1)];
    ok(first?.type === "disconnected" && first.resumable === false, "the session was not resumable");
    ok(last?.type === "connected" && last.resumed === false, "the client did not resume its session");
  },

  "a session with a grace period resumes with its locks and queue position": async (fixture) => {
    const relay = await fixture.start("relays");
    const client = await fixture.openAt([relay.url], { grace: GRACE_MS });
    const events = recordStatus(client);
    const other = await fixture.open();
    const [mine, theirs] = [await client.acquire(fixture.name("a")), await other.acquire(fixture.name("b"))];
    const waiting = client.acquire(fixture.name("b"));
    await fixture.waiters(other, fixture.name("b"), 1);
    const { session } = client;
    await fixture.disconnect(relay);
    await eventually(
      "the session resumes",
      () => events.some((event) => event.type === "connected" && event.resumed),
    );
    ok(events[0]?.type === "disconnected" && events[0].resumable, "the session was resumable");
    equal([client.session, mine.held, mine.signal.aborted], [session, true, false]);
    ok(await mine.verify(), "the server confirms the lock's state");
    equal(await other.tryAcquire(fixture.name("a")), null);
    await theirs.release();
    const granted = await within("the queued request is granted", waiting);
    ok(granted.token > theirs.token, "the waiter has a greater token");
    await mine.release();
    ok(await other.tryAcquire(fixture.name("a")), "a release after the resume frees the lock");
  },

  "a lock broken during a disconnect is reported after the resume": async (fixture) => {
    const relay = await fixture.start("relays");
    const client = await fixture.openAt([relay.url], { grace: GRACE_MS });
    const admin = await fixture.open();
    const lock = await client.acquire(fixture.name());
    await Promise.all([
      fixture.disconnect(relay),
      admin.break(fixture.name(), { token: lock.token, reason: "it hangs" }),
    ]);
    const reason = await aborted(lock.signal);
    ok(reason instanceof LockLostError && reason.reason === "broken", `${reason}`);
  },

  "a client fails over when the first server does not respond": async (fixture) => {
    const { muteUrl, url } = fixture.setting;
    const client = await within(
      "the client connects to the second server",
      fixture.openAt([muteUrl, url], { connectTimeout: 8_000 }),
    );
    ok(await client.tryAcquire(fixture.name()), "the second server grants locks");
  },
};

/** Collects the client's future status events. */
function recordStatus(client: Client): readonly StatusEvent[] {
  const events: StatusEvent[] = [];
  const status = client.status();
  void (async () => {
    for await (const event of status) events.push(event);
  })();
  return events;
}

/** Cases that need two servers on one store. */
export const TWO_SERVER_CASES: typeof CONNECTION_CASES = {
  "a client fails over when the first server exits": async (fixture) => {
    const first = await fixture.start("daemons");
    const client = await fixture.openAt([first.url, fixture.setting.url]);
    const lock = await client.acquire(fixture.name());
    await fixture.stop("daemons", first);
    await aborted(lock.signal);
    const again = await within("the second server grants the lock", client.acquire(fixture.name()));
    ok(again.token > lock.token, "tokens grow across servers");
    await again.release();
  },

  "a draining server keeps existing locks, and the next server grants new ones": async (
    fixture,
  ) => {
    const first = await fixture.start("daemons");
    const client = await fixture.openAt([first.url, fixture.setting.url]);
    const events = recordStatus(client);
    const admin = await fixture.openAt([first.url]);
    const lock = await client.acquire(fixture.name("a"));
    await admin.administrator.drain();
    await eventually("the client reports the drain", () => events.some(({ type }) => type === "draining"));
    const next = await within("the second server grants a lock", client.acquire(fixture.name("b")));
    ok(lock.held && !lock.signal.aborted, "the first lock is still held");
    const observer = await fixture.open();
    equal(await observer.tryAcquire(fixture.name("a")), null);
    equal((await observer.who(fixture.name("b"))).heldCount, 1);
    await lock.release();
    await (await observer.acquire(fixture.name("a"), { wait: 5_000 })).release();
    await next.release();
  },
};
