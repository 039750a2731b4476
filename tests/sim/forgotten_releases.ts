/**
 * Follows the frames of native sessions, and checks that a failover forgets only the releases that [P-200]
 * allows it to, and that the client then frees those locks before it does anything else.
 *
 * @module
 */
import type { Cluster } from "./cluster.ts";
import type { Connection } from "./network.ts";

/** The fields that matter here, of any request or response. */
interface Frame {
  readonly id?: number;
  readonly op?: string;
  readonly ok?: boolean;
  readonly session?: string;
  readonly grace?: number;
  readonly earlyRelease?: boolean;
  readonly lock?: number;
  readonly locks?: readonly { readonly lock: number }[];
  readonly request?: number;
  readonly expired?: boolean;
  readonly kind?: string;
  readonly atLeast?: number;
}

interface Session {
  /** The locks whose release must be committed before it is answered. */
  readonly durable: Set<number>;
  /** By lock, the answered releases: the term in which each was sent, and whether it may be forgotten. */
  readonly released: Map<number, { readonly term: Cluster["term"]; readonly mayBeForgotten: boolean }>;
}

/** What the client has sent and received on one connection. */
interface Exchange {
  readonly term: Cluster["term"];
  readonly pending: Map<number | undefined, Frame>;
  /** The locks that the hello has listed although they were released, until the client cancels them. */
  readonly restored: Set<number>;
  session?: Session;
  allowsEarlyRelease?: boolean;
}

export class ForgottenReleases {
  /** How often a resume has listed a lock whose release had been answered. */
  count = 0;
  readonly #sessions = new Map<string, Session>();
  readonly #exchanges = new WeakMap<Connection, Exchange>();

  constructor(readonly cluster: Cluster) {
    cluster.network.onClientFrame.add((text, connection) => {
      const exchange = this.#exchanges.getOrInsertComputed(
        connection,
        () => ({ term: cluster.term, pending: new Map(), restored: new Set() }),
      );
      const frame: Frame = JSON.parse(text);
      if (frame.op) this.#onRequest(exchange, frame, connection.client.name);
      else this.#onResponse(exchange, frame, connection.client.name);
    });
  }

  #onRequest({ pending, restored, session }: Exchange, request: Frame, client: string): void {
    const { id, op } = request;
    pending.set(id, request);
    if (op === "acquire" && (request.kind === "job" || request.atLeast)) session?.durable.add(id!);
    if (op === "cancel") restored.delete(request.request!);
    else if (op === "release" && restored.has(request.lock!)) restored.delete(request.lock!);
    else if (op !== "bye") {
      this.cluster.world.check(
        restored.size === 0,
        `[P-200] ${client} has sent ${op} before it has released lock ${[...restored]} again`,
      );
    }
  }

  #onResponse(exchange: Exchange, response: Frame, client: string): void {
    const { pending, session, term } = exchange;
    const request = pending.get(response.id);
    pending.delete(response.id);
    if (!request || !response.ok) return;
    if (request.op === "hello") return this.#onHello(exchange, request, response, client);
    if (request.op === "set") session?.durable.add(request.lock!);
    // A conversion from a writing mode completes the value, so the release no longer records that.
    if (request.op === "convert") session?.durable.delete(request.lock!);
    if (request.op !== "release" || !session) return;
    const isPlain = !request.expired && !session.durable.has(request.lock!);
    session.released.set(request.lock!, { term, mayBeForgotten: isPlain && !!exchange.allowsEarlyRelease });
  }

  #onHello(exchange: Exchange, { earlyRelease }: Frame, response: Frame, client: string): void {
    const { world, store, term } = this.cluster;
    const { grace = 0, locks = [] } = response;
    const isOnDatabase = store === "etcd" || store === "postgres";
    exchange.allowsEarlyRelease = isOnDatabase && earlyRelease === true && grace > 0 && grace <= 60_000;
    exchange.session = this.#sessions.getOrInsert(response.session!, {
      durable: new Set(),
      released: new Map(),
    });
    for (const { lock } of locks) {
      const release = exchange.session.released.get(lock);
      if (!release) continue;
      world.log(`the release of lock ${lock} was forgotten`);
      world.check(release.mayBeForgotten, `[P-200] Lock ${lock} of ${client} is back after a final release`);
      world.check(release.term !== term, `[P-200] Lock ${lock} of ${client} is back without a failover`);
      const isOwnSuccessor = term?.previous === release.term && term?.process === release.term?.process;
      world.check(
        !isOwnSuccessor,
        `[P-200] The daemon that released lock ${lock} of ${client} has restored it`,
      );
      exchange.restored.add(lock);
      this.count++;
    }
  }
}
