/**
 * The version of the journal's format, and the errors for a journal that cannot be used. The rule for
 * changing the format is in `docs/deployment/upgrades.md#versions`.
 *
 * @module
 */
import { isFields } from "../../../client/protocol/codec.ts";
import { MODES } from "../../../client/protocol/modes.ts";
import { SOFTWARE_VERSION } from "../../../client/protocol/version.ts";
import { type JournalRecord, MAP_NAMES, type SavedRequest, type SavedSession } from "./records.ts";

/** Identifies a journal's format. Each store keeps it in a place that no later format may move. */
export interface Format {
  readonly format: number;
  /** The software that has written it, for error messages. */
  readonly version: string;
}

/**
 * Raise the number with every change to what any store keeps, including a new field. Every earlier format
 * must stay readable (`upgrade.ts`). A daemon marks the store with its own format before it writes any
 * record.
 */
export const FORMAT: Format = { format: 6, version: SOFTWARE_VERSION };

/** A journal that this daemon must not serve. A daemon with peers stays up, and logs `event`. */
export abstract class JournalError extends Error {
  abstract readonly event: "store.journal_damaged" | "store.newer_format";
}

/**
 * Stored state fails its checksum, is incomplete or contradicts itself, so it may lack locks that are still
 * held.
 */
export class JournalDamagedError extends JournalError {
  override readonly name = "JournalDamagedError";
  readonly event = "store.journal_damaged";

  /** `where` names the file or the keys. */
  constructor(where: string, fault: string) {
    super(
      `The journal ${where} is damaged: ${fault}. No locks are granted, because some may be missing from ` +
        'it. Run "distrilock repair" with the options of this server.',
    );
  }
}

/** The journal is intact, but this version would misread it. */
export class NewerFormatError extends JournalError {
  override readonly name = "NewerFormatError";
  readonly event = "store.newer_format";

  constructor(evidence: string) {
    super(
      `The journal was written by a newer version: ${evidence}. This is distrilock ${SOFTWARE_VERSION}, ` +
        `which reads formats up to ${FORMAT.format}. The journal was left intact. Upgrade this server.`,
    );
  }
}

/** The store is from before formats had versions. */
export class EarlierFormatError extends Error {
  override readonly name = "EarlierFormatError";

  /** `where` names the directory or the etcd keys. */
  constructor(where: string) {
    super(
      `Cannot use ${where}: an earlier version, from before 0.1.0, has written it in another format. ` +
        'Nothing was changed. Run "distrilock backup FILE" against that version, start this one on a new ' +
        '--directory or --etcd-prefix, and run "distrilock restore FILE". That moves values, jobs and token ' +
        "order, but no locks.",
    );
  }
}

/** Throws a {@link NewerFormatError} or an {@link EarlierFormatError} unless the format is readable. */
export function checkFormat({ format, version }: Partial<Format>, where: string): void {
  if (format === undefined) throw new EarlierFormatError(where);
  if (format > FORMAT.format) throw new NewerFormatError(`distrilock ${version}, in format ${format}`);
}

/** Returns the set of a type's fields. A field that is missing from the argument is a type error. */
function fieldsOf<T>(fields: Record<keyof T, 0>): ReadonlySet<string> {
  return new Set(Object.keys(fields));
}

const ROW_FIELDS: ReadonlySet<string> = new Set(["map", "key", "value"]);
const SESSION_FIELDS = fieldsOf<SavedSession>({
  client: 0,
  graceMs: 0,
  digest: 0,
  subject: 0,
  account: 0,
  isConnectionless: 0,
  proxy: 0,
  isJobsOnly: 0,
  sinceMs: 0,
  detachedUntilMs: 0,
  areWaitsPassed: 0,
  validForMs: 0,
  lastResumeId: 0,
});
const COMMAND_FIELDS = fieldsOf<SavedRequest["command"]>({
  names: 0,
  mode: 0,
  paths: 0,
  take: 0,
  slots: 0,
  waitMs: 0,
  owner: 0,
  enclosing: 0,
  reason: 0,
  labels: 0,
  ttlMs: 0,
  maxHoldMs: 0,
  yieldNotice: 0,
  atLeastMs: 0,
  atLeastFromMs: 0,
  priority: 0,
  supersedes: 0,
  isKeyGenerated: 0,
  attempt: 0,
  formerToken: 0,
  kind: 0,
  creator: 0,
  user: 0,
  usedAfterMs: 0,
  changedAfterMs: 0,
  reportedAs: 0,
});

/**
 * Throws a {@link NewerFormatError} unless this version understands all of a record. Skipping a part could
 * grant a lock again.
 */
export function checkRecord(record: unknown): asserts record is JournalRecord {
  if (isFields(record) && "map" in record) {
    if (!MAP_NAMES.some((name) => name === record.map)) throw unknown(`map ${JSON.stringify(record.map)}`);
    return checkFields(record, ROW_FIELDS);
  }
  const [id, lock, value] = Array.isArray(record) && record.length <= 3 ? record : [];
  if (typeof id !== "string" || (lock !== null && typeof lock !== "number")) throw unknown("type");
  if (value === undefined) return;
  if (lock === null) return checkFields(value, SESSION_FIELDS);
  const { command, entries }: Partial<SavedRequest> = value ?? {};
  if (!command || !Array.isArray(entries)) throw unknown("type");
  checkFields(command, COMMAND_FIELDS);
  for (const { mode } of [command, ...entries]) {
    if (!MODES.includes(mode)) throw unknown(`mode ${JSON.stringify(mode)}`);
  }
}

function checkFields(value: unknown, known: ReadonlySet<string>): void {
  if (!isFields(value)) throw unknown("type");
  for (const field in value) if (!known.has(field)) throw unknown(`field ${JSON.stringify(field)}`);
}

function unknown(what: string): NewerFormatError {
  return new NewerFormatError(`a record has an unknown ${what}`);
}
