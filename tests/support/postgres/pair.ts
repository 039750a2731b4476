/**
 * A primary with one replica, and the steps of a failover between them.
 *
 * @module
 */
import { eventually } from "../eventually.ts";
import { type Place, PostgresServer, type Settings, urlOf } from "./server.ts";

export interface PairOptions {
  readonly isSynchronous: boolean;
  readonly settings?: Settings;
  readonly places?: readonly [Place, Place];
}

export class PostgresPair extends AsyncDisposableStack {
  readonly servers: readonly [PostgresServer, PostgresServer];
  primary: PostgresServer;
  readonly #options: PairOptions;

  /** Starts nothing. */
  constructor(options: PairOptions) {
    super();
    const [first, second] = options.places ?? [];
    this.servers = [this.use(new PostgresServer(first)), this.use(new PostgresServer(second))];
    this.primary = this.servers[0];
    this.#options = options;
  }

  static async create(options: PairOptions): Promise<PostgresPair> {
    await using starting = new AsyncDisposableStack();
    const pair = starting.use(new PostgresPair(options));
    await pair.start();
    starting.move();
    return pair;
  }

  async start(): Promise<void> {
    await this.primary.initialize(this.#options.settings);
    await this.rejoin();
  }

  /** The server that is not the primary. After {@link promote}, it is the former one. */
  get other(): PostgresServer {
    return this.servers.find((server) => server !== this.primary)!;
  }

  /** Lists both servers. */
  get url(): string {
    return urlOf(this.servers);
  }

  /** Keeps all further commits from the replica. */
  async stopReplication(): Promise<void> {
    await this.other.configure({ primary_conninfo: "" });
    const isStopped = async () => (await this.primary.query("select from pg_stat_replication")).length === 0;
    await eventually("replication has stopped", isStopped);
  }

  /**
   * Promotes the replica, and leaves the former primary as it is. Like Patroni, it lets the new primary
   * commit alone until it has a replica again.
   */
  async promote(): Promise<void> {
    this.primary = this.other;
    await this.primary.promote();
  }

  /** Makes the other server a replica of the primary. */
  async rejoin(): Promise<void> {
    // The copy must not inherit the setting, or it could not commit after its promotion.
    await this.primary.configure({ synchronous_standby_names: "" });
    await this.other.follow(this.primary);
    if (!this.#options.isSynchronous) return;
    await this.primary.configure({ synchronous_standby_names: "ANY 1 (*)" });
    await this.primary.untilReplicated();
  }
}
