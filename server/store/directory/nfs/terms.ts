/**
 * The files of the terms on NFS, and the steps that read or change them.
 * `docs/internals/design/directories.md#terms-on-nfs` has the protocol and its safety argument.
 *
 * - `terms/T` is the *term file* of term T. It has three blocks: the *seal*, which only later terms write,
 *   the *pointer* to the current segment, and the daemon's *status*. It is never deleted or renamed.
 * - `terms/T.K` is a *segment*: a snapshot, followed by one line for each batch.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { isFields } from "../../../../client/protocol/codec.ts";
import { ERRNO } from "../../../../ffi/errno.ts";
import { assert } from "../../../runtime/assert.ts";
import type { ActiveDaemon } from "../../election.ts";
import { decodeLines, encodeLine } from "../../journal/codec.ts";
import { checkFormat, FORMAT, type Format, JournalDamagedError } from "../../journal/format.ts";
import type { JournalRecord } from "../../journal/records.ts";
import { Replay } from "../../journal/replay.ts";
import { pathOf } from "../local/owner.ts";
import { NfsError, type NfsFile, type NfsFiles } from "./files.ts";
import type { HostIdentity } from "./mount.ts";

/** Separate blocks, so that a write to one can never carry an old copy of another. */
const BLOCK_BYTES = 4_096;
const [SEAL_AT, POINTER_AT, STATUS_AT] = [0, BLOCK_BYTES, 2 * BLOCK_BYTES];
export const TERM_FILE_BYTES = 3 * BLOCK_BYTES;
const SEAL = new TextEncoder().encode("sealed\n");
/** The most that one call reads or writes, so that heartbeats get their turn. */
export const CHUNK_BYTES = 2 ** 20;
/** A write that did not complete leaves holes, which end at a multiple of this. */
const SECTOR_BYTES = 512;
/** A read that overlaps a write can return a mixture of both, so a bad pointer is read again. */
const POINTER_READS = 3;
const FILE_NAME = /^(\d+)(?:\.(\d+))?$/;

/** The journal's time and token counter. Every batch begins with one. */
export interface Stamp {
  readonly atMs: number;
  readonly token: number;
}

/** What a term's daemon writes with each heartbeat. */
export interface Status extends Partial<Stamp> {
  readonly daemon: ActiveDaemon;
  readonly host: HostIdentity;
  readonly beat: number;
  /** How much had been written, which reveals a segment that has lost its end. */
  readonly written?: Pointer | undefined;
  /** Whether the daemon has handed over. */
  readonly isReleased?: boolean | undefined;
}

/** The current segment of a term, and its length when it became that. */
export interface Pointer {
  readonly segment: number;
  readonly bytes: number;
}

/** The content of a term file. */
export interface TermState {
  readonly isSealed: boolean;
  readonly pointer: Pointer & Partial<Format> | "none" | "damaged";
  /** Undefined before the first heartbeat, and sometimes during one. */
  readonly status: Status | undefined;
}

/** What earlier terms have left. */
export class Inheritance {
  /** Undefined in a new installation. */
  atMs: number | undefined;
  token = 0;
  /** The name of the last daemon that has served. */
  predecessor: string | undefined;

  constructor(readonly replay: Replay = new Replay()) {}

  apply(record: JournalRecord | Stamp): void {
    if (isFields(record) && "atMs" in record) this.advance(record as Stamp);
    else this.replay.apply(record);
  }

  advance({ atMs, token = 0 }: Partial<Stamp>): void {
    if (atMs !== undefined) this.atMs = Math.max(this.atMs ?? atMs, atMs);
    this.token = Math.max(this.token, token);
  }
}

/** Options of {@link Terms.inherit}. */
export interface InheritOptions {
  /** Awaited before each chunk of a segment. */
  readonly pause: () => Promise<void>;
  /** Only looks, without sealing. The result may be outdated. */
  readonly isDryRun?: boolean;
}

/** Returns the highest term that has a file with one of these names, or 0. */
export function latestTermOf(names: Iterable<string>): number {
  return [...names].reduce((latest, name) => Math.max(latest, Number(FILE_NAME.exec(name)?.[1] ?? 0)), 0);
}

