/**
 * `distrilock mcp`: a lock server for coding agents, over the Model Context Protocol on standard input and
 * output. Its tools are calls of the client, in words that a model uses rightly at first sight.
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
import { UsageError, type Words } from "../../client/cli/command.ts";
import { age } from "../../client/cli/output.ts";
import { LockError } from "../../client/errors.ts";
import type { Lock } from "../../client/lock.ts";
import { BLOCKED_BY_MAX, NAMES_PER_REQUEST_MAX, TEXT_BYTES_MAX } from "../../client/protocol/limits.ts";
import type { NameState, Party } from "../../client/protocol/messages.ts";
import { clientText } from "../../client/protocol/text.ts";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import { distinct } from "../lock/answers.ts";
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

/** How often a wait reports that it goes on, in milliseconds: clients give up silent calls after a minute. */
const PROGRESS_MS = 10_000;
/** How long a call tries to reach a daemon, in milliseconds. */
const CONNECT_MS = 10_000;
/** How long claims outlive a lost connection, in milliseconds: the daemon may be restarted meanwhile. */
const GRACE_MS = 30_000;
const WAIT_SECONDS_MAX = 3_600;
/** Most lines of `claims`, and most for one name: a model reads them, and others can add to them. */
const LINES_MAX = 100;
const LINES_PER_NAME_MAX = 8;

/** What `claim` takes. */
const CLAIM = {
  paths: z.array(z.string().min(1)).optional().describe(
    "Files or directories, relative to the top of the repository, or absolute. They need not exist yet. " +
      "No patterns. For more than 10 files claim their directory",
  ),
  names: z.array(z.string().min(1)).optional().describe(
    "Things that are no files, by a name that others would choose too: ticket/42, port/3000, release",
  ),
  reason: z.string().min(1).describe("What you are doing, in a few words, for those who have to wait"),
  access: z.enum(["write", "read"]).optional().describe(
    "write (default): nobody else can claim it. read: others can claim it for read, but not for write",
  ),
  wait_seconds: z.number().min(0).max(WAIT_SECONDS_MAX).optional().describe(
    "How long to wait when something is taken, first come, first served. Default 0: answer at once. " +
      "Some clients give up a call after 60",
  ),
};

/** What `release` takes. */
const RELEASE = {
  claim: z.number().int().optional().describe(
    "The number of one claim. Without it, paths and names: all of yours, also those of agents that work for you",
  ),
  paths: z.array(z.string().min(1)).optional().describe(
    "Releases the claims of these files or directories. A claim is released as a whole",
  ),
  names: z.array(z.string().min(1)).optional().describe("Releases the claims of these names"),
};

/** What a tool hears of its call. */
type Extra = RequestHandlerExtra<ServerRequest, ServerNotification>;

/** Runs `mcp` until its standard input ends, or a signal comes. */
export async function serveAgent(words: Words): Promise<void> {
  const repository = findRepository(words);
  const server = new McpServer(
    { name: "distrilock", version: SOFTWARE_VERSION },
    { instructions: INSTRUCTIONS, capabilities: { logging: {} } },
  );
  const ending = new AbortController();
  const options = { grace: GRACE_MS, connectTimeoutMs: CONNECT_MS, signal: ending.signal };
  const open = () => {
    // Known when the agent has introduced itself, which it has done before it calls a tool.
    const agent = server.server.getClientVersion()?.name ?? "agent";
    return openClaims(words, repository, { ...options, name: asLine(agent.slice(0, 64)) });
  };
  const claims = new Claims(repository, open, (news) => {
    // Clients that show no messages hear it with the next answer.
    server.sendLoggingMessage({ level: "notice", data: news }).catch(() => {});
  });
  addTools(server, claims);
  const ended = new Promise((end) => {
    process.stdin.once("end", end);
    process.stdin.once("close", end);
    // The agent has ended before it read an answer.
    process.stdout.on("error", end);
    // Without a farewell a daemon would keep the claims for their grace.
    for (const signal of ["SIGTERM", "SIGINT", "SIGHUP"]) process.once(signal, end);
  });
  await server.connect(new StdioServerTransport());
  await ended;
  ending.abort();
  await claims.close();
}

