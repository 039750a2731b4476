/**
 * The journal's calls on one PostgreSQL table, over one connection. See `docs/internals/design/postgres.md`.
 *
 * @module
 */
import { Alarm } from "../../runtime/alarm.ts";
import {
  type Commit,
  type CommitOutcome,
  type Entry,
  type KeyRange,
  type KvDriver,
  KvFault,
  type KvTraits,
  type ListKeys,
  outcomeOfMismatch,
  overtaken,
  type Reading,
} from "../kv/driver.ts";
import { type DatabaseIdentity, hasIdentityChanged } from "../kv/identity.ts";
import { decodeValue, type Head } from "../kv/keys.ts";
import { Appender } from "./appender.ts";
import { sqlStateOf } from "./connection.ts";
import { type Link, Primary, type PrimaryOptions, UNAVAILABLE_FUNCTION } from "./primary.ts";
import { checkSolePrimary } from "./rivals.ts";
import type { DatabaseServers, OtherServer } from "./servers.ts";
import { hostText } from "./socket.ts";
import * as sql from "./statements.ts";
import { type Installation, Table } from "./table.ts";
import { POSTGRES, POSTGRES_KEYS } from "./traits.ts";

/**
 * The SQLSTATEs that only occur before a commit: read-only, lock timeout, missing privilege, serialization
 * failure and deadlock. Any other error, such as a shutdown or a pooler's timeout, can also follow one.
 */
const ROLLED_BACK: readonly string[] = ["25006", "55P03", "42501", "40001", "40P01"];

export interface PostgresOptions extends PrimaryOptions {
  /** The default timeout of a call. */
  readonly callMs: number;
}

/** What a health check finds. */
export interface PostgresState {
  /** The primary's address. */
  readonly name: string;
  readonly version: string;
  readonly timeline: number | undefined;
  /** Whether `synchronous_standby_names` is set. */
  readonly isSynchronous: boolean;
  readonly hasLosslessFailover: boolean;
  /** Whether commits are flushed, by PostgreSQL or by a service's storage. */
  readonly hasFsync: boolean;
  /** Aurora's storage is replicated synchronously within a region. */
  readonly isAurora: boolean;
  readonly tableBytes: number;
  /** An estimate of the table's row versions that are no longer current, but have not been removed. */
  readonly deadRows: number;
  readonly oldestSession: sql.StateRow["oldest"];
  /** Undefined in a new or damaged journal. */
  readonly head: Head | undefined;
}

/** A call that has not finished. Its caller may already have been told of a timeout. */
interface Call {
  readonly work: (link: Link) => Promise<unknown>;
  readonly result: PromiseWithResolvers<unknown>;
  readonly timeoutMs: number;
  /** When the alarm must ring for this call, or Infinity once it has. */
  dueMs: number;
  hasTimedOut?: true;
  link: Link | undefined;
}

/** Implements {@link KvDriver} against a real server. It creates the table when a call finds it missing. */
export class PostgresCalls implements KvDriver, Disposable {
  readonly traits: KvTraits;
  readonly keys = POSTGRES_KEYS;
  readonly list: ListKeys = this.#listIn(undefined);
  readonly servers: DatabaseServers;
  readonly #options: PostgresOptions;
  readonly #primary: Primary;
  readonly #table: Table;
  #appender: Appender | undefined;
  /** The first call has the connection, and the others wait for it. */
  readonly #calls: Call[] = [];
  /** Rings when the first of their timeouts expires. */
  readonly #alarm = new Alarm(() => performance.now(), () => this.#timeOut());

  constructor(options: PostgresOptions) {
    this.traits = { ...POSTGRES, hasLosslessFailover: options.hasLosslessFailover };
    this.#options = options;
    const table = this.#table = new Table(options.serverOptions);
    const primary = this.#primary = new Primary(options);
    this.servers = {
      get address() {
        return primary.address;
      },
      otherAddresses: () => primary.otherAddresses(),
      hasReplica: () => this.#call(options.callMs, hasReplica),
      survey: (surveyOptions, visit) =>
        primary.survey(
          surveyOptions,
          () => this.#call(options.callMs, ({ connection }) => connection.describe()),
          (link) => visit(visitorOf(link, table, options.callMs)),
        ),
      leave: () => primary.leave(),
    };
  }

