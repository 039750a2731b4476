/**
 * The two client ports of a daemon, TCP and HTTP, which share one certificate.
 *
 * @module
 */
import type { Config } from "../config/config.ts";
import type { Log } from "../runtime/log.ts";
import type { Connections } from "./connections.ts";
import { Listener } from "./listener.ts";
import type { Socket } from "./socket.ts";
import { loadCertificate } from "./tls.ts";

/** The addresses that a daemon listens on; null for a disabled port. */
export interface DaemonAddresses {
  readonly tcp: Deno.NetAddr | null;
  readonly http: Deno.NetAddr | null;
}

export class Ports {
  readonly addresses: DaemonAddresses;
  /** Resolves after {@link close}, once the handlers of all connections have returned. */
  closed: Promise<unknown> = Promise.resolve();
  /** When the certificate in use expires, in Unix milliseconds. Infinity without TLS. */
  certificateExpires: number;
  readonly #config: Config;
  readonly #log: Log;
  readonly #listeners = new Map<"tcp" | "http", Listener>();

  /** Binds the ports. Throws a TlsFilesError or an operating system error. */
  constructor(config: Config, log: Log) {
    this.#config = config;
    this.#log = log;
    // An out-of-date certificate does not prevent startup: the clock may not be set yet.
    const tls = loadCertificate(config, log, (finding) => log.error("tls.certificate_invalid", { finding }));
    this.certificateExpires = tls?.expires ?? Infinity;
    try {
      if (config.address) this.#listeners.set("tcp", new Listener("tcp", config.address, tls?.context));
      if (config.httpAddress) {
        this.#listeners.set("http", new Listener("http", config.httpAddress, tls?.context));
      }
    } catch (error) {
      this.close();
      throw error;
    }
    this.addresses = {
      tcp: this.#listeners.get("tcp")?.addr ?? null,
      http: this.#listeners.get("http")?.addr ?? null,
    };
  }

  get numbers(): number[] {
    return [...this.#listeners.values()].map(({ addr }) => addr.port);
  }

  /** Starts accepting connections. `handle` must not reject. */
  serve(connections: Connections, handle: (kind: "tcp" | "http", socket: Socket) => Promise<void>): void {
    this.closed = Promise.all(
      [...this.#listeners].map(([kind, listener]) =>
        listener.serve(connections, (socket) => handle(kind, socket))
      ),
    );
  }

  /** Reloads the certificate for new connections. On a TlsFilesError the old one stays in use. */
  reloadCertificate(): void {
    const tls = loadCertificate(this.#config, this.#log, (finding) => {
      throw new Error(finding);
    });
    for (const listener of this.#listeners.values()) listener.tls = tls?.context;
    this.certificateExpires = tls?.expires ?? Infinity;
  }

  /** Stops accepting connections. Idempotent. */
  close(): void {
    for (const listener of this.#listeners.values()) listener.close();
  }
}
