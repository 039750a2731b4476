/**
 * The parts of a lock file besides tokens and grace marks: the value block, the holder note and the wait
 * notes.
 *
 * The holder note lets other daemons show who holds a lock. It is written some time after the grant, to keep
 * it off the hot path, and is never cleared. Readers ignore their own notes, and notes whose token differs
 * from the file's record. Only the last of several holders is recorded, and a third daemon may still see that
 * note after the holder has released the lock.
 *
 * @module
 */
import { isParties } from "../../../client/protocol/codec.ts";
import { LOCK_NAME_BYTES_MAX, VALUE_BYTES_MAX } from "../../../client/protocol/limits.ts";
import type { Party, ValueBlock } from "../../../client/protocol/messages.ts";
import { compatible, covers, type Mode } from "../../../client/protocol/modes.ts";
import { errnoText } from "../../../ffi/errno.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import type { Clock } from "../../runtime/clock.ts";
import { lockedByOthers, type LockFile } from "./lock_files.ts";
import {
  fnv1a,
  HEAD_BYTES,
  LINE_BYTES,
  LockFileError,
  readMode,
  readNumber,
  writeLine,
} from "../format/record.ts";
import type { HolderNote } from "../arbiter.ts";

/** Offset of the value block, in bytes. */
export const VALUE_AT = HEAD_BYTES;

const HASHES = 2 ** 32;
const STATES = ["V", "U", "I"] as const;
type State = typeof STATES[number];

/** The lock that reads a value. `valueOpen` means that this lock wrote the value before a restart. */
export type ValueReader = { readonly mode: Mode; readonly valueOpen?: boolean };

/**
 * The value block of a lock file: up to 1 KiB of text that a holder of PW or EX leaves for later holders (an
 * idea of OpenVMS' `$ENQ`, LKSB value block). It begins at {@link VALUE_AT}, after the grace marks,
 * with a line whose letter says whether it is valid:
 *
 * - `V`: its writer released the lock
 * - `U`: its writer has not released the lock yet; if a lock that excludes writers finds this, the writer has
 *   died
 * - `I`: its last writer died without releasing
 *
 * The line's number encodes the text's length and hash, so that a concurrent reader can detect a torn write.
 */
export class ValueBlocks {
  readonly #calls: FileCalls;
  readonly #block = new Uint8Array(LINE_BYTES + VALUE_BYTES_MAX);
  /** Files whose value was set by a local holder that still holds the lock. */
  readonly #open = new WeakSet<LockFile>();

  constructor(calls: FileCalls) {
    this.#calls = calls;
  }

