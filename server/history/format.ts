/**
 * The version of the history's file, and the conversion of earlier files.
 *
 * @module
 */
import type { DatabaseSync } from "node:sqlite";

/**
 * Raise it with every change to the tables or to what they contain, and add the conversion to
 * {@link UPGRADES}. Files of every earlier release must stay readable.
 */
export const FORMAT = 4;
/** The format of the first release. */
const FIRST_FORMAT = 2;

/** The SQL that converts a file to each format from the previous one. */
const UPGRADES: Readonly<Record<number, string>> = {
  // Format 2 has two spellings of each. Permissions are checked only for a blocker under its current name.
  3: `
    UPDATE entries SET details = json_remove(json_set(details, '$.blocker', details -> '$.behind'), '$.behind')
      WHERE details -> '$.behind' IS NOT NULL;
    UPDATE entries SET outcome = 'superseded', details = json_remove(details, '$.why')
      WHERE outcome = 'replaced' AND details ->> '$.why' = 'superseded by a newer request';`,
};

/**
 * Converts a file of an earlier release to {@link FORMAT}, one transaction per step. Throws if the file has a
 * format that this release cannot read, and then leaves it intact.
 */
export function upgradeHistory(database: DatabaseSync): void {
  const { format, tables } = database.prepare(
    "SELECT user_version AS format, (SELECT count(*) FROM sqlite_schema) AS tables FROM pragma_user_version",
  ).get() as { format: number; tables: number };
  if (tables === 0 && format <= FORMAT) return;
  if (format < FIRST_FORMAT || format > FORMAT) {
    throw new Error(
      `it was written by ${
        format > FORMAT ? "a newer" : "an earlier"
      } version, in format ${format}. This one ` +
        `reads formats ${FIRST_FORMAT} to ${FORMAT}. The file was left intact. Use that version, or move the file away.`,
    );
  }
  for (let next = format + 1; next <= FORMAT; next++) {
    database.exec(`BEGIN; ${UPGRADES[next] ?? ""} PRAGMA user_version = ${next}; COMMIT;`);
  }
}
