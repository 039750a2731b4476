/**
 * Recognizes the git commands that rewrite a whole worktree. This is not a shell parser: it only finds
 * plainly written commands, and follows `cd` and `git -C`.
 *
 * @module
 */
import { existsSync } from "node:fs";
import { resolve } from "node:path";

const HERE_DOCUMENT = /<<-?\s*['"]?(\w+)['"]?(.*)\n[^]*?^\s*\1$/gm;
const REDIRECTION = /\s\d?>+&?\s*[\w./-]+/g;
const COMMAND = /(?:"(?:\\[^]|[^"\\])*"|'[^']*'|[^;&|()\n"'])+/g;
const WORD = /(?:"(?:\\[^]|[^"\\])*"|'[^']*'|[^\s"'])+/g;

/** Lists such commands in a shell script, each with the directory in which it would run. */
export function worktreeRewrites(script: string, cwd: string): { command: string; directory: string }[] {
  const commands = script.replace(HERE_DOCUMENT, "$2").replace(REDIRECTION, "").match(COMMAND) ?? [];
  return commands.flatMap((command) => {
    const words = (command.match(WORD) ?? []).map((word) => word.replace(/["']/g, ""));
    while (/^\w+=/.test(words[0] ?? "")) words.shift();
    const program = words.shift();
    if (program === "cd") cwd = resolve(cwd, words[0] ?? ".");
    if (program !== "git") return [];
    let directory = cwd;
    while (words[0]?.startsWith("-")) {
      const option = words.shift();
      if (option === "-C") directory = resolve(directory, words.shift() ?? ".");
      if (option === "-c") words.shift();
    }
    return rewrites(words, directory) ? [{ command: `git ${words.join(" ")}`, directory }] : [];
  });
}

function rewrites([verb, ...args]: readonly string[], directory: string): boolean {
  const has = (pattern: RegExp) => args.some((arg) => pattern.test(arg));
  const operands = args.filter((arg) => !/^-./.test(arg));
  const isEverything = has(/^(?:\.\/?|:\/|\*)$/);
  const isLimited = !isEverything &&
    (args.slice(0, -1).includes("--") || operands.some((path) => existsSync(resolve(directory, path))));
  // Creating a branch at the current commit changes no files.
  const changesBranch = operands.length > (has(/^(?:-[bBcC]|--create)$/) ? 1 : 0) || has(/^(?:-f|--force)$/);
  switch (verb) {
    case "stash":
      return !/^(?:list|show|drop|clear|create|store)$/.test(args[0] ?? "") && !isLimited;
    case "reset":
      return has(/^--(?:hard|merge|keep)$/);
    case "clean":
      return !has(/^(?:-\w*n\w*|--dry-run)$/) && !isLimited;
    case "restore":
      return isEverything && (!has(/^(?:-S|--staged)$/) || has(/^(?:-W|--worktree)$/));
    case "checkout":
      return changesBranch && !isLimited;
    case "switch":
      return changesBranch;
    case "rebase":
      return true;
    case "pull":
    case "merge":
      return has(/^--(?:rebase|autostash|abort)$/);
    default:
      return false;
  }
}
