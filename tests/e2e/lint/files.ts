/**
 * Selects the files for each linter. A file is covered unless it is listed here.
 *
 * @module
 */
import { existsSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { gitPaths, ROOT as ROOT_URL, walkedPaths } from "../../tidy/tree.ts";

export const ROOT = fileURLToPath(ROOT_URL);

/** Files that predate their language's linter. Do not add to this list. */
const EXCLUDED: ReadonlySet<string> = new Set([
  ".ci/install-emulators",
  ".ci/install-etcd",
  ".ci/run",
  "deploy/docker/distrilock",
  "server/cli/init/install.sh",
  "server/store/etcd/gen/generate.sh",
  "tests/bench/go/main.go",
  "tests/bench/java/Bench.java",
  "tests/clients/drivers/JavaDriver.java",
  "tests/clients/drivers/go/main.go",
  "tests/clients/java/Exit.java",
  "tests/clients/java/Outage.java",
  "tests/clients/java/VirtualThreads.java",
  "tests/clients/java/spring/Application.java",
  "tests/clients/java/spring/AutoConfigurationTest.java",
  "tests/clients/java/spring/RedissonAspectTest.java",
  "tests/clients/java/spring/RegistryTest.java",
  "tests/clients/java/spring/ShedLockTest.java",
  "tests/clients/java/spring/TransactionTest.java",
  "tests/clients/java/spring/integration7/DistributedLockTest.java",
  "tests/e2e/deploy/platforms/like_macos.sh",
  "tests/e2e/nfs/guest.sh",
  "tests/support/build_image.sh",
  "tests/support/gob_client.go",
  "tools/rehearse.sh",
  "tools/release.sh",
]);

const PATHS = (gitPaths(ROOT_URL) ?? walkedPaths(ROOT_URL))
  .filter((path) => !path.startsWith("tests/fixtures/") && existsSync(ROOT + path));

export function isExcluded(path: string): boolean {
  return EXCLUDED.has(path);
}

/** Returns the covered files with an extension such as `.go`, relative to the root. */
export function filesWith(extension: string): string[] {
  return PATHS.filter((path) => path.endsWith(extension) && !isExcluded(path));
}

/** Returns the covered shell scripts, including those that only have a shebang. */
export function shellScripts(): string[] {
  const hasShebang = (path: string) => /^#!.*\b(?:ba|da)?sh\b/.test(Deno.readTextFileSync(ROOT + path));
  const others = PATHS.filter((path) =>
    !/\.\w+$/.test(path) && !isExcluded(path) && Deno.statSync(ROOT + path).isFile
  );
  return [...filesWith(".sh"), ...others.filter(hasShebang)];
}
