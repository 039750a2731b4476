// Coding agents sharing a repository: `distrilock mcp`, driven by the official MCP client, and `distrilock
// guard`. Each agent is a separate process.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { hostname } from "node:os";
import { fileURLToPath } from "node:url";
import { connect } from "../../mod.ts";
import { runCommand } from "../support/command.ts";
import { startDaemon, startDaemonProcess, temporaryDirectory } from "../support/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../support/etcd_cluster.ts";
import { eventually, within } from "../support/eventually.ts";
import { DIE_WITH_PARENT } from "../support/tools.ts";

const PROGRAM = fileURLToPath(new URL("../support/agent_program.ts", import.meta.url));

/** An agent in a repository. */
class Agent implements AsyncDisposable {
  readonly #child: Deno.ChildProcess;
  readonly #lines: ReadableStreamDefaultReader<string>;
  readonly #writer: WritableStreamDefaultWriter<Uint8Array>;
  #rest = "";

  constructor(name: string, cwd: string, options: readonly string[]) {
    const [program = "", ...args] = [
      ...DIE_WITH_PARENT,
      Deno.execPath(),
      "run",
      "-A",
      "--quiet",
      "--no-check",
      PROGRAM,
      name,
      ...options,
    ];
    // Simulate running under `distrilock lock`, which exports its server address to the child.
    const env = { DISTRILOCK_SERVER: "distrilock://127.0.0.1:1" };
    this.#child = new Deno.Command(program, { args, cwd, env, stdin: "piped", stdout: "piped" }).spawn();
    this.#lines = this.#child.stdout.pipeThrough(new TextDecoderStream()).getReader();
    this.#writer = this.#child.stdin.getWriter();
  }

  static async start(
    name: string,
    cwd: string,
    ...options: readonly string[]
  ): Promise<{ agent: Agent; pid: number; instructions: string }> {
    const agent = new Agent(name, cwd, options);
    return { agent, ...await agent.read() as { pid: number; instructions: string } };
  }

  async read(): Promise<unknown> {
    while (!this.#rest.includes("\n")) {
      const { value, done } = await this.#lines.read();
      ok(!done, "the agent answers");
      this.#rest += value;
    }
    const end = this.#rest.indexOf("\n");
    const line = this.#rest.slice(0, end);
    this.#rest = this.#rest.slice(end + 1);
    return JSON.parse(line);
  }

  async send(what: string, argument: unknown = {}): Promise<void> {
    await this.#writer.write(new TextEncoder().encode(`${JSON.stringify([what, argument])}\n`));
  }

  async ask(what: string, argument?: unknown): Promise<string> {
    await this.send(what, argument);
    return await this.read() as string;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#writer.close().catch(() => {});
    await this.#lines.cancel();
    await this.#child.status;
  }
}

/** A repository with two directories. */
function newRepository(name = "shop"): { readonly path: string } & Disposable {
  const scratch = Deno.makeTempDirSync({ prefix: "distrilock-agents-" });
  const path = `${scratch}/${name}`;
  Deno.mkdirSync(`${path}/.git`, { recursive: true });
  Deno.mkdirSync(`${path}/src/db`, { recursive: true });
  return { path, [Symbol.dispose]: () => Deno.removeSync(scratch, { recursive: true }) };
}

