/**
 * Command and option specifications, argument parsing, and the CLI's exit codes.
 *
 * Sources: `sysexits.h` for 64, 69, 75 and 77; POSIX "Shell Command Language" 2.8.2 for 126 and 127;
 * V. I. Levenshtein, "Binary codes capable of correcting deletions, insertions and reversals", 1966.
 *
 * @module
 */
import { existsSync } from "node:fs";
import { isAbsolute, resolve, sep } from "node:path";
import { parseArgs } from "node:util";
import type { ErrorCode } from "../protocol/codes.ts";
import { durationText, MS_BY_UNIT, parseDuration } from "../protocol/duration.ts";
import { WAIT_MS_MAX } from "../protocol/limits.ts";
import { lockNameFault, namePatternFault } from "../protocol/names.ts";
import { expandHome, HOME_PREFIX } from "../protocol/settings_text.ts";
import { isPermitted, permittedVariable } from "../typescript/host.ts";

export interface OptionSpec {
  /** The long name, without dashes. */
  readonly name: string;
  /** A one-letter alias. */
  readonly short?: string;
  /** The value's placeholder in help output. Omitted for boolean flags. */
  readonly value?: string;
  /** The description, ending with the default in parentheses. An empty string hides the option. */
  readonly help: string;
  /** The heading under which help lists the option. Defaults to "Options". */
  readonly group?: string;
  /** Listed only by `--help-all`. */
  readonly isAdvanced?: true;
  /** The allowed values of an enumerated option. */
  readonly choices?: readonly string[];
  /** Shells complete the value as a file name. */
  readonly isPath?: true;
  /** The option may be repeated. */
  readonly repeats?: true;
}

/** What the parser needs to know about a command. */
export interface ArgsSpec {
  readonly name: string;
  /**
   * Positional arguments in usage syntax: `[PATTERN]` is optional, `NAME…` repeats, `a|b` is a choice, and
   * `-- CMD` is a command to run. NAME and PATTERN are validated.
   */
  readonly operands: string;
  /** Excludes the help flags, which {@link optionsOf} adds. */
  readonly options: readonly OptionSpec[];
}

/** The headings of `distrilock --help`, in order. */
export const COMMAND_GROUPS = {
  locking: "Take and use locks",
  jobs: "Run scheduled jobs and elect leaders",
  inspection: "Inspect locks",
  unblocking: "Intervene",
  setup: "Set up",
  operation: "Operate a server",
  recovery: "Back up and recover",
  agents: "Coordinate coding agents",
} as const;

export interface Command extends ArgsSpec {
  /** The heading under which `distrilock --help` lists the command. */
  readonly group: keyof typeof COMMAND_GROUPS;
  /** One line, for the list of commands. */
  readonly summary: string;
  /** The description in `--help`, with blank lines between paragraphs. */
  readonly description: string;
  readonly examples: readonly (readonly [line: string, purpose: string])[];
  /**
   * Runs the command and resolves to its exit code (undefined means 0). `args` are the unparsed arguments.
   * Not called for `--help`.
   */
  run(parsed: ParsedArgs, args: readonly string[]): Promise<number | void>;
}

/** Returns a command's options plus `--help`, and `--help-all` if it has advanced options. */
export function optionsOf({ options }: ArgsSpec): readonly OptionSpec[] {
  const all = [...options, { name: "help", short: "h", help: "Show this help" }];
  if (!options.some(({ isAdvanced }) => isAdvanced)) return all;
  return [...all, { name: "help-all", help: "Show all options, including limits and tuning" }];
}

/** The CLI's own exit codes, as opposed to those passed through from a child process. */
export const EXIT_CODES = {
  ok: 0,
  /** The value or job does not exist, `--check` found a problem, or `once` or `break` could do nothing. */
  nothing: 1,
  /** The command line is invalid. */
  usage: 64,
  /** The daemon is unreachable or temporarily unable to serve. */
  unreachable: 69,
  /** The lock was not acquired. `-E` overrides this code. */
  notAcquired: 75,
  /** The lock was lost while the command ran. */
  lost: 76,
  /** Authentication failed or permission was denied. */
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
  SUPERSEDED: EXIT_CODES.notAcquired,
  DEADLOCK: EXIT_CODES.notAcquired,
  // Limits are not lock contention, so `-E 0` must not hide them: the job might not be running on any host.
  LIMIT: EXIT_CODES.unreachable,
  NOT_HELD: EXIT_CODES.lost,
  STALE_TOKEN: EXIT_CODES.lost,
  STALE_VERSION: EXIT_CODES.lost,
  SESSION_GONE: EXIT_CODES.unreachable,
  UNREACHABLE: EXIT_CODES.unreachable,
  DRAINING: EXIT_CODES.unreachable,
  STORE_UNAVAILABLE: EXIT_CODES.unreachable,
  STORE_MISMATCH: EXIT_CODES.unreachable,
  UNSUPPORTED: EXIT_CODES.unreachable,
  INTERNAL: EXIT_CODES.unreachable,
  BAD_REQUEST: EXIT_CODES.usage,
  UNAUTHENTICATED: EXIT_CODES.denied,
  DENIED: EXIT_CODES.denied,
};