  /**
   * Reads a file's value, or returns undefined if it is corrupt. If the last writer died, the first reader
   * whose mode excludes writers marks the value invalid. Weaker readers call `isWriting` to check for a live
   * writer on another daemon. Throws a LockFileError.
   */
  read(file: LockFile, { mode, valueOpen }: ValueReader, isWriting: () => boolean): ValueBlock | undefined {
    const readOnce = () => {
      const block = this.peek(file.fd);
      if (typeof block !== "number") return block;
      throw new LockFileError(`Cannot read ${file.path}: ${errnoText(-block)}.`);
    };
    const firstRead = readOnce();
    if (!firstRead) return undefined;
    const { text, state, number } = firstRead;
    if (state !== "U" || valueOpen || this.#open.has(file)) return { text, valid: state !== "I" };
    if (covers("CR", mode)) {
      const valid = isWriting();
      // Read again: the writer may have released the lock, or a new writer acquired it, in the meantime.
      const secondRead = readOnce();
      if (!secondRead || (secondRead.state === "U" && secondRead.number === number)) return { text, valid };
      return { text: secondRead.text, valid: secondRead.state !== "I" };
    }
    this.#writeLine(file, "I", number);
    return { text, valid: false };
  }

  /** Reads the raw value block, which needs no lock. Returns a negative errno on failure. */
  peek(fd: number): ReturnType<typeof parseValueBlock> | number {
    const count = this.#calls.read(fd, this.#block.fill(0), VALUE_AT);
    if (count < 0) return count;
    return parseValueBlock(this.#block);
  }

  /** Writes a value for a holder that has not released the lock yet. Throws a LockFileError. */
  write(file: LockFile, text: string): void {
    const block = formatValueBlock(text, "U");
    const written = this.#calls.write(file.fd, block, VALUE_AT);
    if (written === block.length) return void this.#open.add(file);
    throw new LockFileError(
      `Cannot write ${file.path}: ${written < 0 ? errnoText(-written) : "the disk is full"}.`,
    );
  }

  /** Records that the value's writer still holds the lock after a restart. */
  restoreWriter(file: LockFile): void {
    this.#open.add(file);
  }

  /** Undoes {@link restoreWriter} without changing the value, since its writer may still resume later. */
  forgetWriter(file: LockFile): void {
    this.#open.delete(file);
  }

  /**
   * Finalizes the value after its writer has released the lock or died. Returns true for a release with an
   * empty value.
   */
  close(file: LockFile, how: "released" | "died"): boolean {
    this.#open.delete(file);
    this.#block.fill(0);
    this.#calls.read(file.fd, this.#block, VALUE_AT);
    const number = readNumber(this.#block, 0, "U");
    if (number >= 0) this.#writeLine(file, how === "released" ? "V" : "I", number);
    return how === "released" && number >= 0 && number < HASHES;
  }

  #writeLine(file: LockFile, letter: State, number: number): void {
    const line = new Uint8Array(LINE_BYTES);
    writeLine(line, 0, { letter, number, mode: "NL", origin: "d" });
    // A failed write is safe: the state stays `U`, so the next reader treats the value as invalid.
    this.#calls.write(file.fd, line, VALUE_AT);
  }
}

/** Parses a value block. Returns undefined if it is missing or corrupt. */
export function parseValueBlock(
  block: Uint8Array,
): Readonly<{ text: string; state: State; number: number }> | undefined {
  const state = STATES.find((letter) => readNumber(block, 0, letter) >= 0);
  if (!state) return undefined;
  const number = readNumber(block, 0, state);
  const bytes = block.subarray(LINE_BYTES, LINE_BYTES + Math.floor(number / HASHES));
  if (fnv1a(bytes, 0, bytes.length) !== number % HASHES) return undefined;
  return { text: new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes), state, number };
}

/** Encodes a value block. */
export function formatValueBlock(text: string, letter: State): Uint8Array<ArrayBuffer> {
  const bytes = new TextEncoder().encode(text);
  const block = new Uint8Array(LINE_BYTES + bytes.length);
  const number = bytes.length * HASHES + fnv1a(bytes, 0, bytes.length);
  writeLine(block, 0, { letter, number, mode: "NL", origin: "d" });
  block.set(bytes, LINE_BYTES);
  return block;
}

/** Offset of the holder note, in bytes. It comes last, so that only a long note needs a second disk block. */
export const NOTE_TEXT_AT = VALUE_AT + LINE_BYTES + VALUE_BYTES_MAX;

/** Shorter notes are padded to this size, which blanks out the previous note for people who read the file. */
const NOTE_BYTES_MIN = 448;
/** Leaves room for the longest path, which JSON escaping can double. */
const NOTE_BYTES_MAX = NOTE_BYTES_MIN + 2 * LOCK_NAME_BYTES_MAX;
const NOTE_TEXT_END = NOTE_TEXT_AT + NOTE_BYTES_MAX;
/** How much of a daemon's name fits in a note with the longest path and an agent's owner string. */
const TRUNCATED_DAEMON_LENGTH = 8;

/**
 * Writes the holder note, tagged with its writer's id. To make it fit, drops the labels, the reason, the
 * client and most of the daemon's name, in that order. The owner and path always stay, because `who`
 * depends on them. `expires` is omitted because renewals do not rewrite the note.
 */
export function writeHolderNote(calls: FileCalls, fd: number, holder: HolderNote, writer?: string): void {
  const { expires: _expires, ...party } = holder;
  const { labels: _labels, ...withoutLabels } = party;
  const { reason: _reason, ...withoutReason } = withoutLabels;
  const { client: _client, ...withoutClient } = withoutReason;
  const truncated = { ...withoutClient, daemon: holder.daemon?.slice(0, TRUNCATED_DAEMON_LENGTH) };
  for (const candidate of [party, withoutLabels, withoutReason, withoutClient, truncated]) {
    const bytes = new TextEncoder().encode(JSON.stringify({ ...candidate, writer }) + "\n");
    if (bytes.length > NOTE_BYTES_MAX) continue;
    const note = new Uint8Array(Math.max(bytes.length, NOTE_BYTES_MIN)).fill(0x20);
    note.set(bytes);
    // Exclusion does not depend on the note.
    calls.write(fd, note, NOTE_TEXT_AT);
    return;
  }
}

/** Returns the holder from a file's note, or undefined if the note is invalid or was written by `reader`. */
export function readHolderNote(calls: FileCalls, fd: number, reader?: string): Party | undefined {
  const bytes = new Uint8Array(NOTE_TEXT_END);
  if (calls.read(fd, bytes, 0) < NOTE_TEXT_AT) return undefined;
  const number = readNumber(bytes, 0, "T");
  const note = parseHolderNote(bytes);
  if (number < 0 || note === undefined || (note.writer !== undefined && note.writer === reader)) {
    return undefined;
  }
  const { writer: _writer, fileToken = note.token, ...party } = note;
  // An EX grant stores its token plus one. Concurrent grants may move the record past a CR holder's token.
  const newest = readMode(bytes, 0) === "EX" ? number - 1 : number;
  return fileToken === newest ? party : undefined;
}

/** A note as it is stored. */
interface StoredHolderNote extends HolderNote {
  readonly writer?: string;
}

/** Parses the holder note from a lock file's content. The note may be stale. */
function parseHolderNote(bytes: Uint8Array): StoredHolderNote | undefined {
  const text = new TextDecoder().decode(bytes.subarray(NOTE_TEXT_AT, NOTE_TEXT_END));
  const end = text.indexOf("\n");
  if (end < 0 || !text.startsWith("{")) return undefined;
  try {
    const party = JSON.parse(text.slice(0, end)) as StoredHolderNote;
    // Validate the note before forwarding it, because clients close their session on an invalid message.
    return isParties([party]) ? party : undefined;
  } catch (error) {
    if (error instanceof SyntaxError) return undefined;
    throw error;
  }
}

/** Offset of the wait note in a lock file, in bytes: after the token record. */
const NOTE_AT = LINE_BYTES;

/**
 * Provides fairness between daemons. The kernel grants a lock to whoever calls first, so a busy daemon could
 * keep a name forever. A waiting daemon therefore writes a *wait note* into the file, which other daemons get
 * for free when they read the token.
 *
 * - A new request that finds a fresh conflicting note releases the kernel lock and waits too.
 * - A daemon that has held its kernel lock for {@link FairnessTiming.timeSliceMs} stops granting locks that
 *   conflict with a fresh note. After its last holder leaves, it releases the kernel lock and backs off for
 *   longer than any retry delay.
 * - A waiting daemon does not join holders on other daemons that are blocking the writer of a fresh note.
 *
 * Notes affect only ordering, never exclusion, so an unreadable note is ignored. A dead daemon's note expires
 * after {@link FairnessTiming.noteFreshMs}.
 */
export class WaitNotes {
  readonly #calls: FileCalls;
  readonly #clock: Clock;
  readonly #fairness: FairnessTiming;
  readonly #line = new Uint8Array(LINE_BYTES);
  /** Files with a note whose age counts from when we first saw it. */
  readonly #seen = new Set<LockFile>();

