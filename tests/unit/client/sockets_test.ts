/**
 * Tests how the TCP transport batches its writes.
 *
 * @module
 */
import { deepEqual } from "node:assert/strict";
import { Duplex } from "node:stream";
import { TcpTransport } from "../../../client/typescript/transport/sockets.ts";
import { settle } from "./scripted_server.ts";

Deno.test("the TCP transport writes the frames of one tick together, and flushes when it closes", async () => {
  const writes: string[] = [];
  const socket = new Duplex({
    read() {},
    write(chunk, _encoding, done) {
      writes.push(String(chunk));
      done();
    },
  });
  const closed = Promise.withResolvers();
  const transport = new TcpTransport(socket, { onMessage() {}, onClose: closed.resolve });
  for (const frame of "abc") await Promise.resolve(transport.send(frame));
  await settle();
  transport.send("d");
  transport.close();
  socket.destroy();
  await closed.promise;
  deepEqual(writes, ["a\nb\nc\n", "d\n"]);
});
