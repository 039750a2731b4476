/**
 * Looks for other servers of the database that accept writes, and stops the daemons on a former primary. See
 * `docs/internals/design/postgres.md#two-primaries`.
 *
 * @module
 */
import { FORMAT } from "../journal/format.ts";
import {
  type DatabaseIdentity,
  type DatabaseServers,
  get,
  hasIdentityChanged,
  identityOf,
  type KvCalls,
  KvFault,
  orFault,
  put,
  type SurveyOptions,
} from "./calls.ts";
import { decodeValue, encodeValue, type Head, type Keys } from "./keys.ts";
import { epochOf, isLaterEpoch, type Lineage } from "./lineage.ts";

/** Options of {@link Rivals}. */
export interface RivalsOptions {
  readonly servers: DatabaseServers;
  readonly keys: Keys;
  readonly lineage: Lineage;
  /** Called after a head was found on a later timeline than the lineage had. */
  readonly onReplaced: () => void;
  /** Called with the last head of a former primary, once that has been superseded. */
  readonly onSuperseded: (head: Head) => void;
}

/** The other servers that one daemon has found. */
export class Rivals {
  readonly #options: RivalsOptions;
  /** The servers on which a daemon could become active. Silence does not remove one. */
  readonly #addresses = new Set<string>();
  #lastResults: ReadonlyMap<string, boolean | "silent"> = new Map();

  constructor(options: RivalsOptions) {
    this.#options = options;
  }

  /** A rival that has responded to the last survey. */
  get writable(): string | undefined {
    return [...this.#lastResults].find(([, isRival]) => isRival === true)?.[0];
  }

  /** Resolves to the address of a rival, if there is one. Rejects with a KvFault. */
  async find(options: SurveyOptions): Promise<string | undefined> {
    const results = this.#lastResults = await this.#options.servers.survey(
      options,
      (other) => this.#isRival(other),
    );
    for (const address of this.#addresses) if (!results.has(address)) this.#addresses.delete(address);
    for (const [address, isRival] of results) {
      if (isRival === true) this.#addresses.add(address);
      else if (isRival === false) this.#addresses.delete(address);
    }
    return this.#addresses.values().next().value;
  }

  /** Returns the fault that explains why `rival` prevents a takeover. */
  faultFor(rival: string): KvFault {
    if (this.#lastResults.get(rival) !== "silent") return twoPrimaries(rival);
    const message =
      `PostgreSQL at ${rival} accepted writes too, and no longer responds, so no server takes ` +
      "over. Start its host with PostgreSQL stopped or as a replica, or remove its address from DNS";
    return new KvFault(message, { ambiguous: false, reason: "two-primaries" });
  }

  async #isRival(other: Pick<KvCalls, "transact">): Promise<boolean> {
    const { keys, lineage, onReplaced } = this.#options;
    const outcome = await orFault(() => other.transact({ when: [], then: [get(keys.head)], otherwise: [] }));
    if (outcome instanceof KvFault) return true;
    const head = outcome.found[0] && decodeValue<Head>(outcome.found[0].value);
    if (head?.isSuperseded) return false;
    // A timeline counts only once a head was written on it, because a promotion can be a mistake.
    if (!head || hasIdentityChanged(head, outcome)) return true;
    if (lineage.learn(epochOf(head))) onReplaced();
    return !await this.supersede(other, head, outcome);
  }

  /**
   * Marks the head of a former primary, which fences its active daemon, and keeps new ones from taking over.
   * Resolves to whether the server is one, and has acknowledged the mark.
   */
  async supersede(
    server: Pick<KvCalls, "transact">,
    head: Head,
    identity: DatabaseIdentity,
  ): Promise<boolean> {
    const { keys, lineage: { epoch }, onSuperseded } = this.#options;
    const isFormer = epoch !== undefined &&
      isLaterEpoch(epoch, { ...epochOf(head), ...identityOf(identity) });
    if (!isFormer || head.isSuperseded || head.format > FORMAT.format) return false;
    // A comparison could lose against a busy daemon for ever. Only a repair reads this journal again.
    const then = [put(keys.head, encodeValue({ ...head, ...FORMAT, isSuperseded: true } satisfies Head))];
    const outcome = await orFault(() => server.transact({ identity, when: [], then, otherwise: [] }));
    if (outcome instanceof KvFault || !outcome.succeeded) return false;
    onSuperseded(head);
    return true;
  }
}

/** Rejects with a KvFault if another server of the database accepts writes. */
export async function checkSolePrimary({ servers }: KvCalls): Promise<void> {
  const results = await servers?.survey({}, () => Promise.resolve(true)) ?? [];
  const [rival] = [...results].find(([, result]) => result === true) ?? [];
  if (rival !== undefined) throw twoPrimaries(rival);
}

function twoPrimaries(rival: string): KvFault {
  const message = `PostgreSQL at ${rival} accepts writes too, so no server takes over. ` +
    "Stop the former primary, or the replica if it was promoted by mistake";
  return new KvFault(message, { ambiguous: false, reason: "two-primaries" });
}
