/**
 * Builds the benchmarked packages, and runs the servers and applications on loopback. Requires Linux.
 *
 * @module
 */
import { existsSync } from "node:fs";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { buildSync } from "esbuild";
import { runProgram } from "../clients/typescript/runtimes/toolbox.ts";
import { EtcdCluster } from "../support/etcd/etcd_cluster.ts";
import { startServer } from "../support/fencing/program.ts";
import { startRedis } from "../support/fencing/redis_server.ts";
import { freePorts } from "../support/ports.ts";
import { PostgresPair } from "../support/postgres/pair.ts";
import { PostgresServer } from "../support/postgres/server.ts";
import type { Commands, Library } from "./application.ts";

export const ROOT = fileURLToPath(new URL("../../", import.meta.url));

const ZOOKEEPER_JARS = [
  "zookeeper",
  "zookeeper-jute",
  "slf4j-api",
  "slf4j-simple",
  "metrics-core",
  "snappy-java",
  "commons-io",
]
  .map((name) => `/usr/share/java/${name}.jar`);
export const HAS_ZOOKEEPER = existsSync(ZOOKEEPER_JARS[0]!);

/** A source tree, and the entry point of the client that was packed from it. */
export interface Build {
  readonly root: string;
  readonly client: string;
}

export interface Server {
  readonly port: number;
  readonly httpPort?: number;
  /** The other servers of a cluster. */
  readonly otherPorts?: readonly number[];
  /** The processes whose CPU time counts as the server's. */
  readonly pids: readonly number[];
  /** Resolves to a number that rises by one with each commit of the server's database. */
  readonly countCommits?: (() => Promise<number>) | undefined;
}

export interface Database extends Server {
  /** The daemon's options for this database. */
  readonly flags: readonly string[];
}

/** The Java application can also count the threads of its library. */
type AnyCommands = Commands & { threads(): number };

/** A running `application.ts`. */
export interface Application {
  readonly server: Server;
  call<C extends keyof AnyCommands>(
    command: C,
    ...args: Parameters<AnyCommands[C]>
  ): Promise<Awaited<ReturnType<AnyCommands[C]>>>;
}

/** Starts processes and creates directories, and removes them on disposal. */
export class Testbed extends AsyncDisposableStack {
  directory(): string {
    const path = Deno.makeTempDirSync({ prefix: "distrilock-bench-" });
    return this.adopt(path, () => Deno.remove(path, { recursive: true }));
  }

  /** Packs the client of a commit, or of the working copy. */
  async build(commit?: string): Promise<Build> {
    const cwd = this.directory();
    const root = commit ? this.directory() : ROOT;
    if (commit) {
      await runProgram("git", ["archive", `--output=${cwd}/source.tar`, commit], { cwd: ROOT });
      await runProgram("tar", ["xf", `${cwd}/source.tar`], { cwd: root });
    }
    const tarball = await runProgram(Deno.execPath(), ["run", "-A", "tools/pack.ts"], { cwd: root });
    await runProgram("tar", ["xzf", tarball.trim()], { cwd });
    return { root, client: `${cwd}/package/commonjs/mod.js` };
  }

  /** Compiles the application, installs the other lock libraries beside it, and returns its path. */
  async installApplication(): Promise<string> {
    const cwd = this.directory();
    for (const name of ["package.json", "package-lock.json"]) {
      await Deno.copyFile(`${ROOT}tests/bench/peers/${name}`, `${cwd}/${name}`);
    }
    await runProgram("npm", ["ci", "--ignore-scripts", "--no-audit", "--prefer-offline"], { cwd });
    const outfile = `${cwd}/application.mjs`;
    buildSync({
      entryPoints: [`${ROOT}tests/bench/application.ts`],
      outfile,
      bundle: true,
      platform: "node",
      format: "esm",
    });
    return outfile;
  }

  /** Installs the npm package that has the CLI, and returns the path of its command. */
  async installCli({ root }: Build): Promise<string> {
    const cwd = this.directory();
    const tarball = await runProgram(Deno.execPath(), ["run", "-A", "tools/pack_server.ts"], { cwd: root });
    await runProgram("npm", ["install", "--global", `--prefix=${cwd}`, "--no-audit", tarball.trim()], {
      cwd,
    });
    return `${cwd}/bin/distrilock`;
  }

  /** Compiles the Go application, and returns its path. */
  async buildGoApplication(): Promise<string> {
    const path = `${this.directory()}/application`;
    await runProgram("go", ["build", "-buildvcs=false", "-o", path], { cwd: `${ROOT}tests/bench/go` });
    return path;
  }

  application(path: string, library: Library, server: Server, { client }: Build): Application {
    const args = [
      "--max-old-space-size=4096",
      path,
      library,
      [server.port, ...server.otherPorts ?? []].join(),
      client,
    ];
    return this.program("node", args, library, server);
  }

  /** Starts a program that takes the commands of `application.ts`. */
  program(path: string, args: readonly string[], library: string, server: Server): Application {
    const child = spawn(path, args, { stdio: ["pipe", "pipe", "inherit"] });
    const closed = once(child, "close");
    this.defer(async () => {
      child.kill();
      await closed;
    });
    const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
    return {
      server,
      async call(...command) {
        child.stdin.write(`${JSON.stringify(command)}\n`);
        const { done, value } = await lines.next();
        if (done) throw new Error(`The ${library} application exited. See its output above.`);
        return JSON.parse(value);
      },
    };
  }

