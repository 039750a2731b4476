/**
 * The rules of claims, without I/O. Unlike path locks, an agent's claims never conflict with each other, and
 * a blocked waiter does not hold up free files. See
 * `docs/internals/design/jobs-and-agents.md#claims-for-coding-agents`.
 *
 * @module
 */
import { join, sep } from "node:path";
import { type Change, type Claim, type ListedClaim, sessionOf, type Target } from "./messages.ts";
import { agentName, groupBy, namesText } from "./text.ts";

/** A waiter that has not repeated its request for this long has gone away. */
const WAITER_TTL_MS = 5_000;
/** How long an inactive agent without claims keeps its undelivered notices. */
const AGENT_TTL_MS = 86_400_000;
const NOTICES_MAX = 10;

/** The default file systems of macOS and Windows ignore case. */
const IGNORES_CASE = Deno.build.os !== "linux";
const keys = new WeakMap<Target, string>();

function comparable(path: string): string {
  return IGNORES_CASE ? path.normalize().toLowerCase() : path;
}

/** Returns a string that is a prefix of the keys of exactly the targets that `target` covers. */
function keyOf(target: Target): string {
  let key = keys.get(target);
  if (key !== undefined) return key;
  const { kind, name } = target;
  if (kind === "name") key = `:${name}\0`;
  else if (name === ".") key = "/";
  else key = `/${comparable(name)}/`;
  keys.set(target, key);
  return key;
}

/** Whether `outer` is `inner` or one of its parent directories, in any worktree. */
export function covers(outer: Target, inner: Target): boolean {
  return keyOf(inner).startsWith(keyOf(outer));
}

export function overlaps(one: Target, other: Target): boolean {
  return covers(one, other) || covers(other, one);
}

/**
 * A main agent shares files with each of its subagents. It is usually waiting for the subagent, and it must
 * be able to finish the work of a subagent that was interrupted without a hook reporting it.
 */
function sharesFiles(one: string, other: string): boolean {
  return one === other || one === sessionOf(other) || other === sessionOf(one);
}

function blocks(held: Claim, requested: Claim): boolean {
  return (held.access === "write" || requested.access === "write") && overlaps(held, requested) &&
    !sharesFiles(held.agent, requested.agent);
}

/** Whether an agent that holds `outer` gains nothing from `inner`. */
function includes(outer: Claim, inner: Claim): boolean {
  return outer.agent === inner.agent && covers(outer, inner) && outer.worktree === inner.worktree &&
    (outer.access === "write" || inner.access === "read") && (outer.isExplicit || !inner.isExplicit);
}

export function listed(claims: readonly Claim[], state: ListedClaim["state"] = "held"): ListedClaim[] {
  return claims.map((claim) => ({ ...claim, state }));
}

interface Agent {
  activeAt: number;
  notices: string[];
}

interface Waiter {
  readonly requested: readonly Claim[];
  readonly polledAt: number;
  /** The conflict is on another machine, so the table cannot tell when it ends. */
  readonly isRemote: boolean;
}

export interface SavedTable {
  readonly held: readonly Claim[];
  readonly agents: readonly (readonly [string, Agent])[];
}

/** The claims, waiters and undelivered notices of one repository. Times are Unix milliseconds. */
export class ClaimTable {
  #held: readonly Claim[];
  readonly #agents: Map<string, Agent>;
  /** By ticket, in order of arrival. */
  readonly #waiters = new Map<string, Waiter>();

  constructor(saved?: SavedTable) {
    this.#held = saved?.held ?? [];
    this.#agents = new Map(saved?.agents);
  }

