/**
 * Parses the options of `distrilock lock` and `distrilock once`, and checks that their times fit together:
 * the command must have ended before another client can get the lock.
 *
 * ```text
 *  last sign of life                                  TERM            KILL   others may get the lock
 *  |----------------------- grace (or ttl) -----------|---------------|------|
 *                                                     |<-killAfterMs->|
 *                                                     |<------ leadMs ------>| by the client's clock
 * ```
 *
 * @module
 */
import {
  LABELS_MAX,
  LIFE_MS_MAX,
  LIFE_MS_MIN,
  NAMES_PER_REQUEST_MAX,
  SLOTS_MAX,
  WORD_BYTES_MAX,
} from "../protocol/limits.ts";
import type { Guarantee, Labels } from "../protocol/messages.ts";
import { type Mode, parseMode } from "../protocol/modes.ts";
import { textFault } from "../protocol/text.ts";
import { EXIT_CODES, UsageError, type Words } from "./command.ts";
import { durationText } from "./output.ts";

/** The parsed options of one run. */
export interface LockPlan {
  /** At least one, none twice. */
  readonly names: readonly string[];
  readonly mode: Mode;
  /** The names are paths, and locked with everything below them. */
  readonly tree: boolean;
  /** As in a request of the client, each if it was given. */
  readonly any?: number;
  readonly slots?: number;
  readonly take?: number;
  /** Milliseconds; 0 = try once, undefined = without limit. */
  readonly wait: number | undefined;
  readonly reason: string | undefined;
  readonly labels: Labels | undefined;
  /** Exit code when the lock was not acquired. */
  readonly notAcquiredCode: number;
  /** Reports neither a wait nor a lock that was not acquired. */
  readonly isQuiet: boolean;
  /** What happens to the command when its lock is lost. */
  readonly onLost: "term" | "kill" | "ignore";
  readonly times: LockTimes;
  /** The period in which the command is due once, in milliseconds; undefined: it always runs. */
  readonly everyMs: number | undefined;
  /** The command and its arguments. */
  readonly command: readonly [string, ...string[]];
}

/**
 * Parses the words after `distrilock lock`. `tail` is the command with its arguments.
 *
 * @throws {UsageError} when they are invalid.
 */
export function readLockPlan(words: Words, tail: readonly string[] = words.tail ?? []): LockPlan {
  const { operands } = words;
  const [program, ...programArgs] = tail;
  // As the completion of file names leaves them.
  const names = words.has("tree") ? operands.map((path) => path.replace(/\/+$/, "")) : operands;
  if (names.length > NAMES_PER_REQUEST_MAX) {
    throw new UsageError(`Cannot lock ${names.length} names: ${NAMES_PER_REQUEST_MAX} are the most`);
  }
  const twice = names.find((name, index) => names.indexOf(name) < index);
  if (twice !== undefined) throw new UsageError(`Cannot lock ${twice}: it is there twice`);
  if (!program) throw new UsageError(`Cannot lock ${names.join(" ")}: want a command after --`);
  const onLost = (words.text("on-lost") ?? "term") as LockPlan["onLost"];
  const time = (option: string, leastMs = 0) => {
    const ms = words.duration(option, LIFE_MS_MAX);
    if (ms === undefined || ms >= leastMs) return ms;
    throw new UsageError(
      `Cannot use --${option} ${words.text(option)}: want at least ${durationText(leastMs)}`,
    );
  };
  const everyMs = time("every", LIFE_MS_MIN);
  return {
    names,
    mode: parseMode(words.text("mode") ?? "EX")!,
    tree: words.has("tree"),
    ...Object.fromEntries(["any", "slots", "take"].flatMap((option) => readCount(words, option))),
    wait: readWait(words),
    reason: readReason(words.text("reason"), program),
    labels: readLabels(words.texts("label")),
    notAcquiredCode: readExitCode(words.text("exit-code")),
    isQuiet: words.has("quiet"),
    onLost,
    everyMs,
    times: fitTimes({
      isGentle: onLost === "term",
      graceMs: time("grace"),
      killAfterMs: time("kill-after"),
      ttlMs: time("ttl"),
      maxHoldMs: time("max-hold"),
      atLeastMs: time("at-least", LIFE_MS_MIN),
      everyMs,
    }),
    command: [program, ...programArgs],
  };
}

