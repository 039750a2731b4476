// Malformed input must not crash the daemon, affect another client's lock or leak a file descriptor.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { connect } from "../../client/mod.ts";
import { eventually, within } from "../support/eventually.ts";
import { readToEnd, sendOverTcp, testHostileInput } from "../support/faults/hostile_input.ts";
import { randomFrom } from "../support/random.ts";
import {
  OPCODE,
  RawWebSocket,
  webSocketBytes,
  type WebSocketFrame,
} from "../support/daemon/raw_web_socket.ts";
import { runsOf, sampleOf } from "../support/short_run.ts";

const ENCODER = new TextEncoder();
const HELLO = '{"id":1,"op":"hello","version":1}\n';
const SEED = 20_260_801;

function parseResponses(text: string): { id: number | null; error?: { code: string; message: string } }[] {
  return text.split("\n").filter((line) => line !== "").map((line) => JSON.parse(line));
}

testHostileInput("random bytes are harmless on TCP, HTTP and WebSocket", async (daemon) => {
  const random = randomFrom(SEED);
  for (let round = 0; round < runsOf(60); round++) {
    const bytes = Uint8Array.from({ length: 1 + random(3_000) }, () => random(256));
    const opening = [new Uint8Array(0), ENCODER.encode("{"), ENCODER.encode(HELLO)][round % 3]!;
    const text = await sendOverTcp(daemon, [opening, bytes]);
    // Garbage gets one error line from the text protocol, or a gob response from the gob protocol.
    const responses = text.startsWith("{") ? parseResponses(text) : [];
    ok(responses.every(({ id, error }) => id === 1 || error), "random bytes are never executed as a request");
    using socket = await RawWebSocket.connect(daemon);
    await socket.sendText(HELLO);
    await socket.write(
      round % 2 ? bytes : webSocketBytes({ opcode: random(16), payload: bytes.slice(0, 300) }),
    );
    using http = await Deno.connect({ port: daemon.httpPort });
    await http.write(bytes);
  }
});

/** Frames with side effects. None of them refers to the lock that must survive. */
const VALID = [
  '{"id":2,"op":"acquire","name":"other/lock-1","mode":"PR","wait":5,"reason":"of all sorts"}',
  '{"id":3,"op":"release","lock":2}',
  '{"id":4,"op":"cancel","request":3}',
  '{"id":5,"op":"who","name":"other/lock-1"}',
  '{"id":6,"op":"list","prefix":"other","limit":10}',
];

testHostileInput("each mutation of a valid frame gets a response or an error", async (daemon) => {
  const random = randomFrom(SEED);
  const pieces = [
    "",
    '"',
    "{",
    "}",
    "[",
    ",",
    ":",
    "0",
    "-1",
    "1e999",
    "null",
    "\\u0000",
    "\\",
    " ",
    "9007199254740992",
    '"op":',
  ];
  const mutate = (frame: string) => {
    const at = random(frame.length);
    return frame.slice(0, at) + pieces[random(pieces.length)] + frame.slice(at + random(4));
  };
  for (let round = 0; round < runsOf(40); round++) {
    const frames = Array.from({ length: 25 }, () => mutate(VALID[random(VALID.length)]!)).filter((frame) =>
      frame !== ""
    );
    const responses = parseResponses(
      await sendOverTcp(daemon, [ENCODER.encode(HELLO + frames.join("\n") + "\n")]),
    );
    // Only an acquire that is still waiting at disconnect gets no response.
    ok(responses.length <= frames.length + 1);
    ok(responses.every(({ error }) => error?.code !== "INTERNAL"));
    using socket = await RawWebSocket.connect(daemon);
    for (const frame of [HELLO, ...frames]) await socket.sendText(frame);
  }
});

testHostileInput("[P-6] a frame truncated by a disconnect is never executed", async (daemon) => {
  const frame = '{"id":2,"op":"acquire","name":"half"}';
  for (let length = 1; length <= frame.length; length++) {
    // The longest prefix lacks only the newline.
    const [hello, ...more] = parseResponses(
      await sendOverTcp(daemon, [ENCODER.encode(HELLO + frame.slice(0, length))]),
    );
    deepEqual([hello?.id, more], [1, []]);
  }
  const bytes = webSocketBytes({ opcode: OPCODE.text, payload: ENCODER.encode(frame) });
  await using watcher = await connect(daemon.url);
  for (let length = 1; length < bytes.length; length += 5) {
    using socket = await RawWebSocket.connect(daemon);
    await socket.sendText(HELLO);
    await socket.receive();
    await socket.write(bytes.subarray(0, length));
    equal((await watcher.who("half")).heldCount, 0);
  }
});

