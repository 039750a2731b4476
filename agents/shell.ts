/**
 * Lists the commands that a shell script would run, without running anything. `unbash` parses the script.
 * This module follows `cd` and variables through the syntax tree, and expands arguments as bash(1) would.
 * Every branch of a condition is assumed to run.
 *
 * @module
 */
import { existsSync, readdirSync } from "node:fs";
import { homedir } from "node:os";
import { basename, isAbsolute, resolve } from "node:path";
import {
  type Assignment,
  type Command,
  forEachChild,
  parse,
  type SyntaxNode,
  type Word,
  type WordPart,
} from "unbash";
import { absolute, locate } from "./repository.ts";

/** Stands for text that is known only when the script runs. No real argument or path contains a NUL. */
const UNKNOWN = "\0";

/** Programs that run the rest of their arguments as a command. */
const WRAPPERS = new Set(["command", "env", "nohup", "sudo", "timeout"]);
const SHELLS = new Set(["bash", "sh", "zsh"]);
/** Limits how many iterations of `for` loops are followed in one script, since nested loops multiply. */
const ITERATIONS_MAX = 1_000;

export interface ShellCommand {
  /** The program's name, without its directory. */
  readonly program: string;
  readonly args: readonly string[];
  readonly directory: string;
}

/** The variables of one shell process. `PWD` holds its working directory. */
type Variables = Map<string, string>;

/** Whether an argument or directory could be determined without running the script. */
export function isKnown(text: string): boolean {
  return !text.includes(UNKNOWN);
}

/** Returns the simple commands that a script could run if started in `cwd`. Executes nothing. */
export function commandsOf(script: string, cwd: string): ShellCommand[] {
  const collector = new CommandCollector();
  collector.visit(parse(script), new Map([["PWD", cwd], ["HOME", homedir()]]));
  return collector.commands;
}

/** Walks a script's syntax tree, and tracks variables and the working directory on the way. */
class CommandCollector {
  readonly commands: ShellCommand[] = [];
  #iterations = 0;

  visit(node: SyntaxNode, variables: Variables): void {
    if (node.type === "For") {
      for (const value of node.wordlist?.flatMap((word) => expand(word, variables)) ?? [UNKNOWN]) {
        if (this.#iterations === ITERATIONS_MAX) break;
        this.#iterations++;
        variables.set(node.name.value, value);
        this.visit(node.body, variables);
      }
      return;
    }
    forEachChild(node, (child) => this.visit(child, isolatesChildren(node) ? new Map(variables) : variables));
    if (node.type === "Command") this.#visitCommand(node, variables);
  }

  #visitCommand({ name, prefix, args }: Command, variables: Variables): void {
    // With a command name, the assignments in front of it apply only to that command's environment.
    for (const node of name ? args : prefix) {
      if (node.type === "Assignment") assign(node, variables);
    }
    if (!name) return;
    const words = [name, ...args].flatMap((node) => node.type === "Word" ? expand(node, variables) : []);
    this.#run(words, variables);
  }

  #run([path = "", ...args]: readonly string[], variables: Variables): void {
    const program = basename(path);
    if (WRAPPERS.has(program)) {
      // Skip the wrapper's options, durations and assignments.
      const start = args.findIndex((arg) => !/^(?:-|\d|\w+=)/.test(arg));
      if (start !== -1) this.#run(args.slice(start), variables);
    } else if (SHELLS.has(program)) {
      const option = args.findIndex((arg) => /^-[a-z]*c$/.test(arg));
      if (option !== -1) this.visit(parse(args[option + 1] ?? ""), new Map(variables));
    } else if (program === "cd" || program === "pushd") {
      changeDirectory(args.at(-1) ?? homedir(), variables);
    } else if (program === "popd") {
      changeDirectory("-", variables);
    } else if (program === "read") {
      for (const name of args) variables.delete(name);
    } else {
      this.commands.push({ program, args, directory: valueOf("PWD", variables) });
    }
  }
}

/** Whether a `cd` or an assignment in a child of the node has no effect on the rest of the script. */
function isolatesChildren(node: SyntaxNode): boolean {
  if (node.type === "Pipeline") return node.commands.length > 1;
  if (node.type === "Statement") return node.background === true;
  return ["Subshell", "CommandExpansion", "ProcessSubstitution", "Function"].includes(node.type);
}

function valueOf(name: string, variables: Variables): string {
  return variables.get(name) ?? UNKNOWN;
}

function assign({ name, value, append }: Assignment, variables: Variables): void {
  if (value.type !== "Word" || append) variables.delete(name);
  else variables.set(name, partsOf(value).map((part) => textOf(part, variables)).join(""));
}

