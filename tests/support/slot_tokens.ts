/**
 * Gives the slots of a semaphore equal tokens. The directory store counts each slot's tokens in its own lock
 * file, so they can be equal by chance.
 *
 * @module
 */
import { slotNames } from "../../server/lock/slot_names.ts";
import { LINE_BYTES, writeLine } from "../../server/store/format/record.ts";
import { lockFileName } from "../../server/store/directory/file_names.ts";

/**
 * Creates the lock files of an unused semaphore so that the first grant of every slot gets the same token.
 * `lastToken` can be any token that the running daemon has issued. A record below its floor would be ignored.
 */
export function alignSlotTokens(directory: string, name: string, slots: number, lastToken: number): void {
  const record = new Uint8Array(LINE_BYTES);
  writeLine(record, 0, { letter: "T", number: lastToken, mode: "EX", origin: "d" });
  for (const slot of slotNames(name, slots)) {
    Deno.writeFileSync(`${directory}/${lockFileName(slot)}`, record, { createNew: true });
  }
}
