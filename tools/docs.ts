/**
 * Builds the documentation site from the repository's Markdown, and checks its links. Needs `npm` and `tar`.
 *
 * ```sh
 * deno task docs                 # dist/site
 * deno task docs --base /NAME/   # for hosting below a path
 * deno task docs --serve         # also serves the result
 * ```
 *
 * @module
 */
import { cpSync, globSync, rmSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { parseArgs } from "node:util";
import { openApiDocument } from "../server/api/rest/openapi.ts";
import { packClient, run } from "./pack.ts";

const ROOT = fileURLToPath(new URL("../", import.meta.url));
/** The generators, with a copy of the pages in the repository's layout. */
const BUILD = join(ROOT, "dist/site-build");
const PAGES = join(BUILD, "pages");
const SITE = join(ROOT, "dist/site");

function runTool(name: string, ...args: string[]): Promise<string> {
  return run(join(BUILD, "node_modules/.bin", name), args, BUILD);
}

async function copySources(): Promise<void> {
  rmSync(BUILD, { recursive: true, force: true });
  cpSync(join(ROOT, "tools/site"), BUILD, { recursive: true });
  for (const path of ["docs", ...globSync("*.md", { cwd: ROOT })]) {
    cpSync(join(ROOT, path), join(PAGES, path), { recursive: true });
  }
  await run("npm", ["ci", "--ignore-scripts"], BUILD);
}

/** Documents the declarations of the npm package, so that the reference shows what users import. */
async function addTypeScriptReference(): Promise<void> {
  await run("tar", ["xzf", await packClient(BUILD)], BUILD);
  await runTool("typedoc");
}

function addHttpReference(): void {
  const folder = join(PAGES, "public/api/http");
  Deno.writeTextFileSync(join(folder, "openapi.json"), JSON.stringify(openApiDocument()));
  cpSync(join(BUILD, "node_modules/redoc/bundles/redoc.standalone.js"), join(folder, "redoc.js"));
}

/** Checks the links and anchors within the site. A copy is checked, because links include `base`. */
async function checkLinks(base: string): Promise<void> {
  cpSync(SITE, join(BUILD, "served", base), { recursive: true });
  const options = ["--recurse", "--check-fragments", "--verbosity=error", "--skip=^https?://(?!localhost)"];
  await runTool("linkinator", `.${base}`, "--server-root=served", ...options);
}

const { values: { base, serve } } = parseArgs({
  args: Deno.args,
  options: { base: { type: "string", default: "/" }, serve: { type: "boolean" } },
});
await copySources();
await addTypeScriptReference();
addHttpReference();
await runTool("vitepress", "build", "--base", base);
await checkLinks(base);
console.log(SITE);
if (serve) {
  const args = ["vitepress", "preview", "--base", base];
  await new Deno.Command("npx", { args, cwd: BUILD }).spawn().status;
}
