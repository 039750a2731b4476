/**
 * Bundles the client and the suite with esbuild.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { type BuildOptions, buildSync } from "esbuild";

const SUITE = fileURLToPath(new URL("./suite/", import.meta.url));

/** Returns the bundled code. Throws on any esbuild error or warning. */
export function bundle(options: BuildOptions): string {
  const { outputFiles, warnings } = buildSync({ logLevel: "silent", ...options, bundle: true, write: false });
  if (warnings.length > 0) throw new Error(warnings.map(({ text }) => text).join("\n"));
  return outputFiles.map(({ text }) => text).join("\n");
}

/**
 * Bundles the suite for Node, Bun and Deno. The client is resolved from the project's packages at run time.
 */
export function suiteForProcesses(main = "process_main.ts"): string {
  const target = "node20";
  const packages = "external";
  return bundle({
    entryPoints: [SUITE + main],
    format: "esm",
    platform: "node",
    target,
    packages,
  });
}

/** Bundles the project's renewal worker for browsers. */
export function workerForBrowsers(project: string): string {
  return bundle({
    entryPoints: ["@distrilock/client/worker"],
    absWorkingDir: project,
    format: "esm",
    minify: true,
  });
}

/** Bundles the suite and the project's client into one file for browsers. */
export function suiteForBrowsers(project: string): string {
  return bundle({
    entryPoints: [`${SUITE}browser_main.ts`],
    format: "iife",
    // Resolve imports as if the suite were inside the project.
    nodePaths: [`${project}/node_modules`],
  });
}
