/**
 * The main program: the commands of the client and those of the daemon. Without a command it runs the daemon.
 * Each command loads only what it needs: a client command starts in half the time of the daemon.
 *
 * @module
 */
import { type Command, EXIT_CODES } from "../client/cli/command.ts";
import { run } from "../client/cli/main.ts";

async function loadDaemonCommands(): Promise<readonly Command[]> {
  const fault = (await import("./runtime/system_error.ts")).runtimeFault();
  // A compiled program has no other runtime to choose: its daemon warns.
  if (fault && !Deno.build.standalone) {
    console.error(`distrilock: Cannot run: ${fault}`);
    Deno.exit(EXIT_CODES.unreachable);
  }
  const { OUTPUT_OPTION } = await import("../client/cli/output.ts");
  const { configOptions } = await import("./config/options.ts");
  const options = configOptions();
  return [
    {
      name: "serve",
      operands: "",
      summary: "run the daemon (also without a command)",
      about: `Serves the locks of one directory, or of an etcd cluster (--etcd, --etcd-managed).

Each option is also an environment variable (DISTRILOCK_HTTP_ADDRESS for --http-address) and a key of the JSON file given by --config (httpAddress). Flags win over the environment, and the environment over the file. A TIME is a number of seconds, or has a unit: 500ms, 30s, 5m, 2h, 1d.`,
      options,
      examples: [["distrilock serve --directory /srv/locks", "the locks of one directory"]],
      run: async (_words, args) => await (await import("./cli/serve.ts")).serve(args),
    },
    {
      name: "doctor",
      operands: "",
      summary: "check whether a directory or a cluster is fit for locks",
      about:
        `Checks whether a daemon can keep locks in a directory: the file system and its mount, whether files can be made and locks exclude (also between two processes), open files, free space, and the clock. With --etcd it checks the cluster: whether a majority answers, versions, room, and a lease with a key on trial. Exit code 1 when locks may not exclude, else 0.

A daemon does the same before it serves, but for the second process. All options of serve are taken, also from the environment and --config.`,
      options: [
        OUTPUT_OPTION,
        ...options.map((option) =>
          /^(directory|etcd|config)/.test(option.name) ? option : { ...option, help: "" }
        ),
      ],
      examples: [["distrilock doctor --directory /srv/locks", "before locks depend on it"]],
      run: async (_words, args) => await (await import("./cli/serve.ts")).doctor(args),
    },
    {
      name: "access-key",
      operands: "new|hash|check …",
      summary: "make an access key and its line for a file of access keys",
      about:
        `new SUBJECT RULE… [expires:DATE] makes an access key. Standard error has it, once; standard output has the line for the file of access keys (--access-keys of serve).

hash SUBJECT RULE… [expires:DATE] makes the line for an access key that is read from standard input.

check FILE tells whether a daemon would take the file.

A RULE has rights and names, like read,acquire:invoice/* or !break:invoice/* or read,acquire,break,admin:*. A DATE is like 2027-07-01 or 2027-07-01T12:00Z.`,
      options: [],
      examples: [[
        "distrilock access-key new billing 'read,acquire:*' >>access-keys 2>billing.key",
        "for the clients of one program",
      ]],
      run: async ({ operands }) => await (await import("./cli/access_key.ts")).accessKey(operands),
    },
    ...await loadAgentCommands(),
  ];
}

/**
 * Loads the server for agents. Its packages are fetched only then: the name of a module that is known before
 * would have them fetched at the first start of a daemon. `deno task compile` includes it by name.
 */
async function loadAgentServer(): Promise<typeof import("./cli/mcp.ts")> {
  return await import(new URL("./cli/mcp.ts", import.meta.url).href);
}

async function loadAgentCommands(): Promise<readonly Command[]> {
  const { SERVER_OPTIONS } = await import("../client/cli/commands.ts");
  const { REPOSITORY_OPTIONS } = await import("./cli/repository.ts");
  const help = "claim at these daemons; without it no daemon is asked, whatever DISTRILOCK_SERVER says";
  const serverOptions = SERVER_OPTIONS.map((each) => each.name === "server" ? { ...each, help } : each);
  return [
    {
      name: "mcp",
      operands: "",
      summary: "let coding agents claim files and names before they change them",
      about:
        `Serves one coding agent over the Model Context Protocol, on standard input and output: put it into the settings of the agent. All agents and people that work in the repository see who has claimed what. What an agent has claimed is free when its process ends; with --server, 30 s after a crash or SIGKILL.

Without --server the claims are in the repository's own .git/distrilock, and no daemon is needed.`,
      options: [...REPOSITORY_OPTIONS, ...serverOptions],
      examples: [[
        "claude mcp add distrilock -- distrilock mcp",
        "for one agent; others have a settings file",
      ]],
      run: async (words) => await (await loadAgentServer()).serveAgent(words),
    },
    {
      name: "guard",
      operands: "[PATH…]",
      summary: "tell whether you may write to a path that others may have claimed",
      about:
        `Ends with 0 when each PATH is free, or claimed by the agent that this runs for, and with 2 when another one has claimed it, or something above or below it. Says which in one sentence. It claims nothing itself.`,
      options: [
        {
          name: "hook",
          help: "read the path from the JSON that hooks of coding agents get on standard input",
        },
        { name: "claimed", help: "refuse what is free, too: it has to be claimed first" },
        ...REPOSITORY_OPTIONS,
        ...serverOptions,
      ],
      examples: [
        ["distrilock guard --hook", "in the hook of an agent that runs before each edit"],
        [
          "git diff --cached --name-only --no-renames -z | xargs -0 distrilock guard --",
          "in .git/hooks/pre-commit",
        ],
      ],
      run: async (words) => await (await import("./cli/guard.ts")).guard(words),
    },
  ];
}

const [first = "serve", second, ...rest] = Deno.args;
if (first === "doctor" && second === "--rival") {
  // The second process of an examination by `doctor`.
  const { playRival } = await import("./cli/doctor.ts");
  console.log(JSON.stringify(playRival(rest)));
} else {
  const isServe = first.startsWith("-") && !["--help", "-h", "--version"].includes(first);
  const args = isServe ? ["serve", ...Deno.args] : [first, ...Deno.args.slice(1)];
  Deno.exit(await run(args, loadDaemonCommands));
}
