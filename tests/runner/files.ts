/**
 * The test files, and how each has to run.
 *
 * @module
 */
import { globSync } from "node:fs";
import { join, resolve } from "node:path";
import { fileURLToPath } from "node:url";

export const ROOT = new URL("../../", import.meta.url);

/** Paths from the repository's root. The tests on Kubernetes need a cluster, and have their own task. */
export const ALL_FILES: readonly string[] = globSync("tests/**/*_test.ts", { cwd: ROOT }).sort()
  .filter((file) => !file.startsWith("tests/kubernetes/"));

export function sourceOf(file: string): string {
  return Deno.readTextFileSync(new URL(file, ROOT));
}

/** Returns the test files in a file or folder, which is relative to the working directory. */
export function filesUnder(path: string): string[] {
  return ALL_FILES.filter((file) => join(fileURLToPath(ROOT), file, "/").startsWith(`${resolve(path)}/`));
}

export function isEndToEnd(file: string): boolean {
  return file.startsWith("tests/e2e/") || file.startsWith("tests/clients/");
}

/** These miss the server's own deadlines if they share the CPUs. */
export function runsAlone(file: string): boolean {
  return file.startsWith("tests/e2e/nfs/") || file.startsWith("tests/e2e/load/");
}

/** Whether a file is a static check, whose earlier result says nothing after any edit. */
export function checksAllSources(file: string): boolean {
  return file.startsWith("tests/tidy/") || file.startsWith("tests/e2e/lint/");
}

/** Whether a file builds every kind of store itself, so that `--store` would only repeat its tests. */
export function usesStoreHarness(file: string): boolean {
  return sourceOf(file).includes("/store_harness.ts");
}
