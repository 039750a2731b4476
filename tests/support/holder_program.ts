/**
 * Acquires a lock, prints the token, and holds the lock until killed: `holder_program.ts TARGET NAME MODE`.
 * TARGET is a daemon URL or a lock directory.
 *
 * @module
 */
import { connect, type ModeName, openDirectory } from "../../mod.ts";

const [place = "", name = "", mode] = Deno.args;
const client = place.includes("://")
  ? await connect(place, { grace: 0, name: "holder", pid: Deno.pid, reconnect: false })
  : await openDirectory(place, { name: "holder" });
const lock = await client.acquire(name, { mode: mode as ModeName });
console.log(lock.token);
// Keep the process alive even without an open connection.
setInterval(() => {}, 60_000);
await client.closed;
