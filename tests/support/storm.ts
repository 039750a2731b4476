/**
 * A stress test workload: clients run random lock operations and record a history, while connections are
 * dropped and daemons are killed.
 *
 * @module
 */
import {
  type Client,
  connect,
  ConnectionError,
  type ErrorCode,
  type Lock,
  LockBusyError,
  LockError,
  type Mode,
} from "../../client/mod.ts";
import type { DaemonProcess } from "./daemon.ts";
import { pause } from "./eventually.ts";
import type { History, Hold, Lifetime, RequestRecord } from "./history.ts";
import { oneOf, type Random } from "./random.ts";
import { Relay } from "./relay.ts";

const NAMES = ["storm/a", "storm/b", "storm/c"] as const;
const MODES = ["EX", "EX", "PW", "PR", "PR", "CW", "CR", "NL"] as const satisfies Mode[];
const KINDS = ["try", "wait", "abort", "stay"] as const;
const HOLD_MS_MAX = 3;
const WAIT_MS_MAX = 30;
/** Short, because a proxy to a killed daemon stays dead even after the daemon is replaced. */
const CONNECT_MS = 500;
/** On average, one request in this many ends with a closed or dropped connection. */
const REQUESTS_PER_CONNECTION = 25;

/** Daemons on one directory, which are killed and started again. */
export class StormDaemons implements AsyncDisposable {
  readonly #start: (index: number) => Promise<DaemonProcess>;
  readonly #running: { daemon: DaemonProcess; life: Lifetime }[] = [];
  /** How many were killed. */
  killed = 0;

  /** `start` launches the daemon with a given index on the shared directory. */
  constructor(start: (index: number) => Promise<DaemonProcess>) {
    this.#start = start;
  }

  /** The current daemons, possibly including one that was just killed. */
  get running(): readonly { readonly daemon: DaemonProcess; readonly life: Lifetime }[] {
    return this.#running;
  }

  /** Starts a daemon at a new or existing index. */
  async start(index: number = this.#running.length): Promise<void> {
    const daemon = await this.#start(index);
    this.#running[index] = { daemon, life: { what: `daemon ${daemon.pid}`, endedMs: Infinity } };
  }

  /** Kills and replaces a daemon. */
  async replace(index: number): Promise<void> {
    const { daemon, life } = this.#running[index]!;
    life.endedMs = performance.now();
    daemon.kill("SIGKILL");
    await daemon[Symbol.asyncDispose]();
    this.killed++;
    await this.start(index);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const { daemon } of this.#running) await daemon[Symbol.asyncDispose]();
  }
}

/** A client that connects through a proxy and is recreated after each disconnect. */
export class StormClient implements AsyncDisposable {
  readonly #daemons: StormDaemons;
  readonly #random: Random;
  readonly #history: History;
  readonly #toleratedCodes: readonly ErrorCode[];
  #connection:
    | { client: Client; lives: readonly [Lifetime, Lifetime]; relay: Relay; ended: boolean }
    | undefined;

  /** `toleratedCodes` lists tolerated error codes, in addition to those expected from the wait option. */
  constructor(
    daemons: StormDaemons,
    { random, history, toleratedCodes = [] }: {
      random: Random;
      history: History;
      toleratedCodes?: readonly ErrorCode[];
    },
  ) {
    this.#toleratedCodes = toleratedCodes;
    this.#daemons = daemons;
    this.#random = random;
    this.#history = history;
  }

  /** Makes one request after another. */
  async play(requests: number): Promise<void> {
    for (let count = 0; count < requests; count++) await this.#request();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#end("close");
  }

