import { deepEqual } from "node:assert/strict";
import { checkCycles, checkLayers, checkPackages } from "./imports.ts";
import { plant } from "./planted.ts";

/** Importer, imported path, and whether the import is allowed. */
const IMPORTS: readonly [importer: string, specifier: string, isAllowed: boolean][] = [
  ["client/protocol/codec.ts", "./codes.ts", true],
  ["client/protocol/codec.ts", "../errors.ts", false],
  ["client/typescript/lock.ts", "./protocol/codes.ts", true],
  ["client/typescript/lock.ts", "../server/runtime/assert.ts", false],
  ["client/cli/main.ts", "../../mod.ts", false],
  ["ffi/libc.ts", "./errno.ts", true],
  ["ffi/libc.ts", "../server/lock/table.ts", false],
  ["server/runtime/limits.ts", "../../client/protocol/limits.ts", true],
  ["server/runtime/limits.ts", "../../client/errors.ts", false],
  ["server/runtime/limits.ts", "../lock/table.ts", false],
  ["server/lock/table.ts", "../runtime/assert.ts", true],
  ["server/lock/table.ts", "../store/store.ts", false],
  ["server/lock/table.ts", "../../ffi/libc.ts", false],
  ["server/store/directory/kernel_locks.ts", "../../lock/table.ts", true],
  ["server/store/directory/kernel_locks.ts", "../../../ffi/libc.ts", true],
  ["server/store/store.ts", "../session/sessions.ts", false],
  ["server/session/sessions.ts", "../store/store.ts", true],
  ["server/session/sessions.ts", "../api/native.ts", false],
  ["server/session/sessions.ts", "../../ffi/libc.ts", false],
  ["server/api/native.ts", "../session/sessions.ts", true],
  ["server/api/native.ts", "../transport/tcp.ts", false],
  ["server/web/board.js", "./format.js", true],
  ["server/web/app.js", "../http/app.ts", false],
  ["server/net/tcp.ts", "../api/native.ts", true],
  ["server/net/tcp.ts", "../daemon.ts", false],
  ["server/net/tcp.ts", "../../ffi/libc.ts", false],
  ["server/main.ts", "../client/cli/main.ts", true],
  ["server/daemon.ts", "../ffi/libc.ts", true],
  ["server/daemon.ts", "../tests/support/clock.ts", false],
  ["mod.ts", "./server/embedded.ts", true],
  ["mod.ts", "./tests/support/clock.ts", false],
  ["tests/unit/x_test.ts", "../../ffi/libc.ts", true],
  ["tests/unit/x_test.ts", "../support/clock.ts", true],
];

Deno.test("checkLayers enforces the layer table", async (t) => {
  for (const [importer, specifier, isAllowed] of IMPORTS) {
    await t.step(`${importer} imports ${specifier}`, () => {
      const what = importer.endsWith(".js") ? "" : "type ";
      const found = checkLayers(plant({ [importer]: `\nimport ${what}{ A } from "${specifier}";\n` }));
      deepEqual(found.map((line) => line.split(" import of")[0]), isAllowed ? [] : [`${importer}:2:`]);
    });
  }
});

Deno.test("checkLayers lists the allowed imports in its message", () => {
  deepEqual(checkLayers(plant({ "server/lock/table.ts": 'export * from "../store/store.ts";' })), [
    "server/lock/table.ts:1: import of server/store/store.ts is not allowed; use what server/lock/ may import: " +
    "server/lock/ server/runtime/ client/protocol/",
  ]);
});

Deno.test("checkLayers rejects a file that belongs to no layer", () => {
  for (const path of ["server/elsewhere/x.ts", "scripts/x.ts", "x.ts"]) {
    deepEqual(checkLayers(plant({ [path]: "" })), [
      `${path}: a file outside all layers is not allowed; use a folder of the table in tests/tidy/imports.ts`,
    ]);
  }
});

Deno.test("checkCycles finds cycles of any length", () => {
  const advice = "import cycle; move the shared code into a separate module";
  deepEqual(
    checkCycles(plant({
      "a/one.ts": 'import "./two.ts";',
      "a/two.ts": 'import type { X } from "../b/three.ts"; import type { Y } from "./one.ts";',
      "b/three.ts": 'export * from "../a/one.ts";',
      "b/self.ts": 'import "./self.ts";',
    })),
    [
      `a/one.ts → a/two.ts → b/three.ts → a/one.ts: ${advice}`,
      `a/one.ts → a/two.ts → a/one.ts: ${advice}`,
      `b/self.ts → b/self.ts: ${advice}`,
    ],
  );
});

Deno.test("checkCycles finds a Python cycle, even if only type checkers follow it", () => {
  const files = plant({
    "p/a.py": "from . import b as c",
    "p/b.py": "if TYPE_CHECKING:\n    from .a import A",
  });
  deepEqual(checkCycles(files).map((report) => report.split(":")[0]), ["p/a.py → p/b.py → p/a.py"]);
});

Deno.test("checkCycles allows diamond dependencies", () => {
  const files = plant({
    "a.ts": 'import "./b.ts"; import "./c.ts";',
    "b.ts": 'import "./d.ts";',
    "c.ts": 'import "./d.ts";',
    "d.ts": "",
  });
  deepEqual(checkCycles(files), []);
});

/** Importer, specifier, and whether the import is approved. */
const PACKAGES: readonly [importer: string, specifier: string, isApproved: boolean][] = [
  ["server/daemon.ts", "node:net", true],
  ["tests/unit/x_test.ts", "fast-check", true],
  ["server/daemon.ts", "fast-check", false],
  ["tests/unit/x_test.ts", "npm:fast-check@4.10.2", false],
  ["server/daemon.ts", "npm:hono", false],
  ["server/daemon.ts", "jsr:@std/cli", false],
  ["server/daemon.ts", "https://deno.land/x/y.ts", false],
  ["server/daemon.ts", "@std/cli", false],
  ["server/daemon.ts", "constructor", false],
];

Deno.test("checkPackages enforces the allowlist", async (t) => {
  for (const [importer, specifier, isApproved] of PACKAGES) {
    await t.step(`${importer} imports ${specifier}`, () => {
      const message =
        `${importer}:1: import of ${specifier} is not allowed; use a relative path, node:, or what docs/internals/design/dependencies.md names`;
      deepEqual(checkPackages(plant({ [importer]: `import "${specifier}";` })), isApproved ? [] : [message]);
    });
  }
});

Deno.test("checkPackages treats a relative URL as a local import", () => {
  const files = plant({ "a.ts": 'await import(new URL("./b.ts", import.meta.url).href);' });
  deepEqual(checkPackages(files), []);
});

Deno.test("checkPackages reads the import maps too", () => {
  const map = (imports: Record<string, string>) => JSON.stringify({ imports });
  deepEqual(
    checkPackages(
      plant({ "deno.json": map({ "fast-check": "npm:fast-check@4.10.2" }), "client/deno.json": "{}" }),
    ),
    [],
  );
  deepEqual(
    checkPackages(plant({
      "deno.json": map({ "fast-check": "npm:fast-check@^4.0.0" }),
      "client/deno.json": map({ express: "npm:express@5.0.0" }),
    })),
    [
      "deno.json: npm:fast-check@^4.0.0 is not allowed; use npm:fast-check@ with an exact version",
      "client/deno.json: package express is not allowed; use what docs/internals/design/dependencies.md names",
    ],
  );
});
