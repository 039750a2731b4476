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
  readonly scope: string;
  /** The files and folders that the layer may import. */
  readonly mayImport: readonly string[];
}

const UNDER_STORE = ["server/lock/", "ffi/", "server/runtime/", "client/protocol/"];
const UNDER_SESSION = [
  "server/session/",
  "server/auth/",
  "server/store/",
  "server/lock/",
  "server/runtime/",
  "client/protocol/",
];
const UNDER_API = [
  "server/api/",
  "server/history/",
  "server/jobs/",
  "server/backup/",
  "server/web/",
  "server/observe/",
  ...UNDER_SESSION,
];
const TRANSPORT = "client/typescript/transport/transport.ts";
const TLS = "client/typescript/transport/tls.ts";
const RESOLVER = "client/typescript/transport/resolver.ts";

/** Ordered from most to least specific. The first match applies. */
export const LAYERS: readonly Layer[] = [
  { scope: "client/protocol/", mayImport: ["client/protocol/"] },
  { scope: "client/typescript/", mayImport: ["client/typescript/", "client/protocol/"] },
  { scope: "client/", mayImport: ["client/"] },
  { scope: "ffi/", mayImport: ["ffi/", "server/runtime/"] },
  { scope: "server/runtime/", mayImport: ["server/runtime/", "client/protocol/"] },
  { scope: "server/lock/", mayImport: ["server/lock/", "server/runtime/", "client/protocol/"] },
  {
    scope: "server/auth/",
    mayImport: ["server/auth/", "server/lock/", "server/runtime/", "client/protocol/"],
  },
  { scope: "server/store/journal/", mayImport: ["server/store/journal/", ...UNDER_STORE] },
  {
    // Reuses the client's certificate verification and DNS lookups for etcd members.
    scope: "server/store/etcd/member_socket.ts",
    mayImport: [TLS, RESOLVER, TRANSPORT],
  },
  { scope: "server/store/etcd/grpc_channel.ts", mayImport: [TLS, "server/store/etcd/"] },
  {
    scope: "server/store/postgres/socket.ts",
    mayImport: [TLS, RESOLVER, "server/store/kv/driver.ts", "server/runtime/"],
  },
  { scope: "server/store/", mayImport: ["server/store/", ...UNDER_STORE] },
  { scope: "server/session/", mayImport: UNDER_SESSION },
  { scope: "server/observe/", mayImport: ["server/observe/", "ffi/", ...UNDER_SESSION] },
  { scope: "server/jobs/", mayImport: ["server/jobs/", "server/observe/notifier.ts", ...UNDER_SESSION] },
  { scope: "server/backup/", mayImport: ["server/backup/", "server/jobs/", ...UNDER_SESSION] },
  {
    scope: "server/history/open.ts",
    mayImport: ["server/history/", "server/config/", "ffi/", ...UNDER_SESSION],
  },
  { scope: "server/history/", mayImport: ["server/history/", ...UNDER_SESSION] },
  { scope: "server/api/", mayImport: UNDER_API },
  { scope: "server/web/assets.ts", mayImport: ["server/web/", "client/protocol/pattern.js"] },
  { scope: "server/web/pattern.js", mayImport: ["client/protocol/pattern.js"] },
  // Runs in browsers, and refers to the daemon's response types only in JSDoc.
  { scope: "server/web/", mayImport: ["server/web/"] },
  // An in-process connection implements both the client transport and the server side.
  {
    scope: "server/net/in_process.ts",
    mayImport: [TRANSPORT, "server/net/", "server/api/", ...UNDER_SESSION],
  },
  { scope: "server/net/tls_socket.ts", mayImport: [TLS, "server/net/", "server/runtime/"] },
  { scope: "server/net/", mayImport: ["server/net/", "server/config/", "server/api/", ...UNDER_SESSION] },
  {
    scope: "server/config/",
    mayImport: [
      "server/config/",
      "server/observe/",
      "server/runtime/",
      "client/protocol/",
      "client/cli/command.ts",
    ],
  },
  { scope: "server/cluster/", mayImport: ["server/", "client/protocol/", RESOLVER, TLS, TRANSPORT, "ffi/"] },
  {
    scope: "server/main.ts",
    mayImport: ["server/", "agents/commands.ts", "agents/daemon.ts", "client/", "ffi/"],
  },
  { scope: "server/*", mayImport: ["server/", "client/", "ffi/"] },
  {
    scope: "server/testing/",
    mayImport: ["server/", "client/typescript/clock.ts", "client/protocol/", TRANSPORT],
  },
  { scope: "server/cli/", mayImport: ["server/", "client/", "ffi/", "deploy/systemd/"] },
  {
    scope: "agents/",
    mayImport: [
      "agents/",
      "server/lock/paths.ts",
      "server/net/socket.ts",
      "server/runtime/",
      "client/",
    ],
  },
  { scope: "mod.ts", mayImport: ["server/", "client/", "ffi/"] },
  // Uses the test helpers to set up screenshots.
  { scope: "tools/pictures.ts", mayImport: ["server/", "client/", "tests/", "mod.ts"] },
  {
    scope: "tools/npm/",
    mayImport: ["tools/npm/", "client/cli/", "server/main.ts", "agents/hook.ts"],
  },
  { scope: "tools/docs.ts", mayImport: ["tools/", "server/api/rest/openapi.ts"] },
  { scope: "tools/", mayImport: ["tools/", "client/protocol/version.ts"] },
  { scope: "examples/", mayImport: ["examples/", "mod.ts"] },
  // Tests also cover the examples and tools.
  {
    scope: "tests/",
    mayImport: ["server/", "agents/", "client/", "ffi/", "tests/", "tools/", "examples/", "mod.ts"],
  },
];