Deno.test("a second agent learns who has claimed a file and claims another", async () => {
  using repository = newRepository();
  const { agent: one, instructions } = await Agent.start("first", repository.path);
  await using _one = one;
  match(instructions, /claim/);
  match(await one.ask("claim", { paths: ["src/db"], reason: "new schema" }), /is yours: src\/db/);
  const { agent: other } = await Agent.start("second", repository.path);
  await using _other = other;
  const refusal = await other.ask("claim", { paths: ["src/db/user.ts"], reason: "typo" });
  match(refusal, /Nothing was claimed/);
  match(refusal, /src\/db: first@.* \(new schema\)/);
  match(await other.ask("claim", { paths: ["README.md"], reason: "typo" }), /is yours: README.md/);
  match(await one.ask("claims"), /README.md: second@.*\nsrc\/db: you/);

  // Run the holder's hook, then the other agent's.
  deepEqual(await one.ask("guard", "src/db/user.ts"), { code: 0, text: "src/db/user.ts is yours\n" });
  deepEqual(await one.ask("guard", "src"), { code: 0, text: "src is free\n" });
  deepEqual(await one.ask("guard", "-x"), { code: 0, text: "-x is free\n" });
  const { code, text } = await other.ask("hook", `${repository.path}/src/db/user.ts`) as unknown as {
    code: number;
    text: string;
  };
  equal(code, 2);
  match(text, /Do not write to src\/db\/user.ts: held by first@/);
  deepEqual(await other.ask("hook", "/etc/passwd"), { code: 0, text: "" });

  const waits = other.ask("claim", { paths: ["src/db/user.ts"], reason: "typo", wait_seconds: 50 });
  // The holder learns of the waiter in its next tool result.
  await eventually(
    "the notice",
    async () => /^\w+ is waiting for src\/db\. Release it/m.test(await one.ask("claims")),
  );
  match(await one.ask("release", { paths: ["README.md"] }), /no claim on these paths/);
  match(await one.ask("release", { files: ["src/db"] }), /nrecognized/);
  match(await one.ask("release", { paths: ["src/db"] }), /Released src\/db/);
  match(await waits, /is yours: src\/db\/user.ts/);
});

Deno.test("agents in all worktrees see each other, wherever they and their hooks start", async () => {
  using repository = newRepository();
  const { path } = repository;
  // The layout of `git clone --bare … .bare`: one worktree per branch, one with a nested repository.
  const trees = ["main", "feature"].map((tree) => {
    Deno.mkdirSync(`${path}/.git/worktrees/${tree}`, { recursive: true });
    Deno.writeTextFileSync(`${path}/.git/worktrees/${tree}/commondir`, "../..\n");
    Deno.mkdirSync(`${path}/${tree}/inner/.git`, { recursive: true });
    Deno.writeTextFileSync(`${path}/${tree}/.git`, `gitdir: ../.bare/worktrees/${tree}\n`);
    return `${path}/${tree}`;
  }) as [string, string];
  Deno.renameSync(`${path}/.git`, `${path}/.bare`);
  await using one = (await Agent.start("first", trees[0])).agent;
  match(await one.ask("claim", { paths: ["src/a.ts"], reason: "work" }), /is yours/);
  match(await one.ask("claim", { paths: ["inner/b.ts"], reason: "work" }), /is yours/);
  await using other = (await Agent.start("second", trees[1])).agent;
  match(await other.ask("claim", { paths: ["src/a.ts"], reason: "work" }), /src\/a.ts: first@/);
  await using inner = (await Agent.start("third", `${trees[1]}/inner`)).agent;
  for (const tree of trees) {
    for (const file of ["src/a.ts", "inner/b.ts"]) {
      for (const agent of [other, inner]) {
        equal((await agent.ask("hook", `${tree}/${file}`) as unknown as { code: number }).code, 2);
      }
      deepEqual(await one.ask("hook", `${tree}/${file}`), { code: 0, text: "" });
    }
  }
});

Deno.test("an impossible claim is refused immediately, with advice", async () => {
  using repository = newRepository();
  await using stack = new AsyncDisposableStack();
  const { agent } = await Agent.start("first", repository.path);
  stack.use(agent);
  const claim = (paths: string[]) => agent.ask("claim", { paths, reason: "typo", wait_seconds: 3_600 });
  match(await claim(["src/*.ts"]), /patterns are not expanded/);
  match(
    await claim(Array.from({ length: 200 }, (_, index) => `src/${index}.ts`)),
    /Claim a parent directory/,
  );
  match(await claim([""]), /paths/);
  match(await claim(["src/db"]), /is yours: src\/db\./);
  match(await claim(["src"]), /src\/db: you, .*\nYou already hold part of this/);
  // A path too long for a lock name falls back to its parent directory.
  const long = `src/db/${"ü".repeat(512)}`;
  match(await claim([long]), /Already covered by your claim/);
  deepEqual(await agent.ask("hook", long), { code: 0, text: "" });
  deepEqual(await agent.ask("hook", `src/db/${"x".repeat(300)}`), { code: 0, text: "" });
  const { agent: other } = await Agent.start("second", repository.path);
  stack.use(other);
  equal((await other.ask("hook", long) as unknown as { code: number }).code, 2);
});

