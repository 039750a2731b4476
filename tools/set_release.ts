/**
 * Sets the version and the repository's address in every file. See "Releasing" in `CONTRIBUTING.md`.
 *
 * ```sh
 * deno task set-release --version X.Y.Z --repository https://github.com/OWNER/REPO
 * ```
 *
 * The root `deno.json` holds the current values. `--repository` is optional once it has been set.
 *
 * @module
 */
import { execFileSync } from "node:child_process";
import { globSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { parseArgs } from "node:util";

const USAGE = "Usage: deno task set-release --version X.Y.Z [--repository https://github.com/OWNER/REPO]";
const CHANGELOG = "CHANGELOG.md";
/** Data that earlier releases have written. */
const RECORDED = "tests/fixtures/compatibility/";

/**
 * The files that state our version, and the text that precedes it there. Replacing the bare number would
 * also change dependencies and statements about old releases.
 */
const VERSION_PLACES: readonly (readonly [path: RegExp, prefix: RegExp])[] = [
  [/^((client\/)?deno|package)\.json$/, /^ {2}"version": "/],
  [/^client\/protocol\/version\.ts$/, /SOFTWARE_VERSION = "/],
  [/^client\/python\//, /__version__ = "/],
  [/\/pyproject\.toml$/, /^version = "|"distrilock-server==/],
  [/^client\/go\//, /\/client\/go v/],
  [/\/Chart\.yaml$/, /^(version|appVersion): /],
  [/\/Dockerfile$/, /image\.version="/],
  [/\.(md|xml)$/, /<artifactId>distrilock-client<\/artifactId>\s*<version>/],
  [/\.(md|yml)$/, /\bdistrilock(-client)?[-:@]|\$image:|charts\/distrilock --version /],
];

/** In Markdown, the installation from a clone, followed by a comment with the text that replaces it. */
const INSTALLATION = /<!-- before the first release -->[^]*?<!-- after the first release\s+([^]*?)\s+-->/g;

/** The command cannot proceed with these arguments or files. Nothing has been changed. */
export class InputError extends Error {}

/** Returns a file's text with `version` wherever it states our version. */
export function withVersion(path: string, text: string, version: string): string {
  if (path === CHANGELOG || path.startsWith(RECORDED)) return text;
  for (const [paths, prefix] of VERSION_PLACES) {
    if (!paths.test(path)) continue;
    text = text.replace(new RegExp(`(?<=${prefix.source})\\d+\\.\\d+\\.\\d+`, "gm"), version);
  }
  return text;
}

/** Returns the start of the URLs and Go module paths, the image registry, and the Maven group. */
function namesOf(repository: string): string[] {
  const { host, pathname } = new URL(repository);
  const owner = pathname.split("/")[1]!.toLowerCase();
  const [registry, group] = host === "github.com"
    ? ["ghcr.io", "io.github"]
    : ["registry.invalid", "invalid.example"];
  return [host + pathname, `${registry}/${owner}`, `${group}.${owner}`];
}

function withAddress(text: string, from: string, to: string): string {
  const [oldNames, newNames] = [namesOf(from), namesOf(to)];
  // A longer name belongs to another owner or repository.
  const pattern = new RegExp(`(?:${oldNames.map(RegExp.escape).join("|")})(?![\\w-])`, "g");
  return text.replace(pattern, (name) => newNames[oldNames.indexOf(name)]!);
}

/** Dates the unreleased entry, and applies `update` to everything above the released entries. */
function releaseChangelog(text: string, version: string, update: (text: string) => string): string {
  const releasedAt = /^## \S+ \(\d{4}-\d\d-\d\d\)$/m.exec(text)?.index ?? text.length;
  const [head, released] = [update(text.slice(0, releasedAt)), text.slice(releasedAt)];
  if (released.startsWith(`## ${version} (`)) return head + released;
  const unreleased = /^## (\S+ \(unreleased\)|Unreleased)$/m;
  if (!unreleased.test(head)) {
    throw new InputError(`${CHANGELOG} has no entry for ${version}. Add one at the top, as "## Unreleased".`);
  }
  return head.replace(unreleased, `## ${version} (${new Date().toISOString().slice(0, 10)})`) + released;
}

function checkArguments(version: string, repository: string, currentVersion: string): void {
  // Python spells prereleases differently from the other registries.
  if (!/^(0|[1-9]\d*)(\.(0|[1-9]\d*)){2}$/.test(version)) {
    throw new InputError(`--version must be three numbers, as in 1.2.3 (got "${version}").`);
  }
  if (parseInt(version) >= 2) {
    throw new InputError(`--version ${version} is not supported: Go would require new module paths.`);
  }
  if (version.localeCompare(currentVersion, "en", { numeric: true }) < 0) {
    throw new InputError(`--version must be at least the current ${currentVersion} (got ${version}).`);
  }
  if (!/^https:\/\/github\.com\/[a-zA-Z\d][a-zA-Z\d-]*\/\w([\w.-]*\w)?(?<!\.git)$/.test(repository)) {
    throw new InputError(
      `--repository must have the form https://github.com/OWNER/REPO, without ".git" (got "${repository}").`,
    );
  }
}

/** Rewrites and formats the files that git tracks in `root`, and returns the paths of those that changed. */
export function setRelease(root: string, version: string, newRepository?: string): string[] {
  const current = JSON.parse(Deno.readTextFileSync(`${root}/deno.json`));
  const repository = newRepository ?? current.repository;
  checkArguments(version, repository, current.version);
  const update = (text: string) => withAddress(text, current.repository, repository);

  // -I leaves out binary files.
  const paths = execFileSync("git", ["grep", "-Ilz", ""], { cwd: root, encoding: "utf8" }).split("\0");
  const changes = new Map<string, string>();
  for (const path of paths.filter((path) => path !== "" && !path.startsWith(RECORDED))) {
    const before = Deno.readTextFileSync(`${root}/${path}`);
    let text = path === CHANGELOG ? releaseChangelog(before, version, update) : update(before);
    if (path.endsWith(".md")) text = text.replace(INSTALLATION, "$1");
    text = withVersion(path, text, version);
    if (text !== before) changes.set(path, text);
  }
  for (const [path, text] of changes) Deno.writeTextFileSync(`${root}/${path}`, text);
  const changed = [...changes.keys()];
  execFileSync(Deno.execPath(), ["fmt", "--quiet", "deno.json", ...changed], { cwd: root });
  return changed;
}

/** Records the fixtures of a new minor version, which the tests require. */
function recordFixtures(root: string, version: string): void {
  const folder = `${RECORDED}${version.split(".", 2).join(".")}-*`;
  if (globSync(folder, { cwd: root }).length > 0) return;
  execFileSync(Deno.execPath(), ["run", "-A", "tests/support/compatibility/record.ts"], { cwd: root });
  console.log(`Recorded ${folder}. Add it to the commit.`);
}

function readArguments() {
  try {
    const options = { version: { type: "string" }, repository: { type: "string" } } as const;
    return parseArgs({ args: Deno.args, options }).values;
  } catch (cause) {
    throw new InputError((cause as Error).message, { cause });
  }
}

if (import.meta.main) {
  try {
    const { version = "", repository } = readArguments();
    const root = fileURLToPath(new URL("../", import.meta.url));
    const { length } = setRelease(root, version, repository);
    recordFixtures(root, version);
    console.log(`Changed ${length} files. Review and commit them, then push the tag v${version}.`);
  } catch (error) {
    if (!(error instanceof InputError)) throw error;
    console.error(`${error.message}\n${USAGE}`);
    Deno.exit(64);
  }
}