  async read(timeoutMs?: number): Promise<Reading> {
    const reading = readingOf(await this.#transact(READ, timeoutMs));
    return { ...reading, list: this.#listIn(reading.identity) };
  }

  /** Its fault is ambiguous only if a statement may have been committed, because that prevents a proof. */
  async takeOver(takeover: Commit): Promise<ListKeys | undefined> {
    const { callMs } = this.#options;
    let ambiguous = false;
    const { succeeded } = await this.#callTable(
      callMs,
      (link, statements) =>
        transactOn(link, statements, takeover, callMs).catch((error) => {
          ambiguous ||= !ROLLED_BACK.includes(sqlStateOf(error) ?? "");
          throw error;
        }),
    ).catch((cause) => {
      throw cause instanceof KvFault
        ? new KvFault(cause.message, { ambiguous, reason: cause.reason, cause })
        : cause;
    });
    return succeeded ? this.#listIn(takeover.identity) : undefined;
  }

  commit(commit: Commit, timeoutMs: number): Promise<CommitOutcome> {
    return this.#callTable(timeoutMs, async (link, statements) => {
      if (this.#appender?.connection !== link.connection) {
        this.#appender = new Appender(link.connection, statements);
      }
      const appender = this.#appender;
      if (await appender.tryAppend(commit, timeoutMs)) return "acknowledged";
      const row = await transactOn(link, statements, commit, timeoutMs);
      const identity = identityIn(row);
      appender.learn(identity);
      return row.succeeded
        ? "acknowledged"
        : outcomeOfMismatch(commit, identity, row.results?.[0] ?? undefined);
    });
  }

  async set(key: string, value: Uint8Array | undefined, identity?: DatabaseIdentity): Promise<boolean> {
    return (await this.#transact(settingOf(key, value, identity))).succeeded;
  }

  checkSolePrimary(): Promise<void> {
    return checkSolePrimary(this.servers);
  }

  #transact(transaction: Transaction, timeoutMs = this.#options.callMs): Promise<sql.TransactRow> {
    return this.#callTable(
      timeoutMs,
      (link, statements) => transactOn(link, statements, transaction, timeoutMs),
    );
  }

  #listIn(identity: DatabaseIdentity | undefined): ListKeys {
    return async ({ key, end }, limit) => {
      const rows = await this.#callTable(
        this.#options.callMs,
        (link, { list }) => callFunction<sql.ListRow>(link, list, [key, end, limit]),
      );
      // Another timeline can have other chunks, with valid checksums, at the same positions.
      if (identity && hasIdentityChanged(identity, identityIn(rows[0]!))) throw overtaken();
      return rows.flatMap(({ key, value }) => key === null ? [] : [{ key, value }]);
    };
  }

  /** Rejects with a KvFault. */
  readState(): Promise<PostgresState> {
    const { callMs } = this.#options;
    return this.#callTable(callMs, async (link, { readState }) => {
      const values = [lockTimeoutMsWithin(callMs), POSTGRES_KEYS.head];
      const row = (await callFunction<sql.StateRow>(link, readState, values))[0]!;
      return {
        name: hostText(link.connection.server),
        version: row.version,
        timeline: identityIn(row).timeline,
        // Aurora has no synchronous standbys, but its commits wait for a quorum of its storage.
        isSynchronous: row.is_synchronous || row.is_aurora,
        hasLosslessFailover: this.#options.hasLosslessFailover,
        hasFsync: row.has_fsync,
        isAurora: row.is_aurora,
        tableBytes: Number(row.table_bytes),
        deadRows: Number(row.dead_rows),
        oldestSession: row.oldest,
        head: row.results[0] ? decodeValue<Head>(row.results[0]) : undefined,
      };
    });
  }

  /** Connects ahead of a call, whose timeout may be too short for a slow login. Rejects with a KvFault. */
  async connect(): Promise<void> {
    await this.#primary.connect();
  }

  /** Unlike the other calls, creates nothing. Rejects with a KvFault. */
  readInstallation(): Promise<Installation & { readonly name: string }> {
    return this.#call(this.#options.callMs, async ({ connection }) => {
      return { name: hostText(connection.server), ...await this.#table.readInstallation(connection) };
    });
  }

  /** Resolves to the other roles with privileges on the table, quoted for SQL. Rejects with a KvFault. */
  readGrantees(): Promise<string[]> {
    return this.#callTable(this.#options.callMs, async ({ connection }, { listOtherGrantees }) => {
      return (await connection.query<{ name: string }>(listOtherGrantees)).map(({ name }) => name);
    });
  }

  disconnect(): void {
    this.#primary.disconnect();
    this.#setAlarm();
  }

  close(): void {
    this.#primary.close();
    this.#setAlarm();
  }

  [Symbol.dispose](): void {
    this.close();
  }

  #callTable<T>(
    timeoutMs: number,
    work: (link: Link, statements: sql.TableStatements) => Promise<T>,
  ): Promise<T> {
    return this.#call(
      timeoutMs,
      (link) => this.#table.use(link.connection, (statements) => work(link, statements)),
    );
  }

  /** Runs `work` after all earlier calls. The timeout includes the wait for them, and for a connection. */
  #call<T>(timeoutMs: number, work: (link: Link) => Promise<T>): Promise<T> {
    const result = Promise.withResolvers<unknown>();
    this.#calls.push({ work, result, timeoutMs, dueMs: performance.now() + timeoutMs, link: undefined });
    this.#setAlarm();
    if (this.#calls.length === 1) void this.#runCalls();
    return result.promise as Promise<T>;
  }

  async #runCalls(): Promise<void> {
    for (let call = this.#calls[0]; call; call = this.#calls[0]) {
      try {
        const link = call.hasTimedOut ? undefined : await this.#primary.connect();
        if (link && !call.hasTimedOut) {
          call.link = link;
          call.result.resolve(await call.work(link));
        }
      } catch (error) {
        // The server may have been demoted or deposed. It then refuses writes, or keeps them waiting for a
        // replica, but leaves the connection open, although its address may lead to the new primary by now.
        call.link?.connection.close();
        call.result.reject(error);
      }
      this.#calls.shift();
      this.#setAlarm();
    }
  }

  #setAlarm(): void {
    if (this.#calls.length === 0 && !this.#primary.isConnected) this.#alarm.stop();
    else this.#alarm.set(this.#calls.reduce((first, { dueMs }) => Math.min(first, dueMs), Infinity));
  }

  #timeOut(): void {
    for (const call of this.#calls.filter(({ dueMs }) => dueMs <= performance.now())) {
      call.dueMs = Infinity;
      call.hasTimedOut = true;
      const text = `no response within ${Math.round(call.timeoutMs)} ms`;
      const hosts = this.#options.hosts.map(hostText).join(", ");
      const fault = new KvFault(`PostgreSQL at ${hosts}: ${text}`, { ambiguous: false, reason: "failed" });
      // The server may be gone, or deposed. Closing the connection fails the statement.
      if (call.link) call.link.connection.close(text);
      else call.result.reject(fault);
    }
    this.#setAlarm();
  }
}

