/**
 * Executes `backup` and `restore`. See `docs/internals/design/journal.md#backup-and-restore`.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { BACKUP_BYTES_MAX, BACKUP_CHUNK_BYTES, FLOOR_MAX } from "../../client/protocol/limits.ts";
import type { BackupSummary, Checked, ResponseByOperation } from "../../client/protocol/messages.ts";
import type { SessionId } from "../lock/commands.ts";
import { keptSessionId } from "../lock/minimum_hold.ts";
import { grantedNames } from "../lock/request.ts";
import type { LockTable } from "../lock/table.ts";
import type { Log } from "../runtime/log.ts";
import { Refusal, refuse } from "../runtime/refusal.ts";
import { forEachInSlices, ITEMS_PER_SLICE } from "../runtime/slices.ts";
import { SortedKeys } from "../runtime/sorted_keys.ts";
import type { JobStore } from "../jobs/records.ts";
import { auditFields, type Caller } from "../session/session.ts";
import type { Sessions } from "../session/sessions.ts";
import { pauseMsFor, UNKNOWN_GRACE_MS } from "../store/recovery.ts";
import { floorAfterLoss } from "../store/token_floor.ts";
import type { ExportedValue } from "../store/values.ts";
import { type Backup, checkHead, decodeBackup, encodeBackup, HEAD_BYTES } from "./format.ts";
import { type HeldLock, type ReservedLock, reservedLockOf } from "./reserved.ts";

/** How many held locks a response names. */
const HELD_NAMES_MAX = 100;
/** A reservation is also journaled, and may open a lock file. */
const LOCKS_PER_SLICE = 250;

type Response<O extends "backup" | "restore"> = Omit<ResponseByOperation[O], "id" | "ok">;

/** The content of a backup, as far as it must be read at one moment. */
type Snapshot = Omit<Backup, "held" | "reserved" | "values"> & {
  readonly locks: readonly HeldLock[];
  readonly values: Iterable<ExportedValue>;
};

export interface BackupsOptions {
  readonly sessions: Sessions;
  readonly records: JobStore;
  readonly serverName: string;
  readonly log: Log;
  readonly batch: (work: () => void) => void;
  /** Lets other clients run. */
  readonly pause: () => Promise<void>;
}

export class Backups {
  readonly #options: BackupsOptions;
  /** A file is larger than a frame, so each session can have one transfer in progress in each direction. */
  readonly #downloads = new WeakMap<
    Caller,
    { readonly file: Buffer; readonly summary: BackupSummary }
  >();
  readonly #uploads = new WeakMap<Caller, { readonly chunks: Buffer[]; size: number }>();

  constructor(options: BackupsOptions) {
    this.#options = options;
  }

  /** Resolves to the response fields, or rejects with a {@link Refusal}. */
  async execute(
    caller: Caller,
    request: Checked<"backup"> | Checked<"restore">,
  ): Promise<Response<"backup"> | Response<"restore">> {
    try {
      if (request.op === "backup") return await this.#download(caller, request);
      return await this.#upload(caller, request);
    } catch (error) {
      if (error instanceof Refusal) throw error;
      this.#options.log.warn("backup.failed", { operation: request.op, error });
      const message = `The ${request.op} failed. Fix the error in the server log, then repeat the command.`;
      refuse("STORE_UNAVAILABLE", message, { cause: error });
    }
  }