Deno.test("a refusal names blocking claims, but not sibling, shared or released ones", async () => {
  using repository = newRepository();
  const start = async (name: string) => (await Agent.start(name, repository.path)).agent;
  await using one = await start("first");
  await using two = await start("second");
  await using asker = await start("third");
  const claim = (agent: Agent, path: string, access: string) =>
    agent.ask("claim", { paths: [path], reason: "work", access });
  const take = async (agent: Agent, path: string, access: string) => {
    match(await claim(agent, path, access), /is yours/);
    // Wait until other agents can see the claim's holder.
    match(await asker.ask("claims"), new RegExp(`^${path}: `, "m"));
  };
  const named = async (path: string, access: string) =>
    (await claim(asker, path, access)).match(/^\S+: \w+(?=@)/gm);
  const hook = async (path: string | object) =>
    await asker.ask("hook", path) as unknown as { code: number; text: string };
  await take(one, "README.md", "write");
  await take(one, "src/db", "write");
  deepEqual(await named("src/db/user.ts", "write"), ["src/db: first"]);
  await take(two, "src/a.ts", "read");
  deepEqual(await named("src", "read"), ["src/db: first"]);
  await two.ask("release");
  deepEqual(await named("src", "write"), ["src/db: first"]);
  match((await hook("src")).text, /held by first@/);
  const below = { cwd: `${repository.path}/src`, tool_input: { file_path: "db/user.ts" } };
  match((await hook(below)).text, /held by first@/);

  await take(two, "lib", "read");
  await take(one, "lib/a.ts", "read");
  match((await hook("lib/b.ts")).text, /held by second@/);
  await two.ask("release");
  await take(two, "lib", "read");
  await two.ask("release");
  deepEqual(await hook("lib/b.ts"), { code: 0, text: "" });
});

Deno.test("guard recognizes an agent's own claim despite a long path or reason", async () => {
  using repository = newRepository();
  await using one = (await Agent.start("first", repository.path)).agent;
  await using other = (await Agent.start("second", repository.path)).agent;
  const [short, long] = ["src/db/user.ts", `src/${"p".repeat(180)}`];
  for (const path of [short, long]) {
    match(await one.ask("claim", { paths: [path], reason: "r".repeat(200) }), /is yours/);
    deepEqual(await one.ask("hook", path), { code: 0, text: "" });
    equal((await other.ask("hook", path) as unknown as { code: number }).code, 2);
  }
  match(await other.ask("claims"), /^src\/db\/user.ts: first@/);
});

Deno.test("without a server, others see a claim whose path is too long for the name of its lock file", async () => {
  using repository = newRepository();
  await using one = (await Agent.start("first", repository.path)).agent;
  await using other = (await Agent.start("second", repository.path)).agent;
  const path = "docs/Руководство пользователя/Начало.md";
  equal(await other.ask("claims"), "Nothing is claimed");
  match(await one.ask("claim", { paths: [path], reason: "typo" }), RegExp(`is yours: ${path}`));
  match(await other.ask("claims"), RegExp(`^${path}: [^\n]+$`));
  match(await other.ask("claim", { paths: ["docs"], reason: "move" }), RegExp(`^${path}: `, "m"));
  equal((await other.ask("hook", "docs") as unknown as { code: number }).code, 2);
  await one.ask("release");
  equal(await other.ask("claims"), "Nothing is claimed");
});