/**
 * Returns how long to wait, in milliseconds: 0 = try once, undefined = without limit.
 *
 * @throws {UsageError} for an invalid time, or for both options.
 */
export function readWait(words: Words): number | undefined {
  const wait = words.duration("wait");
  if (!words.has("no-wait")) return wait;
  if (wait !== undefined) throw new UsageError("Cannot use -n with -w: choose one");
  return 0;
}

function readCount(words: Words, option: string): [string, number][] {
  const text = words.text(option);
  if (text === undefined) return [];
  const count = Number(text);
  if (Number.isInteger(count) && count >= 1 && count <= SLOTS_MAX) return [[option, count]];
  throw new UsageError(`Cannot use --${option} ${text}: want a number from 1 to ${SLOTS_MAX}`);
}

function readReason(text: string | undefined, program: string): string | undefined {
  // The path of a program may have any characters: as the default reason it is dropped, not refused.
  if (text === undefined) return textFault(program) === undefined ? program : undefined;
  const fault = textFault(text);
  if (fault !== undefined) throw new UsageError(`Cannot use --reason: ${fault}`);
  return text;
}

function readLabels(texts: readonly string[]): Labels | undefined {
  if (texts.length === 0) return undefined;
  if (texts.length > LABELS_MAX) {
    throw new UsageError(`Cannot use ${texts.length} labels: ${LABELS_MAX} are the most`);
  }
  const labels = new Map<string, string>();
  for (const text of texts) {
    const [, name = "", value = ""] = /^([^=]+)=(.*)$/s.exec(text) ?? [];
    const fault = name === ""
      ? "want KEY=VALUE"
      : labels.has(name)
      ? `${name} is there twice`
      : textFault(name, WORD_BYTES_MAX) ?? textFault(value, WORD_BYTES_MAX);
    if (fault !== undefined) throw new UsageError(`Cannot use --label ${text}: ${fault}`);
    labels.set(name, value);
  }
  return Object.fromEntries(labels);
}

function readExitCode(text: string = String(EXIT_CODES.notAcquired)): number {
  if (/^\d{1,3}$/.test(text) && Number(text) <= 255) return Number(text);
  throw new UsageError(`Cannot use --exit-code ${text}: want a number from 0 to 255`);
}

/** Default grace of a session, in milliseconds. */
const GRACE_MS_DEFAULT = 30_000;
/**
 * The same for a job that is due once per period, in milliseconds, or a quarter of that: a job that ends
 * while the daemon is away should not be done again.
 */
const ONCE_GRACE_MS_DEFAULT = 600_000;
/** Shortest grace: less is too short to reconnect, or to end a command. */
const GRACE_MS_MIN = 1_000;
/** Default time for a command to clean up, in milliseconds. */
const KILL_AFTER_MS_DEFAULT = 5_000;
/**
 * Largest share of a lock's duration without renewal that a command may use to clean up. The rest is for
 * reconnecting, and for renewals, which are sent when a third of the time has passed.
 */
const CLEAN_UP_SHARE_MAX = 1 / 2;
/**
 * By default the grace is at least this many times as long: noticing a silent daemon takes half of it, and
 * trying that address again up to a sixth.
 */
const GRACE_FACTOR = 4;
/** The reserve for killing processes: a share of the shortest time, and at most this many milliseconds. */
const RESERVE_SHARE = 1 / 20;
const RESERVE_MS_MAX = 250;

/** The time limits of a run, in milliseconds. */
export interface LockTimes {
  /** How long the session outlives its connection; 0: not at all. */
  readonly graceMs: number;
  /** From asking the command to end (TERM) until killing it (KILL); 0: it is killed at once. */
  readonly killAfterMs: number;
  readonly ttlMs: number | undefined;
  readonly maxHoldMs: number | undefined;
  /** How long the name stays taken at least, whether the command runs or not. */
  readonly atLeastMs: number | undefined;
  /** How long before the end of the guarantee the command is asked to end. */
  readonly leadMs: number;
}

/** The times from the command line; undefined for those that are absent. */
export type GivenTimes =
  & { readonly [T in Exclude<keyof LockTimes, "leadMs">]?: number | undefined }
  & {
    /** Whether the command is asked to end before it is killed. */
    readonly isGentle: boolean;
    /** The period of the job. */
    readonly everyMs?: number | undefined;
  };

