/**
 * `distrilock mcp`: a Model Context Protocol server on stdio that lets coding agents claim files. Each tool
 * wraps client calls and responds in plain text that tells the model what to do next.
 *
 * Source: https://modelcontextprotocol.io/specification
 *
 * @module
 */
import { McpServer } from "@modelcontextprotocol/sdk/server/mcp.js";
import { StdioServerTransport } from "@modelcontextprotocol/sdk/server/stdio.js";
import type { RequestHandlerExtra } from "@modelcontextprotocol/sdk/shared/protocol.js";
import type { ServerNotification, ServerRequest } from "@modelcontextprotocol/sdk/types.js";
import { hostname } from "node:os";
import process from "node:process";
import { z } from "zod";
import type { Client } from "../../client/client.ts";
import { type ParsedArgs, UsageError } from "../../client/cli/command.ts";
import { age } from "../../client/cli/output.ts";
import { LockError } from "../../client/errors.ts";
import type { Lock } from "../../client/lock.ts";
import { BLOCKED_BY_MAX, NAMES_PER_REQUEST_MAX, TEXT_BYTES_MAX } from "../../client/protocol/limits.ts";
import type { NameState, Party } from "../../client/protocol/messages.ts";
import { clientText } from "../../client/protocol/text.ts";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import { distinct } from "../lock/responses.ts";
import { compatible } from "../lock/mode.ts";
import { isAtOrAbove, namesOfPaths } from "../lock/paths.ts";
import {
  absolutePath,
  agentOwner,
  describeLock,
  findRepository,
  holdersAround,
  holdersOf,
  lockOfName,
  lockOfPath,
  locksWithFiles,
  openClaims,
  type Repository,
  treeOf,
} from "./repository.ts";

const INSTRUCTIONS = `Other agents and people work in this repository at the same time. \
Before you change files, claim them; when you are done, release them. \
Claim the smallest set that your task needs, all at once. \
Do not write to what you could not claim: work on something else, or wait for it.`;

/** Interval between progress notifications. MCP clients time out calls that are silent for a minute. */
const PROGRESS_MS = 10_000;
/** Connect timeout for a tool call. */
const CONNECT_MS = 10_000;
/** How long claims survive a disconnect. Long enough for a daemon restart. */
const GRACE_MS = 30_000;
const WAIT_SECONDS_MAX = 3_600;
/** Output limits of the `claims` tool, so that other clients cannot flood the model's context. */
const LINES_MAX = 100;
const LINES_PER_NAME_MAX = 8;

/** Input schema of the `claim` tool. */
const CLAIM = {
  paths: z.array(z.string().min(1)).optional().describe(
    "Files or directories, absolute or relative to the repository root. They do not have to exist yet. " +
      "Globs are not supported. For more than 10 files, claim their directory.",
  ),
  names: z.array(z.string().min(1)).optional().describe(
    "Resources other than files. Use names that other agents would also choose: ticket/42, port/3000, release.",
  ),
  reason: z.string().min(1).describe(
    "A short description of your task, shown to anyone waiting for the claim.",
  ),
  access: z.enum(["write", "read"]).optional().describe(
    "write (default) is exclusive. read allows other read claims but blocks write claims.",
  ),
  wait_seconds: z.number().min(0).max(WAIT_SECONDS_MAX).optional().describe(
    "How long to wait in the queue if something is already claimed. The default, 0, returns immediately. " +
      "Some MCP clients time out after 60 seconds.",
  ),
};

/** Input schema of the `release` tool. */
const RELEASE = {
  claim: z.number().int().optional().describe(
    "The claim number to release. Omit claim, paths and names to release all your claims, including those of your subagents.",
  ),
  paths: z.array(z.string().min(1)).optional().describe(
    "Release the claims that include these files or directories. Each claim is released in full.",
  ),
  names: z.array(z.string().min(1)).optional().describe("Release the claims that include these names."),
};

