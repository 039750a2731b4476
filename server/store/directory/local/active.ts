/**
 * The `active` file, which tells standbys and `openDirectory` where the active daemon of a local directory
 * listens.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { ActiveDaemon } from "../../election.ts";
import { decodeLines } from "../../journal/codec.ts";
import { ifExists } from "./files.ts";
import { pathOf, privateDirectoryOf } from "./owner.ts";

/** Returns the daemon that was last active. Undefined if there was none, or the file is being written. */
export function readActive(directory: string): ActiveDaemon | undefined {
  const [line] = decodeLines(ifExists(() => Deno.readFileSync(pathOf(directory, "active"))) ?? Buffer.of());
  const active = line?.records?.[0] as ActiveDaemon | undefined;
  // Containers can mount the directory at different paths.
  return active && { ...active, socket: `${privateDirectoryOf(directory)}/${active.socket}` };
}
