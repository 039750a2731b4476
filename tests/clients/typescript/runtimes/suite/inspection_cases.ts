/**
 * Test cases for who, list, explain, watch, sessions and status.
 *
 * @module
 */
import type { WatchedEvent } from "@distrilock/client";
import { equal, ok, within } from "./check.ts";
import type { Cases } from "./fixture.ts";

/** Inspection cases. */
export const INSPECTION_CASES: Cases = {
  "who lists holders and waiters": async (fixture) => {
    const [one, other] = [await fixture.open("holder"), await fixture.open("waiter")];
    const lock = await one.acquire(fixture.name(), { reason: "backup" });
    const waiting = other.acquire(fixture.name(), { mode: "PR" });
    await fixture.waiters(one, fixture.name(), 1);
    const { held, waiting: queue } = await other.who(fixture.name());
    equal(held.map(({ client, reason, mode }) => [client?.name, reason, mode]), [["holder", "backup", "EX"]]);
    equal(queue.map(({ client, mode }) => [client?.name, mode]), [["waiter", "PR"]]);
    // A page has no process.
    const { process } = globalThis as { process?: { pid?: number } };
    equal(held[0]?.client?.pid, process?.pid);
    await lock.release();
    await (await waiting).release();
  },

  "list iterates over names": async (fixture) => {
    const client = await fixture.open();
    for (const part of ["b", "a", "c"]) await client.acquire(fixture.name(part));
    const names: string[] = [];
    for await (const { name } of client.list({ prefix: fixture.prefix })) names.push(name);
    equal(names, ["a", "b", "c"].map((part) => fixture.name(part)));
  },

  "explain reports who waits for whom": async (fixture) => {
    const [one, other] = [await fixture.open(), await fixture.open()];
    const [a, b] = [fixture.name("a"), fixture.name("b")];
    const first = await one.acquire(a);
    const second = await other.owner("job").acquire(b);
    const waiting = other.owner("job").acquire(a);
    await fixture.waiters(one, a, 1);
    const [explained] = await one.explain(a);
    equal([explained?.name, explained?.held.length, explained?.waiting.length], [a, 1, 1]);
    equal(explained?.waiting[0]?.blockedBy[0]?.session, one.session);
    await first.release();
    await (await waiting).release();
    await second.release();
  },

  "watch delivers events in order": async (fixture) => {
    const [client, actor] = [await fixture.open(), await fixture.open()];
    const events: string[] = [];
    const watch = client.watch(fixture.prefix);
    await watch.ready;
    const lock = await actor.acquire(fixture.name());
    await lock.convert("PR");
    await lock.release();
    for await (const event of watch) {
      events.push(event.event);
      if (event.event === "released") break;
    }
    equal(events, ["granted", "converted", "released"]);
  },

  "a watch stops when its signal aborts": async (fixture) => {
    const client = await fixture.open();
    const controller = new AbortController();
    const received: WatchedEvent[] = [];
    const watch = client.watch(fixture.prefix, { signal: controller.signal });
    await watch.ready;
    const watching = (async () => {
      for await (const event of watch) received.push(event);
    })();
    controller.abort();
    await within("the watch stops", watching);
    equal(received.length, 0);
  },

  "the administrator sees sessions and the state of the daemon": async (fixture) => {
    const client = await fixture.open("seen");
    const received: (string | undefined)[] = [];
    for await (const { session, client: profile } of client.administrator.sessions()) {
      if (session === client.session) received.push(profile?.name);
    }
    equal(received, ["seen"]);
    const status = await client.administrator.status();
    ok(status.counts.sessions >= 1, "the status counts this session");
  },
};