/** The request context that the SDK passes to a tool handler. */
type Extra = RequestHandlerExtra<ServerRequest, ServerNotification>;

/** Runs the MCP server until stdin closes or a termination signal arrives. */
export async function serveAgent(args: ParsedArgs): Promise<void> {
  const repository = findRepository(args);
  const server = new McpServer(
    { name: "distrilock", version: SOFTWARE_VERSION },
    { instructions: INSTRUCTIONS, capabilities: { logging: {} } },
  );
  const ending = new AbortController();
  const options = { grace: GRACE_MS, connectTimeoutMs: CONNECT_MS, signal: ending.signal };
  const open = () => {
    // The client name is set during MCP initialization, which precedes any tool call.
    const agent = server.server.getClientVersion()?.name ?? "agent";
    return openClaims(args, repository, { ...options, name: asLine(agent.slice(0, 64)) });
  };
  const claims = new Claims(repository, open, (notice) => {
    // Not all MCP clients show log messages, so the next tool response repeats the notice.
    server.sendLoggingMessage({ level: "notice", data: notice }).catch(() => {});
  });
  addTools(server, claims);
  const ended = new Promise((end) => {
    process.stdin.once("end", end);
    process.stdin.once("close", end);
    // Writes fail if the agent exits before reading a response.
    process.stdout.on("error", end);
    // Close the session cleanly, or the daemon would keep the claims for the grace period.
    for (const signal of ["SIGTERM", "SIGINT", "SIGHUP"]) process.once(signal, end);
  });
  await server.connect(new StdioServerTransport());
  await ended;
  ending.abort();
  await claims.close();
}

function addTools(server: McpServer, claims: Claims): void {
  const respond = async (call: Promise<string>, { signal }: Extra) => {
    const [result, isError] = await call.then(
      (text) => [text, false] as const,
      ({ message }: Error) => [message, true] as const,
    );
    // The response to a cancelled call is discarded, so keep pending notices for the next call.
    const text = signal.aborted ? result : claims.withNotices(result);
    return { content: [{ type: "text" as const, text }], isError };
  };
  server.registerTool("claim", {
    title: "Claim files before changing them",
    description:
      "Atomically reserves files, directories or named resources until you release them or your session ends. " +
      "Call it before you edit, create, move or delete files. A claimed directory includes everything below it. " +
      "On a conflict, nothing is claimed and the response shows who holds the claim, for how long, and why.",
    inputSchema: z.strictObject(CLAIM),
  }, async (input: z.infer<z.ZodObject<typeof CLAIM>>, extra: Extra) => {
    const { paths = [], names = [], reason, access = "write", wait_seconds = 0 } = input;
    const { signal, sendNotification, _meta: { progressToken } = {} } = extra;
    const report = (progress: number) => {
      if (progressToken === undefined) return;
      const params = { progressToken, progress, message: "Waiting for conflicting claims to be released" };
      sendNotification({ method: "notifications/progress", params }).catch(() => {});
    };
    let waitedMs = 0;
    const timer = setInterval(() => report(waitedMs += PROGRESS_MS), PROGRESS_MS);
    try {
      const mode = access === "write" ? "EX" : "PR";
      const request = { paths, names, reason, mode, waitMs: wait_seconds * 1_000, signal } as const;
      return await respond(claims.claim(request), extra);
    } finally {
      clearInterval(timer);
    }
  });
  server.registerTool(
    "release",
    {
      title: "Release claims",
      description:
        "Releases claims. Call it as soon as you finish with the files, so that others can continue.",
      inputSchema: z.strictObject(RELEASE),
    },
    (input: z.infer<z.ZodObject<typeof RELEASE>>, extra: Extra) => respond(claims.release(input), extra),
  );
  server.registerTool("claims", {
    title: "List current claims",
    description: "Lists the current claims in this repository with their holders, ages, reasons and waiters.",
    annotations: { readOnlyHint: true },
  }, (extra: Extra) => respond(claims.list(), extra));
}