/** Invalid arguments or daemon configuration. The CLI exits with 64. */
export class UsageError extends Error {
  override readonly name = "UsageError";
}

/** Command-line arguments, parsed and validated against a command's specification. */
export class ParsedArgs {
  readonly #values = new Map<string, readonly string[]>();
  /** Positional arguments. */
  readonly operands: readonly string[];
  /** The arguments after `--`, or undefined if there is no `--`. */
  readonly tail: readonly string[] | undefined;

  /** @throws {UsageError} if the arguments do not match `spec`. */
  constructor(args: readonly string[], spec: ArgsSpec) {
    const end = commandSeparatorIndex(spec, args);
    this.tail = end < 0 ? undefined : args.slice(end + 1);
    const options = optionsOf(spec);
    if (end < 0 && spec.operands.includes("-- CMD")) checkCommandSeparator(spec, args);
    const { tokens, positionals } = parseArgs({
      args: end < 0 ? [...args] : args.slice(0, end),
      options: Object.fromEntries(options.map(({ name, short, value }) => [name, {
        type: value === undefined ? "boolean" : "string",
        ...(short === undefined ? {} : { short }),
      }])),
      // Validate the tokens below instead of using strict mode, whose errors offer no suggestions.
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
        throw new UsageError(`Option ${token.rawName} can only be used once.`);
      }
      checkNotSlots(token, args[token.index + 1], positionals);
      this.#values.set(option.name, [...before, checkedValue(option, token)]);
    }
    this.operands = positionals;
    if (!this.requestsHelp) checkOperands(spec, this);
  }

  get requestsHelp(): boolean {
    return this.has("help") || this.has("help-all");
  }

  /** Returns the option's last value, or undefined if the option is absent. */
  text(option: string): string | undefined {
    return this.#values.get(option)?.at(-1);
  }

  texts(option: string): readonly string[] {
    return this.#values.get(option) ?? [];
  }

  /** Returns the {@link typedPath} of an option, or undefined if the option is absent. */
  path(option: string): string | undefined {
    const path = this.text(option);
    return path && typedPath(`--${option}`, path);
  }

  /** Whether a boolean flag is set. */
  has(option: string): boolean {
    return this.text(option) === "true";
  }

  /**
   * Parses an option as a duration in milliseconds. Returns undefined if the option is absent.
   *
   * @throws {UsageError} if the value is malformed or exceeds `msMax`.
   */
  duration(option: string, msMax: number = WAIT_MS_MAX): number | undefined {
    const text = this.text(option);
    if (text === undefined) return undefined;
    const number = Number(text);
    if (looksLikeMs(number)) {
      throw new UsageError(
        `Invalid --${option} ${text}: that means ${text} seconds. If you meant milliseconds, write ` +
          `${durationText(number)}. Otherwise write ${text}s.`,
      );
    }
    const ms = parseDuration(text, msMax);
    if (ms !== undefined) return ms;
    const days = Math.floor(msMax / MS_BY_UNIT.d);
    throw new UsageError(
      `Invalid --${option} ${text}: expected a duration such as 30, 500ms, 30s, 1h30m or 1d, up to ${days} days.`,
    );
  }

  /**
   * Returns the value of an option as a positive integer.
   *
   * @throws {UsageError} if the value is malformed or exceeds `max`.
   */
  integer(option: string, max?: number): number | undefined {
    const text = this.text(option);
    if (text === undefined) return undefined;
    const number = /^\d+$/.test(text) ? Number(text) : 0;
    if (number >= 1 && number <= (max ?? Number.MAX_SAFE_INTEGER)) return number;
    const expected = max === undefined ? "a positive integer" : `an integer from 1 to ${max}`;
    throw new UsageError(`Invalid --${option} ${text}: expected ${expected}.`);
  }
}

/** True for 30000, but not for 7200 or for a round number of hours or days. */
function looksLikeMs(seconds: number): boolean {
  const isRound = seconds % (seconds < 86_400 ? 3_600 : 86_400) === 0;
  return seconds >= 2_000 && seconds % 1_000 === 0 && !isRound;
}

/** Starts `~user`, a variable, a quoted value, or a value after `= `. */
const SHELL_SYNTAX = /^[~$%\s\p{Quotation_Mark}]/u;

