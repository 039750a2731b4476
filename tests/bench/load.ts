/**
 * The load generator: sends acquire/release pairs over many connections. `main.ts` starts one process per
 * server and workload.
 *
 * To keep the generator from being the bottleneck, it calls epoll(7) through FFI instead of using Deno's
 * sockets, encodes requests in advance, and parses responses only enough to confirm success.
 *
 * The first argument is the workload as JSON. Once connected, the program prints `ConnectStats`. Each line on
 * stdin then gives a run duration in milliseconds, and the program responds with a `Result`.
 *
 * @module
 */
import { createHash } from "node:crypto";
import { Libc } from "../../ffi/libc.ts";
import { put, remove } from "../../server/store/etcd/calls.ts";
import { GrpcCalls } from "../../server/store/etcd/grpc_calls.ts";

/** The generator's parameters. */
export interface Workload {
  readonly wire: ProtocolName;
  /** Connections are distributed round-robin over these ports. */
  readonly ports: readonly number[];
  /** The server's processes, whose CPU time and memory are read from /proc. */
  readonly pids: readonly number[];
  readonly connections: number;
  /** Pipeline depth. The next batch is sent after the last response to the previous batch. */
  readonly depth: number;
  /** Total lock names, divided among the connections. With 1, all connections contend. */
  readonly names: number;
  /** Delay between a connection's batches. */
  readonly pauseMs: number;
  /** If nonzero, measures releasing this many locks on disconnect, instead of pairs. */
  readonly held: number;
}

/** The cost of opening the connections. */
export interface ConnectStats {
  /** Server memory per connection. */
  readonly memoryKb: number;
}

/** The measurements from one run. */
export interface Result {
  readonly pairsPerSecond: number;
  /** Server CPU time per 1,000 pairs. This is the least noisy measurement. */
  readonly cpuMs: number;
  /** From sending an acquire to reading its grant, in milliseconds. */
  readonly p50Ms: number;
  readonly p99Ms: number;
  readonly longestMs: number;
  /** Fairness: the highest pair count of any connection divided by the lowest. */
  readonly mostToFewest: number;
  /** Generator utilization. Near 1, the generator is the bottleneck. */
  readonly busy: number;
}

interface Protocol {
  /** The handshake request, and the terminator of its response. */
  readonly opening: readonly [request: string, end: string];
  readonly acquire: (name: string, slot: number) => string;
  /** If absent, the release is derived from the acquire response. */
  readonly release?: (name: string, slot: number) => string;
  /** Whether requests contain a {@link NUMBER} that increases with each batch. */
  readonly isNumbered?: true;
  /** Counts complete responses up to `end`, and returns the offset of the remaining bytes. */
  readonly take: (connection: Connection, bytes: Uint8Array, end: number) => number;
}

const LEASE_MS = 30_000;
/** The standard Redis script that releases a lock only if the caller still owns it. */
const COMPARE_AND_DELETE =
  "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end";
const SCRIPT_HASH = createHash("sha1").update(COMPARE_AND_DELETE).digest("hex");

/** Placeholder for an acquire's request id. All ids have this many digits. */
const NUMBER = 1_000_000_000;

const NATIVE = {
  acquire: (name) => `{"id":${NUMBER},"op":"acquire","name":"${name}"}\n`,
  release: () => `{"id":1,"op":"release","lock":${NUMBER}}\n`,
  isNumbered: true,
  take: takeLines,
} satisfies Omit<Protocol, "opening">;

const REDIS = {
  opening: [resp("PING"), "\n"],
  acquire: (name) => resp("SET", name, "me", "NX", "PX", String(LEASE_MS)),
  release: (name) => resp("DEL", name),
  take: takeLines,
} satisfies Protocol;

