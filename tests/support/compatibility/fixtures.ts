/**
 * Finds the recorded fixtures, and lists the fields that they contain.
 *
 * @module
 */
import { existsSync, readdirSync } from "node:fs";
import { DatabaseSync } from "node:sqlite";
import { fileURLToPath } from "node:url";
import { SOFTWARE_VERSION } from "../../../client/protocol/version.ts";
import { FORMAT as BACKUP_FORMAT } from "../../../server/backup/format.ts";
import { FORMAT as HISTORY_FORMAT } from "../../../server/history/format.ts";
import { decodeLines } from "../../../server/store/journal/codec.ts";
import { FORMAT } from "../../../server/store/journal/format.ts";
import { temporaryDirectory } from "../daemon/daemon.ts";

export const FIXTURES = fileURLToPath(new URL("../../fixtures/compatibility", import.meta.url));

/** The folder of this version's fixtures. A new minor version or a raised number needs a new one. */
export const CURRENT_FIXTURE = [
  SOFTWARE_VERSION.split(".", 2).join("."),
  `journal${FORMAT.format}`,
  `history${HISTORY_FORMAT}`,
  `backup${BACKUP_FORMAT}`,
].join("-");

/** Returns the versions whose fixtures include this file. */
export function fixturesWith(file: string) {
  return readdirSync(FIXTURES).filter((version) => existsSync(`${FIXTURES}/${version}/${file}`)).map(
    (version) => {
      const folder = `${FIXTURES}/${version}`;
      return {
        version,
        folder,
        readJson: (name: string) => JSON.parse(Deno.readTextFileSync(`${folder}/${name}`)),
      };
    },
  );
}

/** The maps whose keys are names in the code, rather than users' data. */
const MAPS_WITH_FIXED_KEYS = ["health", "recovery", "secrets"];

/** Returns the sorted paths of all fields in a recording's journal, database head and history. */
export function storedFields(folder: string): string[] {
  const paths = new Set<string>();
  const add = (path: string, value: unknown) => {
    paths.add(path);
    if (typeof value !== "object" || value === null) return;
    for (const [key, inner] of Object.entries(value)) {
      add(Array.isArray(value) ? path : `${path}.${key}`, inner);
    }
  };
  const addLines = (bytes: Uint8Array) => {
    for (const record of [...decodeLines(bytes)].flatMap(({ records }) => records!)) {
      const { map = "record", key } = record as { map?: string; key?: string };
      add(MAPS_WITH_FIXED_KEYS.includes(map) ? `${map}/${key}` : map, record);
    }
  };
  addLines(Deno.readFileSync(`${folder}/directory/journal`));
  const { keys } = JSON.parse(Deno.readTextFileSync(`${folder}/etcd.json`));
  for (const key of ["head", "active"]) addLines(Uint8Array.fromBase64(keys[`distrilock/${key}`]));

  // Opening the file in place would create SQLite's log beside it.
  using scratch = temporaryDirectory();
  Deno.copyFileSync(`${folder}/history.db`, `${scratch.path}/history.db`);
  using history = new DatabaseSync(`${scratch.path}/history.db`);
  for (const row of history.prepare("SELECT * FROM entries").all()) {
    add(`history/${row.outcome}`, { ...row, details: JSON.parse(row.details as string) });
  }
  return [...paths].sort();
}
