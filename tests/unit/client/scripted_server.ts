/**
 * An in-memory fake server whose responses are scripted by the test.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import type { Client } from "../../../client/typescript/client.ts";
import { type ConnectOptions, connectWith } from "../../../client/typescript/connect.ts";
import type { AcquireOptions, Lock } from "../../../client/typescript/lock.ts";
import { decodeRequest, encodeMessage } from "../../../client/protocol/codec.ts";
import type { ErrorCode } from "../../../client/protocol/codes.ts";
import type {
  CheckedRequest,
  ErrorBody,
  HelloResponse,
  LossReason,
  ServerMessage,
} from "../../../client/protocol/messages.ts";
import type { Dial } from "../../../client/typescript/address.ts";
import type {
  OpenTransport,
  Transport,
  TransportEvents,
} from "../../../client/typescript/transport/transport.ts";
import { ManualClientClock } from "./manual_clock.ts";

/** A transport that records requests and lets the test send responses. */
export class ScriptedServer implements Transport {
  /** Received requests that the test has not consumed yet. */
  readonly received: CheckedRequest[] = [];
  readonly open: OpenTransport = (events) => {
    this.#events = events;
    return Promise.resolve(this);
  };
  /** Keeps the transport open until {@link disconnect}, even if the client closes it. */
  ignoresClose = false;
  /** Closes the transport after a `bye`, like a real daemon. */
  closesAfterBye = true;
  #events: TransportEvents | undefined;
  #isClosed = false;

  /** True once either side has closed the transport. */
  get isClosed(): boolean {
    return this.#isClosed;
  }

  send(text: string): void {
    const request = decodeRequest(text);
    ok(!("fault" in request), text);
    this.received.push(request);
    if (request.op === "bye" && this.closesAfterBye) queueMicrotask(() => this.disconnect());
  }

  close(): void {
    if (!this.ignoresClose) this.disconnect();
  }

  /** Simulates a disconnect. */
  disconnect(cause?: Error): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.#events!.onClose(cause);
  }

  /** Sends a message to the client. */
  deliver(message: ServerMessage | string): void {
    this.#events!.onMessage(typeof message === "string" ? message : encodeMessage(message));
  }

  /** Removes and returns the oldest request, asserting its operation. */
  take<O extends CheckedRequest["op"]>(op: O): Extract<CheckedRequest, { op: O }> {
    const request = this.received.shift();
    equal(request?.op, op);
    return request as Extract<CheckedRequest, { op: O }>;
  }

  /** Grants an acquire. Multiple names get consecutive tokens. */
  grant(
    { id, names, mode }: Extract<CheckedRequest, { op: "acquire" }>,
    token = 100 + id,
    expires?: number,
  ): void {
    const all = names.toSorted().map((name, index) => ({ name, token: token + index }));
    this.deliver({
      id,
      ok: true,
      lock: id,
      name: all[0]!.name,
      mode,
      token,
      guarantee: "local",
      ...(all.length > 1 ? { all } : {}),
      ...(expires === undefined ? {} : { expires }),
    });
  }

  /** Sends a `lost` push. */
  lose({ id, name, token }: Lock, reason: LossReason): void {
    this.deliver({ push: "lost", lock: id, name, token, reason });
  }

  /** Sends an error response. */
  refuse(id: number | null, code: ErrorCode, more: Partial<ErrorBody> = {}): void {
    this.deliver({ id, ok: false, error: { code, message: `Cannot do it: ${code}`, ...more } });
  }

  /** Accepts the hello, granting any requested grace period. */
  acceptHello(more: Partial<HelloResponse> = {}): void {
    const { id, grace, resume } = this.take("hello");
    this.deliver({
      id,
      ok: true,
      version: 1,
      session: resume?.session ?? "s1",
      guarantee: "local",
      server: { name: "test", version: "0.1.0" },
      limits: { frameBytesMax: 65_536, locksPerSessionMax: 10 },
      ...(grace === undefined ? {} : { grace, secret: "hush" }),
      ...more,
    });
  }
}