/**
 * Returns `path` with the home directory in place of a leading `~`. No shell expands `--directory=~/locks`, a
 * variable from a file, or a value in JSON. Taken literally, such a path is relative, so servers that start
 * in different folders would each have their own locks.
 *
 * `source` names the setting in errors, which repeat the value only if that file exists, because any other
 * value may be a secret.
 *
 * @throws {UsageError} if the path starts with anything else that a shell would expand, if there is no home
 * directory, or if the literal path exists, and may therefore hold the user's data.
 */
export function typedPath(
  source: string,
  path: string,
  env: (name: string) => string | undefined = permittedVariable,
): string {
  if (!SHELL_SYNTAX.test(path)) return path;
  const refuse = (problem: string) => new UsageError(`Invalid ${source}: ${problem}.`);
  if (isPermitted({ name: "read", path }) && existsSync(path)) {
    throw refuse(
      `${resolve(path)} exists, because the path was once taken literally. Pass that absolute path to keep ` +
        "using it, or stop everything that uses it and move it to where you meant it to be",
    );
  }
  if (!HOME_PREFIX.test(path) || (path[1] === "\\" && sep === "/")) {
    throw refuse(
      `the path starts with ${JSON.stringify(path[0])}, which only a shell would expand or remove. ` +
        "Write an absolute path or ~/PATH, or put ./ before a name that really starts like this",
    );
  }
  const expanded = expandHome(path, env);
  if (isAbsolute(expanded)) return expanded;
  throw refuse(
    "~ stands for the home directory, but HOME is not set to an absolute path, or --allow-env does not " +
      "cover it. Write the absolute path",
  );
}

/** Returns the index of the `--` that precedes the command to run, or -1. */
function commandSeparatorIndex({ operands }: ArgsSpec, args: readonly string[]): number {
  // For TEXT and PATH operands, which may start with a dash, `--` only marks the end of the options.
  if (/TEXT|PATH/.test(operands)) return -1;
  const first = args.indexOf("--");
  if (first < 0 || !args[first + 1]?.startsWith("-") || !/NAME|PATTERN/.test(operands)) return first;
  // The same goes for a name that starts with a dash, as in `who -- -42` and `lock -- -42 -- CMD`.
  const second = args.indexOf("--", first + 2);
  return second < 0 && operands.includes("-- CMD") ? first : second;
}

/** Detects a missing `--`, which would turn the command into lock names and its flags into CLI options. */
function checkCommandSeparator(
  { name }: ArgsSpec,
  [lock = "", program = "", ...rest]: readonly string[],
): void {
  if (!/^\w/.test(lock) || !/^[\w./]/.test(program) || rest.includes("--help")) return;
  const suggestion = ["distrilock", name, lock, "--", program, ...rest].join(" ");
  throw new UsageError(`Missing -- before the command. Try: ${suggestion}`);
}

/** In `consul lock`, `-n 3` is the size of a semaphore. Here it would silently lock the name "3" as well. */
function checkNotSlots(
  { rawName }: OptionToken,
  next: string | undefined,
  operands: readonly string[],
): void {
  if (rawName !== "-n" || !/^\d+$/.test(next ?? "") || operands.every((name) => /^\d+$/.test(name))) return;
  throw new UsageError(
    `Option -n takes no value. For a semaphore, use --slots ${next}. To lock the name ${next}, use --no-wait.`,
  );
}

interface OptionToken {
  readonly rawName: string;
  readonly value: string | undefined;
  readonly inlineValue: boolean | undefined;
}

function checkedValue(option: OptionSpec, { rawName, value, inlineValue }: OptionToken): string {
  const isFlag = option.value === undefined;
  const choices = isFlag ? ["true", "false"] : option.choices;
  if (isFlag && value === undefined) return "true";
  // Treat "--reason --server x" as a missing value. "--reason=--server" passes such a value explicitly.
  if (value === undefined || (inlineValue === false && value.startsWith("--"))) {
    throw new UsageError(`Option ${rawName} requires a value (${option.value}).`);
  }
  if (choices === undefined || choices.includes(value)) return value;
  throw new UsageError(`Invalid ${rawName} ${JSON.stringify(value)}: expected one of ${choices.join(", ")}.`);
}

