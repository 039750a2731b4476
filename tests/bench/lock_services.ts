/**
 * Minimal clients for etcd's Lock RPC and for ZooKeeper. They cost less CPU than the npm libraries for these
 * services, so that the comparison favours the services.
 *
 * Sources: etcd, `server/etcdserver/api/v3lock/v3lockpb/v3lock.proto`; ZooKeeper, `zookeeper.jute` and
 * "Recipes and Solutions", section "Locks".
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { randomInt } from "node:crypto";
import http2 from "node:http2";
import net from "node:net";
import process from "node:process";

/** Acquires a lock for a task, and releases it. */
export interface Section {
  (name: string, task: number): Promise<unknown>;
  /** Closes the connection. */
  close?(): Promise<unknown>;
}

function int32(value: number): Buffer {
  const bytes = Buffer.alloc(4);
  bytes.writeInt32BE(value);
  return bytes;
}

function varint(value: number): number[] {
  return value < 128 ? [value] : [value & 127 | 128, ...varint(value >> 7)];
}

/** Encodes a protobuf message whose fields are numbered from 1. */
function protobuf(...fields: readonly (string | number)[]): Buffer {
  return Buffer.concat(fields.flatMap((value, index) => {
    const tag = (index + 1) << 3;
    if (typeof value === "number") return Buffer.from([tag, ...varint(value)]);
    return [Buffer.from([tag | 2, ...varint(value.length)]), Buffer.from(value)];
  }));
}

/** Uses one long-lived lease per task, as etcd's `concurrency.Session` does. */
export function openEtcdLock(host: string, port: number): Section {
  const session = http2.connect(`http://${host}:${port}`);
  const call = (path: string, message: Buffer) =>
    new Promise<void>((resolve, reject) => {
      const onStatus = ({ "grpc-status": status, "grpc-message": error }: http2.IncomingHttpHeaders) => {
        if (status === "0") resolve();
        else if (status) reject(new Error(`${path}: ${error}`));
      };
      session.request({
        ":method": "POST",
        ":path": path,
        "content-type": "application/grpc",
        te: "trailers",
      })
        .on("response", onStatus).on("trailers", onStatus).on("error", reject).resume()
        .end(Buffer.concat([Buffer.alloc(1), int32(message.length), message]));
    });
  const leases: number[] = [];
  return async (name, task) => {
    if (!leases[task]) {
      await call("/etcdserverpb.Lease/LeaseGrant", protobuf(3_600, leases[task] = randomInt(1, 2 ** 31)));
    }
    const lease = leases[task]!;
    await call("/v3lockpb.Lock/Lock", protobuf(name, lease));
    await call("/v3lockpb.Lock/Unlock", protobuf(`${name}/${lease.toString(16)}`));
  };
}

const OP = { create: 1, delete: 2, getData: 4, getChildren: 8 };
const CREATE = { persistent: 0, ephemeral: 1, ephemeralSequential: 3 };
const WATCH_XID = -1;
/** A response starts with its xid, zxid and error code. */
const [ERROR_OFFSET, BODY_OFFSET] = [12, 16];

const string = (text: string) => Buffer.concat([int32(text.length), Buffer.from(text)]);
const stringAt = (bytes: Buffer, at: number) =>
  bytes.toString("utf8", at + 4, at + 4 + bytes.readInt32BE(at));
/** Empty data, and an ACL that permits everything. */
const OPEN_NODE = Buffer.concat([int32(0), int32(1), int32(31), string("world"), string("anyone")]);

class ZooKeeper {
  readonly watches = new Map<string, () => void>();
  readonly #socket: net.Socket;
  readonly #pending: ((response: Buffer) => void)[] = [];
  #unread = Buffer.alloc(0);
  #xid = 0;

  constructor(host: string, port: number) {
    this.#socket = net.connect(port, host).setNoDelay().on("data", (chunk: Buffer) => this.#receive(chunk));
  }

  /** Sends the connect request, with a session timeout that outlasts the benchmark. */
  async open(): Promise<void> {
    await this.#send(Buffer.alloc(12), int32(900_000), Buffer.alloc(8), int32(16), Buffer.alloc(17));
  }

  /** Resolves to undefined on an error, such as a missing node. */
  async call(op: number, path: string, ...rest: Buffer[]): Promise<Buffer | undefined> {
    const response = await this.#send(int32(++this.#xid), int32(op), string(path), ...rest);
    return response.readInt32BE(ERROR_OFFSET) === 0 ? response.subarray(BODY_OFFSET) : undefined;
  }

  #send(...parts: Buffer[]): Promise<Buffer> {
    const socket = this.#socket;
    const message = Buffer.concat(parts);
    if (!socket.writableCorked) {
      socket.cork();
      process.nextTick(() => socket.uncork());
    }
    socket.write(Buffer.concat([int32(message.length), message]));
    return new Promise((resolve) => this.#pending.push(resolve));
  }

  #receive(chunk: Buffer): void {
    let bytes = Buffer.concat([this.#unread, chunk]);
    while (bytes.length >= 4 && bytes.length >= 4 + bytes.readInt32BE()) {
      const message = bytes.subarray(4, 4 + bytes.readInt32BE());
      bytes = bytes.subarray(4 + message.length);
      // An event's path follows its type and the session's state.
      if (message.readInt32BE() === WATCH_XID) this.watches.get(stringAt(message, BODY_OFFSET + 8))?.();
      else this.#pending.shift()!(message);
    }
    this.#unread = bytes;
  }
}

/** Uses the queue recipe for the name "hot". Other names get ZooKeeper's best case, one ephemeral node. */
export async function openZooKeeper(host: string, port: number): Promise<Section> {
  const client = new ZooKeeper(host, port);
  await client.open();
  await client.call(OP.create, "/hot", OPEN_NODE, int32(CREATE.persistent));
  return async (name) => {
    const isQueue = name === "hot";
    const [prefix, flags] = isQueue
      ? ["/hot/l", CREATE.ephemeralSequential]
      : [`/${name.replace("/", "_")}`, CREATE.ephemeral];
    const path = stringAt((await client.call(OP.create, prefix, OPEN_NODE, int32(flags)))!, 0);
    while (isQueue && await awaitPredecessor(client, path));
    await client.call(OP.delete, path, int32(-1));
  };
}

/** Waits until the node before `path` is deleted. Resolves to false if there is none. */
async function awaitPredecessor(client: ZooKeeper, path: string): Promise<boolean> {
  const list = (await client.call(OP.getChildren, "/hot", Buffer.of(0)))!;
  const stride = 4 + path.length - "/hot/".length;
  const before = Array.from(
    { length: list.readInt32BE() },
    (_, index) => `/hot/${stringAt(list, 4 + stride * index)}`,
  )
    .filter((other) => other < path).sort().at(-1);
  if (!before) return false;
  const deleted = new Promise<void>((resolve) => client.watches.set(before, resolve));
  if (await client.call(OP.getData, before, Buffer.of(1))) await deleted;
  client.watches.delete(before);
  return true;
}