  /** Starts a daemon. Disposing of the result kills the daemon early. */
  async daemon({ root }: Build, flags: string[], port = freePorts(1)[0]!): Promise<Server & AsyncDisposable> {
    const httpPort = freePorts(1)[0]!;
    const addresses = ["--address", `127.0.0.1:${port}`, "--http-address", `127.0.0.1:${httpPort}`];
    const args = ["run", "-A", `--config=${root}/deno.json`, `${root}/server/main.ts`, "--log-level", "info"];
    // With `--against`, this may be an earlier commit's daemon, whose event has another prefix.
    const options = { ready: /\.ready"/, signal: "SIGKILL", limitMs: 120_000 } as const;
    const daemon = this.use(await startServer(Deno.execPath(), [...args, ...addresses, ...flags], options));
    return { ...daemon, port, httpPort, pids: [daemon.pid] };
  }

  async redis(): Promise<Server> {
    const port = freePorts(1)[0]!;
    const flags = ["--port", String(port), "--bind", "127.0.0.1"];
    return { port, pids: [this.use(await startRedis(this.directory(), flags)).pid] };
  }

  /** Starts PostgreSQL with its default settings. Only transactions that write count as commits. */
  async postgres(hasReplica = false): Promise<Database & { countWalBytes(): Promise<number> }> {
    const settings = { shared_buffers: "128MB" };
    const pair = hasReplica
      ? this.use(await PostgresPair.create({ isSynchronous: true, settings }))
      : undefined;
    const primary = pair?.primary ?? this.use(await PostgresServer.create(settings));
    const read = async (value: string) => Number((await primary.query(`select ${value} as value`))[0]!.value);
    return {
      flags: ["--postgres", primary.url],
      port: primary.port,
      pids: (pair?.servers ?? [primary]).map(({ pid }) => pid!),
      countCommits: () => read("pg_snapshot_xmax(pg_current_snapshot())"),
      countWalBytes: () => read("pg_current_wal_lsn() - '0/0'"),
    };
  }

  /** Starts etcd. The leader comes first, which is the best case for its clients. */
  async etcd(count: 1 | 3): Promise<Database> {
    const cluster = this.use(await EtcdCluster.start({ members: count }));
    const members = [...new Set([await cluster.leader(), ...cluster.members])];
    const { url } = members[0]!;
    return {
      flags: ["--etcd", members.map(({ url }) => url).join()],
      port: Number(new URL(url).port),
      pids: members.map(({ pid }) => pid!),
      async countCommits() {
        const response = await fetch(`${url}/v3/maintenance/status`, { method: "POST", body: "{}" });
        return Number((await response.json()).raftIndex);
      },
    };
  }

  /** Starts Consul in development mode, which writes nothing to disk. */
  async consul(program: string): Promise<Server> {
    const [port, serf, server] = freePorts(3) as [number, number, number];
    const ports = { http: port, serf_lan: serf, server, dns: -1, grpc: -1, serf_wan: -1 };
    const settings = Object.entries(ports).map((each) => each.join("=")).join();
    const args = ["agent", "-dev", "-log-level=info", `-hcl=ports {${settings}} disable_update_check=true`];
    const options = { ready: /Synced node info/, signal: "SIGKILL", limitMs: 60_000 } as const;
    return { port, pids: [this.use(await startServer(program, args, options)).pid] };
  }

  async zooKeeper(): Promise<Server> {
    const [directory, port] = [this.directory(), freePorts(1)[0]!];
    const settings = {
      dataDir: directory,
      clientPort: port,
      clientPortAddress: "127.0.0.1",
      maxClientCnxns: 0,
      maxSessionTimeout: 900_000,
    };
    await Deno.writeTextFile(
      `${directory}/zoo.cfg`,
      Object.entries(settings).map((each) => each.join("=")).join("\n"),
    );
    const args = [
      ...["-Xmx1g", "-Dzookeeper.admin.enableServer=false", "-cp", ZOOKEEPER_JARS.join(":")],
      ...["org.apache.zookeeper.server.ZooKeeperServerMain", `${directory}/zoo.cfg`],
    ];
    const options = { ready: /Using checkIntervalMs/, signal: "SIGKILL", limitMs: 60_000 } as const;
    return { port, pids: [this.use(await startServer("java", args, options)).pid] };
  }
}

/** Returns the CPU time of a server's processes and their children (proc_pid_stat(5)). */
export function cpuMicros({ pids }: Server): number {
  let ticks = 0;
  for (const { name } of Deno.readDirSync("/proc")) {
    if (!/^\d+$/.test(name)) continue;
    try {
      const fields = Deno.readTextFileSync(`/proc/${name}/stat`).split(") ").at(-1)!.split(" ").map(Number);
      if (!pids.includes(Number(name)) && !pids.includes(fields[1]!)) continue;
      for (const each of fields.slice(11, 15)) ticks += each;
    } catch (error) {
      // Other processes may exit during the scan.
      if (pids.includes(Number(name))) throw error;
    }
  }
  return ticks * 10_000;
}

/** Returns a daemon's current or peak resident memory in megabytes (proc_pid_status(5)). */
export function memoryMb({ pids: [pid] }: Server, field: "VmRSS" | "VmHWM"): number {
  return parseInt(Deno.readTextFileSync(`/proc/${pid}/status`).split(`${field}:`)[1]!) * 1_024 / 1e6;
}
