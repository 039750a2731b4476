/**
 * `distrilock guard`: checks whether someone else has claimed a path. Meant for pre-edit and pre-commit
 * hooks.
 *
 * @module
 */
import { resolve } from "node:path";
import { holderText, printData, printMessage } from "../../client/cli/output.ts";
import type { Client } from "../../client/client.ts";
import { type ParsedArgs, UsageError } from "../../client/cli/command.ts";
import { QUERY_DEFAULTS } from "../../client/cli/session.ts";
import { isAtOrAbove } from "../lock/paths.ts";
import {
  absolutePath,
  describeLock,
  exists,
  type Holders,
  holdersAround,
  isOwn,
  lockOfPath,
  openClaims,
  repositoriesOf,
} from "./repository.ts";

/** The exit code with which a hook blocks a coding agent's tool call. */
const REFUSED = 2;

export async function guard(args: ParsedArgs): Promise<number> {
  const isHook = args.has("hook");
  const paths = isHook
    ? new Set(readHookPaths(await new Response(Deno.stdin.readable).text()).flatMap(interpretationsOf))
    : args.operands;
  const clients = new Map<string, Client>();
  let code = 0;
  try {
    for (const path of paths) {
      const repositories = repositoriesOf(args, path);
      const [nearest] = repositories;
      if (nearest === undefined) {
        // Allow agents to write outside repositories (to their notes, for example), where nothing can be
        // claimed.
        if (isHook) continue;
        throw new UsageError(`Cannot check claims on "${path}": the path is not in a repository.`);
      }
      let isYours = false;
      let refusal: string | undefined;
      for (const repository of repositories) {
        const { root, directory } = repository;
        if (args.text("server") === undefined && !exists(directory)) continue;
        const client = clients.get(root) ??
          await openClaims(args, repository, { ...QUERY_DEFAULTS, name: "guard" });
        clients.set(root, client);
        const lock = lockOfPath(repository, path);
        const claim = readClaim(client, await holdersAround(client, repository, lock));
        refusal ??= claim.refusal;
        isYours ||= claim.isYours;
      }
      if (!isYours && args.has("claimed")) refusal ??= "claim it first";
      const what = describeLock(nearest, lockOfPath(nearest, path));
      if (refusal !== undefined) {
        code = REFUSED;
        printMessage(`Do not write to ${what}: ${refusal}.`);
      } else if (!isHook) await printData(`${what} is ${isYours ? "yours" : "free"}\n`);
    }
    return code;
  } finally {
    for (const client of clients.values()) await client.close();
  }
}

/** Returns both interpretations of a path: the kernel resolves `symlink/..`, but some tools collapse it. */
function interpretationsOf(path: string): string[] {
  return [absolutePath(Deno.cwd(), path), resolve(path)];
}

/** Describes a conflicting holder, if any. Without one, `isYours` means the caller has a write claim. */
function readClaim(
  client: Client,
  { report, holders, isUnknown }: Holders,
): { refusal?: string; isYours: boolean } {
  const { name: lock } = report;
  const isYours = holders.some(({ mode, path = lock }) => mode === "EX" && isAtOrAbove(path, lock));
  const other = holders.find((holder) => !isOwn(holder));
  if (other) return { refusal: holderText({ ...report, held: [other] }, client.now()), isYours };
  return isUnknown
    ? { refusal: holderText({ ...report, held: [], paths: [] }, client.now()), isYours }
    : { isYours };
}

/**
 * Extracts the paths that a tool call will write from a hook's JSON input. Returns an empty list for tools
 * that write no file. For Codex's `apply_patch`, the paths come from the patch headers.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * deepEqual(readHookPaths('{"tool_name":"Edit","tool_input":{"file_path":"/a/b.ts"}}'), ["/a/b.ts"]);
 * deepEqual(
 *   readHookPaths('{"tool_name":"apply_patch","tool_input":{"command":"*** Update File: a/b.ts\\n@@"}}'),
 *   ["a/b.ts"],
 * );
 * deepEqual(readHookPaths('{"cwd":"/a","tool_name":"Edit","tool_input":{"path":"b.ts"}}'), ["/a/b.ts"]);
 * deepEqual(readHookPaths('{"tool_name":"Bash","tool_input":{"command":"ls"}}'), []);
 * ```
 */
export function readHookPaths(text: string): string[] {
  const { tool_name: tool, tool_input: input, cwd } = parseHook(text);
  const paths = tool === "apply_patch"
    ? [...String(input?.command).matchAll(PATCHED)].map(([, path]) => path)
    : [input?.file_path ?? input?.notebook_path ?? input?.path];
  // Paths containing NUL cannot exist. Resolve against the agent's `cwd`, which may differ from the hook's.
  return paths.filter((path) => typeof path === "string").filter((path) => !path.includes("\0"))
    .map((path) => typeof cwd === "string" && !path.startsWith("/") ? `${cwd}/${path}` : path);
}

/** Matches the file headers of an `apply_patch` patch. */
const PATCHED = /^\*\*\* (?:(?:Add|Update|Delete) File|Move to): (.+?)\s*$/gm;

function parseHook(
  text: string,
): { cwd?: unknown; tool_name?: unknown; tool_input?: Record<string, unknown> | null } {
  try {
    return JSON.parse(text) ?? {};
  } catch (cause) {
    throw new UsageError(
      `Invalid hook JSON on standard input: ${(cause as Error).message}.`,
    );
  }
}