Deno.test("a symlink resolves to its target, even a missing one, unless it leads outside or is unresolvable", async () => {
  using repository = newRepository();
  await using one = (await Agent.start("first", repository.path)).agent;
  await using other = (await Agent.start("second", repository.path)).agent;
  const links = { "src/new": "db/new", chain: "src/new", outside: "/etc/passwd", loop: "loop" };
  for (const [link, target] of Object.entries(links)) Deno.symlinkSync(target, `${repository.path}/${link}`);
  match(await one.ask("claim", { paths: ["src/db", "outside", "loop"], reason: "r" }), /is yours/);
  for (const path of [...Object.keys(links), "chain/user.ts"]) {
    match(await other.ask("claim", { paths: [path], reason: "r" }), /it is taken/, path);
  }
  // One step up from this link is `src/db`, not the top of the repository.
  Deno.mkdirSync(`${repository.path}/src/db/deep`, { recursive: true });
  Deno.symlinkSync("src/db/deep", `${repository.path}/deep`);
  match(await other.ask("claim", { paths: ["deep/../user.ts"], reason: "r" }), /it is taken/);
  const inLink = { cwd: `${repository.path}/deep`, tool_input: { file_path: "../user.ts" } };
  Deno.symlinkSync("deep/../missing.ts", `${repository.path}/dangling`);
  const above = { cwd: `${repository.path}/deep/..`, tool_input: { file_path: "user.ts" } };
  const latin = `d=$(printf 'd\\351') && mkdir $d && ln -s ../src/db $d/db && ln -s $d/db latin`;
  ok(new Deno.Command("sh", { args: ["-c", latin], cwd: repository.path }).outputSync().success);
  const command = "*** Add File: a\0\n*** Add File: src/db/b";
  const patch = { tool_name: "apply_patch", tool_input: { command } };
  for (const path of ["chain", "deep/../user.ts", inLink, above, "dangling", "latin/user.ts", patch]) {
    equal((await other.ask("hook", path) as unknown as { code: number }).code, 2, JSON.stringify(path));
  }
  deepEqual(await one.ask("guard", "outside"), { code: 0, text: "outside is yours\n" });
  using elsewhere = temporaryDirectory();
  await using far = (await Agent.start("third", elsewhere.path)).agent;
  equal((await far.ask("hook", `${repository.path}/outside`) as unknown as { code: number }).code, 2);
});

Deno.test("a path with .. after a symlink is released as claimed, and the hook guards both interpretations", async () => {
  using repository = newRepository();
  await using one = (await Agent.start("first", repository.path)).agent;
  await using other = (await Agent.start("second", repository.path)).agent;
  Deno.mkdirSync(`${repository.path}/src/db/deep`, { recursive: true });
  Deno.symlinkSync("src/db/deep", `${repository.path}/deep`);
  for (const path of ["a.ts", "deep/../a.ts"]) await one.ask("claim", { paths: [path], reason: "r" });
  equal(await one.ask("release", { paths: ["deep/../a.ts"] }), "Released src/db/a.ts");
  const { code, text } = await other.ask("hook", "deep/../a.ts") as unknown as { code: number; text: string };
  equal(code, 2);
  match(text, /Do not write to a\.ts/);
});

Deno.test("agents of two clones see each other's claims on a server", async () => {
  using clone = newRepository();
  using other = newRepository();
  using locks = temporaryDirectory();
  await using daemon = await startDaemon(locks.path);
  const server = `--server=${daemon.url}`;
  const { agent: one } = await Agent.start("first", clone.path, server);
  await using _one = one;
  const { agent: two } = await Agent.start("second", other.path, server);
  await using _two = two;
  match(await one.ask("claim", { paths: ["src/db"], reason: "new schema", access: "read" }), /is yours/);
  match(await two.ask("claims"), /^src\/db: first@.*, to read, for .* \(new schema\)$/);
  match(await two.ask("claim", { paths: ["src"], reason: "typo" }), /src\/db: first@/);
});

Deno.test("claims work in a repository whose name has spaces and accents", async () => {
  using repository = newRepository("my répo");
  using locks = temporaryDirectory();
  await using daemon = await startDaemon(locks.path);
  await using one = (await Agent.start("first", repository.path, `--server=${daemon.url}`)).agent;
  await using other = (await Agent.start("second", repository.path, `--directory=${locks.path}`)).agent;
  match(await one.ask("claim", { paths: ["src/db"], names: ["release"], reason: "work" }), /is yours/);
  match(await one.ask("claims"), /^src\/db: you, .*\nrelease: you, .*$/);
  match(await other.ask("claims"), /^src\/db: first@.*\nrelease: first@.*$/);
});

Deno.test("tool results stay short regardless of the number of waits and claims", async () => {
  using repository = newRepository();
  using locks = temporaryDirectory();
  await using daemon = await startDaemon(locks.path);
  await using agent = (await Agent.start("first", repository.path, `--server=${daemon.url}`)).agent;
  await using client = await connect(daemon.url, { name: "busy" });
  match(await agent.ask("claim", { paths: ["a"], reason: "work" }), /is yours/);
  for (let count = 1; count <= 20; count++) {
    await rejects(client.acquire("shop/a", { wait: 1, reason: `try ${count}` }), { code: "TIMEOUT" });
  }
  match(await agent.ask("claims"), /^busy.* is waiting for a \(try 20\)\. Release it .*\na: you, .*$/);

  const hold = (name: string) => client.acquire(`shop/${name}`, { mode: "PR" });
  await Promise.all(Array.from({ length: 150 }, (_, index) => [hold("b"), hold(`c/${index}`)]).flat());
  const lines = (await agent.ask("claims")).split("\n");
  deepEqual([lines.length, lines[9], lines[100]], [101, "b: and 142 more", "and more"]);
});

