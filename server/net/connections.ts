/**
 * The common parts of all connections of a daemon: their number and limits, their deadlines, and the output
 * at the end of a turn.
 *
 * A *turn* is one piece of work of the event loop: the frames of one read, or tasks that were due. During a
 * turn frames are only queued. At its end each connection sends all of its frames in one write, which makes
 * pipelining efficient.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { SILENT_BEATS_MAX } from "../../client/protocol/limits.ts";
import type { TurnClock } from "../runtime/clock.ts";
import { Deadlines, type Timed, type Timers } from "../runtime/deadlines.ts";
import { spareConnections } from "../runtime/limits.ts";
import type { Log } from "../runtime/log.ts";
import { Shares } from "../runtime/shares.ts";
import { CLOSE, type Conversation } from "../api/conversation.ts";
import type { Seat } from "../session/session.ts";
import type { Orphans } from "./orphans.ts";

/**
 * A connection with a conversation: open from {@link Connections.enter} on, leaving from `leave` on, until
 * `gone`.
 */
export abstract class Connection implements Timed, Client {
  abstract readonly conversation: Conversation;
  abstract readonly peer: string;
  readonly pulse = new Pulse(this);
  /** Aborted by {@link Connections.gone}. */
  readonly closed = new AbortController();
  dueMs = 0;
  heapIndex = -1;
  workedMs = 0;
  /** How much was received before its hello was accepted, see {@link Connections.heardStranger}. */
  strangeBytes = 0;
  /** When the peer was last answered, if its silence is limited: monotonic milliseconds. */
  silentSinceMs = 0;
  /** Sends the queued frames of the turn. */
  abstract flush(): void;
  /** Closes the connection at once, without sending what is queued. */
  abstract cut(): void;
}

/** An HTTP connection: it has no conversation, and is silent unless a request of it is being carried out. */
export type HttpConnection = Pick<Connection, "peer" | "cut">;

export interface ConnectionsOptions {
  /** Stands still while a request is carried out. */
  readonly clock: TurnClock;
  readonly timers: Timers;
  readonly log: Log;
  readonly limits: {
    readonly connectionsMax: number;
    readonly connectionsPerAddressMax: number;
    readonly refusalPauseMs: number;
    readonly frameBytesMax: number;
    readonly outputBytesMax: number;
    readonly unsentBytesMax: number;
    readonly helloTimeoutMs: number;
  };
  readonly orphans?: Orphans;
  /** Called at the end of each turn. Frames that it queues are sent as well. */
  readonly afterTurn: () => void;
  /** Called before frames are sent, and in a turn without any: what happened has to outlive this daemon. */
  readonly commit: () => void;
  /** Called after an internal error in a turn: no state is reliable any more. */
  readonly onBroken: (error: unknown) => void;
}

/**
 * Shortest interval between log lines about failed accepts, in milliseconds: without free descriptors there
 * are very many.
 */
const TELL_INTERVAL_MS = 1_000;
/**
 * A connection is cut when this many times `outputBytesMax` wait to be sent: all answers to the waits that a
 * client may have, even if they end while it does not read for a moment.
 */
const CUT_FACTOR = 16;
/** Less than this does not count for `unsentBytesMax`, in bytes: most answers, which are sent at once. */
const UNSENT_BYTES_MIN = 16_384;
/** The share of `unsentBytesMax` that is left after connections were cut for it, so that this is rare. */
const UNSENT_SHARE = 3 / 4;

/** How much a peer may send until its hello is accepted, in bytes: several hellos of the longest kind. */
const STRANGER_BYTES_MAX = 16_384;
/** For how many bytes each of its requests counts: a short one costs no less than a long one. */
const STRANGER_REQUEST_BYTES = 1_024;
/** How much is parsed at a time, in bytes: so the rest of a stranger's flood never is. */
export const PIECE_BYTES = 4_096;
/** Time limit for a peer to read the last frames before the connection ends, in milliseconds. */
export const LAST_WORDS_MS = 5_000;
/** What the kernel keeps for each direction of a connection. By default a peer can make it megabytes. */
export const SOCKET_BUFFER_BYTES = 131_072;

/** The common state of all connections of a daemon. */
export class Connections {
  readonly limits: ConnectionsOptions["limits"];
  readonly log: Log;
  readonly orphans?: Orphans | undefined;
  /** Decides when requests are carried out. */
  readonly scheduler: Scheduler;
  /** Counts of events since the start. */
  readonly counts = {
    taken: 0,
    refused: 0,
    slowReaders: 0,
    longFrames: 0,
    failedAccepts: 0,
    madeRoom: 0,
    wrongPorts: 0,
  };
  readonly #options: ConnectionsOptions;
  readonly #open = new Set<Connection>();
  /** Connections that are closing: their peers still have to be told, and to close their side. */
  readonly #leaving = new Set<Connection>();
  readonly #http = new Set<HttpConnection>();
  /**
   * Connections without a valid hello, HTTP connections of which no request is being carried out, and closing
   * ones, the oldest first: they are cut when there are too many connections.
   */
  readonly #silent = new Set<HttpConnection>();
  /** Connections with a deadline for the next frame. */
  readonly #awaited: Deadlines<Connection>;
  /** Connections that were cut together: each may have a session with thousands of locks to end. */
  readonly #ending: Deadlines<Timed & Pick<Connection, "conversation">>;
  readonly #heartbeats: Heartbeats;
  /** The number of connections of each address, and the silent ones among them. */
  readonly #addresses = new Map<string, { count: number; readonly silent: Set<HttpConnection> }>();
  /** The number of connections of each subject, and the subject of each of them. */
  readonly #shares: Shares;
  readonly #subjectOf = new Map<Seat, string>();
  /** The seats that are kept for sessions, and those of each address. */
  readonly #kept: Deadlines<Seat & Timed>;
  readonly #keptAt = new Map<string, Set<Seat>>();
  /** Connections on which much waits to be sent, and the sum of their bytes. */
  readonly #unread = new Map<HttpConnection, { readonly bytes: number; readonly account: string }>();
  #unreadBytes = 0;
  /** When each of these events may be logged again. */
  readonly #tellDueMs = new Map<string, number>();
  #unsent: Connection[] = [];
  #closed: PromiseWithResolvers<void> | undefined;

