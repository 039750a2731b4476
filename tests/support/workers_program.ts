/**
 * Exercises both kinds of worker, session renewal and NFS locking, and prints the results.
 *
 * @module
 */
import { connect } from "../../client/mod.ts";
import { Libc } from "../../ffi/libc.ts";
import { ThreadPool } from "../../server/store/directory/nfs/worker_pool.ts";

const [server = "", directory = ""] = Deno.args;

await using client = await connect(server, { liveness: "process" });
await using lock = await client.acquire("renewed");
console.log(lock.name);

using libc = Libc.open();
const setup = { directory, libc: libc.path, run: 1, limits: { lockFilesMax: 10, idleFilesMax: 10 } };
const replied = Promise.withResolvers<string>();
const pool = new ThreadPool(setup, { workerCount: 1, onBroken: replied.reject, onCall() {} });
pool.onReply = (_lane, { result: result }) => replied.resolve(result.type);
pool.send(0, { id: 1, operation: { op: "drop", name: "x" } });
console.log(await replied.promise);
pool.end();
