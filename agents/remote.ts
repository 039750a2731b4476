/**
 * Backs a clone's claims with path locks on a server, which excludes the agents of other clones. The path
 * `src/db` becomes the lock `PREFIX/src/db`, and the resource name `42` becomes `PREFIX:42`.
 *
 * @module
 */
import { posix } from "node:path";
import { isDeepStrictEqual } from "node:util";
import type { Client } from "../client/typescript/client.ts";
import { connectTo, type Servers } from "../client/cli/session.ts";
import { LockError, LockLostError } from "../client/typescript/errors.ts";
import type { Lock } from "../client/typescript/lock.ts";
import type { Party } from "../client/protocol/messages.ts";
import { lockNameFault } from "../client/protocol/names.ts";
import { clientText, replaceInvalidCharacters } from "../client/protocol/text.ts";
import { ancestors, isAtOrAbove } from "../server/lock/paths.ts";
import type { Claim, ListedClaim } from "./messages.ts";
import { agentName, asLine } from "./text.ts";

/** The operator makes the default grace period long enough for a restart or failover. */
const CLIENT_OPTIONS = { name: "agents", defaultGrace: true, connectTimeout: 5_000 };
/** A short wait notifies the holder, and gives its daemon time to hand over an idle claim. */
const WAIT_MS = 500;
/** Requests in flight. With hundreds, the last would time out while the server works on the first. */
const BATCH_SIZE = 32;

/** Called when someone waits for one of this clone's locks. `isAffected` selects the claims behind it. */
export type OnWaiter = (waiter: string, isAffected: (claim: Claim) => boolean) => void;

export class Remote {
  readonly #servers: Servers;
  readonly #prefix: string;
  readonly #onWaiter: OnWaiter;
  readonly #locks = new Map<string, Lock>();
  /** Marks this daemon's locks. The session id is unsuitable, because it changes when a server drains. */
  readonly #clone = crypto.randomUUID();
  #client: Client | undefined;

  constructor(servers: Servers, prefix: string, onWaiter: OnWaiter) {
    this.#servers = servers;
    this.#prefix = prefix;
    this.#onWaiter = onWaiter;
  }

  uses({ environment }: Servers, prefix: string): boolean {
    return prefix === this.#prefix && isDeepStrictEqual(environment, this.#servers.environment);
  }