/** Parses a term file. */
export function parseTermFile(bytes: Uint8Array): TermState {
  const blockAt = (offset: number) => bytes.subarray(offset, offset + BLOCK_BYTES);
  const recordAt = (offset: number) => decodeLines(blockAt(offset)).next().value?.records?.[0];
  const isWritten = (offset: number) => blockAt(offset).some((byte) => byte !== 0);
  return {
    isSealed: isWritten(SEAL_AT),
    pointer: isWritten(POINTER_AT) ? recordAt(POINTER_AT) as Pointer | undefined ?? "damaged" : "none",
    status: recordAt(STATUS_AT) as Status | undefined,
  };
}

/** The terms of a directory. Methods reject like those of {@link NfsFiles}, or with a JournalDamagedError. */
export class Terms {
  readonly files: NfsFiles;
  readonly #folder: string;

  constructor(files: NfsFiles, directory: string) {
    this.files = files;
    this.#folder = pathOf(directory, "terms");
  }

  damaged(fault: string): JournalDamagedError {
    return new JournalDamagedError(`in ${this.#folder}`, fault);
  }

  /** Returns the latest term that a listing shows. Later terms may exist. */
  async latest(): Promise<number> {
    return latestTermOf(await this.files.list(this.#folder));
  }

  /** Wins a term, unless another daemon has. */
  async create(term: number): Promise<NfsFile | undefined> {
    return await unless(ERRNO.EEXIST, this.files.open(`${this.#folder}/${term}`, "create-new"));
  }

  /** Opens the file of a term that is known to have been won. */
  async open(term: number): Promise<NfsFile> {
    return await this.#openExisting(`${term}`);
  }

  async #openExisting(name: string): Promise<NfsFile> {
    const file = await unless(ERRNO.ENOENT, this.files.open(`${this.#folder}/${name}`, "existing"));
    if (!file) throw this.damaged(`the file ${name} is missing`);
    return file;
  }

  /** Also rejects with the errors of {@link checkFormat}. */
  async read(file: NfsFile): Promise<TermState> {
    const state = parseTermFile(await this.files.read(file, 0, TERM_FILE_BYTES));
    if (typeof state.pointer === "object") checkFormat(state.pointer, this.#folder);
    return state;
  }

  async isSealed(file: NfsFile): Promise<boolean> {
    return parseTermFile(await this.files.read(file, SEAL_AT, SEAL.length)).isSealed;
  }

  async writePointer(file: NfsFile, pointer: Pointer): Promise<void> {
    await this.files.write(file, POINTER_AT, encodeLine([{ ...FORMAT, ...pointer }]));
  }

  async writeStatus(file: NfsFile, status: Status): Promise<void> {
    const line = encodeLine([status]);
    assert(line.length <= BLOCK_BYTES, "a status fits into its block");
    await this.files.write(file, STATUS_AT, line);
  }

  createSegment(term: number, segment: number, options?: { isBackground: boolean }): Promise<NfsFile> {
    return this.files.open(`${this.#folder}/${term}.${segment}`, "create-new", options);
  }

  /** Deletes the segments before this one. A later term must not have missed the pointer to it. */
  async deleteBefore(term: number, segment: number): Promise<void> {
    for (const old of await this.#segments({ isBackground: true })) {
      const isOlder = old.term < term || (old.term === term && old.segment < segment);
      if (isOlder) await unless(ERRNO.ENOENT, this.files.unlink(`${this.#folder}/${old.name}`));
    }
  }

  /** Seals the terms before `term`, back to the last one that has a journal, and loads that journal. */
  async inherit(term: number, { pause, isDryRun = false }: InheritOptions): Promise<Inheritance> {
    const found = new Inheritance();
    for (let earlier = term - 1; earlier > 0; earlier--) {
      const { pointer, status } = await this.#sealAndRead(earlier, isDryRun);
      if (pointer === "damaged") throw this.damaged(`bad checksum in the file ${earlier}`);
      if (pointer === "none") continue;
      const name = `${earlier}.${pointer.segment}`;
      const { bytes } = status?.written?.segment === pointer.segment ? status.written : pointer;
      const fault = await this.#load(name, bytes, found, pause);
      if (fault !== undefined) throw this.damaged(`${fault} of the file ${name}`);
      found.advance(status ?? {});
      found.predecessor = status?.daemon.name;
      return found;
    }
    // A term without a pointer has served nobody, so its segment can have records only if it inherited them.
    for (const { name, term: owner } of await this.#segments()) {
      const stray = new Inheritance();
      if (owner < term) await this.#load(name, 0, stray, pause);
      if (stray.replay.maps.size > 0) throw this.damaged(`no term points to the file ${name}`);
    }
    return found;
  }

  /** Like {@link inherit}, but reads whatever is left. Locks that have ended may come back. */
  async salvage(term: number): Promise<Inheritance> {
    const found = new Inheritance(new Replay({ isSalvage: true }));
    for (let earlier = term - 1; earlier > 0; earlier--) {
      const { pointer, status } = await this.#sealAndRead(earlier, false).catch(ignoreDamage) ?? {};
      found.advance(status ?? {});
      // A term's first heartbeats have no token.
      if (typeof pointer === "object" && status?.token !== undefined) break;
    }
    for (const { name } of await this.#segments()) {
      await this.#load(name, 0, found, () => Promise.resolve()).catch(ignoreDamage);
    }
    found.replay.reconcile();
    return found;
  }

  /** Whatever the term's daemon has confirmed was written before the seal, and so before this read. */
  async #sealAndRead(term: number, isDryRun: boolean): Promise<TermState> {
    const file = await this.open(term);
    try {
      if (!isDryRun) await this.files.write(file, SEAL_AT, SEAL);
      let state = await this.read(file);
      for (let reads = 1; state.pointer === "damaged" && reads < POINTER_READS; reads++) {
        state = await this.read(file);
      }
      return state;
    } finally {
      void this.files.close(file);
    }
  }

  /**
   * Applies the intact lines of a segment, and describes its first damage, if any. Only the last batch can be
   * incomplete, and only if it begins after `completeBytes`.
   */
  async #load(
    name: string,
    completeBytes: number,
    into: Inheritance,
    pause: () => Promise<void>,
  ): Promise<string | undefined> {
    const file = await this.#openExisting(name);
    let bad: { readonly start: number; readonly end: number; readonly hasHole: boolean } | undefined;
    let gap: number | undefined;
    let start = 0;
    let rest: Uint8Array = new Uint8Array();
    try {
      for (let isAtEnd = false; !isAtEnd;) {
        await pause();
        const chunk = await this.files.read(file, start + rest.length, CHUNK_BYTES);
        isAtEnd = chunk.length < CHUNK_BYTES;
        const [bytes, offset] = [rest = Buffer.concat([rest, chunk]), start];
        for (const { records, offset: writtenAt = start, end } of decodeLines(bytes)) {
          if (writtenAt !== start) gap ??= start;
          for (const record of records ?? []) into.apply(record as JournalRecord | Stamp);
          if (!records) {
            bad ??= {
              start,
              end: offset + end,
              hasHole: hasHole(bytes.subarray(start - offset, end), start),
            };
          }
          start = offset + end;
          rest = bytes.subarray(end);
        }
      }
    } finally {
      void this.files.close(file);
    }
    // A daemon that died during its last write leaves a hole in the last line, and has told no client about
    // that batch. Any other bad line may have been acknowledged.
    const isTorn = bad?.hasHole && bad.start >= completeBytes && bad.end === start + rest.length;
    if (bad && !isTorn) return `bad checksum at byte ${bad.start}`;
    if (gap !== undefined) return `a missing line at byte ${gap}`;
    return start < completeBytes ? `missing data at byte ${start}` : undefined;
  }

  /** Lists the segments, oldest first. */
  async #segments(
    options?: { isBackground: boolean },
  ): Promise<{ name: string; term: number; segment: number }[]> {
    const names = await this.files.list(this.#folder, options);
    return names.flatMap((name) => {
      const [, term, segment] = FILE_NAME.exec(name) ?? [];
      return segment === undefined ? [] : { name, term: Number(term), segment: Number(segment) };
    }).sort((one, other) => one.term - other.term || one.segment - other.segment);
  }
}

/** Whether part of a line at this file offset was never written. A complete line contains no zero byte. */
function hasHole(line: Uint8Array, offset: number): boolean {
  return line.some((byte, index) => byte === 0 && (offset + index + 1) % SECTOR_BYTES === 0);
}

/** Resolves to undefined if the call fails with this errno. */
async function unless<T>(errno: number, call: Promise<T>): Promise<T | undefined> {
  try {
    return await call;
  } catch (error) {
    if (error instanceof NfsError && error.errno === errno) return undefined;
    throw error;
  }
}

function ignoreDamage(error: unknown): undefined {
  if (!(error instanceof JournalDamagedError)) throw error;
  return undefined;
}
