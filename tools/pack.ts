/**
 * Packs `client/` as an npm package: `deno pack` compiles it, its manifest is completed, programs that
 * `require` get one CommonJS file, and `npm pack` makes the tarball, so that it has the modes, times and
 * order of every npm package: the same sources give the same bytes.
 *
 * Sources: https://docs.npmjs.com/cli/v11/configuring-npm/package-json, https://nodejs.org/api/packages.html
 * (conditions), https://webpack.js.org/guides/package-exports/ (`module`)
 *
 * ```sh
 * deno task pack              # dist/distrilock-client-VERSION.tgz
 * ```
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { buildSync } from "esbuild";

const ROOT = fileURLToPath(new URL("../", import.meta.url));

/**
 * What the manifest has besides the fields that `deno pack` takes from `client/deno.json`. There is no
 * `repository` and no `homepage` as long as the project has no public address.
 */
const FIELDS = {
  description:
    "Distributed locks that tell you when they are lost: fencing tokens, six modes, fair queues, no polling",
  keywords: [
    "lock",
    "mutex",
    "distributed-lock",
    "lock-manager",
    "semaphore",
    "fencing-token",
    "leader-election",
    "nfs",
    "etcd",
  ],
  exports: {
    ".": {
      import: { types: "./mod.d.ts", default: "./mod.js" },
      // Bundlers take the modules also for `require`, so that a bundle has them once.
      module: "./mod.js",
      require: { types: "./commonjs/mod.d.ts", default: "./commonjs/mod.js" },
    },
    "./worker": {
      browser: "./worker/browser/distrilock_worker.js",
      default: "./worker/distrilock_worker.js",
    },
    "./package.json": "./package.json",
  },
  // For what knows no `exports`: TypeScript with `moduleResolution` node10, bundlers of old.
  main: "./commonjs/mod.js",
  types: "./commonjs/mod.d.ts",
  typesVersions: { "*": { worker: ["./worker/distrilock_worker.d.ts"] } },
  module: "./mod.js",
  bin: { distrilock: "cli/distrilock.js" },
  // What needs Node is not for browsers, which their bundlers learn here.
  browser: {
    "./transport/sockets.js": "./transport/no_sockets.js",
    "./worker/thread.js": "./worker/browser/thread.js",
  },
  engines: { node: ">=20" },
  // Programs; all other modules can be left out when nothing of them is used.
  sideEffects: [
    "./cli/distrilock.js",
    "./worker/distrilock_worker.js",
    "./worker/browser/distrilock_worker.js",
  ],
};

