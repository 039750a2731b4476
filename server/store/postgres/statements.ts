/**
 * All SQL of the store. Each statement is a transaction of its own, so a frozen daemon holds no row lock.
 * Only `append` needs session state, so a pooler may send each of the others to another backend.
 *
 * Source: PostgreSQL manual, "Transaction Isolation" and "Synchronous Replication".
 *
 * @module
 */

/** Where the table is, as quoted by the server: an identifier, and three literals. */
export interface Schema {
  readonly schema: string;
  readonly path: string;
  readonly table_name: string;
  readonly history_name: string;
}

/** The statements that use the table. None depends on the session's `search_path`. */
export interface TableStatements {
  readonly create: string;
  /** Each value that is put has its own parameter, because the driver would send an array as hex text. */
  transact(putCount: number): string;
  /**
   * Replaces the head and adds one chunk, at half the cost of the function. It changes no row unless the
   * head, the table and the timeline are the expected ones. The session needs {@link PREPARE_SESSION}.
   */
  append(identity: { readonly tableOid: number; readonly timeline: number | undefined }): string;
  readonly list: string;
  readonly readState: string;
  readonly endStalledWriters: string;
  /** The names are quoted for SQL. */
  readonly listOtherGrantees: string;
}

const TIMELINE = "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint";

/**
 * Gives a session the settings that the function makes for each call. `$1` is the lock timeout. Without JIT
 * off, the penalty on sequential scans would make the server compile our queries of its catalog.
 */
export const PREPARE_SESSION = `
select set_config('lock_timeout', $1, false), set_config('client_min_messages', 'warning', false),
  set_config('enable_seqscan', 'off', false), set_config('jit', 'off', false),
  set_config('synchronous_commit',
    case current_setting('synchronous_commit') when 'remote_apply' then 'remote_apply' else 'on' end, false)`;

export function statementsFor({ schema, path, table_name }: Schema): TableStatements {
  const table = `${schema}.distrilock`;
  const oid = `${table_name}::regclass`;
  const enter = `set_config('search_path', ${path}, true) is not null`;
  // The function names the table without its schema. Setting the path each time would slow a commit by 5 %.
  const ensure = `case when to_regclass('distrilock') = ${oid} then true else ${enter} end`;
  const call = (rest: string) => `${schema}.distrilock_transact_v1(${ensure} and $1${rest})`;
  return {
    create: `select ${enter}; ${CREATE}`,
    transact(putCount) {
      const values = Array.from({ length: putCount }, (_, index) => `$${13 + index}::bytea`);
      const rest = `, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, array[${values.join(", ")}]::bytea[]`;
      return `select * from ${call(rest)}`;
    },
    append: ({ tableOid, timeline }) => `
with head as (
  update ${table} set value = $2 where key = 'head' and value = $1 and tableoid = ${tableOid}
    ${timeline === undefined ? "" : `and ${TIMELINE} = ${timeline}`}
  returning 1
)
insert into ${table} select $3, $4 from head on conflict (key) do update set value = excluded.value`,
    list: listStatement(call(""), table),
    readState: stateStatement(call(", $2, then_keys => array[$3]"), oid),
    endStalledWriters: blockersStatement(oid),
    listOtherGrantees: `select name from (${granteesOf(oid)}) grantees
      where name <> quote_ident(current_user) order by name collate "C"`,
  };
}

/** The fields of {@link Schema} are null unless `has_schema` is true. */
export interface LocationRow extends Schema {
  readonly has_schema: boolean;
  /** The names are quoted for SQL. `owner` is null if there is no table. */
  readonly owner: string | null;
  readonly role: string;
  /** A schema that belongs to the role, and one in which a table of the role is. */
  readonly own_schema: string | null;
  readonly owned_schema: string | null;
  readonly is_installed: boolean;
  readonly may_create: boolean;
}

/**
 * Describes the schema `$1`. By default, that is the first in the `search_path` to have the table, or else
 * the first of all. The path is reset, because behind a pooler the session may have another program's.
 */
export const LOCATE = `
with reset as materialized (select set_config('search_path', null, true)),
  tables as (
    select relnamespace::regnamespace::text as schema, relowner::regrole::text as owner, oid from pg_class
    where relname = 'distrilock' and relkind = 'r' and relpersistence <> 't'
  ),
  chosen as materialized (
    select coalesce($1, (select schema from tables where oid = to_regclass('distrilock') and reset is not null),
      quote_ident(current_schema())) as schema, current_user::text as name
    from reset
  )
select schema is not null as has_schema, schema, quote_literal(schema || ', pg_temp') as path,
  quote_literal(schema || '.distrilock') as table_name,
  quote_literal(schema || '.distrilock_history') as history_name, owner, quote_ident(name) as role,
  (select min(oid::regnamespace::text) from pg_namespace
    where pg_get_userbyid(nspowner) = name and oid::regnamespace::text <> schema) as own_schema,
  (select min(schema) from tables where owner = quote_ident(name)) as owned_schema,
  owner is not null and to_regproc(schema || '.distrilock_transact_v1') is not null as is_installed,
  coalesce(has_schema_privilege(to_regnamespace(schema), 'create'), false) as may_create
from chosen left join tables using (schema)`;

