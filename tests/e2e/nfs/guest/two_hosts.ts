/**
 * A daemon on each of two hosts, and a workload that observes them through a fault.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { type Client, connect, type ConnectOptions, type Lock } from "../../../../client/mod.ts";
import type { DaemonProcess } from "../../../support/daemon/daemon.ts";
import { checkHistory, type Hold } from "../../../support/model/history.ts";
import { exportedDirectory, type Host, pause, soon, startOn, urlOf } from "./fixture.ts";

const GRACE_MS = 30_000;
const CONTENDERS = 2;

/** The daemons of a new directory. The daemon on host A is active at first. */
export class TwoHosts implements AsyncDisposable {
  /** The path below each mount. */
  readonly directory = exportedDirectory();
  readonly #daemons = new Map<Host, DaemonProcess>();
  readonly #resources = new AsyncDisposableStack();

  static async start(): Promise<TwoHosts> {
    await using starting = new AsyncDisposableStack();
    const hosts = starting.use(new TwoHosts());
    await hosts.start("a");
    await hosts.start("b");
    starting.move();
    return hosts;
  }

  daemon(host: Host): DaemonProcess {
    return this.#daemons.get(host)!;
  }

  async start(host: Host, environment?: Readonly<Record<string, string>>): Promise<void> {
    this.#daemons.set(host, await startOn(host, this.directory, environment));
  }

  async stop(host: Host, signal: Deno.Signal): Promise<void> {
    this.daemon(host).kill(signal);
    await this.daemon(host).status;
    await this.daemon(host)[Symbol.asyncDispose]();
  }

  /** Connects to one host, with the other as a fallback. */
  async connect(host: Host, options: ConnectOptions = {}): Promise<Client> {
    const urls = [urlOf(host), urlOf(host === "a" ? "b" : "a")];
    return this.#resources.use(await connect(urls, { name: host, grace: GRACE_MS, ...options }));
  }

  hasLogged(host: Host, event: string): boolean {
    return this.daemon(host).log.some((record) => record.event === event);
  }

  /** How many terms there have been. */
  get terms(): number {
    const files = Deno.readDirSync(`${Deno.env.get("NFS_SRV")}${this.directory}/.distrilock/terms`);
    return [...files].filter(({ name }) => /^\d+$/.test(name)).length;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#resources.disposeAsync();
    for (const daemon of this.#daemons.values()) await daemon[Symbol.asyncDispose]();
  }
}

/**
 * On each host, a client holds locks, and others contend for a plain name and for one without a lock file.
 */
export class Workload implements AsyncDisposable {
  readonly #held: Lock[] = [];
  readonly #holds: Hold[] = [];
  readonly #contenders: Promise<void>[] = [];
  readonly #stopping = new AbortController();
  readonly #rival: Client;

  private constructor(rival: Client) {
    this.#rival = rival;
  }

  static async start(hosts: TwoHosts): Promise<Workload> {
    const workload = new Workload(await hosts.connect("b"));
    for (const host of ["a", "b"] as const) {
      const holder = await hosts.connect(host);
      workload.#held.push(await holder.acquire(`plain-${host}`));
      workload.#held.push(await holder.acquire(`held/${host}`));
      workload.#held.push(await holder.acquire("shared", { mode: "PR" }));
      for (let index = 0; index < CONTENDERS; index++) {
        workload.#contend(await hosts.connect(host), index === 0 ? "contended" : "contended/path");
      }
    }
    await workload.progress();
    return workload;
  }

  #contend(client: Client, name: string): void {
    const { signal } = this.#stopping;
    const contend = async () => {
      while (!signal.aborted) {
        const lock = await client.acquire(name, { signal });
        const { mode, token } = lock;
        const fromMs = performance.now();
        await pause(20);
        this.#holds.push({
          name,
          mode,
          token,
          lives: [],
          fromMs,
          toMs: performance.now(),
          lost: lock.signal.aborted,
        });
        await lock.release();
      }
    };
    const contender = contend().catch((error) => {
      if (error !== signal.reason) throw error;
    });
    // The failure is reported by `check`.
    contender.catch(() => {});
    this.#contenders.push(contender);
  }

  /** Waits until each contended name, or only the given one, has passed on a few more times. */
  async progress(...names: readonly string[]): Promise<void> {
    for (const name of names.length > 0 ? names : ["contended/path", "contended"]) {
      const count = () => this.#holds.filter((hold) => hold.name === name).length;
      const target = count() + 5;
      await Promise.race([soon(`${name} passes on`, () => count() >= target), ...this.#contenders]);
    }
  }

  /** Asserts that no lock was lost or granted twice, and prints the longest pause in grants. */
  async check(fault: string): Promise<void> {
    await this.progress();
    // A try fails at once while its client is still reconnecting, whereas a query waits for the session.
    await this.#rival.who("contended");
    for (const lock of this.#held) {
      ok(!lock.signal.aborted, `${lock.name} was lost: ${lock.signal.reason}`);
      equal(await lock.verify(), true, lock.name);
      equal(await this.#rival.tryAcquire(lock.name), null, lock.name);
    }
    this.#stopping.abort();
    await Promise.all(this.#contenders);
    deepEqual(checkHistory({ holds: this.#holds, requests: [] }), []);
    const [pathMs, plainMs] = [this.#longestPauseMs("contended/path"), this.#longestPauseMs("contended")];
    console.log(`${fault}: grants paused for ${pathMs} ms, and of a plain name for ${plainMs} ms`);
  }

  #longestPauseMs(name: string): number {
    const times = this.#holds.filter((hold) => hold.name === name).map(({ fromMs }) => fromMs);
    return Math.round(Math.max(...times.slice(1).map((ms, index) => ms - times[index]!)));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort();
    await Promise.allSettled(this.#contenders);
  }
}
