// Checks that the reference pages list every limit and log event.
import { deepEqual } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { LIMIT_RULES } from "../../../server/runtime/limits.ts";
import { configOptions } from "../../../server/config/options.ts";

const ROOT = fileURLToPath(new URL("../../../", import.meta.url));
const CONFIGURATION = Deno.readTextFileSync(`${ROOT}docs/reference/configuration.md`);
const LOG_EVENTS = Deno.readTextFileSync(`${ROOT}docs/reference/log-events.md`);

/** Yields the contents of every TypeScript file under a folder. */
function* sources(folder: string): Generator<string> {
  for (const { name, isDirectory } of Deno.readDirSync(folder)) {
    if (isDirectory) yield* sources(`${folder}/${name}`);
    else if (name.endsWith(".ts")) yield Deno.readTextFileSync(`${folder}/${name}`);
  }
}

Deno.test("configuration.md lists every limit with its flag and default", () => {
  const rows = [...CONFIGURATION.matchAll(/^\| `--([a-z-]+)` +\| +(\S+) \|/gm)];
  const documented = rows.map(([, flag, defaultValue]) => [flag, defaultValue]);
  const expected = configOptions().flatMap(({ name, value = "", help }) => {
    const [, defaultValue] = /\(default (\S+)\)$/.exec(help) ?? [];
    return defaultValue !== undefined && ["N", "TIME"].includes(value) ? [[name, defaultValue]] : [];
  });
  deepEqual(documented, expected);
  deepEqual(documented.length, Object.keys(LIMIT_RULES).length);
});

Deno.test("log-events.md lists every event at level info or above", () => {
  const documented = new Set([...LOG_EVENTS.matchAll(/`([a-z_]+\.[a-z_]+)`/g)].map(([, event]) => event));
  const logged = [...sources(`${ROOT}server`)].flatMap((text) =>
    [...text.matchAll(/log\.(?:info|warn|error)\("([a-z_]+\.[a-z_-]+)"/g)].map(([, event = ""]) => event)
  );
  // lock.granted appears only in a docstring example.
  const missing = new Set(logged.filter((event) => event !== "lock.granted" && !documented.has(event)));
  deepEqual([...missing], []);
});