const PROTOCOLS = {
  text: {
    opening: ["HELLO 1 n\n", "\n"],
    acquire: (name, slot) => `ON ${name} ${LEASE_MS} ${slot}\n`,
    release: (name, slot) => `OFF ${name} ${slot}\n`,
    take: takeLines,
  },
  json: { ...NATIVE, opening: ['{"id":1,"op":"hello","version":1}\n', "\n"] },
  /** Sessions with a grace period, as the CLI uses. */
  grace: { ...NATIVE, opening: [`{"id":1,"op":"hello","version":1,"grace":${LEASE_MS}}\n`, "\n"] },
  rest: {
    opening: [http("GET", "/v1/status", ""), "}"],
    acquire: (name) => http("POST", "/v1/locks", "", JSON.stringify({ name, ttl: LEASE_MS })),
    take: takeHttp,
  },
  redis: REDIS,
  "redis, safe": {
    ...REDIS,
    opening: [resp("SCRIPT", "LOAD", COMPARE_AND_DELETE), `${SCRIPT_HASH}\r\n`],
    release: (name) => resp("EVALSHA", SCRIPT_HASH, "1", name, "me"),
  },
  postgres: {
    opening: [startup("user", "test", "database", "postgres"), "Z\0\0\0\x05I"],
    acquire: (name) => query(`SELECT pg_advisory_lock(${numberOf(name)})`),
    release: (name) => query(`SELECT pg_advisory_unlock(${numberOf(name)})`),
    take: takePostgres,
  },
} as const satisfies Readonly<Record<string, Protocol>>;

/** A server's protocol. `etcd` means plain puts and deletes through the daemon's etcd client. */
export type ProtocolName = keyof typeof PROTOCOLS | "etcd";

const [READ_BYTES, EVENTS_MAX, STUCK_MS] = [1 << 18, 1_024, 60_000];
/** Redis clients retry after 1 to 5 ms. */
const [RETRY_LEAST_MS, RETRY_SPREAD_MS] = [1, 4];
const [AF_INET, SOCK_STREAM, IPPROTO_TCP, TCP_NODELAY, MSG_DONTWAIT] = [2, 1, 6, 1, 0x40];
const [EPOLL_CTL_ADD, EPOLLIN] = [1, 1];
/** The size and data offset of `struct epoll_event`, which is packed only on x86-64. */
const [EVENT_BYTES, EVENT_DATA] = Deno.build.arch === "x86_64" ? [12, 4] : [16, 8];
/** Kernel clock ticks are 10 ms on every Linux that Deno runs on (proc_pid_stat(5)). */
const TICK_MS = 10;

const order: Workload = JSON.parse(Deno.args[0] ?? "");
const ENCODER = new TextEncoder();
const [input, sleeping] = [new Uint8Array(READ_BYTES), new Set<Connection>()];
const libc = openLibc();
const poll = libc.epoll_create1(0);

function openLibc() {
  using found = Libc.open();
  return Deno.dlopen(found.path, {
    socket: { parameters: ["i32", "i32", "i32"], result: "i32" },
    connect: { parameters: ["i32", "buffer", "u32"], result: "i32" },
    setsockopt: { parameters: ["i32", "i32", "i32", "buffer", "u32"], result: "i32" },
    send: { parameters: ["i32", "buffer", "u32", "i32"], result: "i32" },
    recv: { parameters: ["i32", "buffer", "u32", "i32"], result: "i32" },
    close: { parameters: ["i32"], result: "i32" },
    epoll_create1: { parameters: ["i32"], result: "i32" },
    epoll_ctl: { parameters: ["i32", "i32", "i32", "buffer"], result: "i32" },
    epoll_wait: { parameters: ["i32", "buffer", "i32", "i32"], result: "i32" },
  }).symbols;
}

interface Piece {
  readonly count: number;
  readonly acquire: Uint8Array<ArrayBuffer>;
  readonly release: Uint8Array<ArrayBuffer> | undefined;
}

