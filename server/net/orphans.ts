/**
 * Limits the *orphans* of a daemon: sockets that it has closed, and whose last bytes the kernel still tries
 * to deliver (tcp(7), `tcp_max_orphans`). They count for no limit of connections, so peers that ask and do
 * not read could fill the kernel's memory with them (`docs/design/0030-memory.md`).
 *
 * @module
 */
import type { Socket } from "node:net";
import type { Log } from "../runtime/log.ts";

/** An orphan with no more than this is left to the kernel, in bytes: about what the socket itself takes. */
const SMALL_BYTES = 4_096;
/**
 * Beyond so many small ones of an address between two checks, the kernel waits only so many milliseconds for
 * an acknowledgement. Not for all: a grant would be lost in a short outage of the network.
 */
const FLOOD = { count: 50, deafMs: 10_000 };
/** Interval for checking what the peers have read, in milliseconds. */
const CHECK_MS = 250;
/** How many are checked at a time, in rotation: to end one takes about 30 microseconds. */
const CHECKED_MAX = 400;
/** How many are checked to make room: thousands of connections may be closed in one turn. */
const CANDIDATES_MAX = 16;

/** The calls of the C library that are needed here. */
export interface SocketCalls {
  /** Returns the bytes of memory that the two queues of a socket take (sock_diag(7)); 0 when unknown. */
  socketBytes(fd: number): number;
  /** Returns the milliseconds since the kernel last sent data on a connection. */
  sentAgoMs(fd: number): number;
  /**
   * Returns a second descriptor of a socket that is about to be closed; its peer sees no difference. Returns
   * -1 when the close will reset the connection: it has unread input, or no descriptor is free.
   */
  keepSocket(fd: number): number;
  /** Makes the kernel end a connection whose peer acknowledges nothing for `deafMs`. */
  giveUpAfter(fd: number, deafMs: number): void;
  /** Makes the last close of a socket drop what is queued, and reset the connection. */
  resetAtClose(fd: number): void;
  close(fd: number): void;
}

interface Orphan {
  /** A second descriptor of the socket, by which it can still be reset. */
  readonly fd: number;
  readonly peer: string;
  /** For how long its peer may read nothing, in milliseconds. */
  readonly patienceMs: number;
}

export class Orphans implements Disposable {
  readonly #calls: SocketCalls;
  readonly #most: () => number;
  readonly #log: Log;
  readonly #kept = new Set<Orphan>();
  /** The same by address, the oldest first. */
  readonly #byPeer = new Map<string, Set<Orphan>>();
  /** How many small ones each address has left since the last check. */
  readonly #small = new Map<string, number>();
  #timer: ReturnType<typeof setTimeout> | undefined;
  #isDisposed = false;

  /** Keeps `most()` at a time, each with a descriptor. That may become less with each new connection. */
  constructor(calls: SocketCalls, most: () => number, log: Log) {
    this.#calls = calls;
    this.#most = most;
    this.#log = log;
  }

  /** Takes over an accepted connection when it is closed. The runtime has no public way to its descriptor. */
  followConn(connection: Deno.TcpConn, patienceMs: number): void {
    this.#makeRoom();
    const key = Object.getOwnPropertySymbols(connection).find((key) =>
      key.description === "Deno.internal.fd"
    );
    if (!key) return;
    const { close } = connection;
    connection.close = () => {
      // Only once: afterwards the number may be that of another socket.
      connection.close = close;
      this.#take(Reflect.get(connection, key), connection.remoteAddr.hostname, patienceMs);
      connection.close();
    };
  }

  /** The same for a socket of `node:net`. */
  followSocket(socket: Socket & { _handle?: { fdForIpc?(): number } | null }, patienceMs: number): void {
    this.#makeRoom();
    const { _destroy: destroy, remoteAddress = "" } = socket;
    socket._destroy = (error, done) => {
      const copy = this.#isDisposed ? -1 : socket._handle?.fdForIpc?.() ?? -1;
      if (copy >= 0) {
        this.#take(copy, remoteAddress, patienceMs);
        this.#calls.close(copy);
      }
      destroy.call(socket, error, done);
    };
  }

  /** Leaves all to the kernel. */
  [Symbol.dispose](): void {
    this.#isDisposed = true;
    clearTimeout(this.#timer);
    for (const { fd } of this.#kept) this.#calls.close(fd);
    this.#kept.clear();
  }

  #take(closing: number, peer: string, patienceMs: number): void {
    if (this.#isDisposed) return;
    this.#timer ??= setTimeout(() => this.#check(), CHECK_MS);
    if (this.#isSmall(closing)) return this.#leave(closing, peer);
    const fd = this.#calls.keepSocket(closing);
    if (fd < 0) return;
    const orphan = { fd, peer, patienceMs };
    this.#kept.add(orphan);
    this.#byPeer.getOrInsertComputed(peer, () => new Set()).add(orphan);
    this.#makeRoom();
  }

  /** Ends the oldest of the address that has most: if possible those that were read meanwhile. */
  #makeRoom(): void {
    while (this.#kept.size > this.#most()) {
      const most = this.#byPeer.values().reduce((one, other) => other.size > one.size ? other : one);
      const oldest = [...most.values().take(CANDIDATES_MAX)];
      this.#end(oldest.find(({ fd }) => this.#isSmall(fd)) ?? oldest[0]!);
    }
  }

  #check(): void {
    for (const orphan of [...this.#kept.values().take(CHECKED_MAX)]) {
      const { fd, patienceMs } = orphan;
      this.#kept.delete(orphan);
      if (this.#isSmall(fd) || this.#calls.sentAgoMs(fd) > patienceMs) this.#end(orphan);
      else this.#kept.add(orphan);
    }
    this.#small.clear();
    this.#timer = this.#kept.size > 0 ? setTimeout(() => this.#check(), CHECK_MS) : undefined;
  }

  #end(orphan: Orphan): void {
    const { fd, peer } = orphan;
    this.#kept.delete(orphan);
    const ofPeer = this.#byPeer.get(peer)!;
    ofPeer.delete(orphan);
    if (ofPeer.size === 0) this.#byPeer.delete(peer);
    if (this.#isSmall(fd)) this.#leave(fd, peer);
    else {
      this.#calls.resetAtClose(fd);
      this.#log.warn("connection.reset", { peer });
    }
    this.#calls.close(fd);
  }

  /** Leaves a small one to the kernel. */
  #leave(fd: number, peer: string): void {
    const count = (this.#small.get(peer) ?? 0) + 1;
    this.#small.set(peer, count);
    if (count > FLOOD.count) this.#calls.giveUpAfter(fd, FLOOD.deafMs);
  }

  #isSmall(fd: number): boolean {
    return this.#calls.socketBytes(fd) <= SMALL_BYTES;
  }
}
