/**
 * A cluster that is set up with the commands of the high availability guide: three machines with systemd,
 * TLS, access keys and managed etcd, behind HAProxy.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import type { ClientConfig } from "../../../client/typescript/client_config.ts";
import { temporaryDirectory } from "../daemon/daemon.ts";
import { moveLeader } from "./etcd_operator.ts";
import { eventually } from "../eventually.ts";
import { commandsOf } from "../guides.ts";
import { Machines } from "../machines.ts";
import type { NetNamespace } from "../faults/net_namespaces.ts";
import { freePorts } from "../ports.ts";
import { DIE_WITH_PARENT } from "../tools.ts";

const HAPROXY_CONFIG = new URL("../../../deploy/haproxy/haproxy.cfg", import.meta.url);
const START_MS = 60_000;
const SERVERS = ["lock1", "lock2", "lock3"];

/** A machine with a daemon and its etcd member. */
export interface LabHost {
  readonly name: string;
  readonly space: NetNamespace;
  /** Runs a script as root on the host, and returns its exit code and output. */
  run(script: string): ReturnType<Machines["run"]>;
  /** Runs `systemctl ACTION distrilock`, and returns the output. */
  systemctl(action: string): Promise<string>;
}

export class ClusterLab extends AsyncDisposableStack {
  readonly directory = this.use(temporaryDirectory()).path;
  /** The directory of `distrilock init`. */
  readonly secrets = `${this.directory}/project/secrets`;
  readonly #machines = this.use(new Machines(this.directory, SERVERS, ["app1"]));
  readonly hosts: readonly LabHost[] = SERVERS.map((name) => ({
    name,
    space: this.#machines.network(name),
    run: (script) => this.#machines.run(`ssh root@${name} sh -e <<'SCRIPT'\n${script}\nSCRIPT`),
    systemctl: (action) => this.#machines.must(`ssh root@${name} systemctl ${action} distrilock`),
  }));
  readonly #ports = freePorts(2);
  readonly balancerUrl = `distrilocks://127.0.0.1:${this.#ports[0]}`;
  readonly httpUrl = `https://127.0.0.1:${this.#ports[1]}`;
  #http!: Deno.HttpClient;

  /** The settings of the guide's client. Available after {@link start}. */
  get client(): Required<ClientConfig> {
    return JSON.parse(Deno.readTextFileSync(`${this.secrets}/clients/app1.json`));
  }

  async start(): Promise<void> {
    await this.#machines.installBinary();
    let guide = commandsOf("deployment/high-availability", "Deploy three servers").join("\n");
    for (const name of SERVERS) {
      // The test process cannot resolve the machines' names, so the guide gets their addresses instead.
      const { host } = this.#machines.network(name);
      Deno.symlinkSync(name, `${this.directory}/${host}`);
      guide = guide.replaceAll(name, host);
      // The recommended version of etcd takes precedence over Debian's.
      await this.#machines.must(`scp "$(command -v etcd)" root@${name}:/usr/local/bin/`);
    }
    await this.#machines.must(guide);
    // Without idle connections, each request goes through the balancer's rotation.
    this.#http = this.use(Deno.createHttpClient({ caCerts: [this.client.ca], poolMaxIdlePerHost: 0 }));
    const config = Deno.readTextFileSync(HAPROXY_CONFIG)
      .replaceAll(/10\.0\.0\.(\d)/g, (_, number) => this.hosts[number - 1]!.space.host)
      .replaceAll(/bind :(\d+)/g, (_, port) => `bind 127.0.0.1:${this.#ports[port - 13123]}`);
    Deno.writeTextFileSync(`${this.directory}/haproxy.cfg`, `global\n  maxconn 500\n${config}`);
    this.spawn(["haproxy", "-db", "-q", "-f", `${this.directory}/haproxy.cfg`]);
    await this.untilHealthy();
  }

  /** Runs a script where `secrets/` is, with the admin key. Requires success, and returns the output. */
  administer(script: string): Promise<string> {
    return this.#machines.must(`export DISTRILOCK_CLIENT_CONFIG=secrets/clients/admin.json\n${script}`);
  }

  /** Starts a program with the client's config file. Any `servers` override those in the file. */
  spawn(argv: readonly string[], servers: readonly string[] = []): Deno.ChildProcess {
    const env = {
      DISTRILOCK_CLIENT_CONFIG: `${this.secrets}/clients/app1.json`,
      DISTRILOCK_SERVER: servers.join(),
      SSL_CERT_FILE: `${this.secrets}/ca.pem`,
      PYTHONPATH: fileURLToPath(new URL("../../../client/python", import.meta.url)),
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
        headers: {
          authorization: `Bearer ${this.client.accessKey}`,
          "content-type": "application/json",
          ...headers,
        },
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

  /** Resolves to the host of the active daemon. */
  activeHost(): Promise<LabHost> {
    return eventually("a daemon is active", async () => {
      for (const host of this.hosts) {
        const { text } = await this.request("GET /metrics", { base: `https://${host.space.host}:13124` });
        if (text.includes("\ndistrilock_active 1")) return host;
      }
      return undefined;
    });
  }

  /** Makes the active daemon's member the etcd leader, and returns their host. */
  async colocateLeaders(): Promise<LabHost> {
    const active = await this.activeHost();
    const files = `${this.secrets}/servers/${active.space.host}`;
    const urlOf = ({ space }: LabHost) => `https://${space.host}:2379`;
    moveLeader(this.hosts.map(urlOf), urlOf(active), [
      `--cacert=${this.secrets}/ca.pem`,
      `--cert=${files}/cert.pem`,
      `--key=${files}/key.pem`,
    ]);
    return active;
  }
}
