/**
 * The two ports of a daemon, TCP and HTTP, which share one certificate.
 *
 * @module
 */
import { OriginGuard } from "../api/rest/request.ts";
import type { Config } from "../config/config.ts";
import { isLoopback } from "../config/options.ts";
import { HttpServer, type HttpServerOptions } from "./http.ts";
import { Listener } from "./listener.ts";
import { TcpConnection } from "./tcp.ts";
import { loadCertificate } from "./tls.ts";

/** The addresses that a daemon listens on; null for a disabled port. */
export interface DaemonAddresses {
  readonly tcp: Deno.NetAddr | null;
  readonly http: Deno.NetAddr | null;
}

type PortsOptions = Pick<HttpServerOptions, "connections" | "protocols" | "gate" | "answer">;

export class Ports {
  readonly addresses: DaemonAddresses;
  readonly #config: Config;
  readonly #options: PortsOptions;
  readonly #listeners: Listener[] = [];
  readonly #http: HttpServer | undefined;
  readonly #servingTcp: Promise<void> | undefined;

  /** Opens the ports and starts serving. Throws a TlsFilesError or an operating system error. */
  constructor(config: Config, options: PortsOptions) {
    this.#config = config;
    this.#options = options;
    const { address, httpAddress, allowOrigin: origins } = config;
    const { connections, connections: { log }, protocols, gate } = options;
    // An out-of-date certificate does not prevent startup: the clock may not be set yet.
    const tls = loadCertificate(config, log, (finding) => log.error("tls.out_of_date", { finding }));
    try {
      const tcp = address && new Listener("tcp", address, tls);
      if (tcp) this.#listeners.push(tcp);
      const http = httpAddress && new Listener("http", httpAddress, tls);
      if (http) {
        this.#listeners.push(http);
        const pages = new OriginGuard({
          origins,
          host: httpAddress.host,
          isLoopback: isLoopback(httpAddress),
          allowsAnonymous: () => gate.allowsAnonymous,
        });
        this.#http = new HttpServer({ ...options, listener: http, pages, tcpPort: tcp?.addr.port });
      }
      this.addresses = { tcp: tcp?.addr ?? null, http: http?.addr ?? null };
      const tcpOptions = { connections, protocols, httpPort: http?.addr.port };
      this.#servingTcp = tcp?.serve(connections, (socket) => new TcpConnection(socket, tcpOptions).serve());
    } catch (error) {
      this.close();
      throw error;
    }
  }

  /** The numbers of all listening ports, including the inner HTTP listener's. */
  get numbers(): number[] {
    return [...this.#listeners.map(({ addr }) => addr.port), ...this.#http ? [this.#http.innerPort()] : []];
  }

  /** Reloads the certificate for new connections. On a TlsFilesError the old one stays in use. */
  reloadCertificate(): void {
    const tls = loadCertificate(this.#config, this.#options.connections.log, (finding) => {
      throw new Error(finding);
    });
    for (const listener of this.#listeners) listener.tls = tls;
  }

  /** Resolves when the HTTP requests in progress have been responded to. */
  async settled(): Promise<void> {
    await this.#http?.settled();
  }

  /** Stops accepting connections. */
  close(): void {
    for (const listener of this.#listeners) listener.close();
  }

  /** Closes HTTP connections, and waits for TCP connections, which the caller must close. */
  async stop(): Promise<void> {
    await Promise.all([this.#servingTcp, this.#http?.stop()]);
  }
}