function addTools(server: McpServer, claims: Claims): void {
  const answer = async (call: Promise<string>, { signal }: Extra) => {
    const [said, isError] = await call.then(
      (text) => [text, false] as const,
      ({ message }: Error) => [message, true] as const,
    );
    // The answer to a cancelled call is not sent.
    const text = signal.aborted ? said : claims.withNews(said);
    return { content: [{ type: "text" as const, text }], isError };
  };
  server.registerTool("claim", {
    title: "Claim files before changing them",
    description:
      "Reserves files, directories or names for you, all of them or none, until you release them or your session ends. " +
      "Call it before you edit, create, move or delete files. A claimed directory includes everything below it. " +
      "If something is taken, nothing is claimed, and the answer says who has it, since when and why.",
    inputSchema: z.strictObject(CLAIM),
  }, async (input: z.infer<z.ZodObject<typeof CLAIM>>, extra: Extra) => {
    const { paths = [], names = [], reason, access = "write", wait_seconds = 0 } = input;
    const { signal, sendNotification, _meta: { progressToken } = {} } = extra;
    const report = (progress: number) => {
      if (progressToken === undefined) return;
      const params = { progressToken, progress, message: "waiting for the others" };
      sendNotification({ method: "notifications/progress", params }).catch(() => {});
    };
    let waitedMs = 0;
    const timer = setInterval(() => report(waitedMs += PROGRESS_MS), PROGRESS_MS);
    try {
      const mode = access === "write" ? "EX" : "PR";
      const wish = { paths, names, reason, mode, waitMs: wait_seconds * 1_000, signal } as const;
      return await answer(claims.claim(wish), extra);
    } finally {
      clearInterval(timer);
    }
  });
  server.registerTool(
    "release",
    {
      title: "Release claims",
      description: "Gives claims back as soon as you are done with their files, so that others can go on.",
      inputSchema: z.strictObject(RELEASE),
    },
    (input: z.infer<z.ZodObject<typeof RELEASE>>, extra: Extra) => answer(claims.release(input), extra),
  );
  server.registerTool("claims", {
    title: "See who works on what",
    description:
      "Lists what is claimed in this repository now: by whom, since when and why; and who waits for it.",
    annotations: { readOnlyHint: true },
  }, (extra: Extra) => answer(claims.list(), extra));
}

interface Wish {
  readonly paths: readonly string[];
  readonly names: readonly string[];
  readonly reason: string;
  readonly mode: "EX" | "PR";
  readonly waitMs: number;
  readonly signal: AbortSignal;
}

/** The claims of one agent. Every method answers with a text for it. */
class Claims {
  readonly #repository: Repository;
  readonly #open: () => Promise<Client>;
  readonly #tell: (news: string) => void;
  readonly #owner = agentOwner();
  readonly #held = new Map<number, Lock>();
  /** The absolute paths as they were claimed. One that has become a link now stands for another lock. */
  readonly #paths = new WeakMap<Lock, readonly string[]>();
  /** The last thing that happened to each claim since the last answer. */
  readonly #news = new Map<number, string>();
  /** Numbers the claims: the ids of locks begin anew in each session. */
  #count = 0;
  #client: Promise<Client> | undefined;

  constructor(repository: Repository, open: () => Promise<Client>, tell: (news: string) => void) {
    this.#repository = repository;
    this.#open = open;
    this.#tell = tell;
  }

