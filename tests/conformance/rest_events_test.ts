// The rules of docs/internals/http.md section 5: events, over real sockets against a real daemon.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { eventually, within } from "../support/eventually.ts";
import { readToEnd } from "../support/faults/hostile_input.ts";
import { connectRaw } from "../support/daemon/raw_peer.ts";
import { type RestOptions, RestPeer } from "../support/daemon/rest_peer.ts";
import { withLimit } from "../support/daemon/limits.ts";
import { IS_SHORT } from "../support/short_run.ts";
import { testRest } from "./rest_fixture.ts";

/** For tests that send enough events to fill the kernel's socket buffers. */
const testSlowRest: typeof testRest = IS_SHORT ? () => {} : testRest;

/** One server-sent events block: fields or a comment. */
interface Block {
  readonly id?: string;
  readonly event?: string;
  readonly retry?: string;
  readonly comment?: string;
  readonly data?: ReturnType<typeof JSON.parse>;
}

/** Labels that make an event more than 1 KiB long. */
const LABELS = Object.fromEntries(
  Array.from({ length: 8 }, (_, at) => [`${at}${"l".repeat(63)}`, "v".repeat(64)]),
);

/** Reads a stream of events block by block. */
class EventReader implements AsyncDisposable {
  readonly #reader: ReadableStreamDefaultReader<string>;
  #unread = "";
  /** The last event id received, which a browser would resume from. */
  lastId = "";