function changeDirectory(operand: string, variables: Variables): void {
  const current = valueOf("PWD", variables);
  const next = absolute(current, operand === "-" ? valueOf("OLDPWD", variables) : operand);
  variables.set("OLDPWD", current);
  variables.set("PWD", isKnown(next) ? resolve(next) : UNKNOWN);
}

/** Returns the arguments that a word becomes after the expansion of braces, variables and wildcards. */
function expand(word: Word, variables: Variables): string[] {
  let alternatives: WordPart[][] = [[]];
  for (const part of partsOf(word)) {
    alternatives = alternatives.flatMap((head) => choicesOf(part).map((choice) => [...head, ...choice]));
  }
  return alternatives.flatMap((parts) => {
    const matches = parts.some(({ type }) => type === "Glob") ? matchingPaths(parts, variables) : [];
    return matches.length > 0 ? matches : parts.map((part) => textOf(part, variables)).join("");
  });
}

/** The parser omits the parts of a word that is one literal. */
function partsOf(word: Word): readonly WordPart[] {
  return word.parts ??
    [{ type: "Literal", pos: word.pos, end: word.end, text: word.text, value: word.value }];
}

/** Splits a plain list such as `{ts,js}`. Any other part, including a range, is its only choice. */
function choicesOf(part: WordPart): WordPart[][] {
  if (part.type !== "BraceExpansion" || !/^\{[\w./-]*(?:,[\w./-]*)+\}$/.test(part.text)) return [[part]];
  return part.text.slice(1, -1).split(",").map((text) => [{ ...part, type: "Literal", text, value: text }]);
}

function textOf(part: WordPart, variables: Variables): string {
  switch (part.type) {
    case "Literal":
      return /^~(?:\/|$)/.test(part.text) ? homedir() + part.value.slice(1) : part.value;
    case "SingleQuoted":
    case "AnsiCQuoted":
    case "Glob":
      return part.value;
    case "DoubleQuoted":
      return part.parts.map((child) => child.type === "Literal" ? child.value : textOf(child, variables))
        .join("");
    case "SimpleExpansion":
      return valueOf(part.text.slice("$".length), variables);
    case "ParameterExpansion":
      return part.text === `\${${part.parameter}}` ? valueOf(part.parameter, variables) : UNKNOWN;
    case "CommandExpansion":
      return outputOf(part.text, valueOf("PWD", variables));
    default:
      return UNKNOWN;
  }
}

/** Evaluates the command substitutions with which scripts commonly find their directory. */
function outputOf(substitution: string, directory: string): string {
  if (substitution === "$(pwd)") return directory;
  if (substitution !== "$(git rev-parse --show-toplevel)" || !isKnown(directory)) return UNKNOWN;
  return locate(directory, ".")?.worktree ?? UNKNOWN;
}

/** Lists the existing paths that match a word with wildcards. Node 20 lacks `fs.globSync`. */
function matchingPaths(parts: readonly WordPart[], variables: Variables): string[] {
  const text = parts.map((part) => textOf(part, variables)).join("");
  const directory = valueOf("PWD", variables);
  if (!isKnown(text) || (!isAbsolute(text) && !isKnown(directory))) return [];
  const patterns = parts.map((part) => patternOf(part, variables)).join("").split("/");
  let paths = [""];
  for (const [index, segment] of text.split("/").entries()) {
    const parents = index === 0 ? paths : paths.map((path) => `${path}/`);
    const pattern = patterns[index]!;
    paths = parents.flatMap((parent) => {
      if (pattern === escapeRegExp(segment)) return parent + segment;
      return matchingNames(absolute(directory, parent), pattern).map((name) => parent + name);
    });
  }
  return paths.filter((path) => existsSync(absolute(directory, path)));
}

/** Translates a part of a word to a regular expression. */
function patternOf(part: WordPart, variables: Variables): string {
  if (part.type !== "Glob") return escapeRegExp(textOf(part, variables));
  if (part.kind === "bracket") return part.value.replace(/^\[!/, "[^");
  return part.kind === "star" ? ".*" : ".";
}

function matchingNames(directory: string, pattern: string): string[] {
  try {
    const regExp = new RegExp(`^${pattern}$`);
    // Wildcards do not match a leading dot.
    const matchesHidden = pattern.startsWith("\\.");
    return readdirSync(directory).filter((name) =>
      regExp.test(name) && (matchesHidden || !name.startsWith("."))
    );
  } catch {
    // As in the shell, an unreadable directory or an invalid range such as `[user-id]` matches nothing.
    return [];
  }
}

function escapeRegExp(text: string): string {
  return text.replace(/[$()*+.?[\\\]^{|}]/g, "\\$&");
}