  constructor(calls: FileCalls, clock: Clock, fairness: FairnessTiming) {
    this.#calls = calls;
    this.#clock = clock;
    this.#fairness = fairness;
  }

  /**
   * Whether a grant in `mode` must defer to a waiting daemon. `lines` is the file's content, `covered` means
   * that the previous kernel lock (`before`) suffices, and `from` is the current mode for a conversion,
   * otherwise NL.
   */
  mustDefer(
    file: LockFile,
    lines: Uint8Array,
    { from, mode, before, covered, competes, now }: {
      from: Mode;
      mode: Mode;
      before: Mode;
      covered: boolean;
      competes: boolean;
      now: number;
    },
  ): boolean {
    if (covered && now - file.lockedMs < this.#fairness.timeSliceMs) return false;
    const awaited = this.awaited(file, lines, now);
    this.#checkYielding(file, awaited, now);
    if (this.#mayOvertake(file, from, awaited ?? "NL", now)) return false;
    if (covered && compatible(file.yieldsTo, from) && !compatible(file.yieldsTo, mode)) return true;
    if (awaited === undefined || compatible(awaited, mode)) return false;
    // Once we have backed off, we compete with the other waiting daemons on equal terms.
    if (!covered && (competes || (file.awaiting && now >= file.deferUntilMs))) {
      // Keep deferring while a third daemon blocks them, unless our kernel lock blocks them too: then their
      // progress may depend on this grant.
      const held = compatible(awaited, before) ? lockedByOthers(this.#calls, file.fd) : "NL";
      if (typeof held !== "string" || compatible(awaited, held)) return false;
      this.#deferTo(file, awaited, now);
      return true;
    }
    if (covered) [file.yieldsTo, file.yieldsUntilMs] = [awaited, now + this.#fairness.noteFreshMs];
    // Without a shared clock the note may be stale, so keep retrying and succeed as soon as it is gone.
    else if (!file.awaiting) this.#deferTo(file, this.#fairness.noteAge === "by clock" ? awaited : "NL", now);
    return true;
  }

  /** Whether we are backing off in favour of a waiter that a kernel lock in `union` would block. */
  isDeferring(file: LockFile, { from, union }: { from: Mode; union: Mode }, now: number): boolean {
    const { deferUntilMs, deferredTo } = file;
    return now < deferUntilMs && !compatible(deferredTo, union) &&
      !this.#mayOvertake(file, from, deferredTo, now);
  }

  /**
   * Whether a conversion from `from` may overtake a waiter, because the converting lock is what blocks that
   * waiter. Not right after a downgrade: the note shows only one waiter, and others may now be compatible.
   */
  #mayOvertake(file: LockFile, from: Mode, awaited: Mode, now: number): boolean {
    return !compatible(awaited, from) && now >= file.weakenedMs + this.#fairness.yieldBackoffMs;
  }

  /**
   * Stops yielding once the waiter's note has been gone for a while. A third daemon may merely have
   * overwritten it.
   */
  #checkYielding(file: LockFile, awaited: Mode | undefined, now: number): void {
    if (covers(awaited ?? "NL", file.yieldsTo)) file.yieldsUntilMs = now + this.#fairness.noteFreshMs;
    else if (now >= file.yieldsUntilMs) file.yieldsTo = "NL";
  }

  /** Returns the mode for which another daemon waits, if one does. `lines` is the content of the file. */
  awaited(file: LockFile, lines: Uint8Array, now: number): Mode | undefined {
    const noteMs = readNumber(lines, NOTE_AT, "W");
    if (noteMs < 0 || noteMs === file.noteMs || !this.#isFresh(file, noteMs, now)) return undefined;
    return readMode(lines, NOTE_AT);
  }

  /** Starts the backoff if a downgrade to `union` unblocks the daemon that we are yielding to. */
  yield(file: LockFile, union: Mode, now: number): void {
    if (union !== "NL") file.weakenedMs = now;
    if (file.yieldsTo === "NL" || !compatible(file.yieldsTo, union)) return;
    this.#deferTo(file, file.yieldsTo, now);
    file.yieldsTo = "NL";
  }

  #deferTo(file: LockFile, awaited: Mode, now: number): void {
    file.deferUntilMs = now + this.#fairness.yieldBackoffMs;
    file.deferredTo = awaited;
  }

  /** Writes a wait note for `mode`, unless there is a recent one. */
  announce(file: LockFile, mode: Mode, now: number): void {
    if (file.yieldsTo !== "NL" && now >= file.yieldsUntilMs) {
      const lines = new Uint8Array(NOTE_AT + LINE_BYTES);
      this.#calls.read(file.fd, lines, 0);
      this.#checkYielding(file, this.awaited(file, lines, now), now);
    }
    if (file.yieldsTo !== "NL" || now < file.deferUntilMs) return;
    const wallMs = this.#clock.wallMs();
    // Use the absolute difference, so that the note is still renewed after the clock steps backwards.
    if (Math.abs(wallMs - file.noteMs) < this.#fairness.noteRenewMs) return;
    writeLine(this.#line, 0, { letter: "W", number: wallMs, mode, origin: "d" });
    if (this.#calls.write(file.fd, this.#line, NOTE_AT) === LINE_BYTES) file.noteMs = wallMs;
  }

  /** Clears the wait note of this daemon, if there is one. */
  clear(file: LockFile): void {
    if (file.noteMs === 0) return;
    this.#line.fill(0);
    this.#calls.write(file.fd, this.#line, NOTE_AT);
    file.noteMs = 0;
  }

  /**
   * Clears notes that have not been renewed. They would otherwise look fresh whenever the file is reopened,
   * and make every try-lock fail.
   */
  clearStale(now: number): void {
    for (const file of this.#seen) {
      if (now - file.seenNoteMs <= this.#fairness.noteFreshMs) continue;
      this.#seen.delete(file);
      const isUnchanged = file.fd >= 0 && this.#calls.read(file.fd, this.#line, NOTE_AT) === LINE_BYTES &&
        readNumber(this.#line, 0, "W") === file.seenNote;
      if (isUnchanged) this.#calls.write(file.fd, this.#line.fill(0), NOTE_AT);
    }
  }

  #isFresh(file: LockFile, noteMs: number, now: number): boolean {
    const { noteAge, noteFreshMs } = this.#fairness;
    if (noteAge === "by clock") return Math.abs(this.#clock.wallMs() - noteMs) <= noteFreshMs;
    if (file.seenNote !== noteMs) {
      file.seenNote = noteMs;
      file.seenNoteMs = now;
      this.#seen.add(file);
    }
    return now - file.seenNoteMs <= noteFreshMs;
  }
}

/** Timing parameters for fairness between daemons. */
export interface FairnessTiming {
  /** How long a daemon may keep using a kernel lock while another daemon waits. */
  readonly timeSliceMs: number;
  /** How long a daemon backs off after its time slice. */
  readonly yieldBackoffMs: number;
  /** Wait notes older than this are ignored. */
  readonly noteFreshMs: number;
  /** Age at which a daemon that still waits renews its note, in milliseconds. */
  readonly noteRenewMs: number;
  /**
   * How a note's age is measured. `by clock` uses its timestamp, which requires a shared clock. `by sight`
   * counts from when we first saw the note, so even an old note is honoured once.
   */
  readonly noteAge: "by clock" | "by sight";
}
