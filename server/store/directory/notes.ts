/**
 * The parts of a lock file besides tokens and grace marks: the value block, the holder note and the wait
 * notes.
 *
 * The holder note names the holder, for people at other daemons. It is written some time after the grant, so
 * that it delays none, and never wiped. It counts only while its token is that of the file's record, and
 * never for its own writer. (Of several holders, only the last one is noted. After its release a third daemon
 * may still see its note.)
 *
 * @module
 */
import { isParties } from "../../../client/protocol/codec.ts";
import { VALUE_BYTES_MAX } from "../../../client/protocol/limits.ts";
import type { Party, ValueBlock } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import { errnoText } from "../../../ffi/errno.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import type { Clock } from "../../runtime/clock.ts";
import { compatible, covers } from "../../lock/mode.ts";
import { lockedByOthers, type LockFile } from "./lock_files.ts";
import { fnv1a, HEAD_BYTES, LINE_BYTES, LockFileError, readMode, readNumber, writeLine } from "./record.ts";

/** Offset of the value block, in bytes. */
export const VALUE_AT = 2560;

const HASHES = 2 ** 32;
const STATES = ["V", "U", "I"] as const;
type State = typeof STATES[number];

/** The lock for which a value is read; `valueOpen`: it has set that value, before a restart. */
export type ValueReader = { readonly mode: Mode; readonly valueOpen?: boolean };

/**
 * The value block of a lock file: up to 1 KiB of text that a holder of PW or EX leaves for later holders (an
 * idea of OpenVMS' `$ENQ`, LKSB value block). It begins at {@link VALUE_AT}, after the lines and the holder
 * note, with a line whose letter says whether it is valid:
 *
 * - `V`: its writer released the lock
 * - `U`: its writer has not released the lock yet; if a lock that excludes writers finds this, the writer has
 *   died
 * - `I`: its last writer died without releasing
 *
 * The number of the line contains the length and a hash of the text, so that a concurrent reader does not get
 * a mixture.
 */
export class ValueBlocks {
  readonly #calls: FileCalls;
  readonly #block = new Uint8Array(LINE_BYTES + VALUE_BYTES_MAX);
  /** The files whose value a holder here has set, who has not released it yet. */
  readonly #open = new WeakSet<LockFile>();

  constructor(calls: FileCalls) {
    this.#calls = calls;
  }

