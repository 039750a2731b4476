/**
 * Executes the claims daemon's requests one at a time. The state is saved before each response, so the daemon
 * can exit or crash without losing claims.
 *
 * @module
 */
import { UsageError } from "../client/cli/command.ts";
import { durationText } from "../client/protocol/duration.ts";
import { LockError } from "../client/typescript/errors.ts";
import { assert, assertNever } from "../server/runtime/assert.ts";
import { History } from "./history.ts";
import { Hosts, type SavedHosts } from "./hosts.ts";
import {
  type Change,
  type Claim,
  type ClaimRequest,
  type ListedClaim,
  type Request,
  type Response,
  sessionOf,
  type Target,
} from "./messages.ts";
import { Remote } from "./remote.ts";
import { readOptional, stateFile } from "./repository.ts";
import { parseSettings } from "./settings.ts";
import { ClaimTable, covers, listed, overlaps, type SavedTable, waitNotice } from "./claims.ts";
import { agentName, asLine, groupBy } from "./text.ts";

const CLAIMS_MAX = 10_000;

type Outcome = Omit<Response, "notices">;

export class ClaimService {
  readonly #repository: string;
  readonly #table: ClaimTable;
  readonly #hosts: Hosts;
  readonly #history: History;
  #settingsText: string | undefined;
  #idleMs = 0;
  #remote: Remote | undefined;
  #queue: Promise<unknown> = Promise.resolve();

  constructor(repository: string) {
    const { table, hosts, history } = load(stateFile(repository, "claims.json"));
    this.#repository = repository;
    this.#table = new ClaimTable(table);
    this.#hosts = new Hosts(hosts);
    this.#history = new History(history);
  }

  /** Whether the daemon must keep running to renew locks on a server. */
  get holdsLocks(): boolean {
    return this.#remote !== undefined && this.#table.held.length > 0;
  }

