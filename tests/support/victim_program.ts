/**
 * Holds a lock in a session with a grace period: `victim_program.ts SERVERS NAME GRACE_MS`. Prints a JSON
 * line on grant and on loss. Timestamps are relative to boot, so they are comparable across processes.
 *
 * @module
 */
import { Libc } from "../../ffi/libc.ts";
import { connect } from "../../mod.ts";

const [servers = "", name = "", graceMs] = Deno.args;
using libc = Libc.open();
const client = await connect(servers.split(","), {
  name: "victim",
  pid: Deno.pid,
  grace: Number(graceMs),
});
const lock = await client.acquire(name);
const say = (what: string) => console.log(JSON.stringify({ what, bootMs: libc.bootMs(), token: lock.token }));
say("held");
lock.signal.addEventListener("abort", () => say("lost"));
// Keep the process alive even without an open connection.
await new Promise((resolve) => setTimeout(resolve, 2 ** 31 - 1));
