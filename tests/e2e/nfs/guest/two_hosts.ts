/**
 * A daemon on each of two hosts.
 *
 * @module
 */
import { type Client, connect, type ConnectOptions } from "../../../../client/mod.ts";
import type { DaemonProcess } from "../../../support/daemon/daemon.ts";
import { exportedDirectory, type Host, startOn, urlOf } from "./fixture.ts";

const GRACE_MS = 30_000;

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
