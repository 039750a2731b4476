/**
 * `distrilock raise-tokens`: raises the token floor of a store, typically after its data was lost.
 *
 * @module
 */
import { ParsedArgs, UsageError } from "../../client/cli/command.ts";
import { Libc } from "../../ffi/libc.ts";
import { configOf, type ReadVariable } from "../config/config.ts";
import { configOptions } from "../config/options.ts";
import { SYSTEM_CLOCK } from "../runtime/clock.ts";
import { DirectoryError } from "../store/directory/errors.ts";
import { makeDirectories } from "../cluster/directory.ts";
import { withEtcd } from "../cluster/etcd_client.ts";
import { raiseEtcdTokens } from "../store/etcd/repair.ts";
import { ifExists, openFile, syncDirectory } from "../store/directory/local/files.ts";
import { ownDirectory, pathOf, privateDirectoryOf } from "../store/directory/local/owner.ts";
import { compareSettings } from "../store/directory/local/settings.ts";
import { readFloor, writeLimit } from "../store/directory/local/token_counter.ts";
import { isOnNfs } from "../store/directory/nfs/mount.ts";
import { raiseNfsTokens } from "../store/directory/nfs/repair.ts";
import { FLOOR_MAX } from "../store/token_floor.ts";
import { startThreads } from "./repair.ts";

/**
 * Resolves to the text to print. Rejects with a UsageError, a DirectoryError, an EtcdFault or an OS error.
 */
export async function runRaiseTokens(argv: readonly string[], env: ReadVariable): Promise<string> {
  const args = new ParsedArgs(argv, { name: "raise-tokens", operands: "TOKEN", options: configOptions() });
  const text = args.operands.join(" ");
  if (!/^\d+$/.test(text) || Number(text) > FLOOR_MAX) {
    throw new UsageError(
      `Invalid token ${JSON.stringify(text)}: expected an integer from 0 to ${FLOOR_MAX}.`,
    );
  }
  const config = configOf(args, env, Deno.readTextFileSync);
  const { directory, libc: libcPath } = config;
  if (config.etcd) {
    const floor = await withEtcd(config, (calls, keys) => raiseEtcdTokens(calls, keys, Number(text)));
    return `Fencing tokens will start above ${floor} once you have restarted the active server.\n`;
  }
  if (!ifExists(() => Deno.statSync(directory))) {
    throw new DirectoryError(
      `Cannot raise tokens: ${directory} does not exist. Check --directory, or create it.`,
    );
  }
  using libc = Libc.openIfAvailable(libcPath);
  const failure = makeDirectories(directory, libc);
  if (failure) throw failure;
  const isNfs = isOnNfs(directory, libc);
  compareSettings(directory, { election: isNfs ? "nfs" : "local" });
  let floor: number;
  if (isNfs) {
    await using threads = startThreads(config);
    libc!.makeDirectory(pathOf(directory, "terms"));
    floor = await raiseNfsTokens(threads, directory, Number(text));
  } else floor = raiseLimit(directory, Number(text), SYSTEM_CLOCK.wallMs());
  return `Fencing tokens in ${directory} now start above ${floor}.\n`;
}

function raiseLimit(directory: string, token: number, wallMs: number): number {
  const path = pathOf(directory, "tokens");
  using _owner = ownDirectory(directory);
  using file = openFile(path);
  const floor = Math.max(token, readFloor(file, path, wallMs));
  writeLimit(file, floor);
  for (const each of [privateDirectoryOf(directory), directory]) syncDirectory(each);
  return floor;
}
