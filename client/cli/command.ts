/**
 * Defines commands of the command line. Each is a row of a table, from which its parsing, its help, its
 * completion and the check of its manual page are derived. Also the exit codes.
 *
 * Sources: `sysexits.h` for 64, 69, 75 and 77; POSIX "Shell Command Language" 2.8.2 for 126 and 127;
 * V. I. Levenshtein, "Binary codes capable of correcting deletions, insertions and reversals", 1966.
 *
 * @module
 */
import { parseArgs } from "node:util";
import type { ErrorCode } from "../protocol/codes.ts";
import { MS_BY_UNIT, parseDuration } from "../protocol/duration.ts";
import { WAIT_MS_MAX } from "../protocol/limits.ts";
import { lockNameFault, lockPrefixFault } from "../protocol/names.ts";

export interface OptionSpec {
  /** Its long name, without the dashes. */
  readonly name: string;
  /** Its short name, one letter. */
  readonly short?: string;
  /** The name of its value; absent: the option is a switch. */
  readonly value?: string;
  /** What it does, with its default in brackets at the end; empty: the option is hidden. */
  readonly help: string;
  /** All allowed values, if they are few. */
  readonly choices?: readonly string[];
  /** Its value is a path. */
  readonly isPath?: true;
  /** It may be given more than once. */
  readonly repeats?: true;
}

/** What the parser needs to know about a command. */
export interface WordsSpec {
  readonly name: string;
  /**
   * The words besides options, as the usage shows them: `[PREFIX]` is optional, `NAME…` stands for several,
   * `a|b` for one of both, `-- CMD` for another command. NAME and PREFIX must be lock names.
   */
  readonly operands: string;
  /** Its options, without `--help`, which every command has. */
  readonly options: readonly OptionSpec[];
}

export interface Command extends WordsSpec {
  /** One line, for the list of commands. */
  readonly summary: string;
  /** Paragraphs, with an empty line between. */
  readonly about: string;
  /** Example lines with their purpose. */
  readonly examples: readonly (readonly [line: string, purpose: string])[];
  /**
   * Runs the command. Resolves to the exit code; undefined stands for 0. `args` are the original words.
   * `--help` is handled before.
   */
  run(words: Words, args: readonly string[]): Promise<number | void>;
}

export function optionsOf({ options }: WordsSpec): readonly OptionSpec[] {
  return [...options, { name: "help", short: "h", help: "print this text" }];
}

/** Exit codes for all ends other than that of the child process. */
export const EXIT_CODES = {
  ok: 0,
  /** The requested thing does not exist. */
  nothing: 1,
  /** The command line is invalid. */
  usage: 64,
  /** No daemon could be reached, or it cannot serve now. */
  unreachable: 69,
  /** The lock was not acquired (`-E` changes it). */
  notAcquired: 75,
  /** The lock was lost while the command ran. */
  lost: 76,
  /** The daemon does not allow it. */
  denied: 77,
  /** The command exists, but cannot be run. */
  notExecutable: 126,
  /** The command does not exist. */
  notFound: 127,
} as const;

export const EXIT_CODE_BY_ERROR: { readonly [C in ErrorCode]: number } = {
  TIMEOUT: EXIT_CODES.notAcquired,
  BUSY: EXIT_CODES.notAcquired,
  CANCELLED: EXIT_CODES.notAcquired,
  DEADLOCK: EXIT_CODES.notAcquired,
  DONE: EXIT_CODES.ok,
  // No other holder is the reason, so `-E 0` must not hide it: every run of a job may be refused.
  QUEUE_FULL: EXIT_CODES.unreachable,
  LIMIT: EXIT_CODES.unreachable,
  NOT_HELD: EXIT_CODES.lost,
  STALE_TOKEN: EXIT_CODES.lost,
  SESSION_GONE: EXIT_CODES.unreachable,
  UNREACHABLE: EXIT_CODES.unreachable,
  DRAINING: EXIT_CODES.unreachable,
  STORE_UNAVAILABLE: EXIT_CODES.unreachable,
  UNSUPPORTED: EXIT_CODES.unreachable,
  INTERNAL: EXIT_CODES.unreachable,
  BAD_REQUEST: EXIT_CODES.usage,
  UNAUTHENTICATED: EXIT_CODES.denied,
  DENIED: EXIT_CODES.denied,
};

