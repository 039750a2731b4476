// Runs the Next.js recipe with `next build`, `next start` and `next dev`.
import { deepEqual, equal, ok } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../../../client/mod.ts";
import { startDaemon } from "../../../support/daemon/daemon.ts";
import { eventually } from "../../../support/eventually.ts";
import { freePorts } from "../../../support/ports.ts";
import { startBilling } from "./billing.ts";
import { type Application, createApplication, otherSessions, post, recipes, START_MS } from "./project.ts";

const RECIPE = recipes("lib/locks.js", "app/rebill/route.js");

/** Makes `instrumentation.js` create the client, and adds a route that shows which bundled copy throws. */
const INSTRUMENTATION = {
  "instrumentation.js": `export async function register() {
    await import("./lib/locks.js");
    globalThis.instrumentationClass = (await import("@distrilock/client")).LockBusyError;
  }`,
  "app/copies/route.js": `import { LockBusyError } from "@distrilock/client";
  import { locks } from "../../lib/locks.js";
  export async function POST() {
    const { constructor } = await locks.acquire("invoice/42", { wait: 0 }).catch((error) => error);
    return Response.json({
      instrumentation: constructor === globalThis.instrumentationClass,
      route: constructor === LockBusyError,
    });
  }`,
};

function next({ packages }: Application, ...args: readonly string[]): string[] {
  return ["node", `${packages}/next/dist/bin/next`, ...args];
}

Deno.test("a Next.js application builds and starts without a lock server", async (t) => {
  await using billing = startBilling();
  using app = await createApplication({ ...RECIPE, ...INSTRUMENTATION, ...billing.files });
  const [port = 0, lockPort] = freePorts(2);
  const env = { DISTRILOCK_SERVER: `distrilock://127.0.0.1:${lockPort}` };
  await app.run(next(app, "build"), env);
  await using server = app.start(next(app, "start", "--hostname=127.0.0.1", `--port=${port}`), env);
  await server.printed(/Ready in/);
  equal(await post(port, "/rebill"), "500 ");
  await server.printed(/Cannot connect to distrilock/);
  // Requests with `wait: 0` fail at once during the client's backoff, which lasts up to 100 ms.
  await sleep(200);

  await using daemon = await startDaemon({ flags: ["--address", `127.0.0.1:${lockPort}`] });
  await using observer = await connect(daemon.url);

  await t.step("the route works once the lock server is up", async () => {
    equal(await post(port, "/rebill"), "200 Done");
    equal(billing.tokens.length, 1);
  });

  await t.step("the route recognizes a LockBusyError from the client of instrumentation.js", async () => {
    await using _lock = await observer.acquire("invoice/42");
    equal(await post(port, "/copies"), '200 {"instrumentation":true,"route":false}');
    equal(await post(port, "/rebill"), "409 Already running");
  });

  await t.step("on SIGTERM, a running request keeps its lock, and then the session ends", async () => {
    const response = await billing.pausing(() => post(port, "/rebill"), async () => {
      server.kill("SIGTERM");
      await eventually("the port is closed", () => isClosed(port));
      equal(await observer.tryAcquire("invoice/42"), null);
    });
    equal(response, "200 Done");
    await server.status;
    await eventually("no session is left", async () => (await otherSessions(observer)).length === 0, 5_000);
  });
});

Deno.test("next dev keeps one session across edits of the module that creates the client", async () => {
  await using billing = startBilling();
  await using daemon = await startDaemon();
  await using observer = await connect(daemon.url);
  const edited = (edit: number) => ({
    "lib/locks.js": `${RECIPE["lib/locks.js"]}export const edit = ${edit};\n`,
  });
  using app = await createApplication({
    ...RECIPE,
    ...INSTRUMENTATION,
    ...billing.files,
    ...edited(0),
    "app/edit/route.js": `import { edit, locks } from "../../lib/locks.js";
    export const POST = () => locks.request("edit", () => Response.json(edit));`,
  });
  const [port = 0] = freePorts(1);
  await using server = app.start(next(app, "dev", "--hostname=127.0.0.1", `--port=${port}`), {
    DISTRILOCK_SERVER: daemon.url,
  });
  await server.printed(/Ready in/);
  equal(await post(port, "/edit"), "200 0");
  const sessions = await otherSessions(observer);
  equal(sessions.length, 1);
  for (const edit of [1, 2, 3]) {
    app.write(edited(edit));
    await eventually(
      `edit ${edit} is live`,
      async () => await post(port, "/edit") === `200 ${edit}`,
      START_MS,
    );
    equal(await post(port, "/rebill"), "200 Done");
  }
  deepEqual(await otherSessions(observer), sessions);
});

async function isClosed(port: number): Promise<boolean> {
  try {
    (await Deno.connect({ hostname: "127.0.0.1", port })).close();
    return false;
  } catch (error) {
    ok(error instanceof Deno.errors.ConnectionRefused || error instanceof Deno.errors.ConnectionReset);
    return true;
  }
}
