/**
 * The npm packages of the working tree. Packing takes many seconds of CPU, so the files of a run share it.
 *
 * @module
 */
import { basename } from "node:path";
import { packClient } from "../../tools/pack.ts";
import { packServer } from "../../tools/pack_server.ts";

const PACK = { client: packClient, server: packServer };

/** Puts a package's tarball into `directory`, and resolves to its path. `folder` caches it for the run. */
export async function packed(
  name: keyof typeof PACK,
  directory: string,
  folder: string | undefined = Deno.env.get("TEST_RUN_DIRECTORY"),
): Promise<string> {
  if (!folder) return await PACK[name](directory);
  const shared = `${folder}/packed-${name}`;
  using guard = await Deno.open(`${shared}.lock`, { create: true, write: true });
  await guard.lock(true);
  if (Deno.readTextFileSync(`${shared}.lock`) === "") {
    Deno.writeTextFileSync(`${shared}.lock`, await PACK[name](shared));
  }
  const tarball = Deno.readTextFileSync(`${shared}.lock`);
  await Deno.mkdir(directory, { recursive: true });
  const copy = `${await Deno.realPath(directory)}/${basename(tarball)}`;
  await Deno.copyFile(tarball, copy);
  return copy;
}
