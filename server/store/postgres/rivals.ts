/**
 * Looks at the other servers of the database, and stops the daemons on a former primary. A _rival_ is a
 * server on which a daemon could become active. See `docs/internals/design/postgres.md#two-primaries`.
 *
 * @module
 */
import type { Log } from "../../runtime/log.ts";
import { FORMAT } from "../journal/format.ts";
import type { Decisions } from "../kv/decisions.ts";
import { KvFault, orFault } from "../kv/driver.ts";
import { type Epoch, epochOf, isLaterEpoch, isNews } from "../kv/failover/lineage.ts";
import type { PeerReport } from "../kv/failover/peers.ts";
import { type DatabaseIdentity, hasIdentityChanged } from "../kv/identity.ts";
import { HEARTBEAT_MS } from "../kv/journal.ts";
import { decodeValue, encodeValue, type Head, type Keys } from "../kv/keys.ts";
import type { KvTerm } from "../kv/term.ts";
import type { DatabaseServers, OtherServer, SurveyOptions } from "./servers.ts";

/** How often the active daemon looks for replicas and for other primaries. */
const WATCH_MS = 3_000;
/** How long a daemon that has followed this database waits for its other servers before a takeover. */
const BRIEF_SURVEY_MS = 1_000;
const HEAD_POLL_MS = 100;

export interface RivalsOptions {
  readonly decisions: Decisions;
  readonly servers: DatabaseServers;
  readonly keys: Keys;
  readonly log: Log;
}

export class Rivals {
  readonly #options: RivalsOptions;
  /** By address, whether each rival has responded to the last survey. Silence does not remove one. */
  readonly #known = new Map<string, boolean>();

  constructor(options: RivalsOptions) {
    this.#options = options;
  }

  /** A rival that has responded to the last survey. */
  get writable(): string | undefined {
    return [...this.#known].find(([, hasResponded]) => hasResponded)?.[0];
  }

  /** Resolves to the reason why a rival prevents a takeover, if there is one. Rejects with a KvFault. */
  async findBeforeTakeover(): Promise<KvFault | undefined> {
    const { decisions: { state: { view, won, peers } }, servers } = this.#options;
    // A new process knows no rival yet, so it gives a slow login all its time.
    const isNew = !view?.isLive && !won && peers.reports.length === 0;
    const rival = await this.#find(isNew ? {} : { timeoutMs: BRIEF_SURVEY_MS });
    if (rival === undefined) return undefined;
    // A daemon may be serving on the other one.
    servers.leave();
    if (this.#known.get(rival)) return twoPrimaries(rival);
    const message =
      `PostgreSQL at ${rival} accepted writes too, and no longer responds, so no server takes ` +
      "over. Start its host with PostgreSQL stopped or as a replica, or remove its address from DNS";
    return new KvFault(message, { ambiguous: false, reason: "two-primaries" });
  }

  /** Looks for replicas and rivals until `term` ends. Open connections can outlast the move of an address. */
  async watch(term: KvTerm): Promise<void> {
    const { decisions, servers, log } = this.#options;
    do {
      if (await orFault(() => servers.hasReplica()) === true) decisions.dispatch({ type: "replica-seen" });
      const includesCurrent = decisions.state.replicaSeenAtMs !== undefined;
      const rival = await orFault(() => this.#find({ includesCurrent }));
      if (typeof rival !== "string" || term.hasEnded) continue;
      const finding =
        `PostgreSQL at ${rival} accepts writes too, so no other server could take over. Stop one of the two.`;
      log.warn("store.two_primaries", { finding });
    } while (await term.sleep(WATCH_MS));
  }

  /** Believes an unknown daemon only if it uses another server of our URL. Otherwise looks for `epoch`. */
  async verify({ name, address }: PeerReport, epoch: Epoch): Promise<void> {
    const { decisions, servers, log } = this.#options;
    if (address !== undefined && (await servers.otherAddresses()).includes(address)) {
      return void decisions.dispatch({ type: "epoch-found", epoch });
    }
    void orFault(() => this.#find({ includesCurrent: true })).then(() => {
      if (!decisions.term?.isConfirmed || !isNews(decisions.state.lineage, epoch)) return;
      const finding =
        `The server ${name} has taken over a promoted copy of this database, which --postgres does not ` +
        "lead to. That is right for a staging system. After a failover, stop this server, or both grant the same locks.";
      log.warn("store.copy", { finding });
    });
  }

  /** Resolves to the address of a rival, if there is one. Rejects with a KvFault. */
  async #find(options: SurveyOptions): Promise<string | undefined> {
    const results = await this.#options.servers.survey(options, (other) => this.#visit(other));
    for (const address of this.#known.keys()) {
      if (results.get(address) === "silent") this.#known.set(address, false);
      else if (!results.get(address)) this.#known.delete(address);
    }
    for (const [address, isRival] of results) if (isRival === true) this.#known.set(address, true);
    return this.#known.keys().next().value;
  }

  /** Resolves to whether a writable server is a rival. If it is a former primary, fences it instead. */
  async #visit(other: OtherServer): Promise<boolean> {
    const reading = await orFault(() => other.read());
    if (reading instanceof KvFault) return true;
    const head = reading.head && decodeValue<Head>(reading.head);
    if (head?.isSuperseded) return false;
    // A timeline counts only once a head was written on it, because a promotion can be a mistake.
    if (!head || hasIdentityChanged(head, reading.identity)) return true;
    this.#options.decisions.dispatch({ type: "epoch-found", epoch: epochOf(head) });
    return !await this.supersede(other, head, reading.identity);
  }

