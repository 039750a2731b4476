/**
 * Third-party runtimes and compilers from npm, pinned by `toolbox/package.json` and its lock file. They are
 * installed once into `dist/` and shared by all test runs.
 *
 * @module
 */

import { fileURLToPath } from "node:url";
const ROOT = fileURLToPath(new URL("../../../../", import.meta.url));
const SOURCE = `${ROOT}tests/clients/typescript/runtimes/toolbox`;
const ARCHITECTURE = Deno.build.arch === "aarch64" ? "arm64" : "x64";
const BUN_ARCHITECTURE = Deno.build.arch === "aarch64" ? "aarch64" : "x64";

/** Paths of the installed tools. */
export interface Toolbox {
  /** The directory of its packages. */
  readonly packages: string;
  /** Runtime executables; undefined if unavailable on this platform. */
  readonly node24: string | undefined;
  readonly bun: string | undefined;
  /** A release of Deno, and a program that was compiled with it; undefined where there is none. */
  readonly compiler: { readonly deno: string; readonly compiled: string } | undefined;
}

/** Opens the toolbox, installing it if necessary. Throws with npm's output on failure. */
export async function openToolbox(): Promise<Toolbox> {
  const directory = await installPackages(SOURCE);
  const packages = `${directory}/node_modules`;
  const deno = program(`${packages}/@deno/linux-${ARCHITECTURE}-glibc/deno`);
  const compiled = program(`${packages}/@stdy/cli-linux-${ARCHITECTURE}/bin/steady`);
  return {
    packages,
    node24: program(`${packages}/node-linux-${ARCHITECTURE}/bin/node`),
    bun: program(`${packages}/@oven/bun-linux-${BUN_ARCHITECTURE}/bin/bun`),
    compiler: deno && compiled ? { deno, compiled } : undefined,
  };
}

/** Installs the packages of the lock file in `source`, and returns the parent of their `node_modules`. */
export async function installPackages(source: string): Promise<string> {
  const lock = await Deno.readTextFile(`${source}/package-lock.json`);
  const directory = `${ROOT}dist/toolbox/${await digest(lock)}`;
  await Deno.mkdir(directory, { recursive: true });
  using guard = await Deno.open(`${directory}/.lock`, { create: true, write: true });
  // Serialize installation, because test files run concurrently.
  await guard.lock(true);
  if (!pathExists(`${directory}/.filled`)) await fill(directory, source);
  return directory;
}

/** Runs a program and returns its stdout. Throws with its full output on failure. */
export async function runProgram(
  program: string,
  args: readonly string[],
  options: ProgramOptions,
): Promise<string> {
  const { success, code, stdout, stderr } = await new Deno.Command(program, {
    args: [...args],
    stdin: "null",
    ...options,
  }).output();
  const [output, errors] = [stdout, stderr].map((bytes) => new TextDecoder().decode(bytes));
  if (success) return output ?? "";
  throw new Error(`${program} ${args.join(" ")} ended with ${code}\n${output}\n${errors}`);
}

/** Where and how a program runs. */
export interface ProgramOptions {
  readonly cwd: string;
  /** Additional environment variables. */
  readonly env?: Readonly<Record<string, string>>;
  /** Kills the program when aborted. */
  readonly signal?: AbortSignal;
}

async function fill(directory: string, source: string): Promise<void> {
  for (const name of ["package.json", "package-lock.json"]) {
    await Deno.copyFile(`${source}/${name}`, `${directory}/${name}`);
  }
  // No install scripts are needed, because the packages contain the executables.
  await runProgram("npm", ["ci", "--ignore-scripts", "--no-audit", "--no-fund"], { cwd: directory });
  await Deno.writeTextFile(`${directory}/.filled`, "");
}

function program(path: string): string | undefined {
  return pathExists(path) ? path : undefined;
}

function pathExists(path: string): boolean {
  try {
    Deno.statSync(path);
    return true;
  } catch (error) {
    if (error instanceof Deno.errors.NotFound) return false;
    throw error;
  }
}

async function digest(text: string): Promise<string> {
  const bytes = new Uint8Array(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(text)));
  return bytes.toHex().slice(0, 16);
}
