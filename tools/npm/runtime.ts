/**
 * Starts the package's bundled server code on the Deno binary that npm installed with the package.
 *
 * @module
 */
import { type ChildProcess, spawn, type StdioOptions } from "node:child_process";
import { createRequire } from "node:module";
import process from "node:process";
import { fileURLToPath } from "node:url";

const { platform, arch } = process;
const DENO_PACKAGE = `@deno/${platform}-${arch}${platform === "linux" ? "-glibc" : ""}`;
/** The path of the executable within `node_modules`. */
export const DENO_BINARY = `${DENO_PACKAGE}/deno${platform === "win32" ? ".exe" : ""}`;

/** Ignores the configuration of the user's project, and sets the runtime flag from our own `deno.json`. */
export const FLAGS = ["-qA", "--no-config", "--no-lock", "--no-npm", "--unstable-no-legacy-abort"];

/** Deno is not installed, or cannot run on this system. */
export class RuntimeUnavailableError extends Error {
  override readonly name = "RuntimeUnavailableError";
  readonly code = "RUNTIME_UNAVAILABLE";

  constructor(cause: unknown) {
    super(
      `Cannot run the server: ${DENO_PACKAGE} is missing or does not run here. The server requires macOS, ` +
        "Windows or Linux with glibc (not Alpine), on x64 or arm64. Install distrilock without --omit=optional.",
      { cause },
    );
  }
}

/** Returns the command for an entry point in the package's `lib` folder. Throws if Deno is not installed. */
export function denoCommand(entry: "main" | "supervised"): [string, ...string[]] {
  const script = fileURLToPath(new URL(`../lib/${entry}.js`, import.meta.url));
  return [createRequire(import.meta.url).resolve(DENO_BINARY), "run", ...FLAGS, script];
}

/** Runs an entry point in the package's `lib` folder. Rejects with {@link RuntimeUnavailableError}. */
export async function spawnDeno(
  entry: "main" | "supervised",
  args: readonly string[],
  stdio: StdioOptions,
  environment: Readonly<Record<string, string | undefined>> = process.env,
): Promise<ChildProcess> {
  const env = { ...environment, DENO_NO_UPDATE_CHECK: "1", DENO_NO_PACKAGE_JSON: "1" };
  try {
    const [deno, ...flags] = denoCommand(entry);
    const child = spawn(deno, [...flags, ...args], { stdio, env });
    if (child.pid === undefined) await new Promise((_, reject) => child.once("error", reject));
    return child;
  } catch (cause) {
    throw new RuntimeUnavailableError(cause);
  }
}