Deno.test("[I-1] agents never write the same file concurrently and leave no claims", async () => {
  using repository = newRepository();
  const files = ["src/a.ts", "src/db/b.ts", "src/db/c.ts"];
  const started = await Promise.all(["a", "b", "c", "d"].map((name) => Agent.start(name, repository.path)));
  await using stack = new AsyncDisposableStack();
  for (const { agent } of started) stack.use(agent);
  const edits = started.map(() => 0);
  const work = async (index: number) => {
    const { agent } = started[index]!;
    for (let edit = 0; edit < 6; edit++) {
      const paths = edit % 3 === 2 ? ["src/db"] : [files[(index + edit) % files.length]!];
      match(await agent.ask("claim", { paths, reason: `edit ${edit}`, wait_seconds: 600 }), /is yours/);
      for (const path of files.filter((file) => `${file}/`.startsWith(`${paths[0]}/`))) {
        const mark = `${repository.path}/${path}.busy`;
        // Fails if another agent is writing it.
        Deno.writeTextFileSync(mark, String(index), { createNew: true });
        await new Promise((resolve) => setTimeout(resolve, 5));
        Deno.removeSync(mark);
      }
      match(await agent.ask("release"), /Released/);
      edits[index]!++;
    }
  };
  // Kill one agent while it holds a claim, and pause another.
  const [first, second, third, fourth] = started.map((_, index) => index) as [number, number, number, number];
  match(await started[fourth]!.agent.ask("claim", { paths: ["src"], reason: "everything" }), /is yours/);
  const working = Promise.all([first, second, third].map(work));
  Deno.kill(started[third]!.pid, "SIGSTOP");
  Deno.kill(started[fourth]!.pid, "SIGKILL");
  while (edits[first]! + edits[second]! < 2) await new Promise((resolve) => setTimeout(resolve, 20));
  Deno.kill(started[third]!.pid, "SIGCONT");
  await working;
  deepEqual(edits.slice(0, 3), [6, 6, 6]);
  match(await started[first]!.agent.ask("claims"), /^Nothing is claimed$/m);
});

Deno.test("claims at a daemon are released without a grace period when a signal stops the MCP server", async () => {
  using repository = newRepository();
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  await using client = await connect(daemon.url);
  for (const signal of ["SIGTERM", "SIGINT", "SIGHUP"] as const) {
    const { agent, pid } = await Agent.start("first", repository.path, "--server", daemon.url);
    await using _agent = agent;
    match(await agent.ask("claim", { paths: ["src"], reason: "work" }), /is yours/);
    equal((await client.who("shop/src")).held.length, 1);
    Deno.kill(pid, signal);
    await (await client.acquire("shop/src", { tree: true, wait: 15_000 })).release();
  }
});

Deno.test("a file in a nested worktree has the same claim from inside and outside", async () => {
  using repository = newRepository();
  const tree = `${repository.path}/src/db`;
  Deno.mkdirSync(`${repository.path}/.git/worktrees/db`, { recursive: true });
  Deno.writeTextFileSync(`${repository.path}/.git/worktrees/db/commondir`, "../..\n");
  Deno.writeTextFileSync(`${tree}/.git`, "gitdir: ../../.git/worktrees/db\n");
  await using above = (await Agent.start("first", repository.path)).agent;
  await using within = (await Agent.start("second", tree)).agent;
  const wish = { paths: [`${tree}/a.ts`], reason: "work" };
  match(await above.ask("claim", wish), /is yours/);
  match(await within.ask("claim", wish), /it is taken/);
  deepEqual(await above.ask("hook", `${tree}/a.ts`), { code: 0, text: "" });
  match(await above.ask("release", { paths: ["src/db/a.ts"] }), /^Released/m);
  match(await within.ask("claim", wish), /is yours/);
  Deno.symlinkSync("../b.ts", `${tree}/link`);
  const [, claim] = /Claim (\d+)/.exec(await above.ask("claim", { ...wish, paths: ["src/b.ts"] })) ?? [];
  for (const path of ["../b.ts", "link"]) {
    match(await within.ask("claim", { ...wish, paths: [path] }), /it is taken/);
  }
  match(await above.ask("release", { paths: [] }), /^You have no claim on these/m);
  match(await above.ask("release", { claim: Number(claim), names: [] }), /^Released src\/b.ts/m);
});

