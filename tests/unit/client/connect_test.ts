/**
 * Tests address parsing and failed connection attempts.
 *
 * @module
 */
import { equal, ok, rejects, throws } from "node:assert/strict";
import { createServer, type Server, type Socket } from "node:net";
import { parseAddress } from "../../../client/typescript/address.ts";
import { connect } from "../../../client/typescript/connect.ts";
import { ConnectionError } from "../../../client/typescript/errors.ts";

Deno.test("parseAddress fills in ports and paths", () => {
  for (
    const [text, href] of [
      ["app3", "distrilock://app3:13123"],
      [" localhost:1", "distrilock://localhost:1"],
      ["[::1]:1", "distrilock://[::1]:1"],
      ["distrilock://app3", "distrilock://app3:13123"],
      ["distrilock://app3:1", "distrilock://app3:1"],
      ["distrilock://app3:1/", "distrilock://app3:1"],
      ["distrilock://[::1]", "distrilock://[::1]:13123"],
      ["distrilocks://app3", "distrilocks://app3:13123"],
      ["ws://app3:13124", "ws://app3:13124/v1/ws"],
      ["ws://app3", "ws://app3/v1/ws"],
      ["wss://app3/locks?x=1", "wss://app3/locks?x=1"],
    ] as const
  ) equal(parseAddress(text).href, href);
});

Deno.test("parseAddress rejects invalid addresses", () => {
  for (
    const text of [
      "",
      "::1",
      "app3:0",
      "app3/path",
      "me@app3",
      "http://app3",
      "distrilock:app3",
      "distrilock://",
      "distrilock://app3/path",
      "distrilock://app3?x=1",
      "distrilock://app3:0",
      "distrilock://app3:99999",
      "distrilock://me:secret@app3",
      "ws://app3#here",
    ]
  ) throws(() => parseAddress(text), { name: "TypeError", message: /^Invalid server address / }, text);
});

Deno.test("connect reports a missing address", async () => {
  await rejects(connect(""), {
    name: "RangeError",
    message: "A server address is required, such as distrilock://host:13123.",
  });
});

Deno.test("connect rejects durations without a unit and non-object options", async () => {
  const address = "distrilock://127.0.0.1:1";
  for (const option of ["connectTimeout", "grace"]) {
    await rejects(connect(address, { [option]: "1500" }), {
      name: "RangeError",
      message: /expected a number .* ms, got "1500"/,
    });
  }
  await rejects(connect(address, 150 as never), {
    name: "TypeError",
    message: /Options must be an object, got number/,
  });
});

Deno.test("connect rejects an unknown option", async () => {
  await rejects(connect("distrilock://127.0.0.1:1", { graceMs: 10_000, connectTimeout: 150 } as object), {
    name: "TypeError",
    message: 'Unknown option "graceMs".',
  });
});

Deno.test("connect accepts a comma-separated address list", async () => {
  await rejects(
    connect("distrilock://127.0.0.1:1, distrilock://127.0.0.1:2", { connectTimeout: 150 }),
    /^ConnectionError: Cannot connect to distrilock:\/\/127.0.0.1:1: .*\. Cannot connect to distrilock:\/\/127.0.0.1:2: /,
  );
});

Deno.test("connect does not split an address that contains a comma", async () => {
  await rejects(
    connect(new URL("ws://127.0.0.1:1/v1/ws?a=1,2"), { connectTimeout: 150 }),
    /^ConnectionError: Cannot connect to ws:\/\/127.0.0.1:1\/v1\/ws: (?!.*Cannot connect)[^;]*$/,
  );
});

Deno.test("connect rejects with ConnectionError on a closed port", async () => {
  const { port } = await listen(() => {}, (server) => Promise.resolve(server));
  for (const scheme of ["distrilock", "ws"]) {
    await rejects(connect(`${scheme}://127.0.0.1:${port}`, { connectTimeout: 150 }), (error) => {
      ok(error instanceof ConnectionError);
      equal(error.code, "UNREACHABLE");
      ok(error.message.startsWith(`Cannot connect to ${scheme}://127.0.0.1:${port}`), error.message);
      return true;
    });
  }
});

Deno.test("connect rejects if the peer uses another protocol", async () => {
  const sendSshBanner = (socket: Socket) => socket.resume().end("SSH-2.0-OpenSSH_9.6\r\n");
  await listen(sendSshBanner, async ({ port }) => {
    await rejects(connect(`distrilock://127.0.0.1:${port}`), ConnectionError);
  });
});

Deno.test("connect times out on an unresponsive peer", async () => {
  const ignoreInput = (socket: Socket) => socket.resume();
  await listen(ignoreInput, async ({ port }) => {
    await rejects(
      connect(`distrilock://127.0.0.1:${port}`, { connectTimeout: 20 }),
      /no response within 20 ms/,
    );
    await rejects(connect(`ws://127.0.0.1:${port}`, { connectTimeout: 20 }), /no response within 20 ms/);
  });
});

Deno.test("connect is rejected with the reason of its signal", async () => {
  const reason = new Error("never mind");
  await rejects(connect("distrilock://127.0.0.1:1", { signal: AbortSignal.abort(reason) }), reason);
  const controller = new AbortController();
  const abort = (socket: Socket) => {
    socket.resume();
    controller.abort(reason);
  };
  await listen(abort, async ({ port }) => {
    await rejects(connect(`distrilock://127.0.0.1:${port}`, { signal: controller.signal }), reason);
  });
});

Deno.test("connect rejects an invalid timeout", async () => {
  for (const connectTimeout of [0, -1, NaN, Infinity]) {
    await rejects(connect("distrilock://127.0.0.1:1", { connectTimeout }), RangeError);
  }
});

/** Listens while `body` runs. */
async function listen<T>(
  onSocket: (socket: Socket) => void,
  body: (server: { readonly port: number }) => Promise<T>,
): Promise<T> {
  const server: Server = createServer((socket) => {
    // Ignore errors on connections that the client has abandoned.
    socket.on("error", () => {});
    onSocket(socket);
  });
  await new Promise<void>((resolve) => server.listen(0, "127.0.0.1", resolve));
  try {
    return await body({ port: (server.address() as { port: number }).port });
  } finally {
    await new Promise((resolve) => server.close(resolve));
  }
}