  constructor(readonly response: Response) {
    this.#reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  }

  /** The next block; undefined at the end of the stream. */
  async next(): Promise<Block | undefined> {
    while (!this.#unread.includes("\n\n")) {
      const { done, value } = await within("a block", this.#reader.read());
      if (done) return undefined;
      this.#unread += value;
    }
    const end = this.#unread.indexOf("\n\n");
    const lines = this.#unread.slice(0, end).split("\n");
    this.#unread = this.#unread.slice(end + 2);
    const block = Object.fromEntries(lines.map((line) => {
      const [, name = "", value = ""] = /^([^:]*): ?([^]*)$/.exec(line) ?? [];
      return [name === "" ? "comment" : name, name === "data" ? JSON.parse(value) : value];
    })) as Block;
    this.lastId = block.id ?? this.lastId;
    return block;
  }

  /** Returns the next lock event as `event name`. */
  async nextLockEvent(): Promise<string> {
    const { event, data } = await this.next() ?? {};
    equal(data?.event, event);
    return [event, data?.name].filter((part) => part !== undefined).join(" ");
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#reader.cancel().catch(() => {});
  }
}

/** Opens an event stream and reads its preamble. */
async function openEvents(peer: RestPeer, query = "", options: RestOptions = {}): Promise<EventReader> {
  const response = await peer.open(`GET /v1/events${query}`, options);
  equal(response.status, 200);
  const events = new EventReader(response);
  const first = await events.next();
  match(first?.id ?? "", /^[A-Za-z0-9_-]+\.\d+$/);
  equal(first?.retry, "1000");
  return events;
}

/** Returns request options that resume a stream after event `id`. */
function after(id: string): RestOptions {
  return { headers: { "last-event-id": id } };
}

testRest(
  "[P-171] a stream delivers the names that match its pattern, and resumes only with it",
  async (peer) => {
    await using events = await openEvents(peer, "?name=*/b");
    for (const name of ["a/c", "a/b"]) await peer.acquire({ name });
    equal(await events.nextLockEvent(), "granted a/b");
    await using other = await openEvents(peer, "?name=*/c", { headers: { "last-event-id": events.lastId } });
    equal(await other.nextLockEvent(), "resync");
  },
);

testRest("[H-16] a stream delivers events for its prefix, each with an id", async (peer) => {
  await using events = await openEvents(peer, "?prefix=x/");
  equal(events.response.headers.get("content-type"), "text/event-stream");
  equal(events.response.headers.get("cache-control"), "no-store");
  await peer.release(await peer.acquire({ name: "y" }));
  const grant = await peer.acquire({ name: "x/1", mode: "PR", reason: "look" });
  const { event, data, id } = await events.next() ?? {};
  deepEqual([event, data.event, data.name], ["granted", "granted", "x/1"]);
  deepEqual([data.party.session, data.party.mode, data.party.reason], [grant.session, "PR", "look"]);
  match(id ?? "", /\.1$/);
  const controller = new AbortController();
  const body = { name: "x/1", wait: 60_000 };
  const wait = peer.request("POST /v1/locks", { body, signal: controller.signal }).catch(() => undefined);
  equal(await events.nextLockEvent(), "waiting x/1");
  controller.abort();
  await wait;
  equal(await events.nextLockEvent(), "abandoned x/1");
  const { lock, key, token, version } = grant;
  await peer.request(`POST /v1/locks/${lock}/convert`, { key, body: { mode: "CR", version } });
  equal(await events.nextLockEvent(), "converted x/1");
  await peer.request("POST /v1/break", { body: { name: "x/1", token, reason: "stuck" } });
  const broken = await events.next();
  deepEqual([broken?.event, broken?.data.reason], ["broken", "stuck"]);
  await peer.acquire({ name: "x/2", ttl: "100ms" });
  equal(await events.nextLockEvent(), "granted x/2");
  const lost = await events.next();
  deepEqual([lost?.event, lost?.data.reason], ["lost", "expired"]);
  await peer.release(await peer.acquire({ name: "x/3" }));
  deepEqual([await events.nextLockEvent(), await events.nextLockEvent()], ["granted x/3", "released x/3"]);
});

testRest("[H-16] a reconnecting client resumes after its last event", async (peer) => {
  const names: string[] = [];
  let last = "";
  {
    await using events = await openEvents(peer, "?prefix=n");
    last = events.lastId;
  }
  for (let round = 0; round < 3; round++) {
    await peer.acquire({ name: `n${round}` });
    await peer.acquire({ name: "other" }).catch(() => undefined);
    await using events = await openEvents(peer, "?prefix=n", after(last));
    names.push(await events.nextLockEvent());
    last = events.lastId;
  }
  deepEqual(names, ["granted n0", "granted n1", "granted n2"]);
  await using events = await openEvents(peer, "?prefix=n", after(last.replace(/\d+$/, "1")));
  deepEqual([await events.nextLockEvent(), await events.nextLockEvent()], ["granted n1", "granted n2"]);
});

testRest(
  "[H-16] [H-17] a client disconnected before the first event receives it on reconnect",
  async (peer) => {
    const connectBriefly = async (id: string) => {
      await using events = await openEvents(peer, "?prefix=a", after(id));
      return events.lastId;
    };
    await using events = await openEvents(peer, "?prefix=a", after(await connectBriefly("x")));
    equal(await events.nextLockEvent(), "resync");
    await peer.acquire({ name: "a" });
    await using again = await openEvents(peer, "?prefix=a", after(await connectBriefly(events.lastId)));
    equal(await again.nextLockEvent(), "granted a");
  },
);

testRest("[H-16] resuming a stream takes it over from its previous reader", async (peer) => {
  await using events = await openEvents(peer);
  await using again = await openEvents(peer, "", after(events.lastId));
  equal(await events.next(), undefined);
  await peer.acquire({ name: "a" });
  equal(await again.nextLockEvent(), "granted a");
  equal((await peer.request("GET /v1/sessions")).body.sessions.length, 2);
});

testRest(
  "[H-17] an id that is expired, unknown, malformed or for another prefix gets a resync",
  async (peer) => {
    let own = "";
    {
      await using events = await openEvents(peer, "?prefix=a");
      own = events.lastId;
    }
    for (const name of ["a1", "a2", "a3"]) await peer.acquire({ name });
    const cases: readonly [query: string, id: string][] = [
      ["?prefix=a", own],
      ["?prefix=a", own.replace(/\d+$/, "99")],
      ["?prefix=b", own],
      ["?prefix=a", "nothing.1"],
      ["?prefix=a", "x"],
    ];
    for (const [query, id] of cases) {
      await using events = await openEvents(peer, query, after(id));
      equal(await events.nextLockEvent(), "resync", `${query} ${id}`);
    }
    await using events = await openEvents(peer, "?prefix=a", after(own.replace(/\d+$/, "1")));
    deepEqual([await events.nextLockEvent(), await events.nextLockEvent()], ["granted a2", "granted a3"]);
  },
  { flags: [withLimit("eventReplayMax", 2)] },
);

testRest("[H-16] events are retained no longer than eventReplayMs", async (peer) => {
  let last = "";
  {
    await using events = await openEvents(peer);
    last = events.lastId;
  }
  await eventually("the stream has ended", async () => {
    const { body } = await peer.request("GET /v1/sessions");
    return body.sessions.length === 0;
  });
  await using events = await openEvents(peer, "", after(last));
  equal(await events.nextLockEvent(), "resync");
}, { flags: [withLimit("eventReplayMs", 20)] });

testRest(
  "[H-7] [H-16] clients that disconnect right after their request leak nothing",
  async (peer, daemon) => {
    const requests = [
      "GET /v1/events HTTP/1.1\r\nhost: localhost\r\n\r\n",
      "POST /v1/locks HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n\r\n{}",
    ];
    const sockets = await Promise.all(
      Array.from({ length: 100 }, () => Deno.connect({ port: daemon.httpPort })),
    );
    await Promise.all(sockets.map(async (socket, at) => {
      await socket.write(new TextEncoder().encode(requests[at % 2]));
      socket.close();
    }));
    await eventually("the streams have ended", async () => {
      const { body } = await peer.request("GET /v1/sessions");
      return body.sessions.length === 0;
    });
  },
  { flags: [withLimit("eventReplayMs", 0)] },
);

testRest("[H-17] an idle stream sends periodic keepalive comments", async (peer) => {
  await using events = await openEvents(peer);
  for (let beat = 0; beat < 3; beat++) equal((await events.next())?.comment, "");
}, { flags: ["--heartbeat", "20ms"] });

testSlowRest("[H-17] a slow reader is notified of a gap and uses bounded memory", async (peer, daemon) => {
  const slow = await openEvents(peer, "?prefix=a");
  await using native = await connectRaw(daemon, "tcp");
  const rounds = 6_000;
  for (let id = 2; id < 2 + 2 * rounds; id += 2) {
    const acquire = { id, op: "acquire", name: "a", reason: "y".repeat(250), labels: LABELS };
    await native.request(acquire);
    await native.request({ id: id + 1, op: "release", lock: id });
  }
  let [reported, gaps] = [0, 0];
  while (gaps === 0) {
    if (await slow.nextLockEvent() === "resync") gaps++;
    else reported++;
  }
  ok(reported < 2 * rounds, `${reported} events of ${2 * rounds}`);
  for (let id = 900_000, isOver = false; !isOver; id++) {
    // This produces an event if the watch has caught up, or else a resync.
    await native.request({ id, op: "acquire", name: `a-end/${id}` });
    isOver = (await slow.nextLockEvent()).startsWith("granted a-end");
  }
  await slow[Symbol.asyncDispose]();
}, { flags: [withLimit("outputBytesMax", 65_536)] });

testSlowRest(
  "[H-17] [I-11] resuming a stream leaks nothing for a lagging reader",
  async (peer, daemon) => {
    await using events = await openEvents(peer);
    using nonReader = await Deno.connect({ port: daemon.httpPort });
    const head = `GET /v1/events HTTP/1.1\r\nhost: localhost\r\nlast-event-id: ${events.lastId}\r\n\r\n`;
    await nonReader.write(new TextEncoder().encode(head));
    equal(await events.next(), undefined);
    await using native = await connectRaw(daemon, "tcp");
    // Overflow the kernel's socket buffers.
    for (let id = 2; id < 12_000; id += 2) {
      await native.request({ id, op: "acquire", name: "a", reason: "y".repeat(250), labels: LABELS });
      await native.request({ id: id + 1, op: "release", lock: id });
    }
    await using _again = await openEvents(peer, "", after(events.lastId));
    const received = await within("the end of the connection", readToEnd(nonReader));
    ok(!received.endsWith("\r\n0\r\n\r\n"), "the old stream is closed without its final chunk");
  },
);

testRest("[H-17] a long replay is truncated with a resync", async (peer) => {
  await using events = await openEvents(peer);
  const { lastId } = events;
  for (let count = 0; count < 100; count++) {
    await peer.acquire({ name: "a", mode: "NL", labels: LABELS });
    await events.nextLockEvent();
  }
  await using again = await openEvents(peer, "", after(lastId));
  let reported = 0;
  while (await again.nextLockEvent() !== "resync") ok(++reported < 100);
}, { flags: [withLimit("outputBytesMax", 65_536)] });

testRest("[H-17] a client that never reads is disconnected", async (peer, daemon) => {
  using nonReader = await Deno.connect({ port: daemon.httpPort });
  await nonReader.write(new TextEncoder().encode("GET /v1/events HTTP/1.1\r\nhost: localhost\r\n\r\n"));
  const count = async () => (await peer.request("GET /v1/sessions")).body.sessions.length;
  await eventually("the stream is open", async () => await count() === 1);
  await using native = await connectRaw(daemon, "tcp");
  const reason = "y".repeat(250);
  let id = 2;
  await eventually("the stream has ended", async () => {
    for (let round = 0; round < 200; round++, id += 2) {
      await native.request({ id, op: "acquire", name: "a", reason, labels: LABELS });
      await native.request({ id: id + 1, op: "release", lock: id });
    }
    return await count() === 1;
  }, 30_000);
}, { flags: [withLimit("outputBytesMax", 65_536), "--heartbeat", "20ms", withLimit("eventReplayMs", 0)] });

testRest(
  "[H-18] a drain closes streams with a notice, and a kick with its reason",
  async (peer, daemon) => {
    await using kicked = await openEvents(peer);
    const { body: { sessions: [{ session }] } } = await peer.request("GET /v1/sessions");
    await peer.request("POST /v1/kick", { body: { session, reason: "too long" } });
    const closing = await kicked.next();
    deepEqual([closing?.event, closing?.data.reason], ["closing", "kicked: too long"]);
    equal(await kicked.next(), undefined);
    await using events = await openEvents(peer);
    await daemon.daemon.drain();
    equal(await events.nextLockEvent(), "draining");
    equal(await events.next(), undefined);
  },
  { requires: "one server" },
);

testRest(
  "[H-18] a closing stream delivers all its events, even a final burst",
  async (peer, daemon) => {
    await using native = await connectRaw(daemon, "tcp");
    for (let id = 2; id <= 102; id++) await native.send({ id, op: "acquire", name: "a", labels: LABELS });
    await native.request({ id: 103, op: "ping" });
    await using events = await openEvents(peer);
    const drained = daemon.daemon.drain();
    await native.request({ id: 104, op: "bye" });
    await drained;
    let count = 0;
    while (await events.nextLockEvent() !== "draining") count++;
    ok(count >= 100, `${count} events`);
  },
  { requires: "one server" },
);

testRest("[H-20] disconnected streams are evicted to make room for a new one", async (peer) => {
  let last = "";
  {
    await using left = await openEvents(peer);
    last = left.lastId;
  }
  await using one = await openEvents(peer);
  await using two = await openEvents(peer);
  const { status, body } = await peer.request("GET /v1/events");
  deepEqual([status, body.code], [429, "LIMIT"]);
  match(body.detail, /eventStreamsMax/);
  equal((await peer.request("GET /v1/events", after(last))).status, 429);
  await peer.acquire({ name: "a" });
  deepEqual([await one.nextLockEvent(), await two.nextLockEvent()], ["granted a", "granted a"]);
}, { flags: [withLimit("eventStreamsMax", 2)] });

testRest(
  "[H-20] each of many concurrent stream requests starts or is refused",
  async (_peer, daemon) => {
    using stack = new DisposableStack();
    const sockets: Deno.TcpConn[] = [];
    while (sockets.length < 100) sockets.push(stack.use(await Deno.connect({ port: daemon.httpPort })));
    const request = new TextEncoder().encode("GET /v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n");
    const ends = await Promise.all(sockets.map(async (socket) => {
      await socket.write(request);
      for (let [text, bytes] = ["", new Uint8Array(1_000)];;) {
        const count = await within("a response", socket.read(bytes));
        ok(count, text);
        text += new TextDecoder().decode(bytes.subarray(0, count));
        const end = /retry:|LIMIT|\r\n0\r\n/.exec(text);
        if (end) return end[0];
      }
    }));
    deepEqual(ends.filter((end) => end !== "LIMIT"), ["retry:", "retry:"]);
  },
  { flags: [withLimit("eventStreamsMax", 2)] },
);