  /**
   * Returns the value of a file that should have one; undefined when it is damaged. The first holder that
   * keeps writers out marks the value of a dead one as invalid. `isWriting` tells the others whether there is
   * a writer at another daemon. Throws a LockFileError.
   */
  read(file: LockFile, { mode, valueOpen }: ValueReader, isWriting: () => boolean): ValueBlock | undefined {
    const look = () => {
      const block = this.look(file.fd);
      if (typeof block !== "number") return block;
      throw new LockFileError(`Cannot read ${file.path}: ${errnoText(-block)}`);
    };
    const found = look();
    if (!found) return undefined;
    const { text, state, number } = found;
    if (state !== "U" || valueOpen || this.#open.has(file)) return { text, valid: state !== "I" };
    if (covers("CR", mode)) {
      const valid = isWriting();
      // Its writer may have released it meanwhile, or another one may have come.
      const again = look();
      if (!again || (again.state === "U" && again.number === number)) return { text, valid };
      return { text: again.text, valid: again.state !== "I" };
    }
    this.#writeLine(file, "I", number);
    return { text, valid: false };
  }

  /** Returns what is in a file, which needs no lock; or a negative error number. */
  look(fd: number): Readonly<{ text: string; state: State; number: number }> | undefined | number {
    const count = this.#calls.read(fd, this.#block.fill(0), VALUE_AT);
    if (count < 0) return count;
    const state = STATES.find((letter) => readNumber(this.#block, 0, letter) >= 0);
    if (!state) return undefined;
    const number = readNumber(this.#block, 0, state);
    const bytes = this.#block.subarray(LINE_BYTES, LINE_BYTES + Math.floor(number / HASHES));
    if (fnv1a(bytes, 0, bytes.length) !== number % HASHES) return undefined;
    return { text: new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes), state, number };
  }

  /** Writes a value for a holder that has not released the lock yet. Throws a LockFileError. */
  write(file: LockFile, text: string): void {
    const bytes = new TextEncoder().encode(text);
    const block = new Uint8Array(LINE_BYTES + bytes.length);
    const number = bytes.length * HASHES + fnv1a(bytes, 0, bytes.length);
    writeLine(block, 0, { letter: "U", number, mode: "NL", origin: "d" });
    block.set(bytes, LINE_BYTES);
    const written = this.#calls.write(file.fd, block, VALUE_AT);
    if (written === block.length) return void this.#open.add(file);
    throw new LockFileError(
      `Cannot write ${file.path}: ${written < 0 ? errnoText(-written) : "the disk is full"}`,
    );
  }

  /** The writer of the value holds the lock after a restart, and has not released it yet. */
  goesOn(file: LockFile): void {
    this.#open.add(file);
  }

  /** Takes {@link goesOn} back, and leaves the value as it is: its writer may still go on later. */
  forgetWriter(file: LockFile): void {
    this.#open.delete(file);
  }

  /** Closes the value: its writer has released the lock, or died. Returns whether it left an empty one. */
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
    // If the letter cannot be written, `U` stays, which the next reader takes for a death: so the value never
    // counts as more valid than it is.
    this.#calls.write(file.fd, line, VALUE_AT);
  }
}

/** Offset of the holder note, in bytes. */
export const NOTE_TEXT_AT = HEAD_BYTES;

const NOTE_BYTES_MAX = VALUE_AT - NOTE_TEXT_AT;
/** Characters of a daemon's name that fit beside the longest path and the owner of an agent's claim. */
const DAEMON_CUT_LENGTH = 8;

/**
 * Writes the holder note, with the id of its writer. If it is too long, the labels are left out, then the
 * reason, then the client, then most of the daemon's name. The owner and the path stay: `guard` decides by
 * them. It has no `expires`, since no renewal writes it again.
 */
export function writeHolderNote(calls: FileCalls, fd: number, holder: HolderNote, writer?: string): void {
  const { expires: _expires, ...party } = holder;
  const { labels: _labels, ...short } = party;
  const { reason: _reason, ...shorter } = short;
  const { client: _client, ...shortest } = shorter;
  const cut = { ...shortest, daemon: holder.daemon?.slice(0, DAEMON_CUT_LENGTH) };
  for (const shown of [party, short, shorter, shortest, cut]) {
    const bytes = new TextEncoder().encode(JSON.stringify({ ...shown, writer }) + "\n");
    if (bytes.length > NOTE_BYTES_MAX) continue;
    const note = new Uint8Array(NOTE_BYTES_MAX).fill(0x20);
    note.set(bytes);
    // Exclusion does not depend on the note.
    calls.write(fd, note, NOTE_TEXT_AT);
    return;
  }
}

/**
 * Returns the holder according to the note of a file; undefined when no valid one exists, or `reader` wrote
 * it.
 */
export function readHolderNote(calls: FileCalls, fd: number, reader?: string): Party | undefined {
  const bytes = new Uint8Array(VALUE_AT);
  if (calls.read(fd, bytes, 0) < NOTE_TEXT_AT) return undefined;
  const number = readNumber(bytes, 0, "T");
  const note = parseHolderNote(bytes);
  if (number < 0 || note === undefined || (note.writer !== undefined && note.writer === reader)) {
    return undefined;
  }
  const { writer: _writer, fileToken = note.token, ...party } = note;
  // EX leaves the record one above its own token; CR runs beside grants that raise it.
  const newest = readMode(bytes, 0) === "EX" ? number - 1 : number;
  return fileToken === newest ? party : undefined;
}

/** Who holds a file, for people at other daemons. */
export interface HolderNote extends Party {
  /** The token that the file has of the lock; absent when it is that of the party. */
  readonly fileToken?: number;
}

/** A note as it is stored. */
interface SignedParty extends HolderNote {
  readonly writer?: string;
}

/** Returns the note in the bytes of a lock file. Its holder may have left. */
export function parseHolderNote(bytes: Uint8Array): SignedParty | undefined {
  const text = new TextDecoder().decode(bytes.subarray(NOTE_TEXT_AT, VALUE_AT));
  const end = text.indexOf("\n");
  if (end < 0 || !text.startsWith("{")) return undefined;
  try {
    const party = JSON.parse(text.slice(0, end)) as SignedParty;
    // Clients end a session when they get an invalid message.
    return isParties([party]) ? party : undefined;
  } catch (error) {
    if (error instanceof SyntaxError) return undefined;
    throw error;
  }
}

/** Offset of the wait note in a lock file, in bytes: after the token record. */
const NOTE_AT = LINE_BYTES;

/**
 * Makes the daemons of a directory take turns. The kernel grants a lock to the first caller, so a daemon with
 * many sessions could keep a name for ever. A waiting daemon leaves a *wait note* in the file, which others
 * read together with the token, at no cost. (1) A new request that finds a fresh conflicting note releases
 * the claim and waits, too. (2) A daemon that has had its claim for {@link Turns.turnMs} grants no more locks
 * that conflict with a fresh note. After its last holder it releases the claim, and leaves the file alone for
 * longer than any delay between two tries. (3) A waiting daemon does not join holders elsewhere that keep out
 * the writer of a fresh note. Notes only order the daemons; exclusion is the work of the kernel. So a note
 * that cannot be read counts as none. That of a dead daemon expires after {@link Turns.noteFreshMs}.
 */
export class WaitNotes {
  readonly #calls: FileCalls;
  readonly #clock: Clock;
  readonly #turns: Turns;
  readonly #line = new Uint8Array(LINE_BYTES);
  /** Files with notes that are aged by sight. */
  readonly #seen = new Set<LockFile>();

  constructor(calls: FileCalls, clock: Clock, turns: Turns) {
    this.#calls = calls;
    this.#clock = clock;
    this.#turns = turns;
  }

  /**
   * Whether a waiting daemon precedes a grant in `mode`; `lines` is the content of the file, `covered` says
   * that the claim from `before` is enough for it. `from` is the mode of a lock that converts, else NL.
   */
  goFirst(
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
    if (covered && now - file.claimedMs < this.#turns.turnMs) return false;
    const awaited = this.awaited(file, lines, now);
    this.#checkYielding(file, awaited, now);
    if (this.#passes(file, from, awaited ?? "NL", now)) return false;
    if (covered && compatible(file.yieldsTo, from) && !compatible(file.yieldsTo, mode)) return true;
    if (awaited === undefined || compatible(awaited, mode)) return false;
    // A daemon that waits itself competes with the other waiting ones, once they have had a chance.
    if (!covered && (competes || (file.awaiting && now >= file.leaveUntilMs))) {
      // They have none while a third one is in their way. If this one is, too, they may wait for this grant.
      const held = compatible(awaited, before) ? lockedByOthers(this.#calls, file.fd) : "NL";
      if (typeof held !== "string" || compatible(awaited, held)) return false;
      this.#leaveTo(file, awaited, now);
      return true;
    }
    if (covered) [file.yieldsTo, file.yieldsUntilMs] = [awaited, now + this.#turns.noteFreshMs];
    // By sight a note may be old: the daemon keeps trying meanwhile, and is granted as soon as it is gone.
    else if (!file.awaiting) this.#leaveTo(file, this.#turns.noteAge === "by clock" ? awaited : "NL", now);
    return true;
  }

  /** Whether the file is left to a wait that a claim of `union` would keep out. */
  staysAway(file: LockFile, { from, union }: { from: Mode; union: Mode }, now: number): boolean {
    const { leaveUntilMs, leftTo } = file;
    return now < leaveUntilMs && !compatible(leftTo, union) && !this.#passes(file, from, leftTo, now);
  }

  /**
   * Whether the conversion of a lock in `from` goes before a wait, since that waits for this very lock. Not
   * just after the claim became weaker: a note tells of one wait only, and others may fit now.
   */
  #passes(file: LockFile, from: Mode, awaited: Mode, now: number): boolean {
    return !compatible(awaited, from) && now >= file.weakenedMs + this.#turns.leaveMs;
  }

  /** Stops yielding to a wait whose note is gone. Not at once: a third daemon may have written over it. */
  #checkYielding(file: LockFile, awaited: Mode | undefined, now: number): void {
    if (covers(awaited ?? "NL", file.yieldsTo)) file.yieldsUntilMs = now + this.#turns.noteFreshMs;
    else if (now >= file.yieldsUntilMs) file.yieldsTo = "NL";
  }

  /** Returns the mode for which another daemon waits, if one does. `lines` is the content of the file. */
  awaited(file: LockFile, lines: Uint8Array, now: number): Mode | undefined {
    const noteMs = readNumber(lines, NOTE_AT, "W");
    if (noteMs < 0 || noteMs === file.noteMs || !this.#isFresh(file, noteMs, now)) return undefined;
    return readMode(lines, NOTE_AT);
  }

  /** Handles a claim that was weakened to `union`: if it is another daemon's turn, the file is left alone. */
  yield(file: LockFile, union: Mode, now: number): void {
    if (union !== "NL") file.weakenedMs = now;
    if (file.yieldsTo === "NL" || !compatible(file.yieldsTo, union)) return;
    this.#leaveTo(file, file.yieldsTo, now);
    file.yieldsTo = "NL";
  }

  #leaveTo(file: LockFile, awaited: Mode, now: number): void {
    file.leaveUntilMs = now + this.#turns.leaveMs;
    file.leftTo = awaited;
  }

  /** Writes a wait note for `mode`, unless there is a recent one. */
  leave(file: LockFile, mode: Mode, now: number): void {
    if (file.yieldsTo !== "NL" && now >= file.yieldsUntilMs) {
      const lines = new Uint8Array(NOTE_AT + LINE_BYTES);
      this.#calls.read(file.fd, lines, 0);
      this.#checkYielding(file, this.awaited(file, lines, now), now);
    }
    if (file.yieldsTo !== "NL" || now < file.leaveUntilMs) return;
    const wallMs = this.#clock.wallMs();
    // The difference counts in both directions: a clock that was set back must not keep the note from being
    // renewed.
    if (Math.abs(wallMs - file.noteMs) < this.#turns.noteRenewMs) return;
    writeLine(this.#line, 0, { letter: "W", number: wallMs, mode, origin: "d" });
    if (this.#calls.write(file.fd, this.#line, NOTE_AT) === LINE_BYTES) file.noteMs = wallMs;
  }

  /** Wipes the wait note of this daemon, if there is one. */
  wipe(file: LockFile): void {
    if (file.noteMs === 0) return;
    this.#line.fill(0);
    this.#calls.write(file.fd, this.#line, NOTE_AT);
    file.noteMs = 0;
  }

  /**
   * Wipes the notes that were seen, and not renewed since. When their files have been closed, they would
   * count anew, and keep each try away.
   */
  wipeOld(now: number): void {
    for (const file of this.#seen) {
      if (now - file.seenNoteMs <= this.#turns.noteFreshMs) continue;
      this.#seen.delete(file);
      const isThere = file.fd >= 0 && this.#calls.read(file.fd, this.#line, NOTE_AT) === LINE_BYTES &&
        readNumber(this.#line, 0, "W") === file.seenNote;
      if (isThere) this.#calls.write(file.fd, this.#line.fill(0), NOTE_AT);
    }
  }

  #isFresh(file: LockFile, noteMs: number, now: number): boolean {
    const { noteAge, noteFreshMs } = this.#turns;
    if (noteAge === "by clock") return Math.abs(this.#clock.wallMs() - noteMs) <= noteFreshMs;
    if (file.seenNote !== noteMs) {
      file.seenNote = noteMs;
      file.seenNoteMs = now;
      this.#seen.add(file);
    }
    return now - file.seenNoteMs <= noteFreshMs;
  }
}

/** The times by which the daemons of a directory take turns. */
export interface Turns {
  /** See `TURN_MS` in `claims.ts`. */
  readonly turnMs: number;
  /** See `LEAVE_MS` in `claims.ts`. */
  readonly leaveMs: number;
  /** See `NOTE_FRESH_MS` in `claims.ts`. */
  readonly noteFreshMs: number;
  /** Age at which a daemon that still waits renews its note, in milliseconds. */
  readonly noteRenewMs: number;
  /**
   * How the age of a note is measured. `by clock`: with the clock that the daemons of one machine share. `by
   * sight`: since this daemon first saw it. A note then counts once, however old it is, and needs no common
   * clock.
   */
  readonly noteAge: "by clock" | "by sight";
}