/** The server gives up first, so that a blocked call can look for the cause. */
function lockTimeoutMsWithin(timeoutMs: number): number {
  return Math.ceil(timeoutMs / 2);
}

/** One call of the table's function. It compares the head only if it has a new one. */
interface Transaction {
  readonly identity?: DatabaseIdentity | undefined;
  readonly expected?: Uint8Array | undefined;
  readonly head?: Uint8Array;
  readonly entry?: Entry | undefined;
  readonly drop?: KeyRange | undefined;
  readonly keysToRead?: readonly string[];
}

const READ: Transaction = { keysToRead: [POSTGRES_KEYS.head, POSTGRES_KEYS.active, POSTGRES_KEYS.floor] };

function readingOf(row: sql.TransactRow): Omit<Reading, "list"> {
  const [head, active, floor] = row.results!.map((value) => value ?? undefined);
  return { identity: identityIn(row), head, active, floor };
}

function settingOf(key: string, value: Uint8Array | undefined, identity?: DatabaseIdentity): Transaction {
  // Text cannot contain a zero byte, so the range ends at the next key.
  return value ? { identity, entry: { key, value } } : { identity, drop: { key, end: `${key}\x01` } };
}

/** If the comparison fails, the first result is the head. */
async function transactOn(
  link: Link,
  statements: sql.TableStatements,
  { identity, expected, head, entry, drop, keysToRead = [] }: Transaction,
  timeoutMs: number,
): Promise<sql.TransactRow> {
  const comparison = [identity?.clusterId, identity?.timeline, head && POSTGRES_KEYS.head, expected, head];
  const reads = [keysToRead, [POSTGRES_KEYS.head]];
  const writes = [drop?.key, drop?.end, ...entry ? [[entry.key], entry.value] : [[]]];
  const values = [lockTimeoutMsWithin(timeoutMs), ...comparison, ...reads, ...writes];
  return (await callFunction<sql.TransactRow>(link, statements.transact(entry ? 1 : 0), values))[0]!;
}

function visitorOf(link: Link, table: Table, timeoutMs: number): OtherServer {
  const transact = (transaction: Transaction) => {
    const timer = setTimeout(() => link.connection.close(`no response within ${timeoutMs} ms`), timeoutMs);
    return table.statements(link.connection).then((statements) =>
      transactOn(link, statements, transaction, timeoutMs)
    ).finally(() => clearTimeout(timer));
  };
  return {
    read: async () => readingOf(await transact(READ)),
    set: async (key, value, identity) => (await transact(settingOf(key, value, identity))).succeeded,
  };
}

/** A service that hides its replicas may still have some. */
async function hasReplica({ connection }: Link): Promise<boolean> {
  const rows = await connection.query(sql.LIST_REPLICAS).catch((error) => {
    if (UNAVAILABLE_FUNCTION.includes(sqlStateOf(error) ?? "")) return undefined;
    throw error;
  });
  return rows?.length !== 0;
}

/** Runs a statement that calls the function, whose first parameter says whether it can read the timeline. */
function callFunction<Row>(link: Link, statement: string, values: readonly unknown[]): Promise<Row[]> {
  return link.connection.query<Row>(statement, [link.hasTimeline, ...values]);
}

function identityIn({ cluster_id, timeline }: Partial<sql.IdentityRow>): DatabaseIdentity {
  return { clusterId: cluster_id, timeline: timeline ? Number(timeline) : undefined };
}
