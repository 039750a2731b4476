/**
 * Lists the project's text files with git, falling back to a directory walk that honours `.gitignore`.
 *
 * @module
 */
import { SourceFile } from "./source_file.ts";

/** The root of the project. */
export const ROOT = new URL("../../", import.meta.url);

const TEXT =
  /(?:\.(?:ts|js|mjs|md|json|jsonc|sh|py|c|h|txt|yml|yaml|html|css|service)|(?:^|\/)(?:run|LICENSE|Dockerfile))$/;

/** Generated code is exempt from the checks. */
const GENERATED = /\/gen\/\w+\.ts$/;

/** Reads all handwritten text files, sorted by path. */
export function readTree(root: URL = ROOT): SourceFile[] {
  const paths = (gitPaths(root) ?? walkedPaths(root)).filter((path) =>
    TEXT.test(path) && !GENERATED.test(path)
  )
    .toSorted();
  return paths.flatMap((path) => {
    const text = readText(new URL(encodeURI(path), root));
    return text === undefined ? [] : [new SourceFile(path, text)];
  });
}

/** Lists files that git does not ignore. Undefined if git is missing or this is not a checkout. */
export function gitPaths(root: URL): string[] | undefined {
  // safe.directory allows a checkout owned by another user, which is common in containers.
  const args = ["-c", "safe.directory=*", "ls-files", "-z", "--cached", "--others", "--exclude-standard"];
  try {
    const { success, stdout } = new Deno.Command("git", { args, cwd: root, stderr: "null" }).outputSync();
    return success
      ? [...new Set(new TextDecoder().decode(stdout).split("\0").filter((path) => path !== ""))]
      : undefined;
  } catch (error) {
    if (error instanceof Deno.errors.NotFound) return undefined;
    throw error;
  }
}

/** Lists files under `root`, skipping `.git` and the directories named in `.gitignore`. */
export function walkedPaths(root: URL): string[] {
  const ignored = new Set([
    ".git",
    ...(readText(new URL(".gitignore", root)) ?? "").split("\n").map((line) => line.replace(/\/$/, "")),
  ]);
  const walk = (prefix: string): string[] =>
    [...Deno.readDirSync(new URL(encodeURI(prefix), root))].flatMap(({ name, isDirectory, isFile }) => {
      if (ignored.has(name)) return [];
      if (isDirectory) return walk(`${prefix}${name}/`);
      return isFile ? [prefix + name] : [];
    });
  return walk("./").map((path) => path.slice(2));
}

function readText(url: URL): string | undefined {
  try {
    return Deno.readTextFileSync(url);
  } catch (error) {
    // Git still lists files whose deletion is not staged.
    if (error instanceof Deno.errors.NotFound) return undefined;
    throw error;
  }
}