/** Selects the roles, other than its owner, that have a privilege on the table or on one of its columns. */
export function granteesOf(oid: string): string {
  return `
select distinct case when acl.grantee = 0 then 'PUBLIC' else acl.grantee::regrole::text end as name
from pg_class join pg_attribute on attrelid = pg_class.oid, aclexplode(relacl || attacl) acl
where pg_class.oid = ${oid} and acl.grantee <> relowner`;
}

/**
 * Creates the table, and the function that reads and writes it. A function can change settings
 * before it waits for a lock, and can read the head again after it has lost a race, which a plain statement
 * cannot. Daemons of two releases may share a database, so a changed function needs a new name.
 */
const CREATE = `
set local lock_timeout = 1000;
set local client_min_messages = error;

do $$
declare
  role_name text;
begin
  if to_regclass('distrilock') is null then
    -- Truncation by VACUUM takes an exclusive lock, which would stall the commits.
    create table distrilock (key text collate "C" primary key, value bytea not null)
      with (vacuum_truncate = off);
    -- Default privileges can open every new table to other roles, such as those of a public data API.
    for role_name in ${granteesOf("'distrilock'::regclass")} loop
      execute 'revoke all on distrilock from ' || role_name;
    end loop;
  end if;
end $$;

create or replace function distrilock_transact_v1(
  has_timeline boolean,
  lock_timeout_ms integer default 0,
  expected_cluster_id text default null,
  expected_timeline bigint default null,
  compared_key text default null,
  compared_value bytea default null,
  replacement bytea default null,
  then_keys text[] default '{}',
  otherwise_keys text[] default '{}',
  delete_start text default null,
  delete_end text default null,
  put_keys text[] default '{}',
  put_values bytea[] default '{}',
  out cluster_id text,
  out timeline bigint,
  out succeeded boolean,
  out results bytea[]
) language plpgsql as $$
declare
  -- An assignment is several times cheaper than PERFORM, which runs a query.
  ignored text;
  wanted_keys text[];
begin
  if pg_is_in_recovery() then
    raise read_only_sql_transaction using message = 'the server is a read-only replica';
  end if;

  -- An abandoned call must not keep its backend for as long as the head is locked.
  ignored := set_config('lock_timeout', lock_timeout_ms::text, true);
  -- A cancelled wait for the synchronous replica succeeds. Only a warning shows that it was cancelled.
  ignored := set_config('client_min_messages', 'warning', true);
  -- A plan that was cached for the empty table would keep scanning all of it.
  ignored := set_config('enable_seqscan', 'off', true);
  -- With a lower level, a crash or a failover would lose acknowledged commits.
  if current_setting('synchronous_commit') <> 'remote_apply' then
    ignored := set_config('synchronous_commit', 'on', true);
  end if;

  -- The table's OID changes when a dump is restored, and that of its database when the database is copied. The
  -- table's path is the cheapest source of the second.
  cluster_id := concat_ws('/', (pg_control_system()).system_identifier,
    split_part(pg_relation_filepath('distrilock'), '/', -2), 'distrilock'::regclass::oid);
  -- pg_control_checkpoint() would show the previous timeline for some time after a promotion.
  if has_timeline then
    timeline := ${TIMELINE};
  end if;

  succeeded := expected_cluster_id is null or
    (cluster_id = expected_cluster_id and timeline is not distinct from expected_timeline);
  if succeeded and compared_key is not null then
    if compared_value is null then
      insert into distrilock values (compared_key, replacement) on conflict do nothing;
    else
      update distrilock set value = replacement where key = compared_key and value = compared_value;
    end if;
    succeeded := found;
  end if;

  if succeeded then
    for i in 1 .. cardinality(put_keys) loop
      insert into distrilock values (put_keys[i], put_values[i])
        on conflict (key) do update set value = excluded.value;
    end loop;
    if delete_start is not null then
      delete from distrilock where key >= delete_start and key < delete_end;
    end if;
  end if;

  wanted_keys := case when succeeded then then_keys else otherwise_keys end;
  if cardinality(wanted_keys) > 0 then
    results := array(
      select (select value from distrilock where key = wanted.key)
      from unnest(wanted_keys) with ordinality wanted (key, place) order by place
    );
  end if;
end $$`;

/** The columns that identify the database. A `bigint` arrives as a string. */
export interface IdentityRow {
  readonly cluster_id: string;
  readonly timeline: string | null;
}

export interface TransactRow extends IdentityRow {
  readonly succeeded: boolean;
  readonly results: readonly (Uint8Array | null)[] | null;
}