  /**
   * Marks the head of a former primary, which fences its active daemon, and keeps new ones from taking over.
   * Resolves to whether the server is one, and has acknowledged the mark.
   */
  async supersede(server: OtherServer, head: Head, identity: DatabaseIdentity): Promise<boolean> {
    const { keys, decisions, decisions: { state: { lineage: { epoch } } } } = this.#options;
    const isFormer = epoch !== undefined && isLaterEpoch(epoch, { ...epochOf(head), ...identity });
    if (!isFormer || head.isSuperseded || head.format > FORMAT.format) return false;
    const isOwn = head.daemon === decisions.state.settings.daemon;
    const later = isOwn ? undefined : await nextHeadOn(server, head);
    // A comparison could lose against a busy daemon for ever. Only a repair reads this journal again.
    const marked = encodeValue({ ...later ?? head, ...FORMAT, isSuperseded: true } satisfies Head);
    if (await orFault(() => server.set(keys.head, marked, identity)) !== true) return false;
    decisions.dispatch({ type: "superseded", head: later ?? head, wasMoving: later !== undefined });
    return true;
  }
}

/** Resolves to the next head if a daemon is still writing, which shows a split without clocks. */
async function nextHeadOn(server: OtherServer, head: Head): Promise<Head | undefined> {
  for (let waitedMs = 0; waitedMs < 2 * HEARTBEAT_MS; waitedMs += HEAD_POLL_MS) {
    await new Promise((resolve) => setTimeout(resolve, HEAD_POLL_MS));
    const reading = await orFault(() => server.read());
    if (reading instanceof KvFault || hasIdentityChanged(head, reading.identity)) return undefined;
    const next = reading.head && decodeValue<Head>(reading.head);
    if (next && next.sequence !== head.sequence) return next;
  }
  return undefined;
}

/** Rejects with a KvFault if another server of the database accepts writes. */
export async function checkSolePrimary(servers: DatabaseServers): Promise<void> {
  const results = await servers.survey({}, () => Promise.resolve(true));
  const [rival] = [...results].find(([, result]) => result === true) ?? [];
  if (rival !== undefined) throw twoPrimaries(rival);
}

function twoPrimaries(rival: string): KvFault {
  const message = `PostgreSQL at ${rival} accepts writes too, so no server takes over. ` +
    "Stop the former primary, or the replica if it was promoted by mistake";
  return new KvFault(message, { ambiguous: false, reason: "two-primaries" });
}
