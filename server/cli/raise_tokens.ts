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
import { LedgerError } from "../store/format/ledger.ts";
import { isLedgerInUse } from "../store/directory/ledger.ts";
import { raiseLedger } from "../store/directory/sharing.ts";
import { PRIVATE_DIRECTORY } from "../store/format/private_directory.ts";
import { withEtcd } from "../cluster/etcd_client.ts";
import { raiseEtcdTokens } from "../store/etcd/repair.ts";
import { ifExists, openFile, syncDirectory } from "../store/local/files.ts";
import { checkFormat, hasLocalJournal, inUse, ownDirectory, pathOf } from "../store/local/owner.ts";
import { readFloor, writeLimit } from "../store/local/token_counter.ts";
import { isOnNfs } from "../store/doctor/local.ts";
import { FLOOR_MAX } from "../store/token_floor.ts";

/** Resolves to the text to print. Rejects with a UsageError, a LedgerError, an EtcdFault or an OS error. */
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
    throw new LedgerError(
      `Cannot raise tokens: ${directory} does not exist. Check --directory, or create it.`,
    );
  }
  using libc = Libc.openIfAvailable(libcPath);
  const own = `${directory}/${PRIVATE_DIRECTORY}`;
  const hasLedger = libc !== undefined && isOnNfs(directory, libc) && !hasLocalJournal(directory);
  if (!hasLedger) checkFormat(directory);
  const path = pathOf(directory, hasLedger ? "ledger" : "tokens");
  if (libc) {
    // Files created through libc inherit the directory's owner, so the command is safe to run as root.
    libc.makeDirectory(own);
    for (const each of [path, pathOf(directory, "owner")]) {
      const fd = libc.open(each, "open-or-create");
      if (fd < 0) throw new LedgerError(`Cannot open ${each}. Run "distrilock doctor" to find out why.`);
      // Daemons on NFS do not lock the owner file.
      const isUsed = isLedgerInUse(libc, fd);
      libc.close(fd);
      if (isUsed) throw inUse(directory);
    }
  } else Deno.mkdirSync(own, { recursive: true, mode: 0o700 });
  using _owner = ownDirectory(directory);
  const floor = (hasLedger ? raiseLedger : raiseLimit)(directory, Number(text), SYSTEM_CLOCK.wallMs());
  for (const each of [own, directory]) syncDirectory(each);
  return `Fencing tokens in ${directory} now start above ${floor}.\n`;
}

function raiseLimit(directory: string, token: number, wallMs: number): number {
  const path = pathOf(directory, "tokens");
  using file = openFile(path);
  const floor = Math.max(token, readFloor(file, path, wallMs));
  writeLimit(file, floor);
  return floor;
}