  async claim(wish: Wish): Promise<string> {
    const { paths, names, reason, mode, waitMs, signal } = wish;
    if (paths.length + names.length === 0) return "Nothing was claimed: say which paths or names";
    if (paths.some((path) => path.includes("*"))) {
      return "Nothing was claimed: patterns are not expanded. Claim the files, or their directory.";
    }
    try {
      const locks = this.#locksOf(wish);
      if (namesOfPaths(locks).length > NAMES_PER_REQUEST_MAX) {
        return "Nothing was claimed: these are too many paths, or too deep ones. Claim a directory above them.";
      }
      const client = await this.#connected();
      const known = [...this.#held].find(([, held]) =>
        held.held && (held.mode === "EX" || mode === "PR") &&
        locks.every((lock) => held.names.some((name) => isAtOrAbove(name, lock)))
      );
      if (known) return `You have it already, by claim ${known[0]}`;
      const id = ++this.#count;
      const lock = await client.acquire(locks, {
        mode,
        tree: true,
        reason: asLine(reason),
        // So that it never waits for itself, and `guard` knows whose the claim is.
        owner: this.#owner,
        wait: waitMs,
        signal,
        onYield: (held, by) => {
          // A daemon of the same directory does not say who it is.
          const waiter = by.session === "unknown" ? "somebody" : who(by);
          const what = this.#describe(held.names);
          const news = `${waiter} waits for ${what}${why(by)}: release it as soon as you can`;
          // Once between two answers: others can wait as often as they like.
          if (!this.#news.has(id)) this.#tell(news);
          this.#news.set(id, news);
        },
      });
      this.#held.set(id, lock);
      this.#paths.set(lock, paths.map((path) => absolutePath(this.#repository.root, path)));
      lock.signal.addEventListener("abort", () => {
        if (!this.#held.delete(id)) return;
        const news = `You lost claim ${id}, ${this.#describe(lock.names)}: do not write there any more`;
        this.#tell(news);
        this.#news.set(id, news);
      });
      return `Claim ${id} is yours: ${this.#describe(lock.names)}. Release it as soon as you are done.`;
    } catch (error) {
      if (error instanceof UsageError) return `Nothing was claimed. ${error.message}`;
      if (!(error instanceof LockError)) throw error;
      return await this.#refusal(error, wish);
    }
  }

  #locksOf({ paths, names }: Pick<Wish, "paths" | "names">): string[] {
    const repository = this.#repository;
    return [
      ...new Set([
        ...paths.map((path) => lockOfPath(treeOf(repository, path), path, repository.root)),
        ...names.map((name) => lockOfName(repository, name)),
      ]),
    ];
  }

  async release({ claim: id, paths, names }: z.infer<z.ZodObject<typeof RELEASE>>): Promise<string> {
    // An empty list says nothing beside a number; by itself it must not stand for all claims.
    const isListed = id === undefined ? paths ?? names : paths?.length || names?.length;
    const listed = this.#claimsOf({ paths: paths ?? [], names: names ?? [] });
    const chosen = [...this.#held].filter(([held, lock]) =>
      (id === undefined || held === id) && (!isListed || listed.includes(lock))
    );
    if (chosen.length === 0) {
      const which = id === undefined ? isListed ? "claim" : "claims" : `claim ${id}`;
      return `You have no ${which}${isListed ? " of these paths or names" : ""}`;
    }
    const released = (await Promise.all(chosen.map(([held, lock]) => this.#release(held, lock)))).flat();
    return released.length > 0
      ? `Released ${this.#describe([...new Set(released)])}`
      : "Nothing was released";
  }

  #claimsOf({ paths, names }: Pick<Wish, "paths" | "names">): Lock[] {
    const held = [...this.#held.values()];
    const claimedAs = (path: string) =>
      held.filter((lock) => this.#paths.get(lock)?.includes(absolutePath(this.#repository.root, path)));
    const locks = this.#locksOf({ paths: paths.filter((path) => claimedAs(path).length === 0), names });
    return [
      ...paths.flatMap(claimedAs),
      ...held.filter((lock) => lock.names.some((name) => locks.includes(name))),
    ];
  }

  /** Resolves to the names that were released. A failure is news, which outlasts a cancelled call. */
  async #release(id: number, lock: Lock): Promise<readonly string[]> {
    try {
      await lock.release();
    } catch (error) {
      if (!(error instanceof LockError)) throw error;
      const news = `Claim ${id}, ${this.#describe(lock.names)}, may still keep others out: ` +
        `do not write there, and release it again. ${error.message}`;
      // A loss is news already.
      if (this.#held.has(id)) this.#news.set(id, news);
      return [];
    }
    this.#held.delete(id);
    this.#news.delete(id);
    return lock.names;
  }

  async list(): Promise<string> {
    const client = await this.#connected();
    const states = await this.#states(client);
    const lines = states.flatMap(({ name, held, waiting, heldCount, waitingCount }) => {
      const shown = [
        ...held.map((party) => `${this.#whose(party, client)}, ${since(party, client)}${why(party)}`),
        ...waiting.map((party) => `${who(party)} waits, ${since(party, client)}${why(party)}`),
      ].slice(0, LINES_PER_NAME_MAX);
      const more = Math.max(heldCount, held.length) + waitingCount - LINES_PER_NAME_MAX;
      if (more > 0) shown.push(`and ${more} more`);
      return shown.map((line) => `${this.#describe([name])}: ${line}`);
    });
    if (lines.length > LINES_MAX) lines.splice(LINES_MAX, Infinity, "and more");
    return lines.length === 0 ? "Nothing is claimed" : lines.join("\n");
  }

  /** Gives everything back. */
  async close(): Promise<void> {
    this.#held.clear();
    // One that has not connected has no claims.
    const client = await this.#client?.catch(() => undefined);
    await client?.close();
  }

  /** The client; a new one when the last has ended. */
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

  /** The names of the repository that somebody holds or waits for; of a server, enough to fill an answer. */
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

  async #refusal({ code, blockedBy = [], message }: LockError, wish: Wish): Promise<string> {
    if (!["BUSY", "TIMEOUT", "DEADLOCK"].includes(code)) return `Nothing was claimed. ${message}`;
    const client = await this.#connected();
    if (blockedBy.length === 0 || blockedBy.some(({ daemon }) => daemon !== undefined)) {
      // Of the holders in other processes a refusal knows few, or none yet.
      const found = await Promise.all(
        this.#locksOf(wish).map((lock) => holdersAround(client, this.#repository, lock)),
      );
      const holders = found.flatMap(({ holders }) => holders).filter(({ mode }) =>
        !compatible(mode, wish.mode)
      );
      const waiters = blockedBy.filter(({ token }) => token === undefined);
      blockedBy = distinct([...holders, ...waiters]).slice(0, BLOCKED_BY_MAX);
    }
    const holders = blockedBy.map((party) => {
      const what = party.path === undefined ? "" : `${this.#describe([party.path])}: `;
      return `${what}${this.#whose(party, client)}, ${since(party, client)}${why(party)}`;
    });
    const advice = blockedBy.some((party) => this.#isMine(party, client))
      ? "You have a part of it already: release that, and claim all at once."
      : code === "DEADLOCK"
      ? "They wait for what you have, or you wait for it already. Release what you have, and claim all at once."
      : wish.waitMs === 0
      ? "Work on something else meanwhile, or claim it with wait_seconds."
      : "It is still taken. Work on something else, and try again later.";
    const taken = holders.join("\n") || "another program has it, or waits for it";
    return `Nothing was claimed: it is taken.\n${taken}\n${advice}`;
  }

  #describe(names: readonly string[]): string {
    return names.map((name) => describeLock(this.#repository, name)).join(", ");
  }

  #whose(party: Party, client: Client): string {
    if (this.#isMine(party, client)) return "you";
    return isThisProcess(party) ? "a lost claim of yours, which ends soon" : who(party);
  }

  /** After a drain a claim may live on in an earlier session. */
  #isMine(party: Party, { session }: Client): boolean {
    const isSame = ({ id, tokens }: Lock) =>
      id === party.request && [...tokens.values()].includes(party.token ?? 0);
    return party.session === session || (isThisProcess(party) && this.#held.values().some(isSame));
  }

  /** An answer, after what happened to claims since the last one. */
  withNews(text: string): string {
    const lines = [...this.#news.values(), text];
    this.#news.clear();
    return lines.join("\n");
  }
}

/** Returns the beginning of a text as one line that the protocol accepts. */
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