  /**
   * Acquires and releases locks to match `claims`, and resolves to the known holders of unavailable locks.
   * Check the outcome with {@link backs}. Locks of one client conflict with each other, so widening a claim
   * releases the narrower locks first.
   */
  async sync(claims: readonly Claim[]): Promise<ListedClaim[]> {
    const needed = this.#outermost(claims);
    await settle([...this.#locks].map(async ([name, lock]) => {
      if (lock.held && needed.has(name) && lock.mode === modeOf(needed.get(name)!)) return;
      await lock.release().catch((error) => {
        // Releasing a lost lock reports the loss, which `backs` has already revealed.
        if (!(error instanceof LockLostError)) throw error;
      });
      this.#locks.delete(name);
    }));
    const missing = [...needed].filter(([name]) => !this.#locks.has(name));
    if (missing.length === 0) return [];
    const client = await this.#connected();
    // The short wait for a lock cannot cover a reconnect, so let a query wait for the connection first.
    await client.who(this.#prefix);
    const holders: ListedClaim[][] = [];
    while (missing.length > 0) {
      const batch = missing.splice(0, BATCH_SIZE);
      holders.push(...await settle(batch.map(([name, claim]) => this.#acquire(client, name, claim))));
    }
    return holders.flat();
  }

  /** Whether a lock on the server protects a claim. */
  backs(claim: Claim): boolean {
    const name = this.#nameOf(claim);
    return [name, ...ancestors(name)].some((each) => {
      const lock = this.#locks.get(each);
      return lock?.held && (lock.mode === "EX" || claim.access === "read");
    });
  }

  /** Lists the claims of other clones. With `shouldBreak`, breaks and lists only the matching ones. */
  async others(shouldBreak?: (claim: Claim) => boolean): Promise<ListedClaim[]> {
    const client = await this.#connected();
    const found: ListedClaim[] = [];
    for await (const { name, held, waiting } of client.list({ prefix: this.#prefix })) {
      if (!isAtOrAbove(this.#prefix, name) && !name.startsWith(`${this.#prefix}:`)) continue;
      for (const party of [...held, ...waiting].filter(({ labels }) => labels?.clone !== this.#clone)) {
        const claim = this.#claimOf(name, party);
        if (shouldBreak) {
          if (party.token === undefined || !shouldBreak(claim)) continue;
          await client.break(name, { token: party.token, reason: "distrilock claims --break" });
        }
        found.push(claim);
      }
    }
    return found;
  }

  async close(): Promise<void> {
    await this.#client?.close();
  }

  /** Returns one claim for each lock that is needed. A lock is exclusive if any claim below it is. */
  #outermost(claims: readonly Claim[]): Map<string, Claim> {
    const names = new Set(claims.map((claim) => this.#nameOf(claim)));
    const needed = new Map<string, Claim>();
    for (const claim of claims) {
      const name = this.#nameOf(claim);
      const top = ancestors(name).findLast((each) => names.has(each)) ?? name;
      if (needed.get(top)?.access !== "write") needed.set(top, claim);
    }
    return needed;
  }

  async #acquire(client: Client, name: string, claim: Claim): Promise<ListedClaim[]> {
    const { agent, branch, worktree, reason } = claim;
    try {
      const lock = await client.acquire(name, {
        mode: modeOf(claim),
        tree: true,
        wait: WAIT_MS,
        reason,
        labels: {
          clone: this.#clone,
          agent: agentName(agent),
          branch: asLine(branch),
          worktree: asLine(worktree),
        },
        onYield: (_lock, by) =>
          this.#onWaiter(this.#claimOf(name, by).agent, (each) => isAtOrAbove(name, this.#nameOf(each))),
      });
      this.#locks.set(name, lock);
      return [];
    } catch (error) {
      if (!(error instanceof LockError) || !["BUSY", "TIMEOUT", "DEADLOCK"].includes(error.code)) throw error;
      return (error.blockedBy ?? []).map((party) => this.#claimOf(party.path ?? name, party));
    }
  }

  async #connected(): Promise<Client> {
    if (this.#client) return this.#client;
    const client = this.#client = await connectTo(this.#servers, CLIENT_OPTIONS);
    client.closed.then(() => this.#client = undefined);
    return client;
  }

  /** A path that is too long for a lock name is represented by its nearest parent directory that fits. */
  #nameOf({ kind, name }: Claim): string {
    const full = kind === "name" ? `${this.#prefix}:${name}` : posix.join(this.#prefix, name);
    const lock = replaceInvalidCharacters(full, () => "\ufffd");
    return [lock, ...ancestors(lock)].find((each) => lockNameFault(each) === undefined) ?? lock;
  }

  #claimOf(
    lock: string,
    { labels = {}, client, session, mode, reason = "", since, token }: Party,
  ): ListedClaim {
    return {
      kind: lock[this.#prefix.length] === ":" ? "name" : "path",
      name: lock.slice(this.#prefix.length + 1) || ".",
      agent: labels.agent ? `${labels.agent}@${client?.host}` : clientText(client, `session ${session}`),
      branch: labels.branch ?? "",
      worktree: labels.worktree ?? "",
      access: mode === "PR" ? "read" : "write",
      state: token === undefined ? "waiting" : "held",
      reason,
      since,
    };
  }
}

function modeOf({ access }: Claim): "EX" | "PR" {
  return access === "write" ? "EX" : "PR";
}

/** Like `Promise.all`, but leaves nothing running when it rejects. */
async function settle<T>(promises: readonly Promise<T>[]): Promise<T[]> {
  await Promise.allSettled(promises);
  return await Promise.all(promises);
}
