/**
 * Bundles the daemon and the whole CLI for the packages on npm and PyPI. This needs only Deno.
 *
 * @module
 */
import { cpSync, globSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { type BuildOptions, buildSync } from "esbuild";
import { run } from "./pack.ts";

const ROOT = fileURLToPath(new URL("../", import.meta.url));

const SOURCES = [
  "deno.json",
  "deno.lock",
  "mod.ts",
  "agents",
  "client",
  "deploy/systemd",
  "ffi",
  "server",
  "tools/npm",
];
export const RENEWAL_WORKER = "client/typescript/worker/distrilock_worker.ts";
export const SHELL_CHECK = "agents/changes.ts";
const DENO_ENTRY_POINTS = [
  "server/main.ts",
  "agents/init.ts",
  "agents/mcp.ts",
  SHELL_CHECK,
  "server/store/directory/nfs/nfs_worker.ts",
  "server/history/history_worker.ts",
  RENEWAL_WORKER,
];

/** Splitting preserves lazy imports, so each command loads only the code that it needs. */
export const MODULES = { format: "esm", splitting: true, entryNames: "[name]" } as const;

/** What differs between the packages. Each `outdir` is the name of a folder in the package. */
export interface Layout {
  /** The folder for the code that runs on Deno. */
  readonly outdir: string;
  /** The package's own entry point for Deno. */
  readonly entryPoint: string;
  readonly nodeBuilds?: readonly (BuildOptions & { readonly outdir: string })[];
}

/** Writes the bundles and `THIRD_PARTY_NOTICES.txt` to `directory`. */
export async function bundleServer(directory: string, layout: Layout): Promise<void> {
  const entryPoints = [...DENO_ENTRY_POINTS, layout.entryPoint];
  const scratch = await Deno.realPath(await Deno.makeTempDir({ prefix: "distrilock-bundle-" }));
  try {
    // esbuild needs a node_modules folder, so install the versions in deno.lock beside a copy of the sources.
    for (const path of SOURCES) cpSync(join(ROOT, path), join(scratch, path), { recursive: true });
    const install = ["install", "--frozen", "--node-modules-dir=auto", "--entrypoint", ...entryPoints];
    await run(Deno.execPath(), install, scratch);

    const denoBuild = {
      ...MODULES,
      entryPoints,
      outdir: layout.outdir,
      mainFields: ["module", "main"],
      alias: { "@distrilock/client": "./client/mod.ts" },
      // node-forge is CommonJS, and requires built-in modules.
      banner: { js: "const require = (name) => globalThis.process.getBuiltinModule(name);" },
    };
    const built = join(scratch, "package");
    const common = { absWorkingDir: scratch, bundle: true, platform: "node", metafile: true } as const;
    const inputs = [denoBuild, ...layout.nodeBuilds ?? []].flatMap((options) =>
      Object.keys(buildSync({ ...options, ...common, outdir: join(built, options.outdir) }).metafile.inputs)
    );
    rewriteModuleUrls(built);
    Deno.writeTextFileSync(`${built}/THIRD_PARTY_NOTICES.txt`, licenceNotices(scratch, inputs));
    cpSync(built, directory, { recursive: true });
  } finally {
    await Deno.remove(scratch, { recursive: true });
  }
}

/** Points each `new URL("…/name.ts", import.meta.url)` at the entry point `name.js` in the same folder. */
function rewriteModuleUrls(built: string): void {
  for (const name of globSync("*/*.{js,cjs}", { cwd: built })) {
    const path = join(built, name);
    const code = Deno.readTextFileSync(path).replace(/new URL\("[./\w]*\/(\w+)\.ts"/g, (_, entry) => {
      // Fails the build if the module is not among the entry points.
      Deno.statSync(join(path, `../${entry}.js`));
      return `new URL("./${entry}.js"`;
    });
    Deno.writeTextFileSync(path, code);
  }
}

/** Collects the licences of the bundled packages. */
function licenceNotices(scratch: string, inputs: readonly string[]): string {
  const folders = inputs.flatMap((path) => /^.*node_modules\/(?:@[^/]+\/)?[^/]+/.exec(path) ?? []);
  return [...new Set(folders)].sort().map((folder) => {
    const read = (path: string) => Deno.readTextFileSync(join(scratch, path));
    const { name, version, license } = JSON.parse(read(`${folder}/package.json`));
    const texts = readdirSync(join(scratch, folder)).filter((file) => /^(?:licen[cs]e|notice)/i.test(file))
      .sort().map((file) => read(`${folder}/${file}`));
    // Some packages ship no licence file, only a header in each source file or a section of the README.
    const notices = texts.length > 0 ? texts : [
      ...inputs.filter((path) => path.startsWith(`${folder}/`))
        .flatMap((path) => /^\/\/ Copyright.*\n(?:\/\/.*\n)*/.exec(read(path)) ?? []),
      ...readdirSync(join(scratch, folder)).filter((file) => /^readme/i.test(file))
        .flatMap((file) => /^#+ licen[cs]e$[^]*Copyright[^]*/im.exec(read(`${folder}/${file}`)) ?? []),
    ];
    if (notices.length === 0) throw new Error(`Cannot pack the server: ${name} has no licence notice.`);
    return `===== ${name} ${version}: ${license} =====\n\n${[...new Set(notices)].join("\n")}\n`;
  }).join("\n");
}
