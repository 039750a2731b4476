/**
 * Holds a lock until killed: `holder_program.ts TARGET NAME MODE GRACE_MS`. TARGET is a lock directory or a
 * comma-separated list of daemon URLs. Prints the token, and the time since boot if the lock is lost.
 *
 * @module
 */
import { Libc } from "../../ffi/libc.ts";
import { connect, type ModeName, openDirectory } from "../../mod.ts";

const [target = "", name = "", mode, graceMs] = Deno.args;
const grace = Number(graceMs);
const libc = Libc.open();
const client = target.includes("://")
  ? await connect(target.split(","), {
    grace,
    name: "holder",
    pid: Deno.pid,
    ...grace === 0 && { reconnect: false },
  })
  : await openDirectory(target, { name: "holder" });
const lock = await client.acquire(name, { mode: mode as ModeName });
console.log(`${lock.token}`);
lock.signal.addEventListener("abort", () => console.log(`${libc.bootMs()}`));
// Keep the process alive even without an open connection.
setInterval(() => {}, 60_000);
