/**
 * Exercises both kinds of worker, session renewal and NFS calls, and prints the results.
 *
 * @module
 */
import { connect } from "../../client/mod.ts";
import { Libc } from "../../ffi/libc.ts";
import { NfsThreads } from "../../server/store/directory/nfs/threads.ts";

const [server = ""] = Deno.args;

await using client = await connect(server, { liveness: "process" });
await using lock = await client.acquire("renewed");
console.log(lock.name);

using libc = Libc.open();
await using threads = new NfsThreads({ libc: libc.path, hasLockFiles: false, onBroken: reportError });
await threads.settled();
console.log("done");
