/**
 * A standby's side of forwarding, for one term: its link to the active daemon, and its clients' connections.
 * It copies bytes without parsing them, so every protocol, limit and permission works as on the active
 * daemon. The original distrilock's clients are served by a proxy instead (`proxy.ts`).
 *
 * @module
 */
import { Buffer } from "node:buffer";
import {
  PENDING_LOOKUPS,
  type Transport,
  type TransportEvents,
} from "../../client/typescript/transport/transport.ts";
import { isGob } from "../api/compat/gob.ts";
import type { DescriptorBudget } from "../net/descriptor_budget.ts";
import { LOCAL_PATHS, ORIGINAL_PATH } from "../net/http.ts";
import { writeAll } from "../runtime/write_all.ts";
import {
  closeQuietly,
  isDisconnect,
  LINGER_MS,
  PrefixedSocket,
  READ_BYTES,
  type Socket,
} from "../net/socket.ts";
import type { HostSpeed } from "../observe/host_condition.ts";
import { assert } from "../runtime/assert.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Log } from "../runtime/log.ts";
import { randomString } from "../runtime/random_string.ts";
import type { EarlyRelease } from "../session/early_release.ts";
import type { ActiveDaemon } from "../store/election.ts";
import { dial } from "./dial.ts";
import { Multiplexer } from "./multiplexer.ts";
import {
  type ActiveStatus,
  type CallNotice,
  type CallRequest,
  type Hello,
  LENGTH_BYTES,
  MessageReader,
  type PortKind,
  type StandbyMethods,
  STATUS_INTERVAL_MS,
  writeJson,
  writeLongJson,
  writeMessages,
} from "./wire.ts";

const LINK_ID_BYTES = 12;
/** How long a connection to the active daemon may take. */
export const CONNECT_TIMEOUT_MS = 2_000;
/** After this much silence, new clients are no longer forwarded. */
const SILENT_MS = 1_500;
/** As many as fit into one message. */
const RELEASES_PER_STATUS = 64;
/** A tunnel has the client's socket and one to the active daemon. */
export const TUNNEL_DESCRIPTORS = 2;

export interface ForwarderOptions {
  readonly active: ActiveDaemon;
  /** Whether the active daemon has published this daemon's address. It may be this one's predecessor. */
  readonly hasOwnAddress?: boolean;
  /** The active daemon steps down during an outage of the store, which says nothing about its address. */
  readonly isStoreDown?: () => boolean;
  /** This daemon's name and id. */
  readonly name: string;
  readonly daemon: string;
  readonly clock: Clock;
  readonly log: Log;
  readonly descriptors: DescriptorBudget;
  readonly methods: StandbyMethods;
  /** How long the link may be silent before all clients are disconnected, or Infinity. */
  readonly silenceMsMax: number;
  /** Returns the time left until this daemon's drain times out, if it is draining. */
  readonly drainsInMs: () => number | undefined;
  readonly speed?: () => HostSpeed | undefined;
  /** See `StandbyStatus.releases`. The forwarder removes those that it has sent. */
  readonly releases?: EarlyRelease[];
  /** Called when the active daemon has sent its status, or the link has failed. */
  readonly onChange: () => void;
}

export class Forwarder {
  readonly active: ActiveDaemon;
  /** Whether the active daemon was reachable in this term, and now refuses connections. */
  isGone = false;
  readonly #options: ForwarderOptions;
  readonly #id = randomString(LINK_ID_BYTES);
  readonly #tunnels = new Set<Tunnel>();
  /** The connections of the calls that are being served. */
  readonly #calls = new Set<Socket>();
  /** The connection that the proxies share. */
  #multiplexer: Multiplexer | undefined;
  readonly #timer: ReturnType<typeof setInterval>;
  readonly #closed = new AbortController();
  /** Undefined while the link is down. */
  #link: Socket | undefined;
  #linking: Promise<void> | undefined;
  #status: ActiveStatus | undefined;
  #lastStatusMs = -Infinity;
  /** Ticks of the timer since the last status. Unlike the time, they stop while this process is paused. */
  #silentTicks = 0;