  /** Executes a request. Rejects with a UsageError, or with a LockError if the server fails. */
  async handle(request: Request): Promise<Response> {
    const caller = "caller" in request ? request.caller : undefined;
    const outcome = await this.#transact(() => {
      if (caller) {
        if (request.op === "begin") this.#hosts.beginTurn(caller);
        this.#table.touch(caller.agent, Date.now());
        this.#hosts.observe(caller);
      }
      return this.#execute(request);
    });
    if (request.op === "claim" && !outcome.refusal) {
      for (const text of await this.#history.warnings(outcome.claims)) {
        this.#table.notify(request.caller.agent, text);
      }
    }
    const notices = caller && !caller.keepsNotices ? this.#table.takeNotices(caller.agent) : [];
    this.#save();
    return { ...outcome, notices };
  }

  /** Releases the locks of crashed agents, which other clones cannot detect. */
  async maintain(): Promise<void> {
    if (this.#remote) await this.#transact(() => {});
  }

  async close(): Promise<void> {
    await this.#queue;
    await this.#remote?.close();
  }

  /** Queues `body`. Removes stale claims before it runs, and updates the server's locks afterwards. */
  #transact<T>(body: () => T | Promise<T>): Promise<T> {
    const result = this.#queue.then(async () => {
      this.#table.expire(Date.now());
      for (const session of this.#hosts.reap((id) => this.#table.knows(id))) this.#table.endSession(session);
      await this.#configure();
      this.#revokeUnbacked();
      try {
        return await body();
      } finally {
        await this.#syncRemote();
      }
    });
    // The caller receives the error through `result`.
    this.#queue = result.catch(() => {});
    return result;
  }

  async #execute(request: Request): Promise<Outcome> {
    const table = this.#table;
    switch (request.op) {
      case "claim":
        return await this.#claim(request);
      case "release": {
        const { caller } = request;
        // A path may have become a symlink since it was claimed.
        const targets = request.targets?.map((target) =>
          table.held.find(({ agent, name }) => agent === caller.agent && name === target.link) ?? target
        );
        const isChosen = (claim: Claim) => targets?.some((target) => covers(target, claim)) ?? true;
        return { claims: listed(table.release((claim) => claim.agent === caller.agent && isChosen(claim))) };
      }
      case "withdraw":
        table.withdraw(request.ticket);
        return { claims: [] };
      case "stop":
        table.endTurn(request.caller.agent);
        return { claims: [] };
      case "interrupt":
        table.interrupt(request.caller.agent);
        return { claims: [] };
      case "end":
        table.endSession(sessionOf(request.caller.agent));
        return { claims: [] };
      case "begin":
      case "touch":
        return { claims: [] };
      case "change":
        return this.#checkChange(request.change, request.caller.agent);
      case "list":
        return {
          claims: [
            ...listed(table.held),
            ...listed(table.waiting, "waiting"),
            ...await this.#remote?.others() ?? [],
          ],
        };
      case "break": {
        const isChosen = (claim: Claim) => request.targets.some((target) => overlaps(target, claim));
        const broken = table.held.filter(isChosen);
        table.revoke(broken, "a person broke the claim");
        return { claims: [...listed(broken), ...await this.#remote?.others(isChosen) ?? []] };
      }
      case "commit":
        return await this.#checkCommit(request.pid, request.targets);
      default:
        return assertNever(request, "request");
    }
  }

  async #claim(request: ClaimRequest): Promise<Outcome> {
    const { caller: { agent }, targets, access, reason, isExplicit, ticket } = request;
    const table = this.#table;
    if (table.held.length + targets.length > CLAIMS_MAX) {
      throw new UsageError(`A repository can have at most ${CLAIMS_MAX} claims. Claim directories instead.`);
    }
    const common = { agent, access, reason: asLine(reason), isExplicit, since: Date.now() };
    const requested = targets.map(({ kind, name, worktree, branch }) => ({
      kind,
      name,
      worktree,
      branch,
      ...common,
    }));
    const added = table.missing(requested);
    const refuse = (claims: ListedClaim[], isRemote: boolean): Outcome => {
      const isDeadlock = ticket !== undefined && !table.wait(ticket, requested, Date.now(), isRemote);
      return { refusal: isDeadlock ? "deadlock" : "busy", claims };
    };
    const idleBefore = Date.now() - this.#idleMs;
    const conflicts = table.conflicts(requested);
    const blockers = [
      ...listed(table.active(conflicts, idleBefore)),
      ...listed(table.ahead(added, ticket, idleBefore), "waiting"),
    ];
    if (blockers.length > 0) return refuse(blockers, false);
    this.#handOver(conflicts, agentName(agent));
    const remote = this.#remote;
    if (remote) {
      const holders = await remote.sync([...table.held, ...added]);
      if (!requested.every((claim) => remote.backs(claim))) return refuse(holders, true);
    }
    assert(table.conflicts(requested).length === 0, "a granted claim has no conflicts");
    if (ticket !== undefined) table.withdraw(ticket);
    table.grant(added);
    this.#history.record(added);
    return { claims: listed(added) };
  }

  /**
   * An explicit claim stops counting when its agent is idle. The claim of an edit still counts, because its
   * agent is in the middle of a turn, and the command would destroy unfinished work.
   */
  #checkChange(change: Change, agent: string): Outcome {
    const endangered = this.#table.endangered(change, agent);
    const active = new Set(this.#table.active(endangered, Date.now() - this.#idleMs));
    return verdict(listed(endangered.filter((claim) => active.has(claim) || !claim.isExplicit)));
  }

  /** An agent may commit its session's files, and a person those of all agents in the same worktree. */
  async #checkCommit(pid: number, targets: readonly Target[]): Promise<Outcome> {
    const sessions = this.#hosts.above(pid);
    const isAgent = sessions.length > 0;
    const isOwn = ({ agent, worktree }: Claim) =>
      isAgent ? sessions.includes(sessionOf(agent)) : worktree === targets[0]?.worktree;
    const active = this.#table.active(this.#table.held, Date.now() - this.#idleMs);
    const local = active.filter((claim) => !isOwn(claim));
    const claims = [...listed(local), ...await this.#remote?.others() ?? []];
    return verdict(
      claims.filter((claim) => claim.state === "held" && targets.some((target) => overlaps(target, claim))),
    );
  }

  #handOver(claims: readonly Claim[], waiter: string): void {
    this.#table.revoke(
      claims,
      `you were idle for over ${durationText(this.#idleMs)}, and ${waiter} took over`,
    );
  }

  #onRemoteWaiter(waiter: string, isAffected: (claim: Claim) => boolean): void {
    this.#transact(() => {
      const claims = this.#table.held.filter(isAffected);
      const active = this.#table.active(claims, Date.now() - this.#idleMs);
      if (active.length === 0) this.#handOver(claims, waiter);
      for (const [agent, own] of groupBy(active, ({ agent }) => agent)) {
        this.#table.notify(agent, waitNotice(waiter, own));
      }
      this.#save();
    }).catch(console.error);
  }

  /** Applies the settings file if it has changed. */
  async #configure(): Promise<void> {
    const text = readOptional(stateFile(this.#repository, "settings.json"));
    if (text === this.#settingsText) return;
    const { idleMs, servers, prefix } = parseSettings(text);
    this.#settingsText = text;
    this.#idleMs = idleMs;
    if (servers && this.#remote?.uses(servers, prefix)) return;
    await this.#remote?.close();
    this.#remote = servers && new Remote(servers, prefix, this.#onRemoteWaiter.bind(this));
    await this.#syncRemote();
  }

  async #syncRemote(): Promise<void> {
    try {
      await this.#remote?.sync(this.#table.held);
    } catch (error) {
      if (!(error instanceof LockError)) throw error;
      // `maintain` retries failed releases, and claims without a lock are revoked below.
      console.error(error.message);
    }
    this.#revokeUnbacked();
  }

  #revokeUnbacked(): void {
    const remote = this.#remote;
    if (!remote) return;
    this.#table.revoke(
      this.#table.held.filter((claim) => !remote.backs(claim)),
      "the lock on the server was broken or lost",
    );
  }

  #save(): void {
    const state = { table: this.#table, hosts: this.#hosts, history: this.#history };
    replaceJson(stateFile(this.#repository, "claims.json"), state);
  }
}

function verdict(claims: ListedClaim[]): Outcome {
  return claims.length > 0 ? { refusal: "busy", claims } : { claims };
}

/** Returns the claims as of the daemon's last response, for a process that cannot use the daemon. */
export function savedClaims(repository: string): ListedClaim[] {
  return listed(load(stateFile(repository, "claims.json")).table?.held ?? []);
}

function load(path: string): { table?: SavedTable; hosts?: SavedHosts; history?: Target[] } {
  try {
    return JSON.parse(readOptional(path));
  } catch (error) {
    // The file is missing, or was damaged by a power loss, which no agent has survived either.
    if (error instanceof SyntaxError) return {};
    throw error;
  }
}

/** Replaces a file atomically. Only its owner can read the new file. */
export function replaceJson(path: string, value: unknown): void {
  Deno.writeTextFileSync(`${path}.new`, JSON.stringify(value), { mode: 0o600 });
  Deno.renameSync(`${path}.new`, path);
}