/** The command line, or the configuration of a daemon, is invalid: exit code 64. */
export class UsageError extends Error {
  override readonly name = "UsageError";
}

/** The words of one command, parsed and checked by its row of the table. */
export class Words {
  readonly #values = new Map<string, readonly string[]>();
  /** The words that are no options. */
  readonly operands: readonly string[];
  /** The words after `--`; undefined without one. */
  readonly tail: readonly string[] | undefined;

  /** @throws {UsageError} when the command does not take these words. */
  constructor(args: readonly string[], spec: WordsSpec) {
    // Before a text or a path, `--` ends the options: these may begin with a dash.
    const end = /TEXT|PATH/.test(spec.operands) ? -1 : args.indexOf("--");
    this.tail = end < 0 ? undefined : args.slice(end + 1);
    const options = optionsOf(spec);
    if (end < 0 && spec.operands.includes("-- CMD")) checkDashes(spec, args);
    const { tokens, positionals } = parseArgs({
      args: end < 0 ? [...args] : args.slice(0, end),
      options: Object.fromEntries(options.map(({ name, short, value }) => [name, {
        type: value === undefined ? "boolean" : "string",
        ...(short === undefined ? {} : { short }),
      }])),
      // In strict mode the messages would not be ours, and would suggest no option. The tokens have all that
      // is needed.
      strict: false,
      allowPositionals: true,
      tokens: true,
    });
    for (const token of tokens) {
      if (token.kind !== "option") continue;
      const option = options.find(({ name }) => name === token.name);
      // "-n=3" is read as the options -n, -= and -3.
      const typed = token.name === "=" ? args[token.index]! : token.rawName;
      if (option === undefined) throw unknownOption(typed, spec, options);
      const before = this.texts(option.name);
      if (before.length > 0 && option.value !== undefined && !option.repeats) {
        throw new UsageError(`Cannot use ${token.rawName} twice: once is the most`);
      }
      this.#values.set(option.name, [...before, checkedValue(option, token)]);
    }
    this.operands = positionals;
    if (!this.has("help")) checkOperands(spec, this);
  }

  /** Returns the value of an option, the last one of several; undefined when it was not given. */
  text(option: string): string | undefined {
    return this.#values.get(option)?.at(-1);
  }

  texts(option: string): readonly string[] {
    return this.#values.get(option) ?? [];
  }

  /** Whether a switch is on. */
  has(option: string): boolean {
    return this.text(option) === "true";
  }

  /**
   * Returns the value of an option in milliseconds; undefined when it was not given.
   *
   * @throws {UsageError} when it is not a duration, or longer than `msMax`.
   */
  duration(option: string, msMax: number = WAIT_MS_MAX): number | undefined {
    const text = this.text(option);
    if (text === undefined) return undefined;
    const ms = parseDuration(text, msMax);
    if (ms !== undefined) return ms;
    const days = Math.floor(msMax / MS_BY_UNIT.d);
    throw new UsageError(
      `Cannot use --${option} ${text}: want a time like 30, 500ms, 30s, 5m, 2h or 1d, ${days} days at most`,
    );
  }
}

/** Without `--` the command that is to be run would be taken for further names, and its options for ours. */
function checkDashes({ name }: WordsSpec, [lock = "", program = "", ...rest]: readonly string[]): void {
  if (!/^\w/.test(lock) || !/^[\w./]/.test(program) || rest.includes("--help")) return;
  const meant = ["distrilock", name, lock, "--", program, ...rest].join(" ");
  throw new UsageError(`Cannot run ${name}: want -- before the command, as in: ${meant}`);
}

interface OptionToken {
  readonly rawName: string;
  readonly value: string | undefined;
  readonly inlineValue: boolean | undefined;
}

function checkedValue(option: OptionSpec, { rawName, value, inlineValue }: OptionToken): string {
  const { value: wanted, choices = wanted === undefined ? ["true", "false"] : undefined } = option;
  if (wanted === undefined && value === undefined) return "true";
  // In "--reason --server x" the value was forgotten; "--reason=--server" still allows such a value.
  if (value === undefined || (inlineValue === false && value.startsWith("--"))) {
    throw new UsageError(`Cannot use ${rawName} without a value: want ${wanted}`);
  }
  if (choices === undefined || choices.includes(value)) return value;
  throw new UsageError(`Cannot use ${rawName} ${JSON.stringify(value)}: want one of ${choices.join(", ")}`);
}

