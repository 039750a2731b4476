/**
 * A frame-level client for TCP and WebSocket, for sending messages that the real client would not.
 *
 * @module
 */
import type { DaemonAddress } from "./daemon.ts";
import { within } from "../eventually.ts";

/** Timeout for an expected message. */
const SILENCE_MS = 30_000;

/** Untyped, because tests inspect messages of any shape. */
export type RawMessage = ReturnType<typeof JSON.parse>;

/** One connection. */
export interface RawPeer extends AsyncDisposable {
  /** Sends an object as JSON, or a string verbatim. */
  send(frame: unknown): Promise<void>;
  /** The next message, or undefined when the connection has ended. */
  receive(): Promise<RawMessage | undefined>;
  /** Sends a request and waits for its response. Other messages are queued for `receive`. */
  request(request: { readonly id: number; readonly [field: string]: unknown }): Promise<RawMessage>;
  /** Waits for the response to a request that was sent earlier. */
  response(id: number): Promise<RawMessage>;
  /** Ends the connection. */
  end(): void;
  /** The status of a closed WebSocket; undefined on TCP. */
  readonly closeCode: number | undefined;
}

/** How a peer is connected. */
export type Transport = "tcp" | "websocket";

/** Both transports, for suites that run on each. */
export const TRANSPORTS: readonly Transport[] = ["tcp", "websocket"];

/** Connects and sends a hello, unless `hello` is false. */
export async function connectRaw(
  address: DaemonAddress,
  transport: Transport,
  { hello = true, name }: { hello?: boolean; name?: string } = {},
): Promise<RawPeer> {
  const peer = transport === "tcp"
    ? await connectTcp(address.tcpPort)
    : await connectWebSocket(address.webSocketUrl);
  if (hello) await peer.request({ id: 1, op: "hello", version: 1, ...(name ? { client: { name } } : {}) });
  return peer;
}

class Inbox {
  readonly #messages: RawMessage[] = [];
  #changed = Promise.withResolvers<void>();
  #ended = false;

  put(text: string): void {
    this.#messages.push(JSON.parse(text));
    this.#notify();
  }

  end(): void {
    this.#ended = true;
    this.#notify();
  }

  async take(matches: (message: RawMessage) => boolean): Promise<RawMessage | undefined> {
    for (;;) {
      const index = this.#messages.findIndex(matches);
      if (index >= 0) return this.#messages.splice(index, 1)[0];
      if (this.#ended) return undefined;
      await within("the next message", this.#changed.promise, SILENCE_MS);
    }
  }

  #notify(): void {
    this.#changed.resolve();
    this.#changed = Promise.withResolvers<void>();
  }
}

async function connectTcp(port: number): Promise<RawPeer> {
  const socket = await Deno.connect({ port });
  socket.setNoDelay(true);
  const inbox = new Inbox();
  let open = true;
  const end = () => {
    if (open) socket.close();
    open = false;
  };
  const reading = (async () => {
    let rest = "";
    const [buffer, decoder] = [new Uint8Array(65_536), new TextDecoder()];
    try {
      for (let count = await socket.read(buffer); count !== null; count = await socket.read(buffer)) {
        const lines = (rest + decoder.decode(buffer.subarray(0, count), { stream: true })).split("\n");
        rest = lines.pop() ?? "";
        lines.forEach((line) => inbox.put(line));
      }
    } catch (error) {
      const { BadResource, Interrupted, ConnectionReset } = Deno.errors;
      if (![BadResource, Interrupted, ConnectionReset].some((kind) => error instanceof kind)) throw error;
    }
    inbox.end();
  })();
  return makePeer(inbox, {
    async write(text) {
      const bytes = new TextEncoder().encode(text + "\n");
      // Handle short writes.
      for (let sent = 0; sent < bytes.length;) sent += await socket.write(bytes.subarray(sent));
    },
    end,
    closed: () => reading,
    code: () => undefined,
  });
}

async function connectWebSocket(url: string): Promise<RawPeer> {
  const socket = new WebSocket(url);
  const inbox = new Inbox();
  const closed = Promise.withResolvers<void>();
  let code: number | undefined;
  socket.onmessage = ({ data }) => inbox.put(data);
  socket.onclose = (event) => {
    code = event.code;
    inbox.end();
    closed.resolve();
  };
  await new Promise<void>((resolve, reject) => {
    socket.onopen = () => resolve();
    socket.onerror = () => reject(new Error(`cannot connect to ${url}`));
  });
  return makePeer(inbox, {
    write: (text) => Promise.resolve(socket.send(text)),
    end: () => socket.close(),
    closed: () => closed.promise,
    code: () => code,
  });
}

function makePeer(
  inbox: Inbox,
  { write, end, closed, code }: {
    write(text: string): Promise<void>;
    end(): void;
    closed(): Promise<void>;
    code(): number | undefined;
  },
): RawPeer {
  const send = (frame: unknown) => write(typeof frame === "string" ? frame : JSON.stringify(frame));
  const response = (id: number) => inbox.take((message) => message.id === id);
  return {
    send: send,
    receive: () => inbox.take(() => true),
    async request(request) {
      await send(request);
      return await response(request.id);
    },
    response,
    end,
    get closeCode() {
      return code();
    },
    async [Symbol.asyncDispose]() {
      end();
      await closed();
    },
  };
}