Deno.test("a claim can be released by its path even after the path changes on disk", async () => {
  using repository = newRepository();
  await using agent = (await Agent.start("first", repository.path)).agent;
  for (const path of ["current", "src"]) {
    match(await agent.ask("claim", { paths: [path], reason: "work" }), /is yours/);
  }
  equal(
    await agent.ask("release", { claim: 1, paths: ["src"] }),
    "You have no claim 1 on these paths or names",
  );
  Deno.symlinkSync("src", `${repository.path}/current`);
  equal(await agent.ask("release", { paths: ["./current"] }), "Released current");
  equal(await agent.ask("release", { paths: ["src"] }), "Released src");
});

Deno.test("an agent's reason may have several lines, and any length", async () => {
  using repository = newRepository();
  await using agent = (await Agent.start("first", repository.path)).agent;
  match(await agent.ask("claim", { paths: ["a"], reason: `one\r\n\ttwo ${"語".repeat(300)}` }), /is yours/);
  match(await agent.ask("claims"), /^a: you, .* \(one two 語{82}\)$/);
});

Deno.test("guard recognizes an agent's own claim when a Node script launched Deno", async () => {
  using repository = newRepository();
  Deno.mkdirSync(`${repository.path}/deno`);
  const script =
    'require("child_process").spawnSync(process.argv[2], process.argv.slice(3), { stdio: "inherit" })';
  Deno.writeTextFileSync(`${repository.path}/deno/bin.cjs`, script);
  await using agent = (await Agent.start("first", repository.path)).agent;
  match(await agent.ask("claim", { paths: ["a"], reason: "work" }), /is yours/);
  deepEqual(await agent.ask("guard", "a"), { code: 0, text: "a is yours\n" });
});

Deno.test("every tool result reports lost claims, and none reports waits for released claims", async () => {
  using repository = newRepository();
  using locks = temporaryDirectory();
  await using daemon = await startDaemon(locks.path);
  const { agent, pid } = await Agent.start("first", repository.path, `--server=${daemon.url}`);
  await using _agent = agent;
  // Simulate a session that the agent has abandoned but the daemon still keeps.
  await using client = await connect(daemon.url, { name: "first", host: hostname(), pid });
  match(await agent.ask("claim", { names: ["ticket"], reason: "work" }), /is yours/);
  await rejects(client.acquire("shop:ticket", { wait: 1 }), { code: "TIMEOUT" });
  equal(await agent.ask("release", { names: ["ticket"] }), "Released ticket");

  const wish = { paths: ["a"], reason: "work" };
  match(await agent.ask("claim", wish), /is yours/);
  const token = String((await client.who("shop/a")).held[0]?.token);
  equal((await runCommand(daemon.url, ["break", "shop/a", "--token", token, "--reason", "test"])).code, 0);
  const refusal = () => agent.ask("claim", { paths: ["/etc"], reason: "work" });
  await eventually("it hears of the loss", async () => /^You lost claim .*\n.*outside/.test(await refusal()));
  await client.acquire("shop/a", { tree: true });
  match(await agent.ask("claim", wish), /^a: a claim that you lost/m);
});

Deno.test({
  name: "a failed release is reported to the agent and can be retried",
  ignore: NO_ETCD !== undefined,
  async fn() {
    using repository = newRepository();
    await using cluster = await EtcdCluster.start({ members: 1 });
    await using daemon = await startDaemonProcess(repository.path, ["--etcd", cluster.urls]);
    await using agent = (await Agent.start("first", repository.path, `--server=${daemon.url}`)).agent;
    const wish = { paths: ["a"], reason: "work" };
    match(await agent.ask("claim", wish), /is yours/);
    const member = await cluster.leader();
    member.signal("SIGSTOP");
    // The second call comes while the first one waits.
    const first = agent.ask("release");
    await agent.send("release");
    const responses = [await first, await agent.read() as string];
    match(responses.join("\n"), /^Claim 1 on a may still be blocking others.* etcd is not responding\.$/m);
    for (const response of responses) match(response, /Nothing was released$/);
    match(await agent.ask("claim", wish), /^Nothing was claimed/);
    member.signal("SIGCONT");
    await eventually("it is released", async () => await agent.ask("release") === "Released a");
    equal(await agent.ask("release"), "You have no claims");
  },
});

