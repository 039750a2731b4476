/**
 * Clients that pipeline requests at full speed from a worker thread.
 *
 * @module
 */
import type { DaemonAddress } from "../daemon/daemon.ts";
import { OPCODE, webSocketBytes } from "../daemon/raw_web_socket.ts";
import { UPGRADE } from "../daemon/raw_http.ts";

/** Batch size in characters. Each client keeps two batches in flight. */
const BATCH_LENGTH = 32_768;
const CLIENT_COUNT = 8;
const ENCODER = new TextEncoder();

interface Kind {
  readonly port: "tcpPort" | "httpPort";
  /** An upgrade request that must complete before anything else is sent. */
  readonly upgrade?: Uint8Array<ArrayBuffer>;
  /** The handshake bytes. */
  readonly opening: Uint8Array<ArrayBuffer>;
  /** Requests with the ids from `id` on, two for each; `client` is the number of the connection. */
  readonly requests: (id: number, client: number) => readonly string[];
  readonly encode: (requests: readonly string[]) => Uint8Array<ArrayBuffer>;
  /** A substring that occurs once per response. */
  readonly mark: string;
  /** The number of connections to open and close at a time. Each counts as a response. */
  readonly connects?: number;
}

const HELLO = '{"id":1,"op":"hello","version":1}';
const NATIVE = {
  port: "tcpPort",
  opening: ENCODER.encode(`${HELLO}\n`),
  encode: asLines,
  mark: "\n",
} as const;
const HTTP = {
  port: "httpPort",
  opening: new Uint8Array(0),
  encode: (requests: readonly string[]) => ENCODER.encode(requests.join("")),
  mark: "HTTP/1.1 200",
} as const;

const KINDS = {
  /** Acquires and releases uncontended locks. */
  pairs: { ...NATIVE, requests: lockAndUnlock },
  /** Lists all names. */
  lists: { ...NATIVE, requests: (id) => [`{"id":${id},"op":"list","limit":1000}`] },
  /** Connects and disconnects. */
  connects: { ...NATIVE, requests: () => [], connects: 400 },
  "text lines": {
    ...NATIVE,
    opening: ENCODER.encode("HELLO 1 n\n"),
    requests: (id, client) => [`TRY greedy/${client}/${id} 10000 n`, `OFF greedy/${client}/${id} n`],
  },
  websocket: {
    port: "httpPort",
    upgrade: ENCODER.encode(["GET /v1/ws HTTP/1.1", "Host: localhost", ...UPGRADE, "", ""].join("\r\n")),
    opening: asMessages([HELLO]),
    requests: lockAndUnlock,
    encode: asMessages,
    mark: '"id":',
  },
  http: {
    ...HTTP,
    requests: () => ["GET /v1/names?prefix=greedy HTTP/1.1\r\nHost: localhost\r\n\r\n"],
  },
  "health checks": { ...HTTP, requests: () => ["GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"] },
} as const satisfies Readonly<Record<string, Kind>>;

/** The available workloads. */
export type GreedyKind = keyof typeof KINDS;

interface Workload {
  readonly ports: Pick<DaemonAddress, "tcpPort" | "httpPort">;
  readonly kind: GreedyKind;
  readonly responses: Int32Array<SharedArrayBuffer>;
  readonly caCerts: string[] | undefined;
}

/** Running greedy clients. */
export interface Greedy extends Disposable {
  /** The number of responses received. */
  readonly responses: number;
}

/** Starts greedy clients, over TLS if `caCerts` is given. */
export function startGreedy(
  { tcpPort, httpPort }: DaemonAddress,
  kind: GreedyKind,
  { caCerts }: { readonly caCerts?: string[] } = {},
): Greedy {
  const responses = new Int32Array(new SharedArrayBuffer(4));
  const worker = new Worker(import.meta.url, { type: "module" });
  worker.postMessage({ ports: { tcpPort, httpPort }, kind, responses, caCerts } satisfies Workload);
  return {
    get responses() {
      return Atomics.load(responses, 0);
    },
    [Symbol.dispose]: () => worker.terminate(),
  };
}

function lockAndUnlock(id: number, client: number): string[] {
  return [
    `{"id":${id},"op":"acquire","name":"greedy/${client}/${id % 16}"}`,
    `{"id":${id + 1},"op":"release","lock":${id}}`,
  ];
}

function asLines(requests: readonly string[]): Uint8Array<ArrayBuffer> {
  return ENCODER.encode(requests.map((request) => `${request}\n`).join(""));
}

function asMessages(requests: readonly string[]): Uint8Array<ArrayBuffer> {
  return joined(
    requests.map((text) => webSocketBytes({ opcode: OPCODE.text, payload: ENCODER.encode(text) })),
  );
}

function joined(parts: readonly Uint8Array[]): Uint8Array<ArrayBuffer> {
  const bytes = new Uint8Array(parts.reduce((length, part) => length + part.length, 0));
  let at = 0;
  for (const part of parts) {
    bytes.set(part, at);
    at += part.length;
  }
  return bytes;
}

/** One greedy client; never returns. */
async function runClient({ ports, kind, responses, caCerts }: Workload, client: number): Promise<void> {
  const { port, upgrade, opening, requests, encode, mark, connects }: Kind = KINDS[kind];
  const address = { hostname: "localhost", port: ports[port] };
  const reconnectForever = async () => {
    for (;;) {
      (await Deno.connect({ ...address, hostname: "127.0.0.1" })).close();
      Atomics.add(responses, 0, 1);
    }
  };
  if (connects !== undefined) await Promise.all(Array.from({ length: connects }, reconnectForever));
  using socket = caCerts ? await Deno.connectTls({ ...address, caCerts }) : await Deno.connect(address);
  const write = async (bytes: Uint8Array) => {
    for (let sent = 0; sent < bytes.length;) {
      sent += await socket.write(bytes.subarray(sent));
    }
  };
  let [id, outstanding, writing] = [2, 0, Promise.resolve()];
  const sendBatch = () => {
    const batch: string[] = [];
    for (let length = 0; length < BATCH_LENGTH; id += 2) {
      for (const request of requests(id, client)) {
        batch.push(request);
        length += request.length;
      }
    }
    outstanding += batch.length;
    writing = writing.then(() => write(encode(batch)));
    return batch.length;
  };
  const [buffer, decoder] = [new Uint8Array(1 << 18), new TextDecoder("latin1")];
  if (upgrade) {
    await write(upgrade);
    await socket.read(buffer);
  }
  await write(opening);
  const batchLength = sendBatch();
  sendBatch();
  for (let rest = "";;) {
    const count = await socket.read(buffer);
    if (count === null) throw new Error(`the daemon disconnected a greedy client (${kind})`);
    const parts = (rest + decoder.decode(buffer.subarray(0, count))).split(mark);
    rest = (parts.at(-1) as string).slice(1 - mark.length || Infinity);
    outstanding -= parts.length - 1;
    Atomics.add(responses, 0, parts.length - 1);
    if (outstanding < batchLength) sendBatch();
  }
}

if (import.meta.main) {
  addEventListener("message", (event) => {
    const { data } = event as MessageEvent<Workload>;
    for (let client = 0; client < CLIENT_COUNT; client++) void runClient(data, client);
  });
}