  async #request(): Promise<void> {
    const random = this.#random;
    const connection = await this.#connected();
    const [name, mode, kind] = [oneOf(random, NAMES), oneOf(random, MODES), oneOf(random, KINDS)];
    const request: RequestRecord = {
      what: `${kind} ${name} in ${mode} at ${connection.lives[0].what}`,
      outcomes: 0,
    };
    this.#history.requests.push(request);
    const lock = await acquireBy(connection.client, {
      name,
      mode,
      kind,
      ms: 1 + random(WAIT_MS_MAX),
      toleratedCodes: this.#toleratedCodes,
    });
    request.outcomes++;
    const ending = random(REQUESTS_PER_CONNECTION) === 0;
    if (lock) {
      const hold = this.#hold(lock, connection.lives);
      await pause(random(HOLD_MS_MAX));
      if (ending) await this.#end(oneOf(random, ["close", "cut"]));
      hold.toMs = Math.min(hold.toMs, performance.now());
      await lock.release().catch(() => {});
      // A disconnect fails an in-flight release. Yield so that the client's closure is reported too.
      await pause(0);
      hold.lost = lock.signal.aborted || connection.ended;
    } else if (ending) await this.#end(oneOf(random, ["close", "cut"]));
  }

  #hold({ name, mode, token, signal }: Lock, lives: readonly Lifetime[]): Hold {
    const hold: Hold = { name, mode, token, lives, fromMs: performance.now(), toMs: Infinity, lost: false };
    signal.addEventListener("abort", () => hold.toMs = Math.min(hold.toMs, performance.now()));
    this.#history.holds.push(hold);
    return hold;
  }

  /** Returns the current connection, or connects to a random daemon. */
  async #connected() {
    while (!this.#connection || this.#connection.ended) {
      await this.#end("close");
      const { daemon, life } = oneOf(this.#random, this.#daemons.running as [StormDaemons["running"][0]]);
      const overTcp = this.#random(2) === 0;
      const relay = await Relay.open(overTcp ? daemon.tcpPort : daemon.httpPort);
      try {
        const url = overTcp ? `distrilock://127.0.0.1:${relay.port}` : `ws://127.0.0.1:${relay.port}`;
        const connection = {
          client: await connect(url, { grace: 0, reconnect: false, connectTimeoutMs: CONNECT_MS }),
          lives: [life, newConnection()] as const,
          relay,
          ended: false,
        };
        void connection.client.closed.then(() => connection.ended = true);
        this.#connection = connection;
      } catch (error) {
        relay[Symbol.dispose]();
        // The daemon is being replaced.
        if (!(error instanceof ConnectionError)) throw error;
        await pause(5);
      }
    }
    return this.#connection;
  }

  async #end(how: "close" | "cut"): Promise<void> {
    if (!this.#connection) return;
    const { client, lives: [, life], relay } = this.#connection;
    life.endedMs = Math.min(life.endedMs, performance.now());
    if (how === "cut") relay[Symbol.dispose]();
    else await client.close();
    await client.closed;
    relay[Symbol.dispose]();
    this.#connection = undefined;
  }
}

/** Acquires a lock in the given way. Returns null on an expected refusal. */
async function acquireBy(
  client: Client,
  { name, mode, kind, ms, toleratedCodes }: {
    name: string;
    mode: Mode;
    kind: typeof KINDS[number];
    ms: number;
    toleratedCodes: readonly ErrorCode[];
  },
): Promise<Lock | null> {
  const controller = new AbortController();
  const timer = kind === "abort" ? setTimeout(() => controller.abort(), ms) : undefined;
  try {
    if (kind === "try") return await client.tryAcquire(name, { mode });
    if (kind === "wait") return await client.acquire(name, { mode, wait: ms });
    return await client.acquire(name, { mode, signal: controller.signal });
  } catch (error) {
    const aborted = controller.signal.aborted && error === controller.signal.reason;
    if (error instanceof LockError && toleratedCodes.includes(error.code)) return null;
    if (aborted || error instanceof LockBusyError || error instanceof ConnectionError) return null;
    throw error;
  } finally {
    clearTimeout(timer);
  }
}

let connections = 0;

function newConnection(): Lifetime {
  return { what: `connection ${++connections}`, endedMs: Infinity };
}
