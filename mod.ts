/**
 * The Deno entry point: the client library, plus `openDirectory`, which provides the same API on a lock
 * directory without setting up a server. The npm package is built from `client/` and contains the same
 * client.
 *
 * ```ts ignore
 * import { openDirectory } from "./mod.ts";
 *
 * await using locks = await openDirectory("./locks", { name: "nightly" });
 * await locks.request("backup", async (lock) => {
 *   await backUp({ signal: lock.signal });
 * });
 * ```
 *
 * @module
 */
export * from "./client/mod.ts";
export { type DirectoryOptions, openDirectory } from "./server/embedded.ts";
