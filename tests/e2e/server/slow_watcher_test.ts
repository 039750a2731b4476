// A watcher that stops reading misses events but stays connected.
import { equal, ok } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { startDaemonProcess } from "../../support/daemon/daemon.ts";
import { within } from "../../support/eventually.ts";
import { withLimit } from "../../support/daemon/limits.ts";

/** Labels that make an event more than 1 KiB long. */
const LABELS = Object.fromEntries(
  Array.from({ length: 8 }, (_, index) => [`${index}${"l".repeat(63)}`, "v".repeat(64)]),
);
const LOCKS = 10_000;

Deno.test("[P-62] a stalled watcher stays connected and gets a resync when it reads again", async () => {
  await using daemon = await startDaemonProcess({ flags: [withLimit("outputBytesMax", 65_536)] });
  await using client = await connect(daemon.url);
  const socket = await Deno.connect({ port: daemon.tcpPort });
  using _closed = { [Symbol.dispose]: () => socket.close() };
  await socket.write(
    new TextEncoder().encode('{"id":1,"op":"hello","version":1}\n{"id":2,"op":"watch","prefix":""}\n'),
  );
  let rest = "";
  const decoder = new TextDecoder();
  const read = async () => {
    const buffer = new Uint8Array(1 << 20);
    const count = await within("more data arrives", socket.read(buffer));
    ok(count !== null, "the watcher is still connected");
    const lines = (rest + decoder.decode(buffer.subarray(0, count), { stream: true })).split("\n");
    rest = lines.pop() ?? "";
    return lines.map((line) => JSON.parse(line));
  };
  for (let responses = 0; responses < 2;) responses += (await read()).length;
  // Over 20 MB of events, which overflows the socket buffers on both sides.
  for (let done = 0; done < LOCKS; done += 100) {
    await Promise.all(Array.from({ length: 100 }, async (_, index) => {
      await (await client.acquire(`n/${index}`, { labels: LABELS })).release();
    }));
  }
  let [seq, resyncs, reads] = [0, 0, 0];
  for (let isOver = false; !isOver;) {
    // This produces an event if the watch has caught up, or else a resync. Its event marks the end of the
    // backlog.
    await client.acquire(`after/${++reads}`);
    for (const push of await read()) {
      // On a slow machine the daemon may send a ping in between.
      if (push.push === "ping") continue;
      equal(push.seq, ++seq, "sequence numbers have no gaps");
      if (push.push === "resync") resyncs++;
      else isOver = push.name.startsWith("after/");
    }
  }
  ok(resyncs > 0 && seq < 2 * LOCKS, `${seq} pushes of ${2 * LOCKS} events, with ${resyncs} resyncs`);
  ok(!daemon.log.some(({ event }) => event === "connection.dropped"));
});
