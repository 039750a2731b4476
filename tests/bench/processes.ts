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
import { LoopbackDeployment, type LoopbackSpec } from "../support/deployment/loopback/loopback.ts";
import type { LoopbackServer } from "../support/deployment/loopback/server.ts";
import { startServer } from "../support/fencing/program.ts";
import { startRedis } from "../support/fencing/redis_server.ts";
import { freePorts } from "../support/ports.ts";
import type { Commands, Library } from "./application.ts";
import type { Server } from "./servers.ts";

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
  async buildGoApplication({ root }: Build): Promise<string> {
    const path = `${this.directory()}/application`;
    await runProgram("go", ["build", "-buildvcs=false", "-o", path], { cwd: `${root}/tests/bench/go` });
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

  /** Starts a deployment without relays. PostgreSQL has its default settings. */
  async deploy(spec: LoopbackSpec, flags: readonly string[] = []): Promise<LoopbackDeployment> {
    const postgres = { ...spec.postgres, settings: { shared_buffers: "128MB" } };
    const allFlags = () => ["--log-level", "info", ...flags];
    return this.use(await LoopbackDeployment.start({ ...spec, postgres, flags: allFlags }));
  }

  /** Starts one daemon on a new directory. */
  async daemon({ root }: Build, flags: readonly string[] = []): Promise<LoopbackServer> {
    return (await this.deploy({ store: "directory", servers: 1, root }, flags)).servers[0]!;
  }

  async redis(): Promise<Server> {
    const port = freePorts(1)[0]!;
    const flags = ["--port", String(port), "--bind", "127.0.0.1"];
    return { port, pids: [this.use(await startRedis(this.directory(), flags)).pid] };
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
