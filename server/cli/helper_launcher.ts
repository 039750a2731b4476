/**
 * A program that runs Deno with its arguments in the background, and exits once that process has printed
 * something or has failed. A helper daemon is started this way so that it is no child of the application,
 * whose tests would report it as a leak.
 *
 * @module
 */
import { disableDebuggerSignal } from "../../client/cli/debugger_signal.ts";

disableDebuggerSignal();
const child = new Deno.Command(Deno.execPath(), {
  args: Deno.args,
  stdin: "null",
  stdout: "piped",
  stderr: "piped",
  detached: true,
}).spawn();
const errors = new Response(child.stderr).text();
const { done: hasExited } = await child.stdout.getReader().read();
if (hasExited) console.error(await errors || `its server exited with status ${(await child.status).code}.`);
Deno.exit(hasExited ? 1 : 0);