  constructor(options: ForwarderOptions) {
    this.#options = options;
    this.active = options.active;
    this.#timer = setInterval(() => this.#tick(), STATUS_INTERVAL_MS);
    this.#tick();
  }

  /** The active daemon's status, unless the link is down or silent. */
  get status(): ActiveStatus | undefined {
    return this.#options.clock.now() - this.#lastStatusMs < SILENT_MS ? this.#status : undefined;
  }

  get connectionCount(): number {
    return this.#tunnels.size + (this.#multiplexer?.size ?? 0);
  }

  /** Resolves when the HTTP requests that are pending now have been responded to, or have failed. */
  async responded(): Promise<void> {
    await Promise.all(this.#tunnels.values().map(({ response }) => response?.promise));
  }

  /**
   * Opens a connection to the active daemon for one client, or resolves to undefined on failure. The caller
   * must pass the connection to {@link forward}, which returns its descriptors to the budget.
   */
  async connect(kind: PortKind, peer: string, timeoutMs: number): Promise<Socket | undefined> {
    const { descriptors, log } = this.#options;
    if (!descriptors.takeForForwarding(TUNNEL_DESCRIPTORS, log)) return undefined;
    try {
      return await this.#dial({ key: this.active.key, link: this.#id, kind, peer }, timeoutMs);
    } catch (error) {
      descriptors.returnFromForwarding(TUNNEL_DESCRIPTORS);
      this.#logUnreachable(error);
      return undefined;
    }
  }

  /**
   * Relays between a client and its connection until either ends. If the client sends a request that this
   * daemon must serve itself, resolves to a socket that starts with that request. Never rejects.
   */
  async forward(kind: PortKind, client: Socket, upstream: Socket): Promise<Socket | undefined> {
    const tunnel = new Tunnel(kind, client, upstream, this.#options.log);
    this.#tunnels.add(tunnel);
    if (this.#closed.signal.aborted) tunnel.destroy();
    try {
      return await tunnel.run();
    } finally {
      this.#tunnels.delete(tunnel);
      this.#options.descriptors.returnFromForwarding(TUNNEL_DESCRIPTORS);
    }
  }

  /** Opens a connection to the active daemon for a proxy. Any failure is reported as its end. */
  connectProxy(peer: string, events: TransportEvents): Transport {
    if (this.#multiplexer?.isClosed !== false) {
      const socket = this.#dial({ key: this.active.key, link: this.#id, kind: "proxies" }, CONNECT_TIMEOUT_MS)
        .catch((error) => void this.#logUnreachable(error));
      this.#multiplexer = new Multiplexer({ socket, write: writeMessages });
      this.#multiplexer.ended.catch((error) => this.#logUnexpected(error));
    }
    return this.#multiplexer.open(peer, events);
  }

  /** Sends this daemon's status now. */
  report(): void {
    const { drainsInMs, speed, releases: all = [] } = this.#options;
    if (!this.#link) return;
    const releases = this.#status?.isServing && all.length > 0
      ? all.splice(0, RELEASES_PER_STATUS)
      : undefined;
    const sent = writeJson(this.#link, { drainsInMs: drainsInMs(), speed: speed?.(), releases });
    // The read loop notices a failed link.
    sent.then(() => releases && this.report(), () => all.push(...releases ?? []));
  }

  /** Closes the link and disconnects all clients. Resolves when the link is closed. */
  async close(): Promise<void> {
    clearInterval(this.#timer);
    this.#closed.abort();
    this.#disconnect();
    await this.#linking;
  }

  #disconnect(): void {
    if (this.#link) closeQuietly(this.#link);
    for (const tunnel of this.#tunnels) tunnel.destroy();
    this.#multiplexer?.close();
    for (const socket of this.#calls) closeQuietly(socket);
  }

  #tick(): void {
    this.#silentTicks++;
    // Clients of the older protocols learn only from a disconnect that their locks may be lost.
    if (this.#silentTicks * STATUS_INTERVAL_MS >= this.#options.silenceMsMax) {
      this.#silentTicks = 0;
      this.#disconnect();
    }
    this.report();
    this.#multiplexer?.tick({ isPeerHeard: this.status !== undefined });
    this.#linking ??= this.#follow().finally(() => this.#linking = undefined);
  }

  /** Connects the link, and reads from it until it fails. */
  async #follow(): Promise<void> {
    const { active: { key }, name, daemon, clock, onChange } = this.#options;
    assert(!this.#link && !this.#status, "a standby has one link, and a status only while that is up");
    try {
      const link = this.#link = await this.#dial(
        { key, link: this.#id, kind: "link", name, daemon },
        CONNECT_TIMEOUT_MS,
      );
      const reader = new MessageReader(link);
      while (!this.#closed.signal.aborted) {
        const message = await reader.nextJson<ActiveStatus | CallNotice>();
        if ("call" in message) {
          void this.#serveCall(message);
          continue;
        }
        this.#status = message;
        this.#lastStatusMs = clock.now();
        this.#silentTicks = 0;
        this.isGone = false;
        onChange();
      }
    } catch (error) {
      this.isGone = error instanceof Deno.errors.ConnectionRefused && this.#lastStatusMs > -Infinity;
      // A link that was working usually ends with a handover.
      if (!this.#status) this.#logUnreachable(error);
    }
    if (this.#link) closeQuietly(this.#link);
    this.#link = this.#status = undefined;
    onChange();
  }

  /** Serves a call from the active daemon. Never rejects. */
  async #serveCall({ call }: CallNotice): Promise<void> {
    const { active: { key }, methods } = this.#options;
    try {
      const socket = await this.#dial({ key, link: this.#id, kind: "call", call }, CONNECT_TIMEOUT_MS);
      using cleanup = new DisposableStack();
      cleanup.defer(() => this.#calls.delete(socket));
      this.#calls.add(cleanup.adopt(socket, closeQuietly));
      const { method, params } = await new MessageReader(socket).nextLongJson<CallRequest>();
      await writeLongJson(socket, { result: await methods[method]?.(params as never) });
    } catch (error) {
      this.#logUnexpected(error);
    }
  }

  #logUnexpected(error: unknown): void {
    if (!isDisconnect(error)) this.#options.log.warn("connection.failed", { peer: this.active.host, error });
  }

  #dial(hello: Hello, timeoutMs: number): Promise<Socket> {
    return dial(this.active, hello, timeoutMs, this.#closed.signal);
  }

  #logUnreachable(error: unknown): void {
    if (this.#closed.signal.aborted || this.#options.isStoreDown?.()) return;
    const { active: { name, host, port }, log } = this.#options;
    const reason = `${(error as Error).message}. ${this.#adviceOn(error)}`;
    const finding = `Cannot reach the active server ${name} at ${host} port ${port}: ${reason}`;
    log.warn("cluster.active_unreachable", { finding });
  }

  #adviceOn(error: unknown): string {
    const { active, hasOwnAddress } = this.#options;
    if (hasOwnAddress) {
      return "This server has the same address. If both are running, as in containers on different hosts, " +
        "give each a --peer-address at which the others can reach it.";
    }
    const { cause } = error as { readonly cause?: { readonly syscall?: string } };
    return PENDING_LOOKUPS.has(active.host) || cause?.syscall === "getaddrinfo"
      ? "Check its --peer-address and this host's name servers."
      : "If it is running, check its --peer-address and the firewall.";
  }
}

/** Whether these bytes start an HTTP request for this daemon's own health or metrics, or for a proxy. */
export function isLocalRequest(bytes: Uint8Array): boolean {
  const start = Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length).toString("latin1", 0, 16);
  const [, path = ""] = /^(?:GET|HEAD) (\/\w+)[ ?]/.exec(start) ?? [];
  return LOCAL_PATHS.test(path) || path === ORIGINAL_PATH;
}

/** Copies one client's bytes to the active daemon and back. */
class Tunnel {
  /** Set while the last bytes that were copied came from an HTTP client. */
  response: PromiseWithResolvers<void> | undefined;
  readonly #kind: PortKind;
  readonly #client: Socket;
  readonly #upstream: Socket;
  readonly #log: Log;
  /** "detached" means that the client's socket has been handed to this daemon's own service. */
  #state: "open" | "detached" | "closed" = "open";
  #linger: ReturnType<typeof setTimeout> | undefined;

  constructor(kind: PortKind, client: Socket, upstream: Socket, log: Log) {
    this.#kind = kind;
    this.#client = client;
    this.#upstream = upstream;
    this.#log = log;
  }

  /** See {@link Forwarder.forward}. */
  async run(): Promise<Socket | undefined> {
    const responses = this.#copyResponses();
    const local = await this.#copyRequests();
    if (!local) await responses;
    this.destroy();
    return local;
  }

  destroy(): void {
    clearTimeout(this.#linger);
    this.response?.resolve();
    if (this.#state === "closed") return;
    if (this.#state === "open") closeQuietly(this.#client);
    this.#state = "closed";
    closeQuietly(this.#upstream);
  }

  async #copyRequests(): Promise<Socket | undefined> {
    const message = Buffer.allocUnsafeSlow(LENGTH_BYTES + READ_BYTES);
    const body = message.subarray(LENGTH_BYTES);
    /** The bytes so far, until there are enough to recognise gob. The first may have arrived alone. */
    let start = this.#kind === "tcp" ? Buffer.alloc(0) : undefined;
    try {
      for (let count = -1; count !== 0;) {
        // A reset is a disconnect too, and must reach the active daemon as one.
        count = await this.#client.read(body).catch(() => null) ?? 0;
        if (this.#state === "closed") break;
        const isHttp = this.#kind === "http" && count > 0;
        const bytes = body.subarray(0, count);
        start &&= Buffer.concat([start, bytes]);
        if (start ? isGob(start[1]) : isHttp && !this.response && isLocalRequest(bytes)) {
          this.#state = "detached";
          return new PrefixedSocket(start ?? bytes, this.#client);
        }
        if (start && start.length > 1) start = undefined;
        if (isHttp) this.response ??= Promise.withResolvers();
        message.writeUInt16BE(count);
        await writeAll(this.#upstream, message.subarray(0, LENGTH_BYTES + count));
      }
    } catch (error) {
      // The active daemon has closed the connection, and its last response may still be on the way.
      this.#logUnexpected(error);
    }
    return undefined;
  }

  async #copyResponses(): Promise<void> {
    let buffer = new Uint8Array(READ_BYTES);
    let isClientReading = true;
    try {
      for (let count; (count = await this.#upstream.read(buffer)) !== null;) {
        const { response } = this;
        this.response = undefined;
        // Keep reading after the client is gone. Closing now could overtake the message that says so.
        if (isClientReading) {
          await writeAll(this.#client, buffer.subarray(0, count)).catch(() => isClientReading = false);
        }
        response?.resolve();
        if (count === READ_BYTES) buffer = new Uint8Array(8 * READ_BYTES);
      }
      if (this.#state !== "open") return;
      this.#linger = setTimeout(() => this.destroy(), LINGER_MS);
      await this.#client.closeWrite();
    } catch (error) {
      this.#logUnexpected(error);
      this.destroy();
    }
  }

  #logUnexpected(error: unknown): void {
    if (!isDisconnect(error)) {
      this.#log.warn("connection.failed", { peer: this.#client.remoteAddr.hostname, error });
    }
  }
}
