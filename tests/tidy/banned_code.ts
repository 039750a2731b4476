/**
 * Checks for banned code: I/O, clocks and randomness in pure modules, unwanted language constructs, and
 * markers of unfinished work.
 *
 * @module
 */
import { linesOf, type SourceFile } from "./source_file.ts";

type Words = Readonly<Record<string, string>>;

/** Pure modules take events and `now`, and return effects. */
const PURE =
  /^(?:client\/protocol\/|client\/typescript\/errors\.ts$|server\/lock\/|server\/store\/kv\/failover\/|server\/jobs\/(?:alerts|runs|schedule)\.ts$|server\/api\/(?:native|protocol_handler|compat\/(?:original|godistlock)|rest\/openapi)\.ts$|server\/observe\/(?:health|metrics|name_classes|counters)\.ts$|server\/web\/(?:board|format)\.js$)/;

/** Files that may use the console. */
const CONSOLE_ALLOWED = /^(?:client\/cli\/|tools\/|server\/(?:main\.ts$|cli\/)|agents\/|examples\/|tests\/)/;

const EDGE = "an effect that the caller executes";
const NOW = "the `now` argument";

const IMPURE_WORDS: Words = {
  "async function": "a synchronous function that returns effects",
  "await …": "a synchronous function that returns effects",
  "Deno": EDGE,
  "Date.now": NOW,
  "new Date()": NOW,
  "Temporal": NOW,
  "performance": NOW,
  "Math.random": "a random number given as an argument",
  "crypto": "random bytes given as an argument",
  "setTimeout": "a deadline given back to the caller",
  "setInterval": "a deadline given back to the caller",
  "setImmediate": EDGE,
  "queueMicrotask": EDGE,
  "globalThis": "arguments",
};

const CONSTRUCTS: Words = {
  "the type any": "unknown, or the type itself",
  "enum": "a string union, or a const object",
  "declared namespace": "a file",
  "export default": "a named export",
  ".only": "deno test --filter",
  "the pathname of a file": "fileURLToPath, since a path may have spaces",
};

// The markers are split so that this file passes its own check.
const UNFINISHED = new RegExp(`\\b(?:${["FIX" + "ME", "TO" + "DO", "XX" + "X"].join("|")})\\b`);

/** Reports side effects and nondeterminism in pure modules. */
export function checkPurity(files: readonly SourceFile[]): string[] {
  const pure = files.filter(({ path, isTypeScript }) => isTypeScript && PURE.test(path));
  const imports = pure.flatMap((file) =>
    file.facts.imports.filter(({ what }) => what.startsWith("node:")).map(({ what, line }) =>
      banned(file, line, `${what} in a pure file`, EDGE)
    )
  );
  return [...findWords(pure, IMPURE_WORDS, " in a pure file"), ...imports];
}

/**
 * Reports wall clock reads in the client, where a clock step could extend a lock. Exempts `clock.ts`, which
 * uses the wall clock to detect suspend, and the CLI, which displays times.
 */
export function checkClocks(files: readonly SourceFile[]): string[] {
  const library = files.filter(({ path, isTypeScript }) =>
    isTypeScript && path.startsWith("client/") && !/^client\/(?:typescript\/clock\.ts$|cli\/)/.test(path)
  );
  const monotonic = "the clock of client/typescript/clock.ts";
  return findWords(library, { "Date.now": monotonic, "new Date()": monotonic }, " in the client");
}

/** Reports banned language constructs. */
export function checkConstructs(files: readonly SourceFile[]): string[] {
  return findWords(files.filter(({ isTypeScript }) => isTypeScript), CONSTRUCTS, "");
}

/** Reports console use in library code. */
export function checkConsole(files: readonly SourceFile[]): string[] {
  const silent = files.filter(({ path, isTypeScript }) => isTypeScript && !CONSOLE_ALLOWED.test(path));
  return findWords(silent, { console: "the log, or a value for the caller" }, "");
}

/** Reports markers of unfinished work in any text file. */
export function checkUnfinished(files: readonly SourceFile[]): string[] {
  return files.flatMap((file) =>
    linesOf(file.text).flatMap((line, index) => {
      const [mark] = UNFINISHED.exec(line) ?? [];
      return mark === undefined ? [] : [banned(file, index + 1, mark, "an issue, or do it now")];
    })
  );
}

function findWords(files: readonly SourceFile[], words: Words, where: string): string[] {
  const found = files.flatMap((file) =>
    file.facts.words.flatMap(({ what, line }) => {
      const instead = Object.hasOwn(words, what) ? words[what] : undefined;
      return instead === undefined ? [] : [banned(file, line, what + where, instead)];
    })
  );
  return [...new Set(found)];
}

function banned(file: SourceFile, line: number, what: string, instead: string): string {
  return `${file.at(line)}: ${what} is not allowed; use ${instead}`;
}