interface ClaimRequest {
  readonly paths: readonly string[];
  readonly names: readonly string[];
  readonly reason: string;
  readonly mode: "EX" | "PR";
  readonly waitMs: number;
  readonly signal: AbortSignal;
}

/** Tracks one agent's claims and produces the text of the tool responses. */
class Claims {
  readonly #repository: Repository;
  readonly #open: () => Promise<Client>;
  readonly #notify: (notice: string) => void;
  readonly #owner = agentOwner();
  readonly #held = new Map<number, Lock>();
  /** The paths as originally claimed. A path that has since become a symlink maps to a different lock. */
  readonly #paths = new WeakMap<Lock, readonly string[]>();
  /** The latest undelivered notice for each claim. */
  readonly #notices = new Map<number, string>();
  /** The last claim number. Lock ids are unsuitable because they restart in every session. */
  #count = 0;
  #client: Promise<Client> | undefined;

  constructor(repository: Repository, open: () => Promise<Client>, notify: (notice: string) => void) {
    this.#repository = repository;
    this.#open = open;
    this.#notify = notify;
  }

  async claim(request: ClaimRequest): Promise<string> {
    const { paths, names, reason, mode, waitMs, signal } = request;
    if (paths.length + names.length === 0) return "Nothing was claimed: specify paths or names.";
    if (paths.some((path) => path.includes("*"))) {
      return "Nothing was claimed: patterns are not expanded. Claim the files, or their directory.";
    }
    try {
      const locks = this.#locksOf(request);
      if (namesOfPaths(locks).length > NAMES_PER_REQUEST_MAX) {
        return "Nothing was claimed: too many paths, or paths nested too deeply. Claim a parent directory instead.";
      }
      const client = await this.#connected();
      const known = [...this.#held].find(([, held]) =>
        held.held && (held.mode === "EX" || mode === "PR") &&
        locks.every((lock) => held.names.some((name) => isAtOrAbove(name, lock)))
      );
      if (known) return `Already covered by your claim ${known[0]}.`;
      const id = ++this.#count;
      const lock = await client.acquire(locks, {
        mode,
        tree: true,
        reason: asLine(reason),
        // One owner per agent keeps the agent from waiting for itself and lets `guard` recognize its claims.
        owner: this.#owner,
        wait: waitMs,
        signal,
        onYield: (held, by) => {
          // Waiters in other processes that share the directory are anonymous.
          const waiter = by.session === "unknown" ? "somebody" : who(by);
          const what = this.#describe(held.names);
          const notice = `${waiter} is waiting for ${what}${why(by)}. Release it as soon as you can.`;
          // Notify at most once between tool responses, so that repeated waiters cannot flood the agent.
          if (!this.#notices.has(id)) this.#notify(notice);
          this.#notices.set(id, notice);
        },
      });
      this.#held.set(id, lock);
      this.#paths.set(lock, paths.map((path) => absolutePath(this.#repository.root, path)));
      lock.signal.addEventListener("abort", () => {
        if (!this.#held.delete(id)) return;
        const notice = `You lost claim ${id} on ${this.#describe(lock.names)}. Stop writing there.`;
        this.#notify(notice);
        this.#notices.set(id, notice);
      });
      return `Claim ${id} is yours: ${this.#describe(lock.names)}. Release it as soon as you are done.`;
    } catch (error) {
      if (error instanceof UsageError) return `Nothing was claimed. ${error.message}`;
      if (!(error instanceof LockError)) throw error;
      return await this.#refusal(error, request);
    }
  }

  #locksOf({ paths, names }: Pick<ClaimRequest, "paths" | "names">): string[] {
    const repository = this.#repository;
    return [
      ...new Set([
        ...paths.map((path) => lockOfPath(treeOf(repository, path), path, repository.root)),
        ...names.map((name) => lockOfName(repository, name)),
      ]),
    ];
  }

  async release({ claim: id, paths, names }: z.infer<z.ZodObject<typeof RELEASE>>): Promise<string> {
    // Ignore an empty list next to a claim number. On its own, an empty list selects nothing, not everything.
    const isListed = id === undefined ? paths ?? names : paths?.length || names?.length;
    const listed = this.#claimsOf({ paths: paths ?? [], names: names ?? [] });
    const chosen = [...this.#held].filter(([held, lock]) =>
      (id === undefined || held === id) && (!isListed || listed.includes(lock))
    );
    if (chosen.length === 0) {
      const which = id === undefined ? isListed ? "claim" : "claims" : `claim ${id}`;
      return `You have no ${which}${isListed ? " on these paths or names" : ""}`;
    }
    const released = (await Promise.all(chosen.map(([held, lock]) => this.#release(held, lock)))).flat();
    return released.length > 0
      ? `Released ${this.#describe([...new Set(released)])}`
      : "Nothing was released";
  }

  #claimsOf({ paths, names }: Pick<ClaimRequest, "paths" | "names">): Lock[] {
    const held = [...this.#held.values()];
    const claimedAs = (path: string) =>
      held.filter((lock) => this.#paths.get(lock)?.includes(absolutePath(this.#repository.root, path)));
    const locks = this.#locksOf({ paths: paths.filter((path) => claimedAs(path).length === 0), names });
    return [
      ...paths.flatMap(claimedAs),
      ...held.filter((lock) => lock.names.some((name) => locks.includes(name))),
    ];
  }

  /** Resolves to the released names. Failures are queued as notices so that they survive a cancelled call. */
  async #release(id: number, lock: Lock): Promise<readonly string[]> {
    try {
      await lock.release();
    } catch (error) {
      if (!(error instanceof LockError)) throw error;
      const notice = `Claim ${id} on ${this.#describe(lock.names)} may still be blocking others. ` +
        `Do not write there, and retry the release. ${error.message}`;
      // A lost claim already has its own notice.
      if (this.#held.has(id)) this.#notices.set(id, notice);
      return [];
    }
    this.#held.delete(id);
    this.#notices.delete(id);
    return lock.names;
  }

  async list(): Promise<string> {
    const client = await this.#connected();
    const states = await this.#states(client);
    const lines = states.flatMap(({ name, held, waiting, heldCount, waitingCount }) => {
      const shown = [
        ...held.map((party) => `${this.#holderText(party, client)}, ${since(party, client)}${why(party)}`),
        ...waiting.map((party) => `${who(party)} waits, ${since(party, client)}${why(party)}`),
      ].slice(0, LINES_PER_NAME_MAX);
      const more = Math.max(heldCount, held.length) + waitingCount - LINES_PER_NAME_MAX;
      if (more > 0) shown.push(`and ${more} more`);
      return shown.map((line) => `${this.#describe([name])}: ${line}`);
    });
    if (lines.length > LINES_MAX) lines.splice(LINES_MAX, Infinity, "and more");
    return lines.length === 0 ? "Nothing is claimed" : lines.join("\n");
  }

  /** Releases all claims by closing the session. */
  async close(): Promise<void> {
    this.#held.clear();
    // If the connection failed, there is nothing to release.
    const client = await this.#client?.catch(() => undefined);
    await client?.close();
  }

  /** Returns the client, opening a new one on first use or after the previous one closed. */
  async #connected(): Promise<Client> {
    const client = this.#client ??= this.#open().then((client) => {
      client.closed.then(() => this.#client = undefined);
      return client;
    });
    try {
      return await client;
    } catch (error) {
      this.#client = undefined;
      throw error;
    }
  }

  /** Returns the repository's active locks. Stops paging through the server's list at the output limit. */
  async #states(client: Client): Promise<NameState[]> {
    const repository = this.#repository;
    const prefix = lockOfPath(repository, repository.root);
    const isOurs = (name: string) =>
      name === prefix || name.startsWith(`${prefix}/`) || name.startsWith(`${prefix}:`);
    const names = new Set<string>();
    for await (const { name } of client.list({ prefix })) {
      if (isOurs(name) && names.add(name).size > LINES_MAX) break;
    }
    for (const name of await locksWithFiles(repository)) names.add(name);
    const found = await Promise.all([...names].filter(isOurs).sort().map((name) => holdersOf(client, name)));
    return found.map(({ report: { outsideHolder, ...state } }) => {
      return outsideHolder ? { ...state, held: [...state.held, outsideHolder] } : state;
    });
  }

  async #refusal({ code, blockedBy = [], message }: LockError, request: ClaimRequest): Promise<string> {
    if (!["BUSY", "TIMEOUT", "DEADLOCK"].includes(code)) return `Nothing was claimed. ${message}`;
    const client = await this.#connected();
    if (blockedBy.length === 0 || blockedBy.some(({ daemon }) => daemon !== undefined)) {
      // The error lists few or none of the holders in other processes, so look them up.
      const found = await Promise.all(
        this.#locksOf(request).map((lock) => holdersAround(client, this.#repository, lock)),
      );
      const holders = found.flatMap(({ holders }) => holders).filter(({ mode }) =>
        !compatible(mode, request.mode)
      );
      const waiters = blockedBy.filter(({ token }) => token === undefined);
      blockedBy = distinct([...holders, ...waiters]).slice(0, BLOCKED_BY_MAX);
    }
    const holders = blockedBy.map((party) => {
      const what = party.path === undefined ? "" : `${this.#describe([party.path])}: `;
      return `${what}${this.#holderText(party, client)}, ${since(party, client)}${why(party)}`;
    });
    const advice = blockedBy.some((party) => this.#isMine(party, client))
      ? "You already hold part of this. Release that claim, then claim everything in one call."
      : code === "DEADLOCK"
      ? "Waiting would deadlock: the holder is waiting for you, or you are already waiting for this. Release your claims, then claim everything in one call."
      : request.waitMs === 0
      ? "Work on something else, or retry with wait_seconds."
      : "It is still taken. Work on something else, and try again later.";
    const taken = holders.join("\n") || "Another program holds it or is waiting for it.";
    return `Nothing was claimed: it is taken.\n${taken}\n${advice}`;
  }

  #describe(names: readonly string[]): string {
    return names.map((name) => describeLock(this.#repository, name)).join(", ");
  }

  #holderText(party: Party, client: Client): string {
    if (this.#isMine(party, client)) return "you";
    return isThisProcess(party) ? "a claim that you lost, which expires soon" : who(party);
  }

  /** Also matches by token, because after a drain a claim can still belong to the previous session. */
  #isMine(party: Party, { session }: Client): boolean {
    const isSame = ({ id, tokens }: Lock) =>
      id === party.request && [...tokens.values()].includes(party.token ?? 0);
    return party.session === session || (isThisProcess(party) && this.#held.values().some(isSame));
  }

  /** Prepends the pending notices to a tool response and clears them. */
  withNotices(text: string): string {
    const lines = [...this.#notices.values(), text];
    this.#notices.clear();
    return lines.join("\n");
  }
}

/** Sanitizes and truncates a string to a single line that the protocol accepts. */
function asLine(text: string): string {
  const line = text.toWellFormed().replace(/[\p{Cc}\p{Bidi_Control} ]+/gu, " ");
  return line.slice(0, new TextEncoder().encodeInto(line, new Uint8Array(TEXT_BYTES_MAX)).read);
}

function isThisProcess({ client }: Party): boolean {
  return client?.pid === Deno.pid && client.host === hostname();
}

function who({ client, session }: Party): string {
  return clientText(client, `session ${session}`);
}

function since(party: Party, client: Client): string {
  const nowMs = client.now() ?? Date.now();
  return `${party.mode === "PR" ? "to read, " : ""}for ${age(nowMs - party.since)}`;
}

function why({ reason }: Party): string {
  return reason === undefined ? "" : ` (${reason})`;
}