/** A fake network that creates a {@link ScriptedServer} for each connection. */
export class ScriptedNetwork {
  /** The connections that were opened, in order, with the addresses. */
  readonly dialled: { readonly address: string; readonly server: ScriptedServer }[] = [];
  /** Dial errors by address. Addresses without an error connect successfully. */
  readonly faults = new Map<string, Error>();
  /** Every dialled address, including failed attempts. */
  readonly tried: string[] = [];

  /** Opens connections. */
  readonly dial: Dial = (address) => {
    this.tried.push(address.hostname);
    const fault = this.faults.get(address.hostname);
    if (fault !== undefined) return Promise.resolve(() => Promise.reject(fault));
    const server = new ScriptedServer();
    this.dialled.push({ address: address.hostname, server });
    return Promise.resolve(server.open);
  };

  /** The newest connection. */
  get server(): ScriptedServer {
    return this.dialled.at(-1)!.server;
  }
}

/** Connects a client to a scripted server with a manual clock. Reconnecting is off by default. */
export async function openClient(
  options: ConnectOptions = {},
  urls = ["distrilock://one"],
  hello: Partial<HelloResponse> = {},
): Promise<Opened> {
  const network = new ScriptedNetwork();
  const clock = new ManualClientClock();
  const parts = { dial: network.dial, clock, random: () => 1 };
  const opening = connectWith(urls, { name: "test", reconnect: false, ...options }, parts);
  await settle();
  network.server.acceptHello(hello);
  const client = await opening;
  return { client, server: network.server, clock, network };
}

/** Opens a client and acquires a lock. */
export async function openLock(name = "a", options: AcquireOptions = {}): Promise<Opened & { lock: Lock }> {
  const opened = await openClient();
  return { ...opened, lock: await grantedLock(opened, name, options) };
}

/** Acquires a lock with an existing client. */
export async function grantedLock(
  { client, network }: Pick<Opened, "client" | "network">,
  name: string,
  options: AcquireOptions = {},
): Promise<Lock> {
  const acquiring = client.acquire(name, options);
  await settle();
  network.server.grant(network.server.take("acquire"));
  return await acquiring;
}

/** The result of {@link openClient}. */
export interface Opened {
  readonly client: Client;
  /** The server of the first connection. */
  readonly server: ScriptedServer;
  readonly network: ScriptedNetwork;
  readonly clock: ManualClientClock;
}

/** Accepts the client's next connection as a new session. */
export async function acceptReconnect({ network, clock }: Opened, session = "s2"): Promise<void> {
  const before = network.dialled.length;
  for (let round = 0; round < 100 && network.dialled.length === before; round++) await clock.advance(100);
  network.server.acceptHello({ session });
  await settle();
}

/** Accepts the client's resume and reports the given locks as held. */
export async function resumeWith(
  { network, clock }: Opened,
  more: Partial<HelloResponse> = {},
): Promise<void> {
  const before = network.dialled.length;
  await clock.advance(100);
  equal(network.dialled.length, before + 1);
  const { resume } = network.server.received[0] as { resume?: object };
  deepEqual(resume, { session: "s1", secret: "hush" });
  network.server.acceptHello({ resumed: true, grace: 10_000, locks: [], waiting: [], lost: [], ...more });
  await settle();
}

/** Returns the state of a promise after pending callbacks have run. */
export async function stateOf(promise: Promise<unknown>): Promise<"pending" | "fulfilled" | "rejected"> {
  let state: "pending" | "fulfilled" | "rejected" = "pending";
  promise.then(() => state = "fulfilled", () => state = "rejected");
  await settle();
  return state;
}

/** Waits for pending callbacks to run. */
export async function settle(): Promise<void> {
  for (let step = 0; step < 50; step++) await Promise.resolve();
}
