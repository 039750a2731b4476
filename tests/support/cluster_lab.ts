/**
 * A cluster as the high availability guide deploys it, with default options: three hosts in network
 * namespaces, with TLS, access keys and managed etcd, behind HAProxy.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { testAccessKey, writeAccessKeys } from "./access_keys.ts";
import { type Certificates, makeCertificates } from "./certificates.ts";
import { type DaemonProcess, startDaemonProcess, temporaryDirectory } from "./daemon.ts";
import { moveLeader } from "./etcd_operator.ts";
import { eventually, within } from "./eventually.ts";
import { type NetNamespace, NetNamespaces } from "./net_namespaces.ts";
import { freePorts } from "./ports.ts";
import { DIE_WITH_PARENT } from "./tools.ts";

const HAPROXY_CONFIG = new URL("../../deploy/haproxy/haproxy.cfg", import.meta.url);
const START_MS = 60_000;
export const ACCESS_KEY = testAccessKey("app");

/** A daemon and its etcd member. */
export class LabHost implements AsyncDisposable {
  daemon!: DaemonProcess;

  constructor(readonly space: NetNamespace, readonly directory: string, readonly flags: readonly string[]) {}

  async start(): Promise<void> {
    await this.daemon?.[Symbol.asyncDispose]();
    const flags = [...this.flags, "--etcd-self", this.space.host, "--etcd-data", this.directory];
    const starting = startDaemonProcess("", flags, {}, ["-A"], this.space.through);
    this.daemon = await within(`${this.space.host} starts`, starting, START_MS);
  }

  /** Sends a signal to the daemon and to the member. */
  signal(signal: "SIGKILL" | "SIGSTOP" | "SIGCONT"): void {
    const memberPid = parseInt(Deno.readTextFileSync(`${this.directory}/etcd.pid`));
    for (const pid of [this.daemon.pid, memberPid].filter(Boolean)) {
      try {
        Deno.kill(pid, signal);
      } catch (error) {
        if (!(error instanceof Deno.errors.NotFound)) throw error;
      }
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (!this.daemon) return;
    this.signal("SIGKILL");
    await this.daemon[Symbol.asyncDispose]();
  }
}

export class ClusterLab extends AsyncDisposableStack {
  readonly directory = this.use(temporaryDirectory()).path;
  readonly hosts: readonly LabHost[];
  readonly certificates: Certificates;
  /** The URLs of the three daemons' TCP ports, and those of the balancer's two ports. */
  readonly urls: readonly string[];
  readonly balancerUrl: string;
  readonly httpUrl: string;
  readonly #ports = freePorts(2);
  readonly #http: Deno.HttpClient;

  constructor() {
    super();
    const { directory } = this;
    const spaces = this.use(new NetNamespaces(3)).all;
    const addresses = spaces.map(({ host }) => host);
    const { ca, cert, key } = this.certificates = makeCertificates(directory, "lab", 2, addresses);
    writeAccessKeys(`${directory}/access-keys`, { app: "read,acquire,admin:*" });
    Deno.writeTextFileSync(`${directory}/app.key`, ACCESS_KEY, { mode: 0o600 });
    const flags = [
      ...["--address", "0.0.0.0:13123", "--http-address", "0.0.0.0:13124", "--bootstrap"],
      ...["--access-keys", `${directory}/access-keys`, "--tls-cert", cert, "--tls-key", key],
      ...["--etcd-managed", addresses.join(), "--etcd-ca", ca, "--etcd-cert", cert, "--etcd-key", key],
    ];
    this.hosts = spaces.map((space) => this.use(new LabHost(space, `${directory}/${space.host}`, flags)));
    this.urls = addresses.map((address) => `distrilocks://${address}`);
    this.balancerUrl = `distrilocks://127.0.0.1:${this.#ports[0]}`;
    this.httpUrl = `https://127.0.0.1:${this.#ports[1]}`;
    // Without idle connections, each request goes through the balancer's rotation.
    const options = { caCerts: [Deno.readTextFileSync(ca)], poolMaxIdlePerHost: 0 };
    this.#http = this.use(Deno.createHttpClient(options));
  }

  async start(): Promise<void> {
    await Promise.all(this.hosts.map((host) => host.start()));
    const config = Deno.readTextFileSync(HAPROXY_CONFIG)
      .replaceAll(/10\.0\.0\.(\d)/g, (_, number) => this.hosts[number - 1]!.space.host)
      .replaceAll(/bind :(\d+)/g, (_, port) => `bind 127.0.0.1:${this.#ports[port - 13123]}`);
    Deno.writeTextFileSync(`${this.directory}/haproxy.cfg`, `global\n  maxconn 500\n${config}`);
    this.spawn(["haproxy", "-db", "-q", "-f", `${this.directory}/haproxy.cfg`]);
    await this.untilHealthy();
  }

  /** Starts a program that finds the cluster's credentials in its environment. */
  spawn(argv: readonly string[], servers = this.urls): Deno.ChildProcess {
    const { ca } = this.certificates;
    const env = {
      DISTRILOCK_SERVER: servers.join(),
      DISTRILOCK_CA_FILE: ca,
      DISTRILOCK_ACCESS_KEY_FILE: `${this.directory}/app.key`,
      SSL_CERT_FILE: ca,
      PYTHONPATH: fileURLToPath(new URL("../../client/python", import.meta.url)),
      CHECKPOINT_DISABLE: "1",
    };
    const [program, ...args] = [...DIE_WITH_PARENT, ...argv];
    const child = new Deno.Command(program!, { args, env, cwd: this.directory, stdout: "null" }).spawn();
    let hasExited = false;
    const exited = child.status.then(() => hasExited = true);
    this.defer(async () => {
      if (!hasExited) child.kill("SIGKILL");
      await exited;
    });
    return child;
  }

  /** Sends an HTTP request, by default to the balancer. The status is 0 if there is no response in time. */
  async request(
    line: string,
    { base = this.httpUrl, body, headers }: { base?: string; body?: object; headers?: object } = {},
  ): Promise<{ readonly status: number; readonly text: string }> {
    const [method, path] = line.split(" ") as [string, string];
    try {
      const response = await fetch(base + path, {
        method,
        client: this.#http,
        signal: AbortSignal.timeout(3_000),
        headers: { authorization: `Bearer ${ACCESS_KEY}`, "content-type": "application/json", ...headers },
        body: body ? JSON.stringify(body) : null,
      });
      return { status: response.status, text: await response.text() };
    } catch (error) {
      return { status: 0, text: `${error}` };
    }
  }

  /** Waits until every daemon and the balancer are ready. */
  async untilHealthy(): Promise<void> {
    for (const base of [...this.hosts.map(({ space }) => `https://${space.host}:13124`), this.httpUrl]) {
      const isReady = async () => (await this.request("GET /readyz", { base })).status === 200;
      await eventually(`${base} is ready`, isReady, START_MS);
    }
  }

  /** Makes the active daemon's member the etcd leader, and returns their host. */
  async concentrate(): Promise<LabHost> {
    const active = await eventually("a daemon is active", async () => {
      for (const host of this.hosts) {
        const { text } = await this.request("GET /metrics", { base: `https://${host.space.host}:13124` });
        if (text.includes("\ndistrilock_active 1")) return host;
      }
      return undefined;
    });
    const { ca, cert, key } = this.certificates;
    const urlOf = ({ space }: LabHost) => `https://${space.host}:2379`;
    moveLeader(this.hosts.map(urlOf), urlOf(active), [`--cacert=${ca}`, `--cert=${cert}`, `--key=${key}`]);
    return active;
  }
}
