/**
 * Enforces the architecture's layers. Imports point downwards and form no cycles, and external packages must
 * be listed in `docs/internals/design/dependencies.md`.
 *
 * @module
 */
import type { SourceFile } from "./source_file.ts";

/** The import rule for one layer. */
export interface Layer {
  /** A file, a folder with its subfolders (`client/`), or a folder's direct children (`server/*`). */
  readonly place: string;
  /** The files and folders that the layer may import. */
  readonly may: readonly string[];
}

const UNDER_SESSION = [
  "server/session/",
  "server/store/",
  "server/lock/",
  "server/runtime/",
  "client/protocol/",
];

/** Ordered from most to least specific. The first match applies. */
export const LAYERS: readonly Layer[] = [
  { place: "client/protocol/", may: ["client/protocol/"] },
  { place: "client/", may: ["client/"] },
  { place: "ffi/", may: ["ffi/", "server/runtime/"] },
  { place: "server/runtime/", may: ["server/runtime/", "client/protocol/"] },
  { place: "server/lock/", may: ["server/lock/", "server/runtime/", "client/protocol/"] },
  {
    // Builds the etcd client from the configuration.
    place: "server/store/etcd/connect.ts",
    may: ["server/store/", "server/config/", "ffi/", "server/runtime/"],
  },
  {
    // Reuses the client's certificate verification for etcd members.
    place: "server/store/etcd/grpc_channel.ts",
    may: ["client/transport/deno_tls.ts", "server/store/", "server/runtime/"],
  },
  {
    place: "server/store/",
    may: ["server/store/", "server/lock/", "ffi/", "server/runtime/", "client/protocol/"],
  },
  { place: "server/backup/", may: ["server/backup/", ...UNDER_SESSION] },
  { place: "server/jobs/", may: ["server/jobs/", ...UNDER_SESSION] },
  { place: "server/history/open.ts", may: ["server/history/", "server/config/", "ffi/", ...UNDER_SESSION] },
  { place: "server/history/", may: ["server/history/", ...UNDER_SESSION] },
  { place: "server/session/", may: UNDER_SESSION },
  {
    place: "server/api/",
    may: [
      "server/api/",
      "server/history/",
      "server/jobs/",
      "server/backup/",
      "server/web/",
      "server/observe/",
      ...UNDER_SESSION,
    ],
  },
  // Runs in browsers, and refers to the daemon's response types only in JSDoc.
  { place: "server/web/", may: ["server/web/"] },
  {
    // An in-process connection implements both the client transport and the server side.
    place: "server/net/in_process.ts",
    may: ["client/transport/transport.ts", "server/net/", "server/api/", ...UNDER_SESSION],
  },
  { place: "server/net/", may: ["server/net/", "server/config/", "server/api/", ...UNDER_SESSION] },
  {
    // Observes sessions and stores, so it sits above both and below the API.
    place: "server/observe/",
    may: ["server/observe/", "ffi/", ...UNDER_SESSION],
  },
  {
    place: "server/config/",
    may: [
      "server/config/",
      "server/store/etcd/managed/",
      "server/observe/",
      "server/runtime/",
      "client/protocol/",
      "client/cli/command.ts",
    ],
  },
  { place: "server/cluster/", may: ["server/", "client/protocol/", "ffi/"] },
  { place: "server/*", may: ["server/", "client/", "ffi/"] },
  {
    place: "server/testing/",
    may: ["server/", "client/clock.ts", "client/protocol/", "client/transport/transport.ts"],
  },
  { place: "server/cli/", may: ["server/", "client/", "ffi/", "deploy/systemd/"] },
  {
    place: "server/agents/",
    may: ["server/agents/", "server/lock/paths.ts", "server/net/socket.ts", "server/runtime/", "client/"],
  },
  { place: "mod.ts", may: ["server/", "client/", "ffi/"] },
  // Uses the test helpers to set up screenshots.
  { place: "tools/pictures.ts", may: ["server/", "client/", "tests/", "mod.ts"] },
  { place: "tools/npm/", may: ["tools/npm/", "client/cli/", "server/main.ts", "server/agents/hook.ts"] },
  { place: "tools/", may: ["tools/", "client/protocol/version.ts"] },
  { place: "examples/", may: ["examples/", "mod.ts"] },
  // Tests also cover the examples and tools.
  { place: "tests/", may: ["server/", "client/", "ffi/", "tests/", "tools/", "examples/", "mod.ts"] },
];

