/**
 * Entry point of the full binary, with both client and daemon commands. The default command is `serve`.
 * Daemon modules are imported lazily, which halves the startup time of client commands.
 *
 * @module
 */
import { type Command, EXIT_CODES } from "../client/cli/command.ts";
import { run } from "../client/cli/main.ts";

async function loadDaemonCommands(): Promise<readonly Command[]> {
  const fault = (await import("./runtime/system_error.ts")).checkDenoVersion();
  // A compiled binary cannot switch runtimes, so `serve` only logs a warning there.
  if (fault && !Deno.build.standalone) {
    console.error(`distrilock: Cannot run: ${fault}.`);
    Deno.exit(EXIT_CODES.unreachable);
  }
  const { OUTPUT_OPTION } = await import("../client/cli/output.ts");
  const { configOptions } = await import("./config/options.ts");
  const options = configOptions();
  const showingOnly = (names: RegExp) =>
    options.map(({ group: _group, isAdvanced: _isAdvanced, ...option }) =>
      names.test(option.name) ? option : { ...option, help: "" }
    );
  return [
    {
      name: "serve",
      operands: "",
      summary: "Run the server (the default command)",
      description: `Runs the lock server. Locks are stored in a directory, or in etcd for high availability.

Every option can also be set in the environment or in the --config file: --http-address becomes DISTRILOCK_HTTP_ADDRESS or "httpAddress". Flags override the environment, which overrides the file. TIME is in seconds unless it has a unit: 500ms, 30s, 5m, 2h, 1d.`,
      options,
      examples: [["distrilock serve --directory /srv/locks", "Run a single server on localhost"]],
      run: async (_words, args) => await (await import("./cli/serve.ts")).serve(args),
    },
    {
      name: "doctor",
      operands: "",
      summary: "Check that a directory or etcd cluster is safe for locks",
      description:
        `Checks a lock directory: file system and mount options, file creation, mutual exclusion between processes, the open file limit, free space and the clock. With --etcd, checks the cluster's quorum, versions and free space, and writes a test key with a lease. Exits with 1 if a check fails.

The server runs the same checks at startup, except for the test with a second process. Accepts all options of "serve", including from the environment and --config.`,
      options: [OUTPUT_OPTION, ...showingOnly(/^(directory|standalone|etcd|config)/)],
      examples: [["distrilock doctor --directory /srv/locks", "Check a directory before deploying"]],
      run: async (_words, args) => await (await import("./cli/serve.ts")).doctor(args),
    },
    {
      name: "raise-tokens",
      operands: "TOKEN",
      summary: "Make all future fencing tokens exceed TOKEN",
      description:
        `Raises the fencing tokens of a lock directory above TOKEN, and never lowers them. After restoring a backup, pass the highest token that your resources have seen. Stop the directory's servers first.`,
      options: showingOnly(/^(directory|config)$/),
      examples: [["distrilock raise-tokens 2100000000000 --directory /srv/locks", "After a restore"]],
      run: async (_words, args) => await (await import("./cli/serve.ts")).raiseTokens(args),
    },
    {
      name: "access-key",
      operands: "new|hash|check …",
      summary: "Generate, hash or check access keys",
      description:
        `"new SUBJECT RULE… [expires:DATE]" generates an access key. It prints the secret key to standard error, and the entry for the server's --access-keys file to standard output.

"hash SUBJECT RULE… [expires:DATE]" prints the entry for an existing key, read from standard input.

"check FILE" validates an access keys file.

SUBJECT names the user or service. RULE grants permissions on lock names, as in read,acquire:invoice/* or read,acquire,break,admin:*. A leading ! denies them, as in !break:invoice/*. DATE has the form 2027-07-01 or 2027-07-01T12:00Z.`,
      options: [],
      examples: [[
        "distrilock access-key new billing 'read,acquire:*' >>access-keys 2>billing.key",
        "Create a key for the billing service",
      ]],
      run: async ({ operands }) => await (await import("./cli/access_key.ts")).accessKey(operands),
    },
    ...await loadAgentCommands(),
  ];
}

/**
 * Loads the MCP server. The specifier is computed because Deno prefetches the dependencies of literal
 * imports, which would download the MCP packages on the daemon's first start. `deno task compile` includes
 * the module explicitly.
 */
async function loadAgentServer(): Promise<typeof import("./cli/mcp.ts")> {
  return await import(new URL("./cli/mcp.ts", import.meta.url).href);
}

async function loadAgentCommands(): Promise<readonly Command[]> {
  const { SERVER_OPTIONS } = await import("../client/cli/commands.ts");
  const { REPOSITORY_OPTIONS } = await import("./cli/repository.ts");
  const help = "Store claims on these servers instead of in a local directory; DISTRILOCK_SERVER is ignored";
  const serverOptions = SERVER_OPTIONS.map((each) => each.name === "server" ? { ...each, help } : each);
  return [
    {
      name: "mcp",
      operands: "",
      summary: "Run an MCP server that lets coding agents claim files",
      description:
        `Runs a Model Context Protocol server on standard input and output. Add it to each coding agent's configuration so that agents can claim files before editing them and see each other's claims. Claims are released when the agent exits. With --server, they expire 30 s after a crash or SIGKILL.

By default, claims are stored in .git/distrilock and no lock server is needed.`,
      options: [...REPOSITORY_OPTIONS, ...serverOptions],
      examples: [[
        "claude mcp add distrilock -- distrilock mcp",
        "Register with Claude Code",
      ]],
      run: async (words) => await (await loadAgentServer()).serveAgent(words),
    },
    {
      name: "guard",
      operands: "[PATH…]",
      summary: "Check whether another agent has claimed a path",
      description:
        `Exits with 0 if every PATH is unclaimed or claimed by the calling agent. Exits with 2 and names the holder if someone else has claimed a PATH, a parent directory, or anything under it. Does not create claims.`,
      options: [
        {
          name: "hook",
          help: "Read paths from a coding agent's hook JSON on standard input",
        },
        { name: "claimed", help: "Also reject paths that the caller has not claimed" },
        ...REPOSITORY_OPTIONS,
        ...serverOptions,
      ],
      examples: [
        ["distrilock guard --hook", "In an agent's pre-edit hook"],
        [
          "git diff --cached --name-only --no-renames -z | xargs -0 distrilock guard --",
          "In .git/hooks/pre-commit",
        ],
      ],
      run: async (words) => await (await import("./cli/guard.ts")).guard(words),
    },
  ];
}

const [first = "serve", second, ...rest] = Deno.args;
if (first === "doctor" && second === "--rival") {
  // Internal mode: `doctor` spawns this second process to test mutual exclusion.
  const { probeLock } = await import("./cli/doctor.ts");
  console.log(JSON.stringify(probeLock(rest)));
} else {
  const isServe = first.startsWith("-") && !["--help", "-h", "--version"].includes(first);
  const args = isServe ? ["serve", ...Deno.args] : [first, ...Deno.args.slice(1)];
  Deno.exit(await run(args, loadDaemonCommands));
}