testHostileInput("[P-7] responses do not depend on packet boundaries", async (daemon) => {
  const stream = ENCODER.encode(
    `${HELLO}\r\n{"id":2,"op":"acquire","name":"cut","reason":"ä€😀"}\n[]\n{"id":3,"op":"who","name":"cut"}\r\n`,
  );
  const comparable = (text: string) => {
    return parseResponses(text).map((response) =>
      JSON.stringify(response).replaceAll(/"(session|token|since|now)":("[^"]*"|\d+)/g, '"$1":0')
    );
  };
  const whole = comparable(await sendOverTcp(daemon, [stream]));
  equal(whole.length, 4);
  match(whole[3]!, /ä€😀/);
  const cuts = stream.keys().map((at) => [stream.subarray(0, at), stream.subarray(at)]);
  const singly = Array.from(stream, (byte) => Uint8Array.of(byte));
  for (const parts of sampleOf([singly, ...cuts])) {
    deepEqual(comparable(await sendOverTcp(daemon, parts)), whole);
    await eventually("the lock is free again", async () => {
      await using watcher = await connect(daemon.url);
      return (await watcher.who("cut")).heldCount === 0;
    });
  }
});

testHostileInput("[P-8] 100 requests in one packet each get one response, in order", async (daemon) => {
  const requests = Array.from({ length: 100 }, (_, index) => {
    const id = index + 2;
    return index % 2 ? { id, op: "release", lock: id - 1 } : { id, op: "acquire", name: "same", wait: 0 };
  });
  const packet = HELLO + requests.map((request) => JSON.stringify(request)).join("\n") + "\n";
  const responses = parseResponses(await sendOverTcp(daemon, [ENCODER.encode(packet)]));
  deepEqual(responses.map(({ id }) => id), [1, ...requests.map(({ id }) => id)]);
  ok(responses.every(({ error }) => error === undefined));
});

testHostileInput(
  "[P-15] a WebSocket is read from bye to its close frame, to avoid a connection reset",
  async (daemon) => {
    using socket = await RawWebSocket.connect(daemon);
    await socket.sendText(HELLO);
    await socket.receive();
    const requests = Array.from(
      { length: 100 },
      (_, at) => `{"id":${2 + at},"op":"${at < 99 ? "ping" : "bye"}"}`,
    );
    const frames = requests.map((text) => ({ opcode: OPCODE.text, payload: ENCODER.encode(text) }));
    const ping = { opcode: OPCODE.ping, payload: new Uint8Array(125) };
    const close = { opcode: OPCODE.close, payload: new Uint8Array(0) };
    // More than the daemon reads at once. Build it first, because the daemon waits only 1 s after bye.
    const rest = joined([...Array<WebSocketFrame>(2_000).fill(ping), close]);
    await socket.write(joined(frames));
    equal((await within("the end of the session", socket.receiveAll())).status, 1000);
    await socket.write(rest);
    equal(await within("the end of the connection", socket.receive()), undefined);
  },
);

function joined(frames: readonly WebSocketFrame[]): Uint8Array {
  return Uint8Array.from(frames.flatMap((frame) => [...webSocketBytes(frame)]));
}

testHostileInput("[P-13] a half-closed connection is closed after its pending responses", async (daemon) => {
  const responses = parseResponses(
    await sendOverTcp(daemon, [ENCODER.encode(`${HELLO}{"id":2,"op":"acquire","name":"a"}\n`)]),
  );
  deepEqual(responses.map(({ id, error }) => [id, error]), [[1, undefined], [2, undefined]]);
  await using successor = await connect(daemon.url);
  ok(await successor.tryAcquire("a"));
});

testHostileInput(
  "[P-1] a connection whose first byte is not { does not use the native protocol",
  async (daemon) => {
    const hello = HELLO.trimEnd();
    for (
      const opening of [
        "hello\n",
        `\n${hello}\n`,
        ` ${hello}\n`,
        "\uFEFF{}\n",
      ]
    ) {
      const text = await sendOverTcp(daemon, [ENCODER.encode(opening)]);
      match(text, /^ERR - BAD_REQUEST .*\n$/);
    }
  },
);

testHostileInput("[P-4] invalid UTF-8 gets BAD_REQUEST and closes the connection", async (daemon) => {
  const bytes = Uint8Array.of(
    ...ENCODER.encode('{"id":2,"op":"who","name":"'),
    0xff,
    0xfe,
    ...ENCODER.encode('"}\n'),
  );
  const late = ENCODER.encode('{"id":3,"op":"acquire","name":"late"}\n');
  const [, response, ...more] = parseResponses(
    await sendOverTcp(daemon, [ENCODER.encode(HELLO), bytes, late]),
  );
  deepEqual([response?.id, response?.error?.code, more], [null, "BAD_REQUEST", []]);
});

testHostileInput(
  "[P-4] invalid UTF-8 closes a WebSocket, and later messages are not executed",
  async (daemon) => {
    using socket = await RawWebSocket.connect(daemon);
    await socket.sendText(HELLO);
    await socket.receive();
    const payloads = [Uint8Array.of(0xff, 0xfe), ENCODER.encode('{"id":3,"op":"acquire","name":"late"}')];
    await socket.write(
      Uint8Array.from(payloads.flatMap((payload) => [...webSocketBytes({ opcode: OPCODE.text, payload })])),
    );
    deepEqual((await within("the WebSocket closes", socket.receiveAll())).messages, []);
  },
);

testHostileInput(
  "[P-2] a binary frame gets BAD_REQUEST and closes the WebSocket with 1003",
  async (daemon) => {
    using socket = await RawWebSocket.connect(daemon);
    await socket.sendText(HELLO);
    await socket.write(
      webSocketBytes({ opcode: OPCODE.binary, payload: ENCODER.encode('{"id":2,"op":"list"}') }),
    );
    const { messages, status } = await socket.receiveAll();
    const [, response, ...more] = messages.map((text) => JSON.parse(text));
    deepEqual([response?.id, response?.error?.code, more, status], [null, "BAD_REQUEST", [], 1003]);
  },
);

testHostileInput(
  "[P-2] a WebSocket message may be fragmented, with a ping between fragments",
  async (daemon) => {
    using socket = await RawWebSocket.connect(daemon);
    const hello = ENCODER.encode(HELLO);
    await socket.write(webSocketBytes({ opcode: OPCODE.text, payload: hello.slice(0, 9), last: false }));
    await socket.write(webSocketBytes({ opcode: OPCODE.ping, payload: ENCODER.encode("still there?") }));
    await socket.write(webSocketBytes({ opcode: OPCODE.continuation, payload: hello.slice(9) }));
    const received = [await socket.receive(), await socket.receive()];
    deepEqual(received.map((frame) => frame?.opcode).sort(), [OPCODE.text, OPCODE.pong]);
  },
);

testHostileInput(
  "[P-2] a WebSocket frame has several messages only if the client has asked for that",
  async (daemon) => {
    const pings = [2, 3, 4].map((id) => `{"id":${id},"op":"ping"}`);
    const receiveText = async (socket: RawWebSocket) =>
      new TextDecoder().decode((await socket.receive())?.payload);
    using asking = await RawWebSocket.connect(daemon);
    await asking.sendText(`${HELLO}\n`);
    match(await receiveText(asking), /"ok":true.*\n$/);
    await asking.sendText(pings.join("\n"));
    deepEqual(parseResponses(await receiveText(asking)).map(({ id }) => id), [2, 3, 4]);

    using plain = await RawWebSocket.connect(daemon);
    for (const text of [HELLO, ...pings]) await plain.sendText(text);
    for (const id of [1, 2, 3, 4]) match(await receiveText(plain), new RegExp(`^{"id":${id},.*}$`));
  },
);

testHostileInput(
  "[P-2] [P-3] the client splits a batch that is larger than a WebSocket frame may be",
  async (daemon) => {
    await using client = await connect(`ws://127.0.0.1:${daemon.httpPort}`);
    const namesOf = (lock: number) =>
      Array.from({ length: 200 }, (_, name) => `${lock}/${name}/`.padEnd(250, "x"));
    const locks = await Promise.all(Array.from({ length: 24 }, (_, lock) => client.acquire(namesOf(lock))));
    deepEqual(locks.map(({ held }) => held), Array(24).fill(true));
  },
);

testHostileInput("an unsupported HTTP request gets a problem document", async (daemon) => {
  const origin = `http://127.0.0.1:${daemon.httpPort}`;
  for (
    const [path, status] of [["/web", 404], ["/v1/ws/", 404], ["/v1/ws", 426], ["/v1/lock/a", 404]] as const
  ) {
    for (const method of ["GET", "POST"]) {
      const response = await fetch(origin + path, { method, headers: { connection: "close" } });
      equal(response.status, status);
      equal(response.headers.get("content-type"), "application/problem+json");
      if (status === 426) equal(response.headers.get("upgrade"), "websocket");
      equal((await response.json()).status, status);
    }
  }
});

testHostileInput(
  "[P-89] a client on the wrong port is given the correct port in its own protocol",
  async (daemon) => {
    const send = async (port: number, text: string) => {
      using socket = await Deno.connect({ port });
      await socket.write(ENCODER.encode(text));
      return await within("the response", readToEnd(socket));
    };
    const [response] = parseResponses(await send(daemon.httpPort, `${HELLO}\n`));
    deepEqual([response?.id, response?.error?.code], [null, "BAD_REQUEST"]);
    match(response?.error?.message ?? "", new RegExp(` port ${daemon.tcpPort}\\.$`));
    match(
      await send(daemon.httpPort, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
      new RegExp(`^HTTP/1\\.1 400 .* port ${daemon.tcpPort}\\.\n$`, "s"),
    );
    // The preface of HTTP/2 (RFC 9113 section 3.4).
    match(
      await send(daemon.tcpPort, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
      new RegExp(`^HTTP/1\\.1 400 .* port ${daemon.httpPort}\\.\n$`, "s"),
    );
    // Terraform uses custom HTTP methods.
    for (const method of ["GET", "LOCK"]) {
      const response = await fetch(`http://127.0.0.1:${daemon.tcpPort}/livez`, { method });
      equal(response.status, 400);
      match(await response.text(), new RegExp(` port ${daemon.httpPort}\\.$`, "m"));
    }
  },
);