/**
 * Completes the times: given ones stay, and the defaults adapt.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(fitTimes({ isGentle: true, graceMs: 6_000 }).killAfterMs, 1_500);
 * equal(fitTimes({ isGentle: true, killAfterMs: 30_000 }).graceMs, 120_000);
 * equal(fitTimes({ isGentle: true, everyMs: 72_000_000 }).graceMs, 600_000);
 * ```
 *
 * @throws {UsageError} when the given times do not fit.
 */
export function fitTimes({ isGentle, ttlMs, maxHoldMs, atLeastMs, ...given }: GivenTimes): LockTimes {
  const cleanUpMs = isGentle ? given.killAfterMs ?? 0 : 0;
  // With etcd a lock outlives its daemon by the grace, which must therefore cover the minimum hold.
  const graceMs = given.graceMs ?? Math.max(
    GRACE_MS_DEFAULT,
    Math.min(ONCE_GRACE_MS_DEFAULT, Math.floor((given.everyMs ?? 0) / 4)),
    cleanUpMs * GRACE_FACTOR,
    atLeastMs ?? 0,
  );
  const lives = [
    // A grace of 0 is no grace.
    { name: "grace", ms: graceMs || undefined, leastMs: GRACE_MS_MIN },
    { name: "ttl", ms: ttlMs, leastMs: LIFE_MS_MIN },
    { name: "max-hold", ms: maxHoldMs, leastMs: LIFE_MS_MIN },
  ];
  for (const { name, ms = Infinity, leastMs } of lives) {
    if (ms < leastMs) {
      throw new UsageError(
        `Cannot use --${name} ${durationText(ms)}: want at least ${durationText(leastMs)}`,
      );
    }
    if (cleanUpMs <= ms * CLEAN_UP_SHARE_MAX) continue;
    const most = durationText(Math.floor(ms * CLEAN_UP_SHARE_MAX));
    const least = durationText(Math.floor(cleanUpMs / CLEAN_UP_SHARE_MAX));
    throw new UsageError(
      `Cannot use --kill-after ${durationText(cleanUpMs)} with --${name} ${durationText(ms)}: the command ` +
        `could still run when another client gets the lock; want --kill-after ${most} at most, or --${name} ${least} at least`,
    );
  }
  const shortestMs = Math.min(...lives.map(({ ms = Infinity }) => ms));
  const fittingMs = Math.floor(
    Math.min(KILL_AFTER_MS_DEFAULT, shortestMs * CLEAN_UP_SHARE_MAX, (graceMs || Infinity) / GRACE_FACTOR),
  );
  const killAfterMs = isGentle ? given.killAfterMs ?? fittingMs : 0;
  const leadMs = killAfterMs + Math.min(RESERVE_MS_MAX, shortestMs * RESERVE_SHARE);
  return { graceMs, killAfterMs, ttlMs, maxHoldMs, atLeastMs, leadMs };
}

/**
 * Smallest share of the guaranteed time ([P-18] of `docs/internals/protocol.md`) that is left in normal operation. A
 * third may have passed since the server heard from its own store, and it is asked again after a third of
 * what it said.
 */
const VOUCHED_SHARE = 1 / 4;
/**
 * The same for a session without a grace. It lasts for three heartbeats after each sign of life ([P-17]), and
 * asks for one after the first.
 */
const HEARD_SHARE = 3 / 5;

/**
 * Shortens the times of a session without a grace to the time for which the server guarantees the lock at
 * most. With the full times the command would be ended in normal operation.
 */
export function fitToGuarantee(
  times: LockTimes,
  { guarantee, guaranteedMs }: { readonly guarantee: Guarantee; readonly guaranteedMs: number },
): LockTimes {
  const { graceMs, killAfterMs } = times;
  if (graceMs > 0) return times;
  const leadMs = Math.min(times.leadMs, guaranteedMs * (guarantee === "local" ? HEARD_SHARE : VOUCHED_SHARE));
  const reserveMs = Math.min(times.leadMs - killAfterMs, leadMs / 2);
  return { ...times, leadMs, killAfterMs: Math.min(killAfterMs, Math.floor(leadMs - reserveMs)) };
}
