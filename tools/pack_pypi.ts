/**
 * Writes the bundle of the PyPI package `distrilock-server` into the folder of its Python package. The build
 * of the wheel runs this. See `docs/internals/design/packaging.md#the-server-on-pypi`.
 *
 * @module
 */
import { bundleServer } from "./bundle_server.ts";
import { FLAGS } from "./npm/runtime.ts";

const [directory] = Deno.args;
if (directory === undefined) throw new Error("Usage: deno run -A tools/pack_pypi.ts DIRECTORY");

// `agents init` takes a folder named "lib" for that of the npm package.
await bundleServer(directory, { outdir: "bundle", entryPoint: "server/testing/fixture_process.ts" });
Deno.writeTextFileSync(`${directory}/bundle/flags.json`, JSON.stringify(FLAGS));
