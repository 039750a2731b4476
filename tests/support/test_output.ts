/**
 * Rewrites the output of `deno test` for `tests/run.ts`. Deno knows only the generated modules that import
 * the test files, so those modules record where each test is defined.
 *
 * @module
 */
import { createInterface } from "node:readline";
import { Readable } from "node:stream";
import { stripVTControlCharacters } from "node:util";

const ROOT = new URL("../../", import.meta.url).href;
const PROGRESS_INTERVAL_MS = 5_000;

/**
 * Makes `Deno.test` append each test's name and `FILE:LINE` to the file at `path`. The location is that of
 * the outermost call, because many tests are registered by a shared helper.
 */
export function recordLocations(path: string): void {
  const test = new Proxy(Deno.test, {
    apply(target, self, args) {
      const frame = new Error().stack!.split("\n").findLast((line) => line.includes("_test.ts:"));
      const location = frame?.match(/file:\S+\.ts:\d+/)?.[0].replace(ROOT, "");
      Deno.writeTextFileSync(path, `${JSON.stringify([args[0].name ?? args[0], location])}\n`, {
        append: true,
      });
      return Reflect.apply(target, self, args);
    },
  });
  Object.assign(Deno, { test });
}

/** Prints the output with each failure's real location. Unless `isVerbose`, only counts the passed tests. */
export async function printOutput(
  output: AsyncIterable<Uint8Array>,
  { locationsPath, isVerbose }: { readonly locationsPath: string; readonly isVerbose: boolean },
): Promise<void> {
  let [passed, printedMs] = [0, performance.now()];
  for await (const raw of createInterface({ input: Readable.from(output) })) {
    const line = stripVTControlCharacters(raw).replace(/^\S*distrilock-tests-\S+\.js => /, "");
    const [, failed] = /^(.*) => \S+\/test_output\.ts:\d+:\d+$/.exec(line) ?? [];
    if (failed !== undefined) console.log(`${failed} => ${locate(failed, locationsPath)}`);
    else if (isVerbose || !/ \.\.\. ok \(\S+\)$/.test(line)) console.log(line);
    else if (line.split(" ... ").length === 2) passed++;
    if (isVerbose || performance.now() - printedMs < PROGRESS_INTERVAL_MS) continue;
    printedMs = performance.now();
    console.log(`${passed} passed after ${Math.round(printedMs / 1_000)} s`);
  }
}

/** Returns the locations of all tests with this name. */
function locate(name: string, locationsPath: string): string {
  const tests = Deno.readTextFileSync(locationsPath).trim().split("\n").map((line) => JSON.parse(line));
  return [...new Set(tests.filter(([each]) => each === name).map(([, location]) => location))].join(", ");
}