  /** Returns one chunk of the file. Offset 0 takes a new backup. */
  async #download(caller: Caller, { offset }: Checked<"backup">): Promise<Response<"backup">> {
    if (offset === 0) {
      const backup = await finishSnapshot(this.#snapshot(), this.#options);
      const file = await encodeBackup(backup, this.#options.pause);
      this.#downloads.set(caller, { file, summary: summarize(backup) });
      this.#audit("store.backup", caller, backup);
    }
    const { file, summary } = this.#downloads.get(caller) ?? refuseOffset(offset);
    const end = offset + BACKUP_CHUNK_BYTES;
    const data = file.subarray(offset, end).toString("base64");
    if (end < file.length) return { data };
    this.#downloads.delete(caller);
    return { data, summary };
  }

  /** Receives one chunk of the file, and restores the backup after the last chunk. */
  async #upload(caller: Caller, request: Checked<"restore">): Promise<Response<"restore">> {
    const { offset, data, more } = request;
    if (offset === 0) this.#uploads.set(caller, { chunks: [], size: 0 });
    const upload = this.#uploads.get(caller);
    if (upload?.size !== offset) refuseOffset(offset);
    const chunk = Buffer.from(data, "base64");
    if (offset + chunk.length > BACKUP_BYTES_MAX) {
      refuse("LIMIT", `Cannot restore: a backup has at most ${BACKUP_BYTES_MAX} bytes.`);
    }
    upload.chunks.push(chunk);
    upload.size += chunk.length;
    if (offset < HEAD_BYTES && upload.size >= HEAD_BYTES) checkHead(Buffer.concat(upload.chunks));
    if (more) return {};
    this.#uploads.delete(caller);
    const backup = await decodeBackup(Buffer.concat(upload.chunks));
    await this.#restore(backup, request);
    this.#audit("store.restore", caller, backup);
    return { summary: summarize(backup), recovery: this.#options.sessions.store.recovery.status };
  }

  #snapshot(): Snapshot {
    const { sessions: { clock, store }, records, serverName: server } = this.#options;
    if (!store.available) refuse("STORE_UNAVAILABLE", "The store is unavailable. Retry later.");
    const locks = heldLocks(store.table);
    const [token, values, jobs] = [store.raiseTokens(0), store.values.export(), records.list()];
    const pauseMs = pauseMsFor(Array.from(this.#options.sessions.all(), ({ locks }) => locks));
    const limits = [...store.table.resources.limits];
    return { server, created: Math.round(clock.wallMs()), token, pauseMs, locks, values, jobs, limits };
  }

  async #restore(backup: Backup, { force, upToDate, tokensAbove = 0 }: Checked<"restore">): Promise<void> {
    const { sessions: { clock, store }, records } = this.#options;
    if (tokensAbove > FLOOR_MAX) refuse("BAD_REQUEST", `Cannot restore: "tokensAbove" exceeds ${FLOOR_MAX}.`);
    if (store.isRestoringBackup) refuse("BUSY", "Cannot restore: another restore is still running.");
    // An interrupted restore may have reserved some of the locks already.
    const unreserved = new Map(
      backup.reserved.map((lock, index) => [keptSessionId(holderOf(backup), index), lock]),
    );
    for (const id of store.table.sessions.keys()) unreserved.delete(id);
    checkTarget(this.#snapshot(), backup, { hasAllLocks: unreserved.size === 0 });
    if (backup.held.length > 0 && !force) {
      const names = listNames(backup.held);
      refuse(
        "BUSY",
        `Cannot restore: these locks were held during the backup, and their holders lose them: ${names}. ` +
          "Make sure that their holders have stopped, then add --force.",
      );
    }
    const tokenFloor = Math.max(floorAfterLoss(backup.token, backup.created, clock.wallMs()), tokensAbove);
    // This can fail, so it comes before any other change.
    store.raiseTokens(tokenFloor);
    // Otherwise a client could take a name before it is reserved, or before it has its value.
    store.isRestoringBackup = true;
    try {
      await this.#reserve(unreserved, tokenFloor);
      for (const [name, limit] of backup.limits) store.table.importLimit(name, limit);
      for (const [fileName, value] of backup.values) store.values.import(fileName, value);
      for (const { name, record, pause, alert } of backup.jobs) {
        // A job exists once it has a record, so an interrupted restore leaves no job without its pause.
        records.writeNotes(name, { pause, alert });
        records.write(record);
      }
      const pauseMs = upToDate ? 0 : backup.pauseMs ?? UNKNOWN_GRACE_MS;
      store.recovery.begin({ cause: "restore", pauseMs, tokenFloor });
    } finally {
      store.isRestoringBackup = false;
      if (!store.isClosed) this.#options.batch(() => store.table.retryAll(clock.now()));
    }
  }

  /** Works in slices, because a stall of seconds would make a standby take over. */
  async #reserve(locks: Iterable<readonly [SessionId, ReservedLock]>, formerToken: number): Promise<void> {
    const { sessions: { store }, batch, pause } = this.#options;
    const reserve = (
      [session, { entries, forMs: ttlMs, client, names, mode, paths, slots, take }]: readonly [
        SessionId,
        ReservedLock,
      ],
    ) => {
      const command = { session, request: 1, names, mode, paths, slots, take, waitMs: 0, ttlMs, formerToken };
      batch(() => store.reserve(command, client, entries));
    };
    await forEachInSlices(locks, reserve, async () => {
      await pause();
      if (store.isClosed) {
        refuse("STORE_UNAVAILABLE", "The restore was interrupted by a failover or shutdown. Repeat it.");
      }
    }, LOCKS_PER_SLICE);
  }

  #audit(event: string, caller: Caller, backup: Backup): void {
    const { values, jobs, heldCount } = summarize(backup);
    this.#options.sessions.audit(event, { ...auditFields(caller), values, jobs, heldCount });
  }
}

