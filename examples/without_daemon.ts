/**
 * Locks without setting up a server: `without_daemon.ts DIRECTORY`. The lock excludes all other clients of
 * the directory. If no daemon serves it, `openDirectory` starts one, which exits when it is idle.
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