function checkOperands(spec: ArgsSpec, { operands, tail }: ParsedArgs): void {
  const { name, operands: usage } = spec;
  const kinds = operandKinds(spec);
  const missing = kinds[operands.length];
  // The ellipsis is escaped because Node reads a bundle faster if it is all ASCII.
  if (missing !== undefined && !/^[[\u2026]/.test(missing)) {
    throw new UsageError(`Missing argument ${missing} for "${name}".`);
  }
  const repeatedKind = kinds.slice(-1).find((last) => /\u2026]?$/.test(last));
  const surplusFault = `${name} takes ${kinds.length === 0 ? "options only" : usage}`;
  for (const [index, operand] of operands.entries()) {
    const kind = kinds[index] ?? repeatedKind;
    const fault = kind === undefined ? surplusFault : operandFault(kind, operand);
    if (fault !== undefined) throw new UsageError(`Invalid argument ${JSON.stringify(operand)}: ${fault}.`);
  }
  if (tail !== undefined && !usage.includes("-- CMD")) {
    throw new UsageError(`Unexpected --: "${name}" does not run a command.`);
  }
}

/** Validates an operand against its placeholder. Returns a clause for an error message if it is invalid. */
function operandFault(kind: string, operand: string): string | undefined {
  if (kind.includes("|") && !kind.split("|").includes(operand)) return `expected ${kind}`;
  if (kind.includes("NAME")) return lockNameFault(operand);
  if (kind.includes("PATTERN")) return namePatternFault(operand);
  return undefined;
}

/** Returns the positional placeholders of a usage string, such as `["NAME", "[TEXT]"]`. */
export function operandKinds({ operands }: ArgsSpec): readonly string[] {
  return operands.replace(/ ?(?:\[OPTION|--).*/, "").match(/\S+/g) ?? [];
}

function unknownOption(
  rawName: string,
  spec: ArgsSpec,
  options: readonly OptionSpec[],
): UsageError {
  const message = `Unknown option ${rawName} for "${spec.name}".`;
  const replacement = suggestReplacement(rawName, spec);
  if (replacement !== undefined) return new UsageError(`${message} Use ${replacement}.`);
  const suggestion = closestMatch(rawName, options.map(({ name }) => `--${name}`));
  if (suggestion !== undefined) return new UsageError(`${message} Did you mean ${suggestion}?`);
  if (spec.operands.includes("[TEXT]")) {
    return new UsageError(`${message} Put -- before a value that starts with a dash.`);
  }
  return new UsageError(message);
}

/** Suggests a replacement for another program's option, or for an option placed before the command. */
function suggestReplacement(option: string, { name, operands }: ArgsSpec): string | undefined {
  if (name === "serve" && option === "--server") {
    return 'it after the command name, as in "distrilock ls --server URL"';
  }
  if (name === "serve" && ["--port", "-p", "--http-port", "--host", "--bind", "--listen"].includes(option)) {
    return "--address HOST:PORT, or --http-address HOST:PORT for the web UI and the HTTP API";
  }
  if (!operands.includes("-- CMD")) return undefined;
  if (["-c", "--command"].includes(option)) return "-- sh -c '…'";
  if (["-s", "--shared"].includes(option)) return "--mode shared";
  if (["-x", "-e", "--exclusive"].includes(option)) return "--mode exclusive, which is the default";
  if (["--nb", "--nonblock", "--nonblocking"].includes(option)) return "--no-wait";
  if (/^-n=\d+$/.test(option)) return `--slots ${option.slice(3)}`;
  return option === "--timeout" ? "--wait" : undefined;
}

/** The options that take the place of a command. Any other leading option belongs to `serve`. */
export const PROGRAM_OPTIONS = { help: ["--help", "-h"], version: ["--version", "-v", "-V"] };

/** A suggestion may differ from the input by one edit per this many letters. */
const LETTERS_PER_EDIT = 2;

/**
 * Returns the closest match for a mistyped word, or undefined if no candidate is similar.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(closestMatch("--reson", ["--reason", "--server"]), "--reason");
 * equal(closestMatch("--steal", ["--reason", "--server"]), undefined);
 * ```
 */
export function closestMatch(word: string, candidates: readonly string[]): string | undefined {
  const { length } = word.replace(/^-+/, "");
  const distanceMax = Math.max(1, Math.floor(length / LETTERS_PER_EDIT));
  const [likely] = candidates.map((known) => ({ known, distance: editDistance(word, known) }))
    .filter(({ distance }) => distance <= distanceMax)
    .sort((one, other) => one.distance - other.distance);
  const prefixMatches = candidates.filter((known) => length > 1 && known.startsWith(word));
  return likely?.known ?? (prefixMatches.length === 1 ? prefixMatches[0] : undefined);
}

/** Returns the Levenshtein distance between two strings. */
function editDistance(one: string, other: string): number {
  let row = Array.from({ length: other.length + 1 }, (_, column) => column);
  for (const [line, letter] of [...one].entries()) {
    const next = [line + 1];
    for (const [column, expected] of [...other].entries()) {
      const changed = row[column]! + (letter === expected ? 0 : 1);
      next.push(Math.min(changed, row[column + 1]! + 1, next[column]! + 1));
    }
    row = next;
  }
  return row.at(-1)!;
}
