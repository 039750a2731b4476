/**
 * The active daemon's side of forwarding: it authenticates standbys, keeps their links, and presents each
 * forwarded connection to the service as an ordinary socket with the real client's address.
 *
 * @module
 */
import { assert } from "../runtime/assert.ts";
import { constantTimeEqual } from "../runtime/constant_time.ts";
import { closeQuietly, isDisconnect, type Socket } from "../net/socket.ts";
import type { FastHost, HostSpeed } from "../observe/host_condition.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Log } from "../runtime/log.ts";
import { within } from "../runtime/within.ts";
import { writeAll } from "../runtime/write_all.ts";
import type { Service } from "../service.ts";
import type { Forwarding, Standby } from "../session/session.ts";
import type { Term } from "../store/election.ts";
import { Multiplexer } from "./multiplexer.ts";
import {
  ACCEPTED,
  type ActiveStatus,
  type CallNotice,
  type CallRequest,
  type Hello,
  type MessageReader,
  type StandbyStatus,
  STATUS_INTERVAL_MS,
  writeJson,
  writeLongJson,
} from "./wire.ts";

/** A standby that has missed more status messages is probably down, so calls do not wait for it. */
const CALLABLE_SILENT_CHECKS_MAX = 6;
/** A standby that stays frozen gets no more status messages, which would pile up. */
const REPORTED_SILENCE_MS_MAX = 60_000;

export interface StandbysOptions {
  /** See `ActiveDaemon.key`. */
  readonly key: string;
  readonly term: Pick<Term, "isConfirmed" | "outage" | "announceConnection" | "listStandbys">;
  readonly clock: Clock;
  readonly log: Log;
  /**
   * How long a standby may be silent before its connections count as broken. With Infinity, only the end of
   * its link counts.
   */
  readonly silenceMsMax: number;
  /** The speed of this daemon's host. */
  readonly speed: () => HostSpeed | undefined;
  /** See `NodeOptions.handOver`. */
  readonly handOver?: (() => void) | undefined;
}

/** A call that is waiting for its result. */
interface PendingCall {
  readonly link: StandbyLink;
  readonly request: CallRequest;
  readonly resolve: (result: unknown) => void;
  /** Set once the standby has connected. */
  socket?: Socket;
}

/** The standbys of one term. */
export class Standbys {
  readonly #options: StandbysOptions;
  readonly #links = new Map<string, StandbyLink>();
  readonly #calls = new Map<number, PendingCall>();
  readonly #multiplexers = new Map<Multiplexer, StandbyLink>();
  #lastCall = 0;
  readonly #timer: ReturnType<typeof setInterval>;
  #service: Service | undefined;
  /** Why there is no service, if it is not merely being restored. */
  damage: string | undefined;
  #isClosed = false;