Deno.test("guard times out on an unresponsive daemon like other queries, and mcp exits on a signal", async () => {
  using repository = newRepository();
  using silent = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const url = `distrilock://127.0.0.1:${silent.addr.port}`;
  const { agent, pid } = await Agent.start(
    "first",
    repository.path,
    `--server=${url}`,
    "--connect-timeout=1h",
  );
  await using _agent = agent;
  // The MCP server may exit before it responds.
  const claimed = agent.ask("claim", { paths: ["a"], reason: "work" }).catch(() => {});
  using _connection = await silent.accept();
  Deno.kill(pid, "SIGTERM");
  await within("the end of the claim", claimed);
  const guarded = await runCommand(url, ["guard", `--server=${url}`, `${repository.path}/a`]);
  deepEqual(guarded, await runCommand(url, ["who", "a"]));
});

Deno.test("an agent keeps its claim across a daemon drain and restart", async () => {
  using repository = newRepository();
  using locks = temporaryDirectory();
  await using first = await startDaemonProcess(locks.path, ["--drain-timeout=1s"]);
  await using agent = (await Agent.start("first", repository.path, `--server=${first.url}`)).agent;
  const claim = (path: string) => agent.ask("claim", { paths: [path], reason: "work" });
  match(await claim("src/a"), /is yours/);
  equal((await runCommand(first.url, ["drain"])).code, 0);
  await first.status;
  await using _next = await startDaemonProcess(locks.path, [`--address=127.0.0.1:${first.tcpPort}`]);
  match(await claim("b"), /is yours/);
  await eventually(
    "both are its own",
    async () => /^b: you, .*\nsrc\/a: you, /.test(await agent.ask("claims")),
  );
  match(await claim("src"), /You already hold part of this/);
  match(await agent.ask("release"), /^Released src\/a, b$/m);
});

Deno.test("guard does not confuse a submodule's paths with those of the named repository", async () => {
  using repository = newRepository();
  Deno.mkdirSync(`${repository.path}/lib/.git`, { recursive: true });
  using locks = temporaryDirectory();
  await using daemon = await startDaemon(locks.path);
  await using client = await connect(daemon.url);
  await client.acquire(["named/src", "named/lib/b"], { tree: true });
  for (const [path, code] of [["lib/src/a", 0], ["lib/b", 2], ["src/a", 2]] as const) {
    const words = ["guard", `--server=${daemon.url}`, "--repository=named", path];
    equal((await runCommand(daemon.url, words, { before: ["env", "-C", repository.path] })).code, code, path);
  }
});

for (const when of ["before", "after"]) {
  Deno.test(`agents see each other when one was started without git, and claims ${when} git init`, async () => {
    using folder = temporaryDirectory();
    const wish = { paths: ["x"], reason: "work" };
    await using one = (await Agent.start("first", folder.path)).agent;
    if (when === "before") match(await one.ask("claim", wish), /is yours/);
    if (when === "before") equal(Deno.readTextFileSync(`${folder.path}/.distrilock/.gitignore`), "*\n");
    Deno.mkdirSync(`${folder.path}/.git`);
    await using other = (await Agent.start("second", folder.path)).agent;
    if (when === "after") match(await other.ask("claim", wish), /is yours/);
    match(await (when === "after" ? one : other).ask("claim", wish), /Nothing was claimed/);
  });
}

Deno.test("guard with a server needs no access to the claims of the repository", async () => {
  using repository = newRepository();
  await using daemon = await startDaemon(`${repository.path}/locks`);
  const closed = `${repository.path}/.git/distrilock`;
  Deno.mkdirSync(closed, { mode: 0 });
  const asUser = Deno.uid() === 0 ? ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] : [];
  const before = [...asUser, "env", "-C", repository.path];
  const { output, errors } = await runCommand("", ["guard", "--server", daemon.url, "x"], { before });
  Deno.removeSync(closed);
  equal(output, "x is free\n", errors);
});
