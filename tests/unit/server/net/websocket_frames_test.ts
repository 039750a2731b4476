import { deepEqual, equal, ok } from "node:assert/strict";
import { CLOSE } from "../../../../server/api/conversation.ts";
import { closeAnswer, OPCODE, textOf, WebSocketFrames } from "../../../../server/net/websocket.ts";
import { webSocketBytes } from "../../../support/raw_web_socket.ts";

const LENGTH = 60_000;
const LETTER = new TextEncoder().encode("x");

Deno.test("WebSocketFrames keeps the text of an unfinished message, however many fragments it has", () => {
  const begin = webSocketBytes({ opcode: OPCODE.text, payload: LETTER, last: false });
  const more = webSocketBytes({ opcode: OPCODE.continuation, payload: LETTER, last: false });
  const bytes = new Uint8Array(begin.length + (LENGTH - 1) * more.length);
  bytes.set(begin);
  for (let at = begin.length; at < bytes.length; at += more.length) bytes.set(more, at);
  const peers = Array.from({ length: 20 }, () => new WebSocketFrames(65_536));
  const before = Deno.memoryUsage().heapUsed;
  for (const frames of peers) deepEqual([...frames.push(bytes)], []);
  const grownBy = Deno.memoryUsage().heapUsed - before;
  // Twenty times 60 KB, and what is not collected yet; an object for each fragment would be 200 MB.
  ok(grownBy < 100_000_000, `${grownBy} bytes`);
  const end = webSocketBytes({ opcode: OPCODE.continuation, payload: new Uint8Array(0) });
  for (const frames of peers) {
    const [message] = frames.push(end);
    equal(message?.opcode, OPCODE.text);
    equal(textOf(message.payload), "x".repeat(LENGTH));
  }
});

Deno.test("closeAnswer repeats the status of the peer, unless no peer may send it", () => {
  const answer = (...bytes: number[]) => closeAnswer(Uint8Array.from(bytes));
  const status = (code: number) => answer(code >> 8, code & 0xff);
  equal(answer(), CLOSE.normal);
  for (const code of [1000, 1001, 1011, 3000, 4999]) equal(status(code), code);
  for (const code of [0, 999, 1004, 1005, 1006, 1015, 2999, 5000]) equal(status(code), CLOSE.protocol);
  equal(answer(3), CLOSE.protocol);
  equal(answer(3, 232, 0xff), CLOSE.invalidText);
});