/** An empty range yields one row without a key. */
export interface ListRow extends IdentityRow {
  readonly key: string | null;
  readonly value: Uint8Array;
}

function listStatement(call: string, table: string): string {
  return `
select cluster_id, timeline, key, value
from ${call}
  left join (select * from ${table} where key >= $2 and key < $3 order by key limit $4) page on true
order by key`;
}

/** Neon runs with fsync off, because each commit waits for its storage nodes, which pose as a replica. */
const IS_DURABLE =
  "current_setting('fsync')::boolean or current_setting('synchronous_standby_names') = 'walproposer'";
const IS_AURORA = "to_regproc('aurora_version') is not null";

export interface ServerRow {
  readonly is_read_only: boolean;
  readonly has_fsync: boolean;
  readonly is_aurora: boolean;
  readonly version_number: number;
  /**
   * The same for two addresses that lead to one server, such as two poolers. A connection to a pooler
   * outlives a restart of the server, and so must read it again before each comparison.
   */
  readonly started: string;
  readonly pid: number;
}

export const DESCRIBE_SERVER = `
select pg_is_in_recovery() or current_setting('transaction_read_only')::boolean as is_read_only,
  ${IS_DURABLE} as has_fsync,
  ${IS_AURORA} as is_aurora,
  current_setting('server_version_num')::integer as version_number,
  extract(epoch from pg_postmaster_start_time())::text as started,
  pg_backend_pid() as pid`;

/** Works on the databases that only speak PostgreSQL's protocol. */
export const READ_VERSION = "select version()";

/** Fails on a service that does not show its timeline. */
export const PROBE_TIMELINE = "select pg_walfile_name(pg_current_wal_lsn())";

/**
 * Lists the replicas that could be promoted. An ordinary role sees a row for each WAL sender, although
 * without its details. A logical sender, as for Debezium, belongs to a database. The names are those of
 * backup tools, and of Neon's storage.
 */
export const LIST_REPLICAS = `
select from pg_stat_replication sender join pg_stat_activity using (pid)
where datid is null and sender.application_name not in
  ('pg_basebackup', 'pg_receivewal', 'barman_streaming_backup', 'barman_receive_wal', 'walproposer')`;

export interface BlockerRow {
  readonly pid: number;
  readonly application: string;
  readonly wait_event: string | null;
  readonly is_waiting: boolean;
  readonly is_terminated: boolean | null;
}

/**
 * Lists the sessions that have locked the table for writing or wait for an exclusive lock, and the readers
 * that those wait for. Terminates the writers of this role that are waiting for their client. If a partition
 * separates a statement from the Sync message that commits it, the backend keeps the head locked until TCP
 * gives up, hours later.
 */
function blockersStatement(oid: string): string {
  return `
with locks as materialized (
  select pid, bool_or(granted and mode <> 'AccessShareLock') as is_writing, bool_or(granted) as is_holding,
    bool_or(not granted and mode not in ('AccessShareLock', 'RowExclusiveLock')) as is_waiting
  from pg_locks where relation = ${oid} group by pid
)
select pid, application_name as application, wait_event, is_waiting,
  case when is_writing and usename = current_user and wait_event in ('ClientRead', 'ClientWrite')
    and xact_start < clock_timestamp() - interval '500 ms' then pg_terminate_backend(pid) end as is_terminated
from pg_stat_activity join locks using (pid)
where datname = current_database()
  and (is_writing or is_waiting or is_holding and exists (select from locks where is_waiting))
order by is_waiting, pid`;
}

export interface StateRow {
  readonly version: string;
  readonly timeline: string | null;
  readonly is_synchronous: boolean;
  readonly has_fsync: boolean;
  readonly is_aurora: boolean;
  readonly table_bytes: string;
  readonly dead_rows: string;
  readonly results: readonly [head: Uint8Array | null];
  /** The session that keeps the most row versions from being removed. Its age counts transactions. */
  readonly oldest: { readonly pid: number; readonly application: string; readonly age: number } | null;
}

/** Any role can see these columns of the other roles' sessions. */
function stateStatement(call: string, oid: string): string {
  return `
select split_part(current_setting('server_version'), ' ', 1) as version,
  timeline,
  results,
  current_setting('synchronous_standby_names') <> '' as is_synchronous,
  ${IS_DURABLE} as has_fsync,
  ${IS_AURORA} as is_aurora,
  pg_total_relation_size(${oid}) as table_bytes,
  pg_stat_get_dead_tuples(${oid}) as dead_rows,
  (
    select to_json(session) from (
      select pid, application_name as application, backend_xid is not null as is_writing,
        greatest(age(backend_xid), case when datname <> current_database() then 0 else age(backend_xmin) end, 0) as age
      from pg_stat_activity where pid <> pg_backend_pid()
      order by age desc, is_writing desc limit 1
    ) session
  ) as oldest
from ${call}`;
}