  toJSON(): SavedTable {
    return { held: this.#held, agents: [...this.#agents] };
  }

  get held(): readonly Claim[] {
    return this.#held;
  }

  get waiting(): Claim[] {
    return [...this.#waiters.values()].flatMap(({ requested }) => requested);
  }

  /** Records activity. A main agent counts as active while its subagents are. */
  touch(agent: string, now: number): void {
    for (const id of [agent, sessionOf(agent)]) {
      this.#agents.set(id, { activeAt: now, notices: this.#agents.get(id)?.notices ?? [] });
    }
  }

  knows(agent: string): boolean {
    return this.#agents.has(agent);
  }

  /** Forgets the waiters that have stopped polling, and long-inactive agents without claims. */
  expire(now: number): void {
    for (const [ticket, { polledAt }] of this.#waiters) {
      if (now - polledAt > WAITER_TTL_MS) this.withdraw(ticket);
    }
    for (const [id, { activeAt }] of this.#agents) {
      if (now - activeAt < AGENT_TTL_MS) continue;
      if (!this.#held.some(({ agent }) => agent === id || sessionOf(agent) === id)) this.#agents.delete(id);
    }
  }

  /** Returns the requested claims that their agent does not have yet. */
  missing(requested: readonly Claim[]): Claim[] {
    return requested.filter((claim, index) =>
      !this.#held.some((held) => includes(held, claim)) &&
      requested.findIndex((other) => includes(other, claim)) === index
    );
  }

  /** Returns the held claims that block any of the requested ones. */
  conflicts(requested: readonly Claim[]): Claim[] {
    return this.#held.filter((held) => requested.some((claim) => blocks(held, claim)));
  }

  /** Returns the claims whose files, in the claim's own worktree, a shell command of `agent` would change. */
  endangered({ paths, worktree }: Change, agent: string): Claim[] {
    const asPrefix = (path: string) => comparable(join(path, sep));
    const changed = paths.map(asPrefix);
    const rewritesWorktree = worktree !== undefined && paths.includes(worktree);
    return this.#held.filter((claim) => {
      if (claim.kind !== "path" || (worktree !== undefined && claim.worktree !== worktree)) return false;
      // A subagent's `git stash` would also remove the work of its main agent, and the other way round.
      if (rewritesWorktree ? claim.agent === agent : sharesFiles(claim.agent, agent)) return false;
      const claimed = asPrefix(join(claim.worktree, claim.name));
      return changed.some((path) => path.startsWith(claimed) || claimed.startsWith(path));
    });
  }

  /** Returns the claims of agents that have been active after `idleBefore`. */
  active(claims: readonly Claim[], idleBefore: number): Claim[] {
    return claims.filter(({ agent }) => this.#agents.get(agent)!.activeAt > idleBefore);
  }

  /** Returns the conflicting requests of earlier waiters that are about to be granted. */
  ahead(requested: readonly Claim[], ticket: string | undefined, idleBefore: number): Claim[] {
    const found: Claim[] = [];
    for (const [other, waiter] of this.#waiters) {
      if (other === ticket) break;
      if (waiter.isRemote || this.active(this.conflicts(waiter.requested), idleBefore).length > 0) continue;
      found.push(...waiter.requested.filter((first) => requested.some((claim) => blocks(first, claim))));
    }
    return found;
  }

  /** Queues a request or keeps it queued. Returns false, without queueing, if waiting would deadlock. */
  wait(ticket: string, requested: readonly Claim[], now: number, isRemote: boolean): boolean {
    const awaited = new Set(this.conflicts(requested).map(({ agent }) => agent));
    // The loop also visits the agents that it adds, and so follows every chain of waits.
    for (const holder of awaited) {
      const next = this.conflicts(this.waiting.filter(({ agent }) => agent === holder));
      for (const { agent } of next) awaited.add(agent);
    }
    if (requested.some(({ agent }) => awaited.has(agent))) {
      this.withdraw(ticket);
      return false;
    }
    this.#waiters.set(ticket, {
      requested: this.#waiters.get(ticket)?.requested ?? requested,
      polledAt: now,
      isRemote,
    });
    return true;
  }

  withdraw(ticket: string): void {
    this.#waiters.delete(ticket);
  }

  /** Adds claims that have no {@link conflicts}. Call {@link touch} for their agent first. */
  grant(claims: readonly Claim[]): void {
    if (claims.length > 0) this.#held = [...this.#held, ...claims];
  }

  /** Removes and returns the matching claims. */
  release(matches: (claim: Claim) => boolean): Claim[] {
    const removed = this.#held.filter(matches);
    if (removed.length > 0) this.#held = this.#held.filter((claim) => !matches(claim));
    return removed;
  }

  /** Takes claims away, and notifies their agents. */
  revoke(claims: readonly Claim[], cause: string): void {
    const revoked = new Set(claims);
    for (const [agent, lost] of groupBy(this.release((claim) => revoked.has(claim)), ({ agent }) => agent)) {
      this.notify(
        agent,
        `You lost your claim on ${namesText(lost)}: ${cause}. Reread before you edit there.`,
      );
    }
  }

  /** Releases the claims that edits have made. A subagent exits after its turn, so it keeps no claims. */
  endTurn(agent: string): void {
    const isSubagent = agent !== sessionOf(agent);
    this.release((claim) => claim.agent === agent && (isSubagent || !claim.isExplicit));
  }

  /** Ends the turn of an agent and of its subagents, which do not report that they were interrupted. */
  interrupt(agent: string): void {
    for (const id of this.#agents.keys()) {
      if (id === agent || sessionOf(id) === agent) this.endTurn(id);
    }
  }

  /** Forgets a main agent and its subagents. */
  endSession(session: string): void {
    const isInSession = ({ agent }: Claim) => sessionOf(agent) === session;
    this.release(isInSession);
    for (const id of this.#agents.keys()) if (sessionOf(id) === session) this.#agents.delete(id);
    for (const [ticket, { requested }] of this.#waiters) {
      if (requested.some(isInSession)) this.withdraw(ticket);
    }
  }

  /** Queues a notice for the agent's next request, without duplicates. */
  notify(id: string, notice: string): void {
    const agent = this.#agents.get(id);
    if (agent) agent.notices = [...new Set([...agent.notices, notice])].slice(-NOTICES_MAX);
  }

  /** Returns and clears an agent's notices, and adds who is currently waiting for the agent. */
  takeNotices(id: string): string[] {
    const waits = [...groupBy(this.waiting, ({ agent }) => agent)].flatMap(([waiter, requested]) => {
      const own = this.conflicts(requested).filter(({ agent }) => agent === id);
      return own.length === 0 ? [] : [waitNotice(agentName(waiter), own)];
    });
    return [...this.#agents.get(id)?.notices.splice(0) ?? [], ...waits.slice(0, NOTICES_MAX)];
  }
}

export function waitNotice(waiter: string, claims: readonly Claim[]): string {
  return `${waiter} is waiting for ${namesText(claims)}. Release your claim as soon as you can.`;
}