/** Returns the session id under which the locks of a backup are reserved. */
function holderOf({ created }: Backup): SessionId {
  return `backup-${created}` as SessionId;
}

/** Returns the held locks, in no order. Reading their names would double the stall. */
function heldLocks({ sessions }: LockTable): HeldLock[] {
  const locks: HeldLock[] = [];
  for (const { requests } of sessions.values()) {
    for (const request of requests.values()) {
      if (request.state === "held") locks.push([request, request.entry.mode]);
    }
  }
  return locks;
}

/** Does the slow part of a backup in slices: describes the locks, and encodes the names of the values. */
async function finishSnapshot(
  { locks, ...snapshot }: Snapshot,
  { sessions: { store, clock }, pause }: BackupsOptions,
): Promise<Backup> {
  const now = clock.now();
  const distinct = new Set<string>();
  const names = SortedKeys.of(distinct);
  const reserved: ReservedLock[] = [];
  const add = (lock: HeldLock) => {
    for (const name of grantedNames(lock[0])) {
      distinct.add(name);
      names.added(name);
    }
    const described = reservedLockOf(lock, store, now);
    if (described) reserved.push(described);
  };
  await forEachInSlices(locks, add, pause);
  const held: string[] = [];
  let page: string[];
  do {
    await pause();
    page = names.first(ITEMS_PER_SLICE, { after: held.at(-1) ?? "", accepts: () => true });
    held.push(...page);
  } while (page.length === ITEMS_PER_SLICE);
  const values: ExportedValue[] = [];
  await forEachInSlices(snapshot.values, (value) => values.push(value), pause);
  return { ...snapshot, held, reserved, values };
}

/** Throws unless the target is empty, or has only what an interrupted restore of this backup has left. */
function checkTarget(
  snapshot: Snapshot,
  backup: Backup,
  { hasAllLocks }: { readonly hasAllLocks: boolean },
): void {
  const inUse = snapshot.locks.map(([lock]) => lock).filter(({ session }) =>
    session.publicId !== holderOf(backup)
  );
  if (inUse.length > 0) {
    const names = listNames([...new Set(inUse.flatMap(grantedNames))]);
    refuse("BUSY", `Cannot restore: the server has locks in use: ${names}. Stop its clients.`);
  }
  const target = { ...snapshot, values: [...snapshot.values] };
  const itemsOf = ({ values, jobs }: Pick<Backup, "values" | "jobs">) =>
    [...values.map(([file, { text }]) => [file, text]), ...jobs.map(({ record }) => record)].map((item) =>
      JSON.stringify(item)
    );
  const present = itemsOf(target);
  if (present.length === 0) return;
  const expected = new Set(itemsOf(backup));
  if (!present.every((item) => expected.has(item))) {
    const counts = `values: ${target.values.length}, jobs: ${target.jobs.length}`;
    refuse(
      "BAD_REQUEST",
      `Cannot restore: the server already has data (${counts}). Restore into a new store.`,
    );
  }
  if (present.length === expected.size && hasAllLocks) {
    refuse("BAD_REQUEST", "Cannot restore: the server already has all values and jobs of this backup.");
  }
}

function summarize({ server, created, values, jobs, limits, held }: Backup): BackupSummary {
  const counts = { values: values.length, jobs: jobs.length, heldCount: held.length };
  return {
    server,
    created,
    ...counts,
    limits: limits.length || undefined,
    held: held.slice(0, HELD_NAMES_MAX),
  };
}

function listNames(names: readonly string[]): string {
  const shown = names.slice(0, HELD_NAMES_MAX).map((name) => JSON.stringify(name)).join(", ");
  return names.length > HELD_NAMES_MAX ? `${shown} and ${names.length - HELD_NAMES_MAX} more` : shown;
}

function refuseOffset(offset: number): never {
  refuse("BAD_REQUEST", `This session has no transfer at offset ${offset}. Start again from the beginning.`);
}