/** Makes the tarball in a directory, which is made if missing, and gives its path. Needs `tar` and `npm`. */
export async function packClient(directory: string): Promise<string> {
  await Deno.mkdir(directory, { recursive: true });
  const output = await Deno.realPath(directory);
  const scratch = await Deno.makeTempDir({ prefix: "distrilock-pack-" });
  try {
    const compiled = `${scratch}/compiled.tgz`;
    // Source maps would name the directory that the package was built in.
    const how = ["pack", "--allow-dirty", "--no-source-maps", "--output", compiled];
    const said = await run(Deno.execPath(), how, `${ROOT}client`);
    // It only warns, and leaves all declarations out, when a type that others can see has to be inferred.
    if (/^error\[/m.test(said)) {
      throw new Error(`Cannot pack the client: a type is missing\n${said}`);
    }
    await run("tar", ["xzf", compiled], scratch);
    const built = `${scratch}/package`;
    const manifest = `${built}/package.json`;
    const packed = JSON.parse(await Deno.readTextFile(manifest));
    await Deno.writeTextFile(manifest, `${JSON.stringify({ ...packed, ...FIELDS }, null, 2)}\n`);
    await finish(built);
    await addCommonJs(built);
    await Deno.copyFile(`${ROOT}LICENSE`, `${built}/LICENSE`);
    await run("npm", ["pack", "--ignore-scripts", "--pack-destination", output], built);
    return `${output}/distrilock-client-${packed.version}.tgz`;
  } finally {
    await Deno.remove(scratch, { recursive: true });
  }
}

/** Finishes every file that was compiled, where the compiler leaves something to do. */
async function finish(directory: string): Promise<void> {
  for (const { name, isDirectory } of await Array.fromAsync(Deno.readDir(directory))) {
    const path = `${directory}/${name}`;
    if (isDirectory) await finish(path);
    if (!/\.(?:js|d\.ts)$/.test(name)) continue;
    const text = await Deno.readTextFile(path);
    const finished = name.endsWith(".js") ? nameWorkers(text) : nameLibraries(moveComments(text));
    // An empty declaration, as that of a worker's program, would be no module.
    await Deno.writeTextFile(path, finished.trim() ? finished : "export {};\n");
  }
}

/**
 * Names the programs of workers as they are packed: only imports are renamed by the compiler. A bundler for
 * Node knows the class of the worker by the old name of its module.
 */
function nameWorkers(code: string): string {
  if (!code.includes("import.meta.url")) return code;
  return code.replace(`new URL("./distrilock_worker.ts",`, `new URL("./distrilock_worker.js",`)
    .replace(`from "node:worker_threads"`, `from "worker_threads"`);
}

/**
 * Moves each comment that the compiler puts between `readonly` and a name to the front. If it has a line end,
 * `readonly` is taken for a name.
 */
function moveComments(declarations: string): string {
  return declarations.replace(/readonly (\/\*\*[^]*?\*\/) /g, "$1\n readonly ");
}

/**
 * Has declarations name the part of the standard library that they lean on. Otherwise whoever compiles for an
 * older standard, as most do for browsers, gets errors out of them.
 */
function nameLibraries(declarations: string): string {
  if (!/\bAsyncDisposable\b|\bSymbol\.asyncDispose\b/.test(declarations)) return declarations;
  return `/// <reference lib="es2020" />\n/// <reference lib="esnext.disposable" />\n${declarations}`;
}

/**
 * Adds the library as one CommonJS file, in a folder whose own manifest makes its declarations those of
 * CommonJS modules, too.
 */
async function addCommonJs(built: string): Promise<void> {
  const target = `${built}/commonjs`;
  buildSync({
    // The paths in its comments are relative to this folder, whose name differs each time.
    absWorkingDir: built,
    entryPoints: [`${built}/mod.js`],
    outfile: `${target}/mod.js`,
    bundle: true,
    format: "cjs",
    platform: "node",
    target: "node20",
    // The worker's program is the one of the modules.
    define: { "import.meta.url": "moduleUrl" },
    banner: {
      js: `const moduleUrl = require("node:url").pathToFileURL(__dirname + "/../worker/thread.js");`,
    },
  });
  await Deno.writeTextFile(`${target}/package.json`, `{ "type": "commonjs" }\n`);
  for (const folder of ["", "protocol/", "transport/"]) {
    await Deno.mkdir(`${target}/${folder}`, { recursive: true });
    for await (const { name } of Deno.readDir(`${built}/${folder}`)) {
      if (name.endsWith(".d.ts")) {
        await Deno.copyFile(`${built}/${folder}${name}`, `${target}/${folder}${name}`);
      }
    }
  }
}

/** Runs a program to its end, and gives all that it said. Throws with that when it fails. */
async function run(program: string, args: readonly string[], cwd: string): Promise<string> {
  const command = new Deno.Command(program, { args: [...args], cwd, stdin: "null", env: { NO_COLOR: "1" } });
  const { success, stdout, stderr } = await command.output();
  const said = [stdout, stderr].map((bytes) => new TextDecoder().decode(bytes)).join("\n");
  if (success) return said;
  throw new Error(`Cannot pack the client: ${program} ${args[0]} failed\n${said}`);
}

if (import.meta.main) console.log(await packClient(`${ROOT}dist`));