function checkOperands(spec: WordsSpec, { operands, tail }: Words): void {
  const { name, operands: usage } = spec;
  const kinds = operandKinds(spec);
  const missing = kinds[operands.length];
  if (missing !== undefined && !/^[[…]/.test(missing)) {
    throw new UsageError(`Cannot run ${name}: want ${missing}`);
  }
  for (const [index, word] of operands.entries()) {
    const kind = kinds[index] ?? kinds.slice(-1).find((last) => /…]?$/.test(last));
    const fault = kind === undefined
      ? `${name} takes ${kinds.length === 0 ? "options only" : usage}`
      : kind.includes("|") && !kind.split("|").includes(word)
      ? `want ${kind}`
      : kind.includes("NAME")
      ? lockNameFault(word)
      : kind.includes("PREFIX")
      ? lockPrefixFault(word)
      : undefined;
    if (fault !== undefined) throw new UsageError(`Cannot use ${JSON.stringify(word)}: ${fault}`);
  }
  if (tail !== undefined && !usage.includes("-- CMD")) {
    throw new UsageError(`Cannot use --: ${name} runs no command`);
  }
}

/** Returns the kinds of operands in a usage: the words before the first option. */
export function operandKinds({ operands }: WordsSpec): readonly string[] {
  return operands.replace(/ ?(?:\[OPTION|--).*/, "").match(/\S+/g) ?? [];
}

function unknownOption(
  rawName: string,
  spec: WordsSpec,
  options: readonly OptionSpec[],
): UsageError {
  const { name, operands } = spec;
  const meant = nearest(rawName, options.map(({ name }) => `--${name}`));
  const wanted = insteadOf(rawName, spec);
  const hint = wanted !== undefined
    ? `; want ${wanted}`
    : meant !== undefined
    ? `; did you mean ${meant}?`
    : operands.includes("[TEXT]")
    ? "; want -- before a text that begins with -"
    : "";
  return new UsageError(`Cannot use ${rawName}: ${name} has no such option${hint}`);
}

/** Returns what to write for an option of flock(1) or Consul, or for one that came too early. */
function insteadOf(option: string, { name, operands }: WordsSpec): string | undefined {
  if (name === "serve" && option === "--server") {
    return "the command in front of it, as in distrilock ls --server …";
  }
  if (!operands.includes("-- CMD")) return undefined;
  if (["-c", "--command"].includes(option)) return "-- sh -c '…'";
  if (["-s", "--shared"].includes(option)) return "--mode shared";
  if (["-x", "-e", "--exclusive"].includes(option)) return "--mode exclusive, which is the default";
  if (["--nb", "--nonblock", "--nonblocking"].includes(option)) return "--no-wait";
  if (/^-n=\d+$/.test(option)) return `--slots ${option.slice(3)}`;
  return option === "--timeout" ? "--wait" : undefined;
}

/** With more than one mistake in this many letters, it is another word. */
const LETTERS_PER_MISTAKE = 2;

/**
 * Returns which of `words` a mistyped word probably means; undefined when none is similar.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(nearest("--reson", ["--reason", "--server"]), "--reason");
 * equal(nearest("--steal", ["--reason", "--server"]), undefined);
 * ```
 */
export function nearest(word: string, words: readonly string[]): string | undefined {
  const { length } = word.replace(/^-+/, "");
  const mistakesMax = Math.max(1, Math.floor(length / LETTERS_PER_MISTAKE));
  const [likely] = words.map((known) => ({ known, mistakes: mistakesBetween(word, known) }))
    .filter(({ mistakes }) => mistakes <= mistakesMax)
    .sort((one, other) => one.mistakes - other.mistakes);
  const begun = words.filter((known) => length > 1 && known.startsWith(word));
  return likely?.known ?? (begun.length === 1 ? begun[0] : undefined);
}

/** Returns how many letters have to be inserted, deleted or replaced. */
function mistakesBetween(one: string, other: string): number {
  let row = Array.from({ length: other.length + 1 }, (_, column) => column);
  for (const [line, letter] of [...one].entries()) {
    const next = [line + 1];
    for (const [column, wanted] of [...other].entries()) {
      const changed = row[column]! + (letter === wanted ? 0 : 1);
      next.push(Math.min(changed, row[column + 1]! + 1, next[column]! + 1));
    }
    row = next;
  }
  return row.at(-1)!;
}
