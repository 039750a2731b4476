/**
 * Holds a lock so that a scenario can pause or kill the holder: `holder.ts URL NAME [TTL]`. Prints the token,
 * and another line if the lock is lost.
 *
 * @module
 */
import { connect } from "../../mod.ts";

const [url, name, ttl] = Deno.args;
const client = await connect(url!, { grace: 0, name: "holder", pid: Deno.pid });
const lock = await client.acquire(name!, {
  reason: "failure scenario",
  ...(ttl === undefined ? {} : { ttl: Number(ttl) }),
});
console.log(lock.token);
lock.signal.addEventListener("abort", () => console.log(`lost: ${lock.signal.reason.message}`));
