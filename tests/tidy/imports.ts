/**
 * Who may import whom: the floors of the architecture as a table. Imports go down, never up, and never in a
 * circle; from outside comes only what the list of dependencies names (`docs/internals/design/dependencies.md`).
 *
 * @module
 */
import type { SourceFile } from "./source_file.ts";

/** What the files of one place may import. */
export interface Floor {
  /** A folder (`client/`: all below it) or single files (`server/*`: not those in folders of it). */
  readonly place: string;
  /** Folders and files that it may import; all of a folder. */
  readonly may: readonly string[];
}

const UNDER_SESSION = [
  "server/session/",
  "server/store/",
  "server/lock/",
  "server/runtime/",
  "client/protocol/",
];

/** The floors, the most special place first: the first that fits counts. */
export const FLOORS: readonly Floor[] = [
  { place: "client/protocol/", may: ["client/protocol/"] },
  { place: "client/", may: ["client/"] },
  { place: "ffi/", may: ["ffi/", "server/runtime/"] },
  { place: "server/runtime/", may: ["server/runtime/", "client/protocol/"] },
  { place: "server/lock/", may: ["server/lock/", "server/runtime/", "client/protocol/"] },
  {
    // From the configuration; the cluster is looked at as the doctor does.
    place: "server/store/etcd/open_store.ts",
    may: ["server/store/", "server/config/", "ffi/", "server/runtime/"],
  },
  {
    // Checks the certificate of a member as the client checks that of a daemon.
    place: "server/store/etcd/grpc_calls.ts",
    may: ["client/transport/deno_tls.ts", "server/store/", "server/runtime/"],
  },
  {
    place: "server/store/",
    may: ["server/store/", "server/lock/", "ffi/", "server/runtime/", "client/protocol/"],
  },
  { place: "server/session/", may: UNDER_SESSION },
  {
    place: "server/api/",
    may: ["server/api/", "server/web/", "server/observe/", ...UNDER_SESSION],
  },
  // Runs in browsers; of the daemon it knows the types of its answers, in comments.
  { place: "server/web/", may: ["server/web/"] },
  {
    // The seam of the client's transports: a connection within one process is both ends.
    place: "server/net/in_process.ts",
    may: ["client/transport/transport.ts", "server/net/", "server/api/", ...UNDER_SESSION],
  },
  { place: "server/net/", may: ["server/net/", "server/config/", "server/api/", ...UNDER_SESSION] },
  {
    // Looks on at sessions, and counts the calls that a store makes: over both, and under what shows it.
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
  { place: "server/*", may: ["server/", "client/", "ffi/"] },
  { place: "server/cli/", may: ["server/", "client/", "ffi/"] },
  { place: "mod.ts", may: ["server/", "client/", "ffi/"] },
  // Its scenes are played as those of tests are.
  { place: "tools/pictures.ts", may: ["server/", "client/", "tests/", "mod.ts"] },
  { place: "tools/", may: ["tools/"] },
  { place: "examples/", may: ["examples/", "mod.ts"] },
  // What users are shown is tested too.
  { place: "tests/", may: ["server/", "client/", "ffi/", "tests/", "tools/", "examples/", "mod.ts"] },
];

/**
 * Packages from a registry, by the name that the import map gives them, with the places that may import them.
 */
export const PACKAGES: Readonly<Record<string, readonly string[]>> = {
  "@bufbuild/protobuf": ["server/store/etcd/"],
  "@connectrpc/connect": ["server/store/etcd/"],
  "@connectrpc/connect-node": ["server/store/etcd/"],
  // Ours: the suite of the client imports it by the name that it is installed under.
  "@distrilock/client": ["tests/e2e/runtimes/"],
  "@redis/client": ["tests/"],
  "@seriousme/openapi-schema-validator": ["tests/"],
  "ajv": ["tests/"],
  // The one module of it that knows the JSON Schema of today.
  "ajv/dist/2020.js": ["tests/"],
  "axe-core": ["tests/"],
  "esbuild": ["tests/e2e/runtimes/", "tools/"],
  "fast-check": ["tests/"],
  "kubernetes-types": [],
  "kubernetes-types/apps/v1": ["tests/"],
  "playwright-core": ["tests/"],
  "postgres": ["examples/", "tests/"],
  "hono": ["server/api/rest/"],
  // Its router alone.
  "hono/router/reg-exp-router": ["server/api/rest/"],
  "@opentelemetry/api": ["server/observe/tracing.ts", "tests/"],
  "yaml": ["tests/"],
  "@modelcontextprotocol/sdk": ["server/cli/mcp.ts"],
  "@modelcontextprotocol/sdk/client/index.js": ["tests/"],
  "@modelcontextprotocol/sdk/client/stdio.js": ["tests/"],
  "@modelcontextprotocol/sdk/server/mcp.js": ["server/cli/mcp.ts"],
  "@modelcontextprotocol/sdk/server/stdio.js": ["server/cli/mcp.ts"],
  "@modelcontextprotocol/sdk/shared/protocol.js": ["server/cli/mcp.ts"],
  "@modelcontextprotocol/sdk/types.js": ["server/cli/mcp.ts"],
  "zod": ["server/cli/mcp.ts"],
};

/** Imports that the floors do not allow. */
export function checkFloors(files: readonly SourceFile[]): string[] {
  return files.filter(({ isTypeScript }) => isTypeScript).flatMap((file) => {
    const floor = FLOORS.find(({ place }) => isIn(file.path, place));
    if (floor === undefined) {
      return [
        `${file.path}: a file outside all floors is banned, use a folder of the table in tests/tidy/imports.ts`,
      ];
    }
    return relativeImports(file)
      .filter(({ path }) => !floor.may.some((place) => isIn(path, place)))
      .map(({ path, line }) =>
        `${file.at(line)}: import of ${path} is banned, use what ${floor.place} may import: ${
          floor.may.join(" ")
        }`
      );
  });
}

/** Reports each import cycle once. Type-only imports count too. */
export function checkCircles(files: readonly SourceFile[]): string[] {
  const sources = files.filter(({ isTypeScript }) => isTypeScript);
  const graph = new Map(
    sources.map((
      file,
    ) => [file.path, relativeImports(file).map(({ path }) => path)]),
  );
  const done = new Set<string>();
  const circles: string[] = [];
  const visit = (path: string, trail: readonly string[]): void => {
    const start = trail.indexOf(path);
    if (start !== -1) circles.push([...trail.slice(start), path].join(" → "));
    if (start !== -1 || done.has(path)) return;
    for (const next of graph.get(path) ?? []) visit(next, [...trail, path]);
    done.add(path);
  };
  for (const path of graph.keys()) visit(path, []);
  return circles.map((circle) =>
    `${circle}: a circle of imports is banned, use a file of its own for what both need`
  );
}

/** Imports from outside the project that nobody has agreed to. */
export function checkPackages(files: readonly SourceFile[]): string[] {
  return files.flatMap((file) => {
    if (file.isTypeScript) {
      return file.facts.imports.filter(({ what }) => !isAgreed(file.path, what)).map(({ what, line }) =>
        `${
          file.at(line)
        }: import of ${what} is banned, use a relative path, node:, or what docs/internals/design/dependencies.md names`
      );
    }
    return /(^|\/)deno\.json$/.test(file.path) ? checkImportMap(file) : [];
  });
}

function isAgreed(importer: string, specifier: string): boolean {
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
        `${file.path}: package ${name} is banned, use what docs/internals/design/dependencies.md names`,
      ];
    }
    return isPinned ? [] : [`${file.path}: ${target} is banned, use npm:${name}@ with an exact version`];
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

function isIn(path: string, place: string): boolean {
  if (place.endsWith("/")) return path.startsWith(place);
  if (place.endsWith("/*")) {
    return path.startsWith(place.slice(0, -1)) && !path.slice(place.length - 1).includes("/");
  }
  return path === place;
}
