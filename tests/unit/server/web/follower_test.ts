import { deepEqual, equal, ok } from "node:assert/strict";
import type { NameState, Party } from "../../../../client/protocol/messages.ts";
import {
  endText,
  eventText,
  HEARTBEAT_TEXT,
  openingText,
  type StreamEvent,
} from "../../../../server/api/rest/events.ts";
import { Api, ApiError, ServerClock } from "../../../../server/web/api.js";
import { Board } from "../../../../server/web/board.js";
import { Follower, SseParser } from "../../../../server/web/follower.js";
import { eventually } from "../../../support/eventually.ts";
import fc from "fast-check";

interface Page {
  readonly names: readonly NameState[];
  readonly next: string | null;
}

/** A fake API whose responses the test controls. */
class ScriptedApi extends Api {
  /** Pending list requests. */
  readonly lists: PromiseWithResolvers<Page>[] = [];
  readonly lastIds: (string | undefined)[] = [];
  refusal: ApiError | undefined;
  #stream: ReadableStreamDefaultController<string> | undefined;
  #seq = 0;

  override names(): Promise<Page> {
    const list = Promise.withResolvers<Page>();
    this.lists.push(list);
    return list.promise;
  }

  override async events(
    { lastId, signal }: { readonly lastId: string | undefined; readonly signal: AbortSignal },
  ): Promise<ReadableStream<string>> {
    this.lastIds.push(lastId);
    await Promise.resolve();
    if (this.refusal) throw this.refusal;
    return new ReadableStream({
      start: (controller) => {
        this.#stream = controller;
        controller.enqueue(openingText({ streamId: "w", seq: 0 }));
        signal.addEventListener("abort", () => controller.error(signal.reason));
      },
    });
  }

  emit(
    message: Omit<Extract<StreamEvent, { type: "event" }>, "seq" | "type"> | { readonly type: "resync" },
  ): void {
    const seq = ++this.#seq;
    this.#stream?.enqueue(
      eventText("w", "type" in message ? { type: "resync", seq } : { type: "event", ...message, seq }),
    );
  }
}

const EMPTY_PAGE: Page = { names: [], next: null };

function party(request: number): Party {
  return { session: "s", request, mode: "EX", since: 0 };
}

function held(name: string, request: number): NameState {
  return { name, held: [party(request)], waiting: [], heldCount: 1, waitingCount: 0 };
}

function follow(): { api: ScriptedApi; board: Board; follower: Follower; received: string[] } & Disposable {
  const api = new ScriptedApi("http://localhost/");
  const board = new Board();
  const received: string[] = [];
  const follower = new Follower({
    api,
    board,
    onChange: () => {},
    onEvent: ({ event, name }) => received.push(`${event} ${name}`),
  });
  follower.start();
  return { api, board, follower, received, [Symbol.dispose]: () => follower.stop() };
}

async function nextList(api: ScriptedApi): Promise<PromiseWithResolvers<Page>> {
  return await eventually("the follower requests a list", () => api.lists.shift());
}

Deno.test("Follower: an older list response does not undo an event", async () => {
  using fixture = follow();
  const { api, board, follower, received } = fixture;
  const list = await nextList(api);
  api.emit({ event: { what: "released", name: "a", party: party(1) } });
  api.emit({ event: { what: "granted", name: "b", party: party(2) } });
  await eventually("the follower receives both events", () => received.length === 2);
  // The list was generated before both events.
  list.resolve({ names: [held("a", 1), held("c", 3)], next: null });
  await eventually("the follower is live", () => follower.phase === "live");
  deepEqual(board.names, ["b", "c"]);
});

Deno.test("Follower: loads every page, and drops missing names after a resync", async () => {
  using fixture = follow();
  const { api, board, follower } = fixture;
  (await nextList(api)).resolve({ names: [held("a", 1), held("b", 2)], next: "b" });
  (await nextList(api)).resolve({ names: [held("c", 3)], next: null });
  await eventually("the follower is live", () => follower.phase === "live");
  deepEqual(board.names, ["a", "b", "c"]);
  api.emit({ type: "resync" });
  (await nextList(api)).resolve({ names: [held("c", 3), held("d", 4)], next: null });
  await eventually("the board is reloaded", () => board.size === 2);
  deepEqual(board.names, ["c", "d"]);
});

Deno.test("Follower: reloads the list after a clock step", async () => {
  using fixture = follow();
  const { api, follower } = fixture;
  api.clock.record({ dateMs: 0, sentMs: 0, receivedMs: 1 });
  (await nextList(api)).resolve(EMPTY_PAGE);
  await eventually("the follower is live", () => follower.phase === "live");
  // The server's clock is unchanged during the first poll, and jumps two hours during the second.
  for (const [dateMs, expectedReloads] of [[0, 0], [7_200_000, 1]] as const) {
    const polling = follower.poll();
    api.clock.record({ dateMs, sentMs: 2, receivedMs: 3 });
    (await nextList(api)).resolve(EMPTY_PAGE);
    await polling;
    equal(api.lists.length, expectedReloads);
  }
});