/** A connection and its current batch: `depth` acquires, then their releases. */
class Connection {
  pairs = 0;
  /** Counts of outstanding responses and of rejections in the last batch. */
  outstanding = 0;
  refused = 0;
  state: "idle" | "acquiring" | "releasing" = "idle";
  /** When the acquires were sent, and when to send them (again). */
  sinceMs = 0;
  wakeMs = 0;
  /** The next release request, for protocols that derive it from the acquire response. */
  release: Uint8Array<ArrayBuffer> = new Uint8Array();
  readonly #socket: number;
  readonly #pieces: readonly Piece[];
  #piece = 0;
  #number = NUMBER;
  #rest = new Uint8Array();

  constructor(index: number, readonly wire: Protocol, names: readonly string[]) {
    this.#socket = open(order.ports[index % order.ports.length] ?? 0, index);
    const [request, end] = wire.opening;
    this.send(ENCODER.encode(request));
    for (let text = ""; !text.endsWith(end);) text += this.#hear();
    this.#pieces = Array.from({ length: Math.ceil(names.length / order.depth) }, (_, piece) => {
      const first = piece * order.depth;
      const of = names.slice(first, first + order.depth);
      const encode = (request: NonNullable<Protocol["release"]>) =>
        ENCODER.encode(of.map((name, slot) => request(name, first + slot)).join(""));
      return {
        count: of.length,
        acquire: encode(wire.acquire),
        release: wire.release && encode(wire.release),
      };
    });
  }

  send(bytes: Uint8Array<ArrayBuffer>): void {
    if (libc.send(this.#socket, bytes, bytes.length, 0) !== bytes.length) throw new Error("Cannot send");
  }

  acquire(): void {
    const { count, acquire } = this.#pieces[this.#piece]!;
    [this.state, this.outstanding, this.refused] = ["acquiring", count, 0];
    if (this.wire.isNumbered) writeNumbers(acquire, this.#number);
    this.send(acquire);
  }

  releaseAll(): void {
    const { count, release } = this.#pieces[this.#piece]!;
    [this.state, this.outstanding] = ["releasing", count];
    if (this.wire.isNumbered) writeNumbers(release!, this.#number);
    this.send(release ?? this.release);
  }

  /** Counts the finished batch and advances to the next. */
  next(): void {
    const { count } = this.#pieces[this.#piece]!;
    this.pairs += count;
    this.#number += count;
    this.#piece = (this.#piece + 1) % this.#pieces.length;
  }

  /** Reads available data. Blocks if `isWaiting` is set. */
  read(isWaiting = false): void {
    const kept = this.#rest.length;
    input.set(this.#rest);
    const target = kept === 0 ? input : input.subarray(kept);
    const count = libc.recv(this.#socket, target, target.length, isWaiting ? 0 : MSG_DONTWAIT);
    if (count === 0) throw new Error("The server hung up");
    if (count < 0) return;
    const end = kept + count;
    const taken = this.wire.take(this, input, end);
    if (taken < end || kept > 0) this.#rest = input.slice(taken, end);
  }

  close(): void {
    libc.close(this.#socket);
  }

  #hear(): string {
    const count = libc.recv(this.#socket, input, input.length, 0);
    if (count <= 0) throw new Error("The server hung up");
    return new TextDecoder("latin1").decode(input.subarray(0, count));
  }
}

/** Overwrites the id placeholder in each line with increasing ids. */
function writeNumbers(bytes: Uint8Array, first: number): void {
  const digits = String(NUMBER).length;
  for (let [at, number] = [0, first]; at < bytes.length; number++) {
    let run = 0;
    for (; run < digits; at++) run = bytes[at]! >= 0x30 && bytes[at]! <= 0x39 ? run + 1 : 0;
    for (let digit = 1, rest = number; digit <= digits; digit++, rest = Math.floor(rest / 10)) {
      bytes[at - digit] = 0x30 + rest % 10;
    }
    at = bytes.indexOf(0x0a, at) + 1;
  }
}

function open(port: number, index: number): number {
  const socket = libc.socket(AF_INET, SOCK_STREAM, 0);
  const address = new Uint8Array([AF_INET, 0, port >> 8, port & 0xff, 127, 0, 0, 1, ...Array(8).fill(0)]);
  if (socket < 0 || libc.connect(socket, address, address.length) < 0) {
    throw new Error(`Cannot connect to port ${port}`);
  }
  libc.setsockopt(socket, IPPROTO_TCP, TCP_NODELAY, new Uint8Array([1, 0, 0, 0]), 4);
  const event = new DataView(new ArrayBuffer(EVENT_BYTES));
  event.setUint32(0, EPOLLIN, true);
  event.setUint32(EVENT_DATA, index, true);
  libc.epoll_ctl(poll, EPOLL_CTL_ADD, socket, new Uint8Array(event.buffer));
  return socket;
}

/** Runs pairs on all connections for `ms`, then waits for those in flight. */
function runPairs(connections: readonly Connection[], ms: number): Result {
  const events = new DataView(new ArrayBuffer(EVENTS_MAX * EVENT_BYTES));
  const eventBytes = new Uint8Array(events.buffer);
  const [latencies, startMs, before] = [[] as number[], performance.now(), usage()];
  let [result, busy, heardMs]: [Result | undefined, number, number] = [
    undefined,
    connections.length,
    startMs,
  ];
  const goOn = (connection: Connection, nowMs: number) => {
    const { state, refused } = connection;
    if (state === "acquiring" && refused === 0) {
      latencies.push(nowMs - connection.sinceMs);
      return connection.releaseAll();
    }
    if (state === "releasing") {
      connection.next();
      connection.sinceMs = connection.wakeMs = nowMs + order.pauseMs;
    } else connection.wakeMs = nowMs + RETRY_LEAST_MS + Math.random() * RETRY_SPREAD_MS;
    if (result) {
      connection.state = "idle";
      busy--;
    } else if (connection.wakeMs > nowMs) sleeping.add(connection);
    else connection.acquire();
  };
  for (const connection of connections) {
    [connection.pairs, connection.sinceMs] = [0, performance.now()];
    connection.acquire();
  }
  while (busy > 0) {
    const count = libc.epoll_wait(poll, eventBytes, EVENTS_MAX, sleeping.size > 0 ? 1 : 100);
    const nowMs = performance.now();
    if (!result && nowMs >= startMs + ms) result = sum(connections, latencies, startMs, before);
    if (count > 0) heardMs = nowMs;
    else if (nowMs > heardMs + STUCK_MS) throw new Error("The server does not answer any more");
    for (let event = 0; event < count; event++) {
      const connection = connections[events.getUint32(event * EVENT_BYTES + EVENT_DATA, true)]!;
      connection.read();
      if (connection.outstanding === 0 && connection.state !== "idle") goOn(connection, nowMs);
    }
    for (const connection of sleeping) {
      if (connection.wakeMs > nowMs && !result) continue;
      sleeping.delete(connection);
      if (!result) connection.acquire();
      else busy--, connection.state = "idle";
    }
  }
  return result!;
}

function sum(
  connections: readonly Connection[],
  latencies: number[],
  startMs: number,
  before: ReturnType<typeof usage>,
): Result {
  const [nowMs, after] = [performance.now(), usage()];
  const counts = connections.map(({ pairs }) => pairs);
  const pairs = counts.reduce((all, count) => all + count, 0);
  const open = connections.filter(({ state }) => state === "acquiring").map(({ sinceMs }) => nowMs - sinceMs);
  latencies.sort((a, b) => a - b);
  const at = (share: number) => latencies[Math.floor(latencies.length * share)] ?? NaN;
  return {
    pairsPerSecond: pairs / (nowMs - startMs) * 1_000,
    cpuMs: (after.serverMs - before.serverMs) / pairs * 1_000,
    p50Ms: at(0.5),
    p99Ms: at(0.99),
    // Include unfinished waits, because a starved connection has no latency sample.
    longestMs: [...open, latencies.at(-1) ?? NaN].reduce((a, b) => Math.max(a, b)),
    mostToFewest: counts.reduce((a, b) => Math.max(a, b)) / counts.reduce((a, b) => Math.min(a, b)),
    busy: (after.ownMs - before.ownMs) / (nowMs - startMs),
  };
}

/** Closes a connection that holds many locks, and measures how long a waiter takes to get the last one. */
function runRelease(wire: Protocol): Result {
  const names = Array.from({ length: order.held }, (_, index) => `held/${index}`);
  const holder = new Connection(0, wire, names);
  for (let taken = 0; taken < order.held; taken += order.depth) {
    holder.acquire();
    while (holder.outstanding > 0) holder.read(true);
    holder.next();
  }
  const heir = new Connection(1, wire, names.slice(-1));
  heir.acquire();
  // Give the request time to be queued.
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 50);
  const startMs = performance.now();
  holder.close();
  while (heir.outstanding > 0) heir.read(true);
  const longestMs = performance.now() - startMs;
  heir.close();
  return { longestMs } as Result;
}

/** Parses line-based responses from the daemon or Redis. */
function takeLines(connection: Connection, bytes: Uint8Array, end: number): number {
  for (let start = 0;;) {
    const next = bytes.indexOf(0x0a, start) + 1;
    if (next === 0 || next > end) return start;
    switch (bytes[start]) {
      case 0x47: // GIVE nonce fence
      case 0x4e: // NO nonce: released
      case 0x2b: // +OK
      case 0x3a: // :1
        connection.outstanding--;
        break;
      case 0x24: // $-1: another has it
        connection.outstanding--;
        connection.refused++;
        break;
      default: {
        // Distinguish responses, {"id":2,"ok":true,…}, from {"push":…} messages, which are ignored.
        const isAnswer = bytes[start + 2] === 0x69;
        const isOk = bytes[bytes.indexOf(0x3a, start + 7) + 1] === 0x74;
        if (isAnswer && isOk) connection.outstanding--;
        else if (isAnswer || bytes[start] !== 0x7b) throw new Error(latin1(bytes, start, next));
      }
    }
    start = next;
  }
}

/** Parses PostgreSQL messages (type, length, payload). `Z` (ReadyForQuery) ends a response. */
function takePostgres(connection: Connection, bytes: Uint8Array, end: number): number {
  const view = new DataView(bytes.buffer);
  let start = 0;
  while (start + 5 <= end) {
    const next = start + 1 + view.getUint32(start + 1);
    if (next > end) break;
    if (bytes[start] === 0x45) throw new Error(latin1(bytes, start, next));
    if (bytes[start] === 0x5a) connection.outstanding--;
    start = next;
  }
  return start;
}

/** Parses an HTTP response, and builds the release request from an acquire response. */
function takeHttp(connection: Connection, bytes: Uint8Array, end: number): number {
  const text = latin1(bytes, 0, end);
  const [head, body] = text.split("\r\n\r\n", 2);
  if (body === undefined || body.length < Number(/^content-length: (\d+)/im.exec(head!)?.[1] ?? 0)) return 0;
  if (!text.startsWith("HTTP/1.1 20")) throw new Error(text);
  if (connection.state === "acquiring") {
    const { lock, key } = JSON.parse(body);
    connection.release = ENCODER.encode(http("DELETE", `/v1/locks/${lock}`, `Distrilock-Key: ${key}\r\n`));
  }
  connection.outstanding--;
  return end;
}

function latin1(bytes: Uint8Array, start: number, end: number): string {
  return new TextDecoder("latin1").decode(bytes.subarray(start, end));
}

function resp(...words: readonly string[]): string {
  return `*${words.length}\r\n${words.map((word) => `$${word.length}\r\n${word}\r\n`).join("")}`;
}

function http(method: string, path: string, headers: string, body = ""): string {
  const type = body && "Content-Type: application/json\r\n";
  return `${method} ${path} HTTP/1.1\r\nHost: localhost\r\n${type}${headers}` +
    `Content-Length: ${body.length}\r\n\r\n${body}`;
}

function startup(...parameters: readonly string[]): string {
  const text = `\0\x03\0\0${parameters.join("\0")}\0\0`;
  return `\0\0\0${String.fromCharCode(text.length + 4)}${text}`;
}

function query(sql: string): string {
  return `Q\0\0\0${String.fromCharCode(sql.length + 5)}${sql}\0`;
}

/** Extracts 12 from `bench/12`, because advisory locks use numeric keys. */
function numberOf(name: string): string {
  return name.slice(name.indexOf("/") + 1);
}

/** CPU time of the server and of this process so far, in milliseconds. */
function usage(): { readonly serverMs: number; readonly ownMs: number } {
  const cpuMs = (pid: number | string): number => {
    const fields = Deno.readTextFileSync(`/proc/${pid}/stat`).split(") ")[1]!.split(" ");
    return (Number(fields[11]) + Number(fields[12])) * TICK_MS;
  };
  return { serverMs: processes().reduce<number>((all, pid) => all + cpuMs(pid), 0), ownMs: cpuMs("self") };
}

/** The server's processes with their children: PostgreSQL has one for each connection. */
function processes(): readonly (number | string)[] {
  return order.pids.flatMap((pid) => [
    pid,
    ...Deno.readTextFileSync(`/proc/${pid}/task/${pid}/children`).split(" ").filter(Boolean),
  ]);
}

function memoryKb(): number {
  return processes().reduce<number>((all, pid) => {
    const status = Deno.readTextFileSync(`/proc/${pid}/status`);
    return all + Number(/^VmRSS:\s+(\d+)/m.exec(status)?.[1] ?? 0);
  }, 0);
}

/** Runs plain etcd puts and deletes, with a concurrency of `connections`. */
async function runEtcd(ms: number): Promise<Result> {
  const calls = new GrpcCalls({ endpoints: [`http://127.0.0.1:${order.ports[0]}`], callMs: 5_000 });
  const [startMs, latencies] = [performance.now(), [] as number[]];
  await Promise.all(Array.from({ length: order.connections }, async (_, index) => {
    while (performance.now() < startMs + ms) {
      const sentMs = performance.now();
      await calls.transact({ when: [], then: [put(`bare/${index}`, "value")], otherwise: [] });
      latencies.push(performance.now() - sentMs);
      await calls.transact({ when: [], then: [remove(`bare/${index}`)], otherwise: [] });
    }
  }));
  calls.close();
  const pairsPerSecond = latencies.length / (performance.now() - startMs) * 1_000;
  return { pairsPerSecond } as Result;
}

function openAll(wire: Protocol): Connection[] {
  const each = Math.max(order.depth, Math.floor(order.names / order.connections));
  return Array.from({ length: order.connections }, (_, index) => {
    const own = Array.from({ length: each }, (_, slot) => `bench/${1 + index * each + slot}`);
    return new Connection(index, wire, order.names === 1 ? ["bench/0"] : own);
  });
}

const wire = order.wire === "etcd" ? undefined : PROTOCOLS[order.wire];
const emptyKb = memoryKb();
const connections = wire && order.held === 0 ? openAll(wire) : [];
console.log(JSON.stringify({ memoryKb: (memoryKb() - emptyKb) / order.connections } satisfies ConnectStats));
for (const command = new Uint8Array(32);;) {
  const count = Deno.stdin.readSync(command);
  if (count === null) break;
  const ms = Number(latin1(command, 0, count));
  const result = wire === undefined
    ? await runEtcd(ms)
    : order.held > 0
    ? runRelease(wire)
    : runPairs(connections, ms);
  console.log(JSON.stringify(result));
}
