/**
 * Builds the npm package `distrilock`: the daemon, the whole CLI and `startServer()`. See
 * `docs/internals/design/packaging.md#the-server-package`.
 *
 * ```sh
 * deno task pack      # dist/distrilock-VERSION.tgz
 * deno task install   # also installs the tarball globally
 * ```
 *
 * @module
 */
import { accessSync, constants, existsSync } from "node:fs";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";
import { SOFTWARE_VERSION } from "../client/protocol/version.ts";
import { bundleServer, type Layout, MODULES, RENEWAL_WORKER, SHELL_CHECK } from "./bundle_server.ts";
import { COMPACT, IMPORT_AS_REQUIRE, LINKS, run } from "./pack.ts";

const ROOT = fileURLToPath(new URL("../", import.meta.url));

/** The release of Deno that the package runs on. */
const DENO_VERSION = "2.9.11";
const DENO_PLATFORMS = [
  "darwin-arm64",
  "darwin-x64",
  "linux-arm64-glibc",
  "linux-x64-glibc",
  "win32-arm64",
  "win32-x64",
];

const MANIFEST = {
  name: "distrilock",
  version: SOFTWARE_VERSION,
  description: "A distributed lock manager with fencing tokens, fair queues and a web UI: server and CLI",
  keywords: ["lock", "distributed-lock", "lock-manager", "semaphore", "leader-election", "server", "cli"],
  license: "MIT",
  ...LINKS,
  type: "module",
  bin: { distrilock: "node/distrilock.cjs" },
  // A single CommonJS file serves both `import` and `require`.
  exports: {
    ".": { types: "./node/mod.d.cts", default: "./node/mod.cjs" },
    "./package.json": "./package.json",
  },
  main: "./node/mod.cjs",
  types: "./node/mod.d.cts",
  engines: { node: ">=20" },
  // npm installs only the package that matches the platform.
  optionalDependencies: Object.fromEntries(DENO_PLATFORMS.map((name) => [`@deno/${name}`, DENO_VERSION])),
};

/** Node starts a CommonJS file faster than a module, which matters for the CLI and for agents' hooks. */
const COMMON_JS = {
  format: "cjs",
  outdir: "node",
  outExtension: { ".js": ".cjs" },
  target: "node20",
  define: { "import.meta.url": "moduleUrl" },
  banner: { js: `const moduleUrl = require("node:url").pathToFileURL(__filename).href;` },
} as const;

const LAYOUT: Layout = {
  outdir: "lib",
  entryPoint: "tools/npm/supervised.ts",
  nodeBuilds: [
    { ...MODULES, entryPoints: [RENEWAL_WORKER, SHELL_CHECK], outdir: "node", target: "node20" },
    {
      ...COMMON_JS,
      entryPoints: ["tools/npm/mod.ts", "tools/npm/distrilock.ts"],
      external: ["./launcher.cjs"],
    },
    { ...COMMON_JS, ...COMPACT, entryPoints: ["tools/npm/launcher.ts"], supported: IMPORT_AS_REQUIRE },
  ],
};

/** Writes the tarball to `directory`, creating it if needed, and returns its path. Needs `npm`. */
export async function packServer(directory: string): Promise<string> {
  await Deno.mkdir(directory, { recursive: true });
  const output = await Deno.realPath(directory);
  const built = await Deno.makeTempDir({ prefix: "distrilock-pack-" });
  try {
    await bundleServer(built, LAYOUT);
    Deno.writeTextFileSync(`${built}/package.json`, `${JSON.stringify(MANIFEST, null, 2)}\n`);
    Deno.copyFileSync(`${ROOT}deploy/systemd/distrilock.service`, `${built}/distrilock.service`);
    Deno.copyFileSync(`${ROOT}LICENSE`, `${built}/LICENSE`);
    Deno.copyFileSync(`${ROOT}tools/npm/README.md`, `${built}/README.md`);
    Deno.copyFileSync(`${ROOT}tools/npm/types.d.ts`, `${built}/node/mod.d.cts`);
    await run("npm", ["pack", "--ignore-scripts", "--pack-destination", output], built);
    return join(output, `distrilock-${SOFTWARE_VERSION}.tgz`);
  } finally {
    await Deno.remove(built, { recursive: true });
  }
}

/** Returns npm's global folder if this user cannot install into it. */
function unwritableGlobalFolder(): string | undefined {
  const { stdout } = new Deno.Command("npm", { args: ["root", "--global"] }).outputSync();
  const folder = new TextDecoder().decode(stdout).trim();
  // npm creates the folders that are missing.
  let existing = folder;
  while (!existsSync(existing) && existing !== dirname(existing)) existing = dirname(existing);
  try {
    accessSync(existing, constants.W_OK);
    return undefined;
  } catch {
    return folder;
  }
}

if (import.meta.main) {
  const unwritable = Deno.args.includes("--install") && unwritableGlobalFolder();
  if (unwritable) {
    console.error(
      `Cannot write to ${unwritable}. To install into ~/.local/bin, run: ` +
        `npm_config_prefix=~/.local npx -y deno@${DENO_VERSION} task -q install`,
    );
    Deno.exit(1);
  }
  const tarball = await packServer(`${ROOT}dist`);
  console.log(tarball);
  if (Deno.args.includes("--install")) {
    const npm = new Deno.Command("npm", { args: ["install", "--global", tarball] }).spawn();
    Deno.exit((await npm.status).code);
  }
}