Deno.test("Follower: sends no requests after a denial until it is restarted", async () => {
  const api = new ScriptedApi("http://localhost/");
  api.refusal = new ApiError("Authentication required: provide an access key.", {
    status: 401,
    code: "UNAUTHENTICATED",
  });
  const options = { api, board: new Board(), onChange: () => {}, onEvent: () => {} };
  const follower = new Follower(options);
  follower.start();
  await eventually("the follower is refused", () => follower.phase === "refused");
  equal(follower.why, "Authentication required: provide an access key.");
  await follower.poll();
  deepEqual([api.lastIds, api.lists], [[undefined], []]);
  api.refusal = undefined;
  follower.restart();
  (await nextList(api)).resolve(EMPTY_PAGE);
  await eventually("the follower is live", () => follower.phase === "live");
  follower.stop();
  equal(follower.phase, "paused");
});

Deno.test("Follower: keeps its data when stopped and resumes from the last event", async () => {
  using fixture = follow();
  const { api, board, follower } = fixture;
  (await nextList(api)).resolve({ names: [held("a", 1)], next: null });
  await eventually("the follower is live", () => follower.phase === "live");
  api.emit({ event: { what: "granted", name: "b", party: party(2) } });
  await eventually("the board shows the new lock", () => board.size === 2);
  follower.stop();
  follower.start();
  await eventually("the follower is live again", () => follower.phase === "live");
  deepEqual(api.lastIds, [undefined, "w.1"]);
  deepEqual(board.names, ["a", "b"]);
  deepEqual(api.lists, []);
});

const PARTY = { session: "s", request: 1, mode: "EX", since: 1 } as const;
const STREAM = openingText({ streamId: "w", seq: 0 }) + HEARTBEAT_TEXT +
  eventText("w", { type: "event", seq: 1, event: { what: "granted", name: "a", party: PARTY } }) +
  eventText("w", { type: "resync", seq: 2 }) + endText(undefined);

Deno.test("SseParser: parses the daemon's output in any chunking", () => {
  const whole = new SseParser().read(STREAM);
  deepEqual(whole.map(({ type }) => type), ["granted", "resync", "draining"]);
  deepEqual(JSON.parse(whole[0]!.data), { event: "granted", name: "a", party: PARTY });
  for (let cut = 0; cut <= STREAM.length; cut++) {
    const parser = new SseParser();
    deepEqual(
      [...parser.read(STREAM.slice(0, cut)), ...parser.read(STREAM.slice(cut))],
      whole,
      `cut at ${cut}`,
    );
    equal(parser.lastId, "w.2");
  }
});

Deno.test("SseParser: handles comments, CRLF, empty fields and multi-line data", () => {
  const parser = new SseParser();
  deepEqual(parser.read(":x\r\ndata: a\r\ndata:b\r\n\r\ndata\n\nevent: e\n\n"), [{
    type: "message",
    data: "a\nb",
  }]);
  equal(parser.lastId, undefined);
});

/** The timing of a response, given the daemon's clock offset and the latency in each direction. */
function responseTiming(aheadMs: number, sentMs: number, [requestMs, responseMs]: readonly [number, number]) {
  const dateMs = Math.floor((sentMs + requestMs + aheadMs) / 1_000) * 1_000;
  return { dateMs, sentMs, receivedMs: sentMs + requestMs + responseMs };
}

Deno.test("ServerClock: converges on the true offset with any latency", () => {
  fc.assert(fc.property(
    fc.integer({ min: -1e9, max: 1e9 }),
    fc.array(fc.tuple(fc.nat(5_000), fc.nat(40), fc.nat(40)), { minLength: 1, maxLength: 60 }),
    (aheadMs, steps) => {
      const clock = new ServerClock();
      let now = 1_700_000_000_000;
      for (const [passedMs, requestMs, responseMs] of steps) {
        now += passedMs;
        clock.record(responseTiming(aheadMs, now, [requestMs, responseMs]));
        // One sample is uncertain by the Date header's 1 s resolution plus up to 80 ms of latency.
        ok(Math.abs(clock.aheadMs - aheadMs) <= 1_080 / 2 + 1, `${clock.aheadMs} for ${aheadMs}`);
        now += requestMs + responseMs;
      }
    },
  ));
  // Samples at different points within the second narrow the estimate.
  const clock = new ServerClock();
  for (let step = 0; step < 50; step++) {
    clock.record(responseTiming(123_456, 1_700_000_000_000 + step * 2_017, [5, 5]));
  }
  ok(Math.abs(clock.aheadMs - 123_456) < 50, `${clock.aheadMs}`);
});

Deno.test("ServerClock: follows a clock step immediately", () => {
  const clock = new ServerClock();
  clock.record(responseTiming(0, 1_700_000_000_000, [5, 5]));
  clock.record(responseTiming(90_000, 1_700_000_002_000, [5, 5]));
  ok(Math.abs(clock.aheadMs - 90_000) < 600);
});

Deno.test("ServerClock: assumes no offset without a Date header", () => {
  const clock = new ServerClock();
  clock.record({ dateMs: NaN, sentMs: 1, receivedMs: 2 });
  equal(clock.at(42), 42);
});