  constructor(options: StandbysOptions) {
    this.#options = options;
    this.#timer = setInterval(() => {
      this.#links.forEach((link) => this.#check(link));
      for (const [multiplexer, { silentChecks }] of this.#multiplexers) {
        multiplexer.tick({ isPeerHeard: silentChecks <= CALLABLE_SILENT_CHECKS_MAX });
      }
      this.#list();
    }, STATUS_INTERVAL_MS);
  }

  #list(): void {
    this.#options.term.listStandbys?.(this.hosts.map(({ daemon }) => daemon));
  }

  /** Whether a standby could take over. */
  get hasSuccessor(): boolean {
    return this.#links.values().some(({ drainEndsMs }) => drainEndsMs === undefined);
  }

  /** The standbys that are responding and not draining, with the speed that they have last reported. */
  get hosts(): Readonly<Pick<StandbyLink, "name" | "daemon" | "speed">>[] {
    return [...this.#links.values()].filter(({ silentChecks, drainEndsMs }) =>
      silentChecks <= CALLABLE_SILENT_CHECKS_MAX && drainEndsMs === undefined
    );
  }

  /** This daemon's host if it is fast, or else that of a standby that is. */
  get fastHost(): FastHost | undefined {
    const speeds = [this.#options.speed(), ...this.hosts.map(({ speed }) => speed)];
    return speeds.find((speed) => speed?.state === "fast");
  }

  /** Starts accepting clients. */
  serve(service: Service): void {
    assert(!this.#service && !this.#isClosed, "standbys forward to one service, and only during its term");
    assert(this.damage === undefined, "a damaged journal is never served");
    this.#service = service;
    for (const link of this.#links.values()) this.#report(link);
  }

  /** Serves a connection to the peer port until it is closed. Never rejects. */
  async accept(
    hello: Exclude<Hello, { kind: "report" }>,
    socket: Socket,
    reader: MessageReader,
  ): Promise<void> {
    const { key, log } = this.#options;
    try {
      if (!constantTimeEqual(key, hello.key)) {
        log.warn("cluster.peer_refused", { peer: socket.remoteAddr.hostname });
        return closeQuietly(socket);
      }
      if (this.#isClosed) return closeQuietly(socket);
      if (hello.kind === "link") return await this.#follow(hello, socket, reader);
      if (hello.kind === "call") {
        await this.#exchange(hello.call, socket, reader);
      } else if (hello.kind === "client") {
        if (this.#service) return await this.#serveClient(hello, socket, this.#service);
      } else {
        const [link, service] = [this.#links.get(hello.link), this.#service];
        if (link && service && hello.kind === "proxies") {
          return await this.#serveProxies(new ForwardedSocket(socket, reader, link, ""), link, service);
        }
        if (link && service && (hello.kind === "tcp" || hello.kind === "http")) {
          return await service.serve(hello.kind, new ForwardedSocket(socket, reader, link, hello.peer));
        }
      }
    } catch (error) {
      if (!isDisconnect(error) && !(error instanceof SyntaxError)) log.warn("connection.failed", { error });
    }
    closeQuietly(socket);
  }

  async #serveProxies(socket: Socket, link: StandbyLink, service: Service): Promise<void> {
    const multiplexer = new Multiplexer({
      socket: Promise.resolve(socket),
      write: writeAll,
      accept: (peer, events) => service.joinProxy(peer, events),
    });
    this.#multiplexers.set(multiplexer, link);
    await multiplexer.ended.finally(() => this.#multiplexers.delete(multiplexer));
  }

  /** Serves a client of `openDirectory`. */
  async #serveClient(
    { isLocal, id }: Hello & { kind: "client" },
    socket: Socket,
    service: Service,
  ): Promise<void> {
    // The id becomes part of a file name.
    const isValid = typeof id === "string" && /^[\w-]{1,64}$/.test(id);
    using presence = isValid ? this.#options.term.announceConnection?.(id) : undefined;
    await writeAll(socket, ACCEPTED);
    await service.serve("tcp", Object.assign(socket, { isLocal, presence }));
  }

  /** Calls a method on every standby, and resolves to the results that arrive in time. Never rejects. */
  async call<Result>(method: string, params: unknown, timeoutMs: number): Promise<Result[]> {
    const calls = [...this.#links.values()].map((link) => this.#callOne(link, { method, params }, timeoutMs));
    const results = await Promise.all(calls);
    return results.filter((result) => result !== undefined) as Result[];
  }

  async #callOne(link: StandbyLink, request: CallRequest, timeoutMs: number): Promise<unknown> {
    if (this.#isClosed || link.silentChecks > CALLABLE_SILENT_CHECKS_MAX) return undefined;
    const id = ++this.#lastCall;
    const { promise, resolve } = Promise.withResolvers<unknown>();
    const call: PendingCall = { link, request, resolve };
    this.#calls.set(id, call);
    void link.send({ call: id }).then((isSent) => isSent || resolve(undefined));
    const result = await within(promise, timeoutMs);
    this.#calls.delete(id);
    if (call.socket) closeQuietly(call.socket);
    return result;
  }

  /** Sends a call's request on the connection that the standby has opened for it, and reads the result. */
  async #exchange(id: number, socket: Socket, reader: MessageReader): Promise<void> {
    const call = this.#calls.get(id);
    if (!call) return;
    call.socket = socket;
    let result: unknown;
    try {
      await writeLongJson(socket, call.request);
      ({ result } = await reader.nextLongJson<{ result?: unknown }>());
    } finally {
      call.resolve(result);
    }
  }

  /** Closes the links, which makes the standbys look for the next active daemon. */
  close(): void {
    assert(!this.#isClosed, "a term ends once");
    this.#isClosed = true;
    clearInterval(this.#timer);
    for (const { socket } of this.#links.values()) closeQuietly(socket);
    for (const multiplexer of this.#multiplexers.keys()) multiplexer.close();
    for (const { resolve } of this.#calls.values()) resolve(undefined);
  }

  /** Registers a standby's link, and reads its status messages. Rejects when the link fails. */
  async #follow(
    { link: id, name, daemon }: Hello & { kind: "link" },
    socket: Socket,
    reader: MessageReader,
  ): Promise<void> {
    const { log } = this.#options;
    // A standby that reconnects its link keeps its clients.
    const link = this.#links.getOrInsertComputed(id, () => new StandbyLink(id, name, daemon, socket));
    if (link.socket !== socket) closeQuietly(link.socket);
    link.socket = socket;
    log.info("cluster.standby_joined", { name });
    this.#options.handOver?.();
    link.silentChecks = 0;
    this.#list();
    this.#report(link);
    try {
      await this.#readStatus(link, reader);
    } finally {
      const isGone = this.#options.silenceMsMax === Infinity && link.socket === socket;
      if (isGone && !this.#isClosed) this.#links.delete(id);
    }
  }

  async #readStatus(link: StandbyLink, reader: MessageReader): Promise<never> {
    const { clock } = this.#options;
    for (;;) {
      link.silentChecks = 0;
      const { drainsInMs, speed, releases } = await reader.nextJson<StandbyStatus>();
      link.speed = speed;
      if (releases) this.#service?.repeatReleases(releases);
      if (drainsInMs === undefined || link.drainEndsMs !== undefined || !this.#service) continue;
      link.drainEndsMs = clock.now() + drainsInMs;
      this.#service.drainStandby(link);
      this.#report(link);
    }
  }

  /** Sends this daemon's status to a standby, or drops the standby if it has been silent for too long. */
  #check(link: StandbyLink): void {
    const { log, silenceMsMax } = this.#options;
    if (link.silentChecks > CALLABLE_SILENT_CHECKS_MAX) {
      for (const call of this.#calls.values()) if (call.link === link) call.resolve(undefined);
    }
    // Count the checks instead of the time, in case this process was the one that paused.
    const silentMs = ++link.silentChecks * STATUS_INTERVAL_MS;
    if (silentMs < silenceMsMax) return silentMs < REPORTED_SILENCE_MS_MAX ? this.#report(link) : undefined;
    if (link.clients.size > 0) {
      log.warn("cluster.standby_lost", { name: link.name, clients: link.clients.size });
    }
    this.#links.delete(link.id);
    closeQuietly(link.socket);
    for (const client of link.clients) client.break();
    assert(link.clients.size === 0, "a lost standby has no clients left");
  }

  #report(link: StandbyLink): void {
    const { term: { isConfirmed, outage }, handOver } = this.#options;
    const { isDrained, mustDrain } = link;
    // The result goes into the next report, so that it cannot overtake the clients' last responses.
    if (link.drainEndsMs !== undefined) {
      void this.#service?.isStandbyDrained(link).then((result) => link.isDrained = result);
    }
    // Forwarded clients without a grace period would lose their locks in the handover.
    const isServing = !!this.#service && !handOver;
    const status = { isServing, isConfirmed, outage: this.damage ?? outage, isDrained };
    void link.send({ ...status, mustDrain, fastHost: this.fastHost });
  }
}

/** A connected standby, and the clients that it forwards. */
class StandbyLink implements Standby {
  readonly clients = new Set<ForwardedSocket>();
  drainEndsMs: number | undefined;
  speed: HostSpeed | undefined;
  mustDrain = false;
  isDrained = false;
  silentChecks = 0;
  #writing = Promise.resolve(true);

  constructor(readonly id: string, readonly name: string, readonly daemon: string, public socket: Socket) {}

  /** Queues a message, and resolves to whether it was written. The read loop reports a failed link. */
  send(message: ActiveStatus | CallNotice): Promise<boolean> {
    const written = this.#writing.then(() => writeJson(this.socket, message));
    return this.#writing = written.then(() => true, () => false);
  }

  requestDrain(): void {
    this.mustDrain = true;
  }
}

/** A client's connection, as it arrives through a standby. */
class ForwardedSocket implements Socket, Forwarding {
  readonly remoteAddr: Deno.NetAddr;
  readonly forwarding: Forwarding = this;
  readonly #socket: Socket;
  readonly #reader: MessageReader;
  /** The part of the last message that has not been read yet. */
  #unread: Uint8Array = new Uint8Array();
  #state: "open" | "ended" | "broken" = "open";

  constructor(socket: Socket, reader: MessageReader, readonly standby: StandbyLink, peer: string) {
    this.remoteAddr = { transport: "tcp", hostname: peer, port: 0 };
    this.#socket = socket;
    this.#reader = reader;
    standby.clients.add(this);
  }

  get isBroken(): boolean {
    return this.#state === "broken";
  }

  async read(buffer: Uint8Array): Promise<number | null> {
    if (this.#unread.length === 0 && this.#state !== "ended") {
      this.#unread = await this.#reader.next().catch(this.#fail);
    }
    const count = Math.min(this.#unread.length, buffer.length);
    if (count === 0) {
      this.#state = "ended";
      return null;
    }
    buffer.set(this.#unread.subarray(0, count));
    this.#unread = this.#unread.subarray(count);
    return count;
  }

  write(bytes: Uint8Array): Promise<number> {
    return this.#socket.write(bytes).catch(this.#fail);
  }

  closeWrite(): Promise<void> {
    return this.#socket.closeWrite();
  }

  close(): void {
    if (this.standby.clients.delete(this)) this.#socket.close();
  }

  /** Closes the connection as if it had failed, because the client may not have noticed. */
  break(): void {
    if (this.#state === "open") this.#state = "broken";
    this.close();
  }

  readonly #fail = (error: unknown): never => {
    if (this.#state === "open") this.#state = "broken";
    throw error;
  };
}
