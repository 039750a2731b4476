/**
 * Holds a lock until killed: `holder_program.ts TARGET NAME`. TARGET is a lock directory or a daemon's URL.
 * Prints the token.
 *
 * @module
 */
import { connect, openDirectory } from "../../../mod.ts";

const [target = "", name = ""] = Deno.args;
const client = target.includes("://")
  ? await connect(target, { grace: 0, name: "holder", pid: Deno.pid, reconnect: false })
  : await openDirectory(target, { name: "holder" });
const lock = await client.acquire(name);
console.log(`${lock.token}`);
// Keep the process alive even without an open connection.
setInterval(() => {}, 60_000);
