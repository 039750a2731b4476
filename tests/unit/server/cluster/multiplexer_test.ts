// The streams of a standby's proxies share one socket, and end independently.
import { deepEqual } from "node:assert/strict";
import type { TransportEvents } from "../../../../client/typescript/transport/transport.ts";
import { Multiplexer } from "../../../../server/cluster/multiplexer.ts";
import { writeAll } from "../../../../server/runtime/write_all.ts";
import { eventually } from "../../../support/eventually.ts";

Deno.test("[L-17] [I-19] a stream that either side closes ends at the other, and the rest stay open", async () => {
  using listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const events: string[] = [];
  const served = new Map<string, TransportEvents>();
  const active = new Multiplexer({
    socket: listener.accept(),
    write: writeAll,
    accept(peer, toStandby) {
      served.set(peer, toStandby);
      return { send: toStandby.onMessage, close: () => void events.push(`active: ${peer} closed`) };
    },
  });
  const standby = new Multiplexer({ socket: Deno.connect({ port: listener.addr.port }), write: writeAll });
  await using _ = {
    async [Symbol.asyncDispose]() {
      standby.close();
      await Promise.allSettled([standby.ended, active.ended]);
    },
  };
  const [first, , third] = ["first", "second", "third"].map((peer) =>
    standby.open(peer, {
      onMessage: (text) => void events.push(`standby: ${peer} got ${text}`),
      onClose: () => void events.push(`standby: ${peer} closed`),
    })
  );
  await eventually("all streams are accepted", () => served.size === 3);

  served.get("second")!.onClose(undefined);
  first!.close();
  third!.send("its echo");

  await eventually("the echo arrives", () => events.includes("standby: third got its echo"));
  deepEqual(events.toSorted(), [
    "active: first closed",
    "standby: second closed",
    "standby: third got its echo",
  ]);
  deepEqual([active.size, standby.size], [1, 1]);
});

Deno.test("[L-17] a socket that stays silent while its peer is heard elsewhere is closed with its streams", async () => {
  using listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const standby = new Multiplexer({ socket: Deno.connect({ port: listener.addr.port }), write: writeAll });
  using silent = await listener.accept();
  let closes = 0;
  standby.open("client", { onMessage() {}, onClose: () => closes++ });
  await silent.read(new Uint8Array(100));
  for (let tick = 0; tick < 100; tick++) standby.tick({ isPeerHeard: false });
  for (let tick = 0; tick < 7; tick++) standby.tick({ isPeerHeard: true });
  deepEqual(standby.isClosed, false);
  standby.tick({ isPeerHeard: true });
  await standby.ended.catch(() => {});
  deepEqual(closes, 1);
});