/** Approved packages by import map name, with the paths that may import them. */
export const PACKAGES: Readonly<Record<string, readonly string[]>> = {
  "@bufbuild/protobuf": ["server/store/etcd/"],
  // The runtime tests and the test server import our own client by its published name.
  "@distrilock/client": ["tests/clients/typescript/runtimes/", "server/testing/"],
  "@redis/client": ["tests/"],
  "@seriousme/openapi-schema-validator": ["tests/"],
  "ajv": ["tests/"],
  // The entry point for JSON Schema 2020-12.
  "ajv/dist/2020.js": ["tests/"],
  "axe-core": ["tests/"],
  "cron": ["tests/"],
  "croner": ["server/jobs/schedule.ts", "tools/pack.ts"],
  "esbuild": ["tests/bench/", "tests/clients/typescript/runtimes/", "tools/"],
  "fast-check": ["tests/"],
  "kubernetes-types": [],
  "kubernetes-types/apps/v1": ["tests/"],
  "node-forge": ["server/net/certificates.ts"],
  "pg": ["server/store/postgres/connection.ts"],
  "playwright-core": ["tests/"],
  "postgres": ["examples/", "tests/"],
  "hono": ["server/api/rest/"],
  "hono/router/reg-exp-router": ["server/api/rest/"],
  "@opentelemetry/api": ["server/observe/tracing.ts", "tests/"],
  "jsonc-parser": ["agents/json.ts"],
  "@opentelemetry/sdk-trace-node": ["tests/"],
  "smol-toml": ["agents/toml.ts"],
  "typescript": ["tests/conformance/typescript_api_test.ts"],
  "unbash": ["agents/shell.ts"],
  "yaml": ["tests/"],
  "@modelcontextprotocol/sdk": ["agents/mcp.ts"],
  "@modelcontextprotocol/sdk/client/index.js": ["tests/"],
  "@modelcontextprotocol/sdk/client/stdio.js": ["tests/"],
  "@modelcontextprotocol/sdk/server/mcp.js": ["agents/mcp.ts"],
  "@modelcontextprotocol/sdk/server/stdio.js": ["agents/mcp.ts"],
  "@modelcontextprotocol/sdk/shared/protocol.js": ["agents/mcp.ts"],
  "@modelcontextprotocol/sdk/types.js": ["agents/mcp.ts", "tests/"],
  "zod": ["agents/mcp.ts"],
};

/** Reports imports that violate the layers. */
export function checkLayers(files: readonly SourceFile[]): string[] {
  return files.filter(({ isTypeScript }) => isTypeScript).flatMap((file) => {
    const layer = LAYERS.find(({ scope }) => isIn(file.path, scope));
    if (layer === undefined) {
      return [
        `${file.path}: a file outside all layers is not allowed; use a folder of the table in tests/tidy/imports.ts`,
      ];
    }
    return relativeImports(file)
      .filter(({ path }) => !layer.mayImport.some((scope) => isIn(path, scope)))
      .map(({ path, line }) =>
        `${file.at(line)}: import of ${path} is not allowed; use what ${layer.scope} may import: ${
          layer.mayImport.join(" ")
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
  return PACKAGES[specifier]?.some((scope) => isIn(importer, scope)) ?? false;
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

function isIn(path: string, scope: string): boolean {
  if (scope.endsWith("/")) return path.startsWith(scope);
  if (scope.endsWith("/*")) {
    return path.startsWith(scope.slice(0, -1)) && !path.slice(scope.length - 1).includes("/");
  }
  return path === scope;
}
