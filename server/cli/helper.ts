/**
 * The program of the helper daemon, which `openDirectory` starts if a directory has no daemon. It takes the
 * flags of `distrilock serve`, but has no client ports and ignores the environment. Until it is ready, its
 * output goes to `helper_launcher.ts`.
 *
 * @module
 */
import { setTimeout as sleep } from "node:timers/promises";
import { disableDebuggerSignal } from "../../client/cli/debugger_signal.ts";
import { readConfig } from "../config/config.ts";
import { Daemon } from "../daemon.ts";
import { SYSTEM_CLOCK } from "../runtime/clock.ts";
import { createLog, type Log } from "../runtime/log.ts";
import { isSystemError } from "../runtime/system_error.ts";
import { ifExists, openFile } from "../store/directory/local/files.ts";
import { pathOf } from "../store/directory/local/owner.ts";

/** Long enough for a series of short programs to share one daemon. */
const IDLE_MS = 3_000;
const TAKEOVER_WAIT_MS = 5_000;
const POLL_MS = 100;
/** The log starts again when it has reached this size. */
const LOG_BYTES_MAX = 2 ** 20;

async function run(flags: readonly string[]): Promise<void> {
  const config = { ...readConfig(flags, () => undefined, () => ""), address: null, httpAddress: null };
  const log = openLog(pathOf(config.directory, "helper.log"));
  const onBroken = (error: unknown) => {
    log.error("server.fatal_error", { error });
    Deno.exit(1);
  };
  const standbyJoined = Promise.withResolvers<void>();
  const daemon = await Daemon.start(config, { log, onBroken, handOver: standbyJoined.resolve });
  for (const signal of ["SIGTERM", "SIGINT"] as const) {
    Deno.addSignalListener(signal, () => void daemon.stop());
  }
  void standbyJoined.promise.then(() => daemon.stop());
  // On NFS, a takeover can outlast the startup.
  for (let waitedMs = 0; !daemon.canServe && waitedMs < TAKEOVER_WAIT_MS; waitedMs += POLL_MS) {
    await sleep(POLL_MS);
  }
  console.log("ready");
  // Another daemon may have become active first.
  for (let idleMs = 0; daemon.isActive && idleMs < IDLE_MS; await sleep(POLL_MS)) {
    // Stopping would write to the deleted directory.
    if (!ifExists(() => Deno.statSync(pathOf(config.directory, "settings")))) return;
    idleMs = daemon.hasClients ? 0 : idleMs + POLL_MS;
  }
  await daemon.stop();
}

/** Throws if the directory is gone, so that a helper never creates it again. */
function openLog(path: string): Log {
  openFile(path).close();
  const write = (line: string) => {
    try {
      Deno.writeTextFileSync(path, line, { create: false, append: Deno.statSync(path).size < LOG_BYTES_MAX });
    } catch (error) {
      // There is nowhere to report this, and a full disk must not cost clients their locks.
      if (!isSystemError(error)) throw error;
    }
  };
  return createLog({ level: "info", write, clock: SYSTEM_CLOCK });
}

disableDebuggerSignal();
try {
  await run(Deno.args);
  Deno.exit(0);
} catch (error) {
  console.error(error instanceof Error ? error.message : error);
  Deno.exit(1);
}