/** Approved packages by import map name, with the paths that may import them. */
export const PACKAGES: Readonly<Record<string, readonly string[]>> = {
  "@bufbuild/protobuf": ["server/store/etcd/"],
  // The runtime tests and the test server import our own client by its published name.
  "@distrilock/client": ["tests/e2e/runtimes/", "server/testing/"],
  "@redis/client": ["tests/"],
  "@seriousme/openapi-schema-validator": ["tests/"],
  "ajv": ["tests/"],
  // The entry point for JSON Schema 2020-12.
  "ajv/dist/2020.js": ["tests/"],
  "axe-core": ["tests/"],
  "cron": ["tests/"],
  "croner": ["server/jobs/schedule.ts", "tools/pack.ts"],
  "esbuild": ["tests/bench/", "tests/e2e/runtimes/", "tools/"],
  "fast-check": ["tests/"],
  "kubernetes-types": [],
  "kubernetes-types/apps/v1": ["tests/"],
  "node-forge": ["server/net/certificates.ts"],
  "playwright-core": ["tests/"],
  "postgres": ["examples/", "tests/"],
  "hono": ["server/api/rest/"],
  "hono/router/reg-exp-router": ["server/api/rest/"],
  "@opentelemetry/api": ["server/observe/tracing.ts", "tests/"],
  "unbash": ["server/agents/shell.ts"],
  "yaml": ["tests/"],
  "@modelcontextprotocol/sdk": ["server/agents/mcp.ts"],
  "@modelcontextprotocol/sdk/client/index.js": ["tests/"],
  "@modelcontextprotocol/sdk/client/stdio.js": ["tests/"],
  "@modelcontextprotocol/sdk/server/mcp.js": ["server/agents/mcp.ts"],
  "@modelcontextprotocol/sdk/server/stdio.js": ["server/agents/mcp.ts"],
  "@modelcontextprotocol/sdk/shared/protocol.js": ["server/agents/mcp.ts"],
  "@modelcontextprotocol/sdk/types.js": ["server/agents/mcp.ts", "tests/"],
  "zod": ["server/agents/mcp.ts"],
};

/** Reports imports that violate the layers. */
export function checkLayers(files: readonly SourceFile[]): string[] {
  return files.filter(({ isTypeScript }) => isTypeScript).flatMap((file) => {
    const layer = LAYERS.find(({ place }) => isIn(file.path, place));
    if (layer === undefined) {
      return [
        `${file.path}: a file outside all layers is not allowed; use a folder of the table in tests/tidy/imports.ts`,
      ];
    }
    return relativeImports(file)
      .filter(({ path }) => !layer.may.some((place) => isIn(path, place)))
      .map(({ path, line }) =>
        `${file.at(line)}: import of ${path} is not allowed; use what ${layer.place} may import: ${
          layer.may.join(" ")
        }`
      );
  });
}

/** Reports each import cycle once. Type-only imports count too. */
export function checkCycles(files: readonly SourceFile[]): string[] {
  const sources = files.filter(({ isTypeScript }) => isTypeScript);
  const graph = new Map(
    sources.map((
      file,
    ) => [file.path, relativeImports(file).map(({ path }) => path)]),
  );
  for (const file of files) {
    if (file.path.endsWith(".py")) graph.set(file.path, pythonImports(file));
  }
  const done = new Set<string>();
  const cycles: string[] = [];
  const visit = (path: string, trail: readonly string[]): void => {
    const start = trail.indexOf(path);
    if (start !== -1) cycles.push([...trail.slice(start), path].join(" → "));
    if (start !== -1 || done.has(path)) return;
    for (const next of graph.get(path) ?? []) visit(next, [...trail, path]);
    done.add(path);
  };
  for (const path of graph.keys()) visit(path, []);
  return cycles.map((cycle) => `${cycle}: import cycle; move the shared code into a separate module`);
}

/** Reports unapproved external imports. */
export function checkPackages(files: readonly SourceFile[]): string[] {
  return files.flatMap((file) => {
    if (file.isTypeScript) {
      return file.facts.imports.filter(({ what }) => !isApproved(file.path, what)).map(({ what, line }) =>
        `${
          file.at(line)
        }: import of ${what} is not allowed; use a relative path, node:, or what docs/internals/design/dependencies.md names`
      );
    }
    return /(^|\/)deno\.json$/.test(file.path) ? checkImportMap(file) : [];
  });
}

function isApproved(importer: string, specifier: string): boolean {
  if (/^(\.{1,2}\/|node:|new URL\("\.)/.test(specifier)) return true;
  if (!Object.hasOwn(PACKAGES, specifier)) return false;
  return PACKAGES[specifier]?.some((place) => isIn(importer, place)) ?? false;
}

function checkImportMap(file: SourceFile): string[] {
  const { imports = {} } = JSON.parse(file.text) as { imports?: Readonly<Record<string, string>> };
  return Object.entries(imports).flatMap(([name, target]) => {
    const isPinned = new RegExp(`^npm:${name}@\\d+\\.\\d+\\.\\d+$`).test(target);
    if (!Object.hasOwn(PACKAGES, name)) {
      return [
        `${file.path}: package ${name} is not allowed; use what docs/internals/design/dependencies.md names`,
      ];
    }
    return isPinned ? [] : [`${file.path}: ${target} is not allowed; use npm:${name}@ with an exact version`];
  });
}

interface RelativeImport {
  readonly path: string;
  readonly line: number;
}

function relativeImports(file: SourceFile): RelativeImport[] {
  return file.facts.imports.filter(({ what }) => what.startsWith(".")).map(({ what, line }) => {
    const { pathname } = new URL(what, `file:///${file.path}`);
    return { path: decodeURI(pathname.slice(1)), line };
  });
}

/** Returns the paths of the sibling modules in `from .a import b` and `from . import a`. */
function pythonImports({ path, text }: SourceFile): string[] {
  const imports = [...text.matchAll(/^ *from \.(?: import )?(\w+)/gm)];
  return imports.map(([, module]) => path.replace(/[^/]+$/, `${module}.py`));
}

function isIn(path: string, place: string): boolean {
  if (place.endsWith("/")) return path.startsWith(place);
  if (place.endsWith("/*")) {
    return path.startsWith(place.slice(0, -1)) && !path.slice(place.length - 1).includes("/");
  }
  return path === place;
}