  constructor(options: ConnectionsOptions) {
    this.#options = options;
    this.limits = options.limits;
    this.log = options.log;
    this.orphans = options.orphans;
    this.#shares = new Shares("connectionsMax", options.limits.connectionsMax);
    this.scheduler = new Scheduler(options.clock);
    this.#awaited = new Deadlines(options.timers, (connection, now) => this.#timeOut(connection, now));
    this.#kept = new Deadlines(options.timers, (seat) => this.#free(seat));
    this.#ending = new Deadlines(
      options.timers,
      ({ conversation }) => conversation.ended(),
    );
    this.#heartbeats = new Heartbeats(options.timers, () => this.#flush());
  }

  /** The number of open connections, including closing ones: each has a file descriptor. */
  get size(): number {
    return this.#open.size + this.#leaving.size + this.#http.size;
  }

  /** Returns why no more clients are accepted, or undefined [P-61]. */
  get refusal(): Fault<"LIMIT" | "DRAINING"> | undefined {
    if (this.#closed) {
      return { code: "DRAINING", message: "Cannot take the connection: the daemon leaves service" };
    }
    return this.#isFull
      ? tooMany(`${this.limits.connectionsMax} ${openText(this.#kept.size > 0)}, which is connectionsMax`)
      : undefined;
  }

  /** Adds a connection from the network, also above a limit: only its hello tells whether it has a seat. */
  accept(connection: Connection): void {
    this.#makeRoom(connection.peer);
    this.enter(connection, this.#closed && this.refusal);
  }

  /**
   * Adds a new connection, which has to introduce itself within a time limit. If it is refused, its peer is
   * told why, and it is open until {@link gone}.
   */
  enter(connection: Connection, refusal?: Connections["refusal"]): void {
    this.#count(connection, 1);
    if (refusal) {
      this.counts.refused++;
      this.#leaving.add(connection);
      return connection.conversation.fail(refusal, CLOSE.policy);
    }
    this.counts.taken++;
    this.#open.add(connection);
    connection.dueMs = this.#options.clock.now() + this.limits.helloTimeoutMs;
    this.#awaited.add(connection);
    connection.conversation.begin?.();
  }

  /** Adds an HTTP connection, in any case: its purpose is known only from a request. */
  enterHttp(connection: HttpConnection): void {
    this.#makeRoom(connection.peer);
    this.#http.add(connection);
    this.#count(connection, 1);
  }

  /** See `Wire.countFor`. */
  countFor(connection: Connection, account: string, before?: Seat): Fault | undefined {
    // An earlier hello may have counted.
    this.#uncount(connection);
    this.#setSilent(connection, true);
    const own = before && this.#isTaken(before) ? before : undefined;
    const refusal = this.#refusalFor(connection.peer, account, own);
    if (refusal) {
      this.counts.refused++;
      return refusal;
    }
    own?.free?.();
    this.#countSubject(connection, account);
    this.#setSilent(connection, false);
    return undefined;
  }

  /** See `Wire.keepSeat`. */
  keepSeat({ peer }: Connection, account: string): Seat | undefined {
    // One of many that were cut together ends later: its seat may be taken.
    if (this.refusal || this.#isFullAt(peer)) return undefined;
    const seat: Seat & Timed = {
      peer,
      dueMs: this.#options.clock.now() + this.limits.helloTimeoutMs,
      heapIndex: -1,
      free: () => this.#free(seat),
    };
    this.#kept.add(seat);
    this.#keptAt.getOrInsertComputed(peer, () => new Set()).add(seat);
    this.#countSubject(seat, account);
    return seat;
  }

  /**
   * Records that a request of an account is being carried out on an HTTP connection. Above the account's
   * share the connection stays silent, so it makes room for others.
   */
  setBusy(connection: HttpConnection, account: string): void {
    if (!this.#http.has(connection) || this.#shares.refusal(account)) return;
    this.#uncount(connection);
    this.#countSubject(connection, account);
    this.#setSilent(connection, false);
  }

  /** Records that the request is answered. */
  setIdle(connection: HttpConnection): void {
    this.#uncount(connection);
    // One that was silent before keeps its place in line: strangers who ask for pages get no younger.
    if (this.#http.has(connection)) this.#setSilent(connection, true);
  }

  /** Removes an HTTP connection that was closed, or became a WebSocket. */
  leaveHttp(connection: HttpConnection): void {
    this.setUnsent(connection, 0);
    this.#uncount(connection);
    if (this.#http.delete(connection)) this.#count(connection, -1);
  }

  /** Returns why a request that is not vital is refused, or undefined. */
  refusalForRequest({ peer }: HttpConnection): Connections["refusal"] {
    if (!this.#isFull && !this.#isFullAt(peer)) return undefined;
    const limit = this.#isFull ? "connectionsMax" : "connectionsPerAddressMax";
    return {
      code: "LIMIT",
      message: `Cannot answer: ${this.limits[limit]} connections are busy, which is ${limit}`,
    };
  }

  /** Logs that a port could not accept a connection. */
  acceptFailed(port: "tcp" | "http", error: unknown): void {
    this.counts.failedAccepts++;
    if (this.#isToTell(`${port}.accept_failed`)) {
      this.log.warn(`${port}.accept_failed`, { error, failed: this.counts.failedAccepts });
    }
  }

  /** Logs that a peer connected to a port for another protocol [P-89]. */
  cameToWrongPort(port: "tcp" | "http", { peer, speaks }: { peer: string; speaks: string }): void {
    this.counts.wrongPorts++;
    if (this.#isToTell(`${port}.wrong_port`)) {
      this.log.warn(`${port}.wrong_port`, { peer, speaks, came: this.counts.wrongPorts });
    }
  }

  /** Logs why a web page was refused: its browser does not tell the programmer. */
  refusedPage(peer: string, reason: string): void {
    if (this.#isToTell("http.page_refused")) this.log.warn("http.page_refused", { peer, reason });
  }

  /** Handles a frame of the peer, after its conversation did. */
  heard(connection: Connection): void {
    if (connection.conversation.introduced) this.#setSilent(connection, false);
    this.#heartbeats.heard(connection.pulse, this.#options.clock.now());
  }

  /**
   * Counts what a peer has sent without an accepted hello, and closes the connection of one that sends much:
   * thousands of them would keep all others waiting. Returns whether it may go on.
   */
  heardStranger(connection: Connection, { bytes, requests }: { bytes: number; requests: number }): boolean {
    const { conversation } = connection;
    if (conversation.introduced) return true;
    // What is read behind a resume is at most a frame, which may be that of its session.
    connection.strangeBytes += (conversation.backlog ? 0 : bytes) + requests * STRANGER_REQUEST_BYTES;
    if (connection.strangeBytes <= STRANGER_BYTES_MAX) return true;
    const message = `Cannot read on: want a good hello, after ${STRANGER_BYTES_MAX} bytes without one`;
    conversation.fail({ code: "LIMIT", message }, CLOSE.policy);
    return false;
  }

  /** Records the end of a conversation; its connection is open until {@link gone}. */
  leave(connection: Connection, { isOneOfMany = false } = {}): void {
    if (!this.#open.delete(connection)) return;
    this.#uncount(connection);
    this.#leaving.add(connection);
    this.#setSilent(connection, true);
    this.#awaited.remove(connection);
    this.#heartbeats.remove(connection.pulse);
    const { conversation } = connection;
    if (isOneOfMany) this.#ending.add({ conversation, dueMs: this.#options.clock.now(), heapIndex: -1 });
    else conversation.ended();
  }

  /** Removes a connection that was closed. */
  gone(connection: Connection): void {
    this.leave(connection);
    // With a reason, since making the default one takes time.
    connection.closed.abort("closed");
    this.setUnsent(connection, 0);
    if (this.#leaving.delete(connection)) this.#count(connection, -1);
    if (this.#open.size + this.#leaving.size === 0) this.#closed?.resolve();
  }

  /** Stops accepting connections. Resolves when the last one is closed, except those of HTTP. */
  close(): Promise<void> {
    this.#closed ??= Promise.withResolvers();
    if (this.#open.size + this.#leaving.size === 0) this.#closed.resolve();
    return this.#closed.promise;
  }

  /** To be called before frames are sent, see {@link ConnectionsOptions.commit}. */
  commit(): void {
    this.#options.commit();
  }

  /** Registers a connection with frames to send at the end of the turn. */
  hasToSend(connection: Connection): void {
    this.#unsent.push(connection);
  }

  /** Runs a turn for a request of a peer, when it is scheduled; see {@link Scheduler.run}. */
  serve(client: Client, work: () => void, afterMs = 0): Promise<void> | undefined {
    return this.scheduler.run(client, () => this.turn(work), { afterMs });
  }

  /**
   * Does the same for work that a closed connection does not need. Its close ends the wait: no limit counts
   * it any more, and new connections can push others out faster than those get their turns.
   */
  serveOpen(connection: Connection, work: () => void, afterMs = 0): Promise<void> | undefined {
    return this.scheduler.run(connection, () => this.turn(work), {
      afterMs,
      signal: connection.closed.signal,
    });
  }

  /** Repeats `work` in such turns, as often as each has time, until it returns false. */
  async serveAll(client: Client, work: () => boolean): Promise<void> {
    // The caller may be within a turn.
    await undefined;
    for (let hasMore = true; hasMore;) {
      hasMore = false;
      await this.serve(client, () => {
        while (!hasMore && work()) hasMore = !this.scheduler.hasTime;
      });
    }
  }

  /**
   * Cuts a connection after `delayMs`, in its address's share of the time: thousands may be due together.
   * Returns a function that cancels that.
   */
  cutLater(connection: HttpConnection, delayMs: number): () => void {
    let due: AbortController | undefined;
    const timer = setTimeout(() => {
      const { signal } = due = new AbortController();
      const cut = () => this.turn(() => connection.cut());
      void this.scheduler.run(endsShare(connection.peer), cut, { afterMs: CUT_MS, signal });
    }, delayMs);
    // With a reason, since making the default one takes time.
    return () => due ? due.abort("cancelled") : clearTimeout(timer);
  }

  /**
   * Resolves when there is time for the TLS handshake of a peer, or when its socket has closed. Returns
   * undefined when there is time now.
   */
  timeForTls(peer: string, socket: Closable): Promise<void> | undefined {
    // A line of their own: thousands of them would keep the hello of one that is done waiting.
    const conversation = { introduced: false, account: `handshakes at ${peer}` };
    const stranger = { workedMs: 0, peer, conversation };
    return this.scheduler.run(stranger, () => {}, { afterMs: TLS_MS, signal: closeSignal(socket) });
  }

  turn(work: () => void): void {
    try {
      // Not at the end: what a turn has written may be taken at once.
      if (this.#unreadBytes > this.limits.unsentBytesMax) this.#cutUnread();
      work();
      // What is answered is written down with the answers. The beginning of a wait has none.
      if (this.#unsent.length === 0) this.commit();
      do {
        this.#flush();
        this.#options.afterTurn();
      } while (this.#unsent.length > 0);
    } catch (error) {
      this.#options.onBroken(error);
    }
  }

  /** Handles a peer that sent no hello in time, or was silent for too long. */
  #timeOut(connection: Connection, now: number): void {
    const { conversation } = connection;
    const afterMs = conversation.introduced ? conversation.silenceMsMax : this.limits.helloTimeoutMs;
    if (afterMs === undefined) return;
    if (conversation.introduced && now < connection.silentSinceMs + afterMs) {
      connection.dueMs = connection.silentSinceMs + afterMs;
      return this.#awaited.add(connection);
    }
    conversation.timeOut(afterMs);
    // If the conversation continues, its time limit starts again.
    this.#allowSilence(connection, now);
  }

  /**
   * Closes the connection of a peer if far too much waits to be sent to it: `waiting` characters. Returns
   * whether it did. What others cause, and answers to requests, are held back long before.
   */
  cutSlow(connection: Connection, waiting: number): boolean {
    if (waiting <= CUT_FACTOR * this.limits.outputBytesMax) return false;
    this.counts.slowReaders++;
    this.log.warn("connection.cut", { reason: "it does not read", waiting });
    connection.cut();
    return true;
  }

  /**
   * For how many bytes each one counts that waits to be sent. When all connections together have much, each
   * counts as slow sooner and gets no more events: else others could have it cut.
   */
  get unsentWeight(): number {
    const { unsentBytesMax, outputBytesMax } = this.limits;
    return this.#unreadBytes > unsentBytesMax / 2 ? outputBytesMax / UNSENT_BYTES_MIN : 1;
  }

  /** Records how many bytes wait to be sent on a connection. All strangers have one account. */
  setUnsent(connection: HttpConnection, bytes: number, account = "all strangers"): void {
    if (bytes < UNSENT_BYTES_MIN && this.#unread.size === 0) return;
    this.#unreadBytes -= this.#unread.get(connection)?.bytes ?? 0;
    if (bytes < UNSENT_BYTES_MIN) return void this.#unread.delete(connection);
    this.#unread.set(connection, { bytes, account });
    this.#unreadBytes += bytes;
  }

  /** Closes connections until little waits to be sent: each time the fullest one of the fullest account. */
  #cutUnread(): void {
    const fullestLast = [...this.#unread].sort(([, one], [, other]) => one.bytes - other.bytes);
    const accounts = [...Map.groupBy(fullestLast, ([, { account }]) => account).values()].map((unread) => {
      return { unread, bytes: unread.reduce((sum, [, { bytes }]) => sum + bytes, 0) };
    });
    while (this.#unreadBytes > UNSENT_SHARE * this.limits.unsentBytesMax) {
      const fullest = accounts.reduce((one, other) => other.bytes > one.bytes ? other : one);
      const [connection, { bytes, account }] = fullest.unread.pop()!;
      fullest.bytes -= bytes;
      this.counts.slowReaders++;
      if (this.#isToTell("connection.cut unread")) {
        this.log.warn("connection.cut", { reason: "its client has most of unsentBytesMax", account });
      }
      this.setUnsent(connection, 0);
      if (connection instanceof Connection) this.leave(connection, { isOneOfMany: true });
      connection.cut();
    }
  }

  /** Closes every connection. */
  cutAll(): void {
    for (const connection of [...this.#open, ...this.#leaving]) connection.cut();
    while (this.#ending.size > 0) this.#ending.run(Infinity);
  }

  /** Returns why a client gets no seat, or undefined. It gives up its `own` one for it. */
  #refusalFor(peer: string, account: string, own: Seat | undefined): Fault | undefined {
    if (!own && this.#isFull) return this.refusal;
    if (own?.peer !== peer && this.#isFullAt(peer)) {
      const open = `from its address ${openText(this.#keptAt.has(peer))}`;
      return tooMany(`${this.limits.connectionsPerAddressMax} ${open}, which is connectionsPerAddressMax`);
    }
    const excess = own || account === peer ? undefined : this.#shares.refusal(account);
    return excess === undefined ? undefined : tooMany(excess);
  }

  #isTaken(seat: Seat): boolean {
    return seat instanceof Connection ? this.#open.has(seat) : !!this.#keptAt.get(seat.peer)?.has(seat);
  }

  /** Whether all seats are taken. Silent connections have none. */
  get #isFull(): boolean {
    return this.size - this.#silent.size + this.#kept.size >= this.limits.connectionsMax;
  }

  /** The same for the seats of an address. */
  #isFullAt(peer: string): boolean {
    const { count = 0, silent } = this.#addresses.get(peer) ?? {};
    const kept = this.#keptAt.get(peer)?.size ?? 0;
    return count - (silent?.size ?? 0) + kept >=
      this.limits.connectionsPerAddressMax;
  }

  /** Closes a silent connection when the spare ones for all, or for that address, are in use. */
  #makeRoom(peer: string): void {
    const most = (limit: number) => limit + spareConnections(limit);
    const { connectionsMax, connectionsPerAddressMax } = this.limits;
    const address = this.#addresses.get(peer);
    let silent: HttpConnection | undefined;
    if (address && address.count >= most(connectionsPerAddressMax)) {
      silent = this.#leaving.values().find((other) => other.peer === peer) ??
        address.silent.values().next().value;
    }
    if (this.size >= most(connectionsMax)) silent ??= this.#leastMissed();
    if (!silent) return;
    this.counts.madeRoom++;
    if (this.#isToTell("connection.cut")) {
      this.log.warn("connection.cut", {
        reason: "it is silent, and others want in",
        cut: this.counts.madeRoom,
      });
    }
    silent.cut();
  }

  /**
   * Returns the silent connection to cut first: one that is closing, since it was answered. Any other may be
   * about to renew a lock, so then it is one of the oldest, of the address that has most silent ones. The
   * candidates are as many as the spare connections: those that are passed over gather at the front.
   */
  #leastMissed(): HttpConnection | undefined {
    const [closing] = this.#leaving;
    if (closing) return closing;
    const oldest = [...this.#silent.values().take(spareConnections(this.limits.connectionsMax))];
    const counts = oldest.map(({ peer }) => this.#addresses.get(peer)?.silent.size ?? 0);
    return oldest[counts.indexOf(Math.max(...counts))];
  }

  /** Whether a frequent event may be logged now. */
  #isToTell(event: string): boolean {
    const now = this.#options.clock.now();
    if (now < (this.#tellDueMs.get(event) ?? -Infinity)) return false;
    this.#tellDueMs.set(event, now + TELL_INTERVAL_MS);
    return true;
  }

  /** Counts a new connection for its address, as a silent one; or one that is closed no longer. */
  #count(connection: HttpConnection, change: 1 | -1): void {
    const address = this.#addresses.getOrInsertComputed(
      connection.peer,
      () => ({ count: 0, silent: new Set() }),
    );
    this.#setSilent(connection, change > 0);
    if ((address.count += change) === 0) this.#addresses.delete(connection.peer);
  }

  #setSilent(connection: HttpConnection, isSilent: boolean): void {
    if (this.#silent.has(connection) === isSilent) return;
    for (const all of [this.#silent, this.#addresses.get(connection.peer)?.silent]) {
      if (isSilent) all?.add(connection);
      else all?.delete(connection);
    }
  }

  #countSubject(seat: Seat, account: string): void {
    // Without an access key, the limit for an address applies. One access key may be on many hosts.
    if (account === seat.peer) return;
    this.#shares.add(account, 1);
    this.#subjectOf.set(seat, account);
  }

  #uncount(seat: Seat): void {
    const subject = this.#subjectOf.get(seat);
    if (subject === undefined) return;
    this.#subjectOf.delete(seat);
    this.#shares.add(subject, -1);
  }

  #free(seat: Seat & Timed): void {
    this.#kept.remove(seat);
    this.#uncount(seat);
    const seats = this.#keptAt.get(seat.peer);
    if (seats?.delete(seat) && seats.size === 0) this.#keptAt.delete(seat.peer);
  }

  #flush(): void {
    // A flush can close a slow connection, whose locks go to others, which then have frames to send as well.
    while (this.#unsent.length > 0) {
      const unsent = this.#unsent;
      this.#unsent = [];
      for (const connection of unsent) {
        connection.flush();
        // A hello may be answered long after it arrived: the heartbeat starts with the answer at the latest.
        if (connection.pulse.heapIndex === -1 && this.#open.has(connection)) this.heard(connection);
        if (connection.conversation.silenceMsMax !== undefined) {
          this.#allowSilence(connection, this.#options.clock.now());
        }
      }
    }
  }

  /** Starts the time limit for the silence of a peer again. */
  #allowSilence(connection: Connection, now: number): void {
    const { introduced, silenceMsMax } = connection.conversation;
    if (!introduced || silenceMsMax === undefined || !this.#open.has(connection)) return;
    connection.silentSinceMs = now;
    // An earlier deadline stays: when it is over, the rest of the time is set.
    if (connection.heapIndex !== -1 && connection.dueMs <= now + silenceMsMax) return;
    this.#awaited.remove(connection);
    connection.dueMs = now + silenceMsMax;
    this.#awaited.add(connection);
  }
}

function openText(hasKept: boolean): string {
  return hasKept ? "are open or kept for a resume" : "are open";
}

function tooMany(why: string): Fault<"LIMIT"> {
  return { code: "LIMIT", message: `Cannot take the connection: ${why}` };
}

interface Closable {
  once(event: "close", listener: () => void): void;
}

/** Returns a signal that is aborted when an open socket closes. */
export function closeSignal(socket: Closable): AbortSignal {
  const closed = new AbortController();
  // With a reason, since making the default one takes time.
  socket.once("close", () => closed.abort("closed"));
  return closed.signal;
}

/** For how long a TLS handshake counts, in milliseconds: with a certificate of 4,096 bits it takes 4. */
const TLS_MS = 2;
/** What the runtime takes after a connection with TLS was cut, about, in milliseconds. */
const CUT_MS = 0.3;

/** How long the daemon works until sockets and timers have a turn, in milliseconds. */
const ROUND_MS = 3;
const LOOPBACK = "127.0.0.1";
/** After this time a look at the sockets counts as done, in milliseconds: it should never take so long. */
const LOOK_MS_MAX = 100;
/** The runtime carries out 128 reads and writes in a row: those of this many clients. */
const FOUND_AT_ONCE = 64;
/** How long it works before it checks whether they had one, in milliseconds. */
const UNWATCHED_MS = 1;
/** How long one client is served until others have a turn, in milliseconds. */
const SHARE_MS = 1;
/** The same for a client that has not introduced itself. */
const STRANGER_SHARE_MS = SHARE_MS / 4;

/** A client with work for the daemon. */
export interface Client {
  readonly peer: string;
  /** Its share of the work since the start, in milliseconds. Only {@link Scheduler} changes it. */
  workedMs: number;
  readonly conversation: {
    /** Whether it has introduced itself. */
    readonly introduced: boolean;
    /** Whose share of the time its work takes; undefined: that of strangers at its address. */
    readonly account?: string | undefined;
  };
}

/**
 * Returns what the scheduler charges for work of an HTTP request. An account has one share for work that
 * keeps its locks alive (`isVital`), and one for the rest. In each, work is done in its order.
 */
export function httpShare(account: string, { isVital = false } = {}): Client {
  const conversation = { introduced: true, account: `${isVital ? "vital" : "http"} ${account}` };
  return { workedMs: 0, peer: account, conversation };
}

/** Returns what it charges for closing connections: a line of their own, behind which no request waits. */
export function endsShare(peer: string): Client {
  return { workedMs: 0, peer, conversation: { introduced: false, account: `ends at ${peer}` } };
}

/** Work of one account that waits. */
interface Line {
  /** That of clients with little work since the last look at the sockets, and that of all others. */
  readonly first: Set<() => void>;
  readonly later: Set<() => void>;
  /** How long it may work in its turn, in milliseconds; below zero when it took too long before. */
  creditMs: number;
}

/**
 * Divides the daemon's time fairly among accounts, and among the clients of each, so that one with many
 * pipelined requests or connections does not delay the others.
 *
 * On this runtime, reads and writes that are possible at once resolve without a return to the event loop.
 * While any task is pending, it looks at its other sockets rarely, and a few busy clients would be served for
 * seconds before all others. So work is done in rounds, and each ends when the runtime has looked at them:
 * see {@link SocketWatch}.
 *
 * ```text
 *   IDLE ──▶ ROUND ──▶ REST ──▶ ROUND or IDLE
 *              └──▶ IDLE
 * ```
 *
 * - IDLE: work is done when it arrives.
 * - ROUND [#beginRound]: there was some work. Work is done when it arrives. If the runtime looks at its
 *   sockets in time, the state is IDLE again.
 * - REST [run]: that is late by {@link ROUND_MS}. Work is queued until then, so that the runtime has nothing
 *   else to do. Then accounts take turns of the same length, whatever a single piece of work takes (deficit
 *   round robin, Shreedhar and Varghese 1995), and in each those clients go first that had little work.
 *
 * `docs/design/0022-shared-time.md` gives the reasons.
 */
export class Scheduler {
  readonly #clock: TurnClock;
  /** All work since the start, and until the last look at the sockets, in milliseconds. */
  #workedMs = 0;
  #workedBeforeMs = 0;
  #turnEndsMs = 0;
  #sockets: SocketWatch | undefined;
  /** Resolves when those that were served are read from again. */
  #turnToRead: PromiseWithResolvers<void> | undefined;
  /** Resolves at the next look at the sockets. */
  #look: PromiseWithResolvers<void> | undefined;
  /** The number of those that wait for it, now and at the last look. */
  #readers = 0;
  #readersBefore = 0;
  /** Stands in for {@link #sockets} where there is none. */
  #timer: ReturnType<typeof setTimeout> | undefined;
  /** When the look at the sockets counts as late; Infinity while there is none to come. */
  #roundEndsMs = Infinity;
  /** Work that waits for the next look, by account. */
  readonly #waiting = new Map<string, Line>();

  constructor(clock: TurnClock) {
    this.#clock = clock;
  }

  /** Whether the present work may continue; if not, the rest of it must be passed to {@link run} again. */
  get hasTime(): boolean {
    return this.#clock.running.now() < this.#turnEndsMs;
  }

  /**
   * Returns what to wait for before more is read from a client that was served; undefined: nothing. What it
   * sends next could be found before what others have sent long ago. So all who were served are read from
   * again when a look at the sockets finds hardly any others.
   */
  turnToRead(): Promise<void> | undefined {
    if (this.#sockets === undefined || this.#roundEndsMs === Infinity) return undefined;
    this.#readers++;
    return (this.#turnToRead ??= Promise.withResolvers<void>()).promise;
  }

  /** Resolves when the runtime has looked at all its sockets. */
  nextLook(): Promise<void> {
    if (this.#roundEndsMs === Infinity) this.#beginRound(this.#clock.running.now());
    return (this.#look ??= Promise.withResolvers<void>()).promise;
  }

  /**
   * Does work, at once or later. Returns a promise only when it is later, which resolves when it is done.
   * `afterMs` is the time that the runtime takes for it afterwards. Once `signal` is aborted, work does not
   * wait: it is dropped, and the promise resolves. No limit counts what closed connections would leave here.
   */
  run(
    client: Client,
    work: () => void,
    { afterMs = 0, signal }: { readonly afterMs?: number; readonly signal?: AbortSignal } = {},
  ): Promise<void> | undefined {
    const now = this.#clock.running.now();
    if (now < this.#roundEndsMs && !this.#isWaitedFor) {
      this.#carryOut(client, work, now, afterMs);
      return undefined;
    }
    if (signal?.aborted) return Promise.resolve();
    if (!this.#isWaitedFor) this.#rest();
    const { first, later } = this.#lineOf(client);
    const place = client.workedMs - this.#workedBeforeMs < shareOf(client) ? first : later;
    return new Promise((resolve) => {
      const leave = () => {
        signal?.removeEventListener("abort", leave);
        place.delete(piece);
        resolve();
      };
      const piece = () => {
        this.#carryOut(client, work, this.#clock.running.now(), afterMs);
        leave();
      };
      place.add(piece);
      signal?.addEventListener("abort", leave);
    });
  }

  /**
   * Begins to watch for looks at the sockets; without the permission to connect to itself, a timer has to do.
   * Rejects with an error of the operating system, such as one of a host without a loopback interface.
   */
  async watchSockets(): Promise<void> {
    // Only asked here: a prompt would hold up the start.
    const { state } = Deno.permissions.querySync({ name: "net", host: LOOPBACK });
    if (state !== "granted") return;
    this.#sockets = await SocketWatch.open({
      onLook: () => this.#rested(),
      onEnd: () => this.#sockets = undefined,
    });
  }

  /** There will be no more work. */
  close(): void {
    clearTimeout(this.#timer);
    this.#sockets?.close();
    this.#sockets = undefined;
    this.#turnToRead?.resolve();
    this.#look?.resolve();
  }

  get #isWaitedFor(): boolean {
    return this.#waiting.size > 0;
  }

  #lineOf({ peer, conversation: { account = `strangers at ${peer}` } }: Client): Line {
    let line = this.#waiting.get(account);
    if (!line) this.#waiting.set(account, line = { first: new Set(), later: new Set(), creditMs: 0 });
    return line;
  }

  #carryOut(client: Client, work: () => void, now: number, afterMs: number): void {
    this.#turnEndsMs = now + shareOf(client);
    this.#clock.stand(now);
    work();
    this.#clock.stand(undefined);
    const endMs = this.#clock.running.now();
    const tookMs = endMs - now + afterMs;
    client.workedMs = Math.max(client.workedMs, this.#workedBeforeMs) + tookMs;
    this.#workedMs += tookMs;
    this.#roundEndsMs -= afterMs;
    if (this.#roundEndsMs === Infinity && this.#workedMs - this.#workedBeforeMs > UNWATCHED_MS) {
      this.#beginRound(endMs);
    }
  }

  #beginRound(now: number): void {
    this.#roundEndsMs = now + ROUND_MS;
    this.#sockets?.ask();
    this.#timer = setTimeout(() => this.#rested(), this.#sockets ? LOOK_MS_MAX : 0);
  }

  /**
   * Sets the timer anew when work begins to wait for it. It would be due at once, and sockets would have no
   * turn as long as the work before has left tasks, as the answers of HTTP do.
   */
  #rest(): void {
    if (this.#sockets) return;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#rested(), 0);
  }

  /** Handles a look at the sockets. */
  #rested(): void {
    clearTimeout(this.#timer);
    this.#look?.resolve();
    this.#look = undefined;
    this.#roundEndsMs = Infinity;
    // As many as one look can find: others may be behind them.
    const hasMore = this.#readers - this.#readersBefore >= FOUND_AT_ONCE;
    if (!hasMore) {
      this.#turnToRead?.resolve();
      this.#turnToRead = undefined;
      this.#readers = 0;
    }
    this.#readersBefore = this.#readers;
    this.#workedBeforeMs = this.#workedMs;
    if (!this.#isWaitedFor && !hasMore) return;
    this.#beginRound(this.#clock.running.now());
    for (const [account, line] of this.#waiting) {
      this.#serve(line);
      // Behind all others: this loop comes to it again.
      this.#waiting.delete(account);
      if (line.first.size + line.later.size > 0) this.#waiting.set(account, line);
      if (this.#clock.running.now() >= this.#roundEndsMs) return;
    }
  }

  /** Gives an account its turn. */
  #serve(line: Line): void {
    const { first, later } = line;
    line.creditMs += SHARE_MS;
    if (line.creditMs <= 0) return;
    const endMs = this.#workedMs + line.creditMs;
    for (const pieces of [first, later]) {
      // Clients with much work get some time in any case. One piece would not do: those of connections that
      // were cut take no time, and would pile up.
      const untilMs = Math.max(endMs, this.#workedMs + (pieces === later ? STRANGER_SHARE_MS : 0));
      for (const piece of pieces) {
        piece();
        if (this.#workedMs >= untilMs) break;
      }
    }
    line.creditMs = endMs - this.#workedMs;
  }
}

/**
 * Tells when the runtime has looked at all its sockets: a byte that the daemon sends to itself is found only
 * then, since it is awaited before it is sent.
 */
class SocketWatch {
  readonly #near: Deno.TcpConn;
  readonly #far: Deno.TcpConn;

  private constructor(near: Deno.TcpConn, far: Deno.TcpConn) {
    this.#near = near;
    this.#far = far;
  }

  /** `onLook` is called after each look that was asked for, `onEnd` when there will be no more. */
  static async open(events: { onLook: () => void; onEnd: () => void }): Promise<SocketWatch> {
    using listener = Deno.listen({ hostname: LOOPBACK, port: 0 });
    const near = await Deno.connect({ hostname: LOOPBACK, port: listener.addr.port });
    near.setNoDelay(true);
    let far = await listener.accept();
    // Another program of this machine may have been faster.
    while (far.remoteAddr.port !== near.localAddr.port) {
      far.close();
      far = await listener.accept();
    }
    const watch = new SocketWatch(near, far);
    void watch.#follow(events);
    return watch;
  }

  ask(): void {
    this.#near.write(new Uint8Array(1)).catch(() => {});
  }

  close(): void {
    this.#near.close();
    this.#far.close();
  }

  async #follow({ onLook, onEnd }: { onLook: () => void; onEnd: () => void }): Promise<void> {
    // Reads all bytes: after a look that was late ({@link LOOK_MS_MAX}) there are two. One that was left over
    // would end each later read at once, without a look. However the connection ends, the daemon goes on.
    const read = () => this.#far.read(new Uint8Array(64)).catch(() => null);
    for (let next = read(); await next !== null;) {
      next = read();
      onLook();
    }
    onEnd();
  }
}

function shareOf({ conversation }: Client): number {
  return conversation.introduced ? SHARE_MS : STRANGER_SHARE_MS;
}

/**
 * Detects dead peers, [P-17]: a silent peer is asked for a sign of life, and disconnected when it sends none.
 * Otherwise a vanished peer cannot be distinguished from a silent one; TCP alone takes hours for that.
 *
 * ```text
 *   NONE ──▶ ALIVE ──▶ ASKED ──▶ NONE
 *              ▲─────────┘
 * ```
 *
 * - NONE: not introduced, or gone; no deadline. A dialect without heartbeats stays here.
 * - ALIVE [heard]: it sent a frame, or its hello was answered. Its deadline is `askMs` after one of its
 *   frames, not always the last: so a frame costs no change of the heap.
 * - ASKED [#expire]: silent for `askMs`, and asked; at its deadline it is disconnected.
 *
 * Only {@link Heartbeats} changes the fields, except for `hasWritten`.
 */
export class Pulse implements Timed {
  dueMs = Infinity;
  heapIndex = -1;
  /** When its peer last sent a frame, in monotonic milliseconds. */
  heardMs = 0;
  asked = false;
  /** Whether the transport has begun a write since the peer was asked: it cannot while that reads nothing. */
  hasWritten = false;

  constructor(readonly connection: { readonly conversation: Conversation }) {}
}

export class Heartbeats {
  readonly #pulses: Deadlines<Pulse>;

  /**
   * `flush` is called after each deadline: the end of a session with thousands of locks has to count for the
   * time of the turn before the next one begins.
   */
  constructor(timers: Timers, flush: () => void = () => {}) {
    this.#pulses = new Deadlines(timers, (pulse, now) => {
      this.#expire(pulse, now);
      flush();
    });
  }

  /** Records a frame of the peer. */
  heard(pulse: Pulse, now: number): void {
    const { heartbeatMs = 0, askMs = heartbeatMs, introduced } = pulse.connection.conversation;
    if (heartbeatMs === 0 || !introduced) return;
    pulse.heardMs = now;
    if (pulse.heapIndex === -1 || pulse.asked) this.#arm(pulse, now + askMs);
    pulse.asked = false;
  }

  /** Removes a connection that has ended; does nothing when it was never added. */
  remove(pulse: Pulse): void {
    this.#pulses.remove(pulse);
  }

  /** Asks a silent peer for a sign of life, and disconnects one that did not answer. */
  #expire(pulse: Pulse, now: number): void {
    const { conversation } = pulse.connection;
    const { heartbeatMs = 0, askMs = heartbeatMs } = conversation;
    // If this process itself was suspended, or holds the peer up, frames may wait unread: it is not dead.
    // But answers that it does not read are a backlog of its own making.
    const isHeldUp = conversation.backlog !== undefined && pulse.hasWritten;
    const mayBeUnread = now - pulse.dueMs > heartbeatMs || isHeldUp;
    if (pulse.asked && !mayBeUnread) conversation.timeOut(SILENT_BEATS_MAX * heartbeatMs);
    else if (now - pulse.heardMs < askMs) this.#arm(pulse, pulse.heardMs + askMs);
    else {
      pulse.asked = true;
      pulse.hasWritten = false;
      conversation.ping?.();
      this.#arm(pulse, now + SILENT_BEATS_MAX * heartbeatMs - askMs);
    }
  }

  #arm(pulse: Pulse, dueMs: number): void {
    this.#pulses.remove(pulse);
    pulse.dueMs = dueMs;
    this.#pulses.add(pulse);
  }
}
