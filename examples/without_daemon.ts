/**
 * Uses a lock directory directly, without a daemon: `without_daemon.ts DIRECTORY`. The lock excludes other
 * processes and daemons that use the same directory.
 *
 * @module
 */
import { openDirectory } from "../mod.ts";

const [directory = "./locks"] = Deno.args;
await using locks = await openDirectory(directory, { name: "without-daemon" });

await locks.request("nightly", { wait: 30_000, reason: "an example" }, async (lock) => {
  console.log(`holding ${lock.name} with token ${lock.token}`);
  const second = await locks.tryAcquire("nightly");
  console.log(`a second try gets ${second}`);
});
