/**
 * What bundlers make of the client and of the suite, with esbuild.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { type BuildOptions, buildSync } from "esbuild";

const SUITE = fileURLToPath(new URL("./suite/", import.meta.url));

/** Bundles, and gives the text. Throws with what esbuild says, warnings too. */
export function bundle(options: BuildOptions): string {
  const { outputFiles, warnings } = buildSync({ logLevel: "silent", ...options, bundle: true, write: false });
  if (warnings.length > 0) throw new Error(warnings.map(({ text }) => text).join("\n"));
  return outputFiles.map(({ text }) => text).join("\n");
}

/** The suite as one file for processes, which finds the client in the packages of its project. */
export function suiteForProcesses(): string {
  const target = "node20";
  const packages = "external";
  return bundle({
    entryPoints: [`${SUITE}process_main.ts`],
    format: "esm",
    platform: "node",
    target,
    packages,
  });
}

/** The program of the pilot of a project. */
export function pilotForBrowsers(project: string): string {
  return bundle({
    entryPoints: ["@distrilock/client/worker"],
    absWorkingDir: project,
    format: "esm",
    minify: true,
  });
}

/** The suite and the client of a project as one file for browsers. */
export function suiteForBrowsers(project: string): string {
  return bundle({
    entryPoints: [`${SUITE}browser_main.ts`],
    format: "iife",
    // As if the suite stood in the project.
    nodePaths: [`${project}/node_modules`],
  });
}
