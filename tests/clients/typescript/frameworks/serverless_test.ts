// Runs the serverless recipes on Cloudflare's workerd, and in a process that is frozen between invocations.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../../../client/mod.ts";
import { testAccessKey } from "../../../support/daemon/access_keys.ts";
import { startDaemon } from "../../../support/daemon/daemon.ts";
import { eventually } from "../../../support/eventually.ts";
import { freePorts } from "../../../support/ports.ts";
import { openToolbox } from "../runtimes/toolbox.ts";
import { startBilling } from "./billing.ts";
import { createApplication, otherSessions, post, recipes } from "./project.ts";

const { node24 } = await openToolbox();
if (!node24) console.log("skipped: Wrangler needs Node 24, which the toolbox lacks on this platform");

/** Wraps the recipe, to return errors as text and to provoke the two mistakes that the guide names. */
const WORKER = `
import { createClient } from "@distrilock/client";
import recipe from "./worker.js";

let shared;
const routes = {
  "/": recipe.fetch,
  "/tcp": (request, env) => recipe.fetch(request, { ...env, DISTRILOCK_SERVER: "distrilock://127.0.0.1" }),
  "/shared": (request, env) => {
    shared ??= createClient(env.DISTRILOCK_SERVER, { accessKey: env.DISTRILOCK_ACCESS_KEY });
    return shared.request("shared", () => new Response("Done"));
  },
};

export default {
  fetch: (request, env) =>
    routes[new URL(request.url).pathname](request, env)
      .catch(({ code, message }) => new Response(code + ": " + message, { status: 500 })),
};`;

// The first date has no Node.js APIs, so the client runs without a `process` global.
for (const [date, flags] of [["2025-06-01", []], ["2026-12-01", ["nodejs_compat"]]] as const) {
  Deno.test(
    `the Workers recipe runs on workerd, compatibility date ${date}`,
    { ignore: !node24 },
    async (t) => {
      await using billing = startBilling();
      await using daemon = await startDaemon({
        flags: ["--heartbeat", "1s"],
        accessKeys: { worker: "acquire:*", observer: "read,admin:*" },
      });
      await using observer = await connect(daemon.url, { accessKey: testAccessKey("observer") });
      const vars = { DISTRILOCK_SERVER: daemon.webSocketUrl, DISTRILOCK_ACCESS_KEY: testAccessKey("worker") };
      const config = {
        name: "test",
        main: "main.js",
        compatibility_date: date,
        compatibility_flags: flags,
        vars,
      };
      using app = await createApplication({
        ...recipes("worker.js"),
        ...billing.files,
        "main.js": WORKER,
        "wrangler.json": JSON.stringify(config),
      });
      const [port = 0, inspectorPort] = freePorts(2);
      await using wrangler = app.start([
        ...[node24!, `${app.packages}/wrangler/bin/wrangler.js`, "dev"],
        ...["--ip=127.0.0.1", `--port=${port}`, `--inspector-port=${inspectorPort}`],
      ], { CLOUDFLARE_CF_FETCH_ENABLED: "false" });
      await wrangler.printed(/Ready on/);

      await t.step("consecutive requests succeed and leave no session", async () => {
        for (let count = 0; count < 3; count++) equal(await post(port), "200 Done");
        deepEqual(await otherSessions(observer), []);
      });

      await t.step(
        "a request waits for another, which keeps its lock beyond the heartbeat timeout",
        async () => {
          let second: Promise<string> | undefined;
          const first = await billing.pausing(() => post(port), async () => {
            second = post(port);
            await eventually(
              "the request is queued",
              async () => (await observer.who("invoice/42")).waitingCount === 1,
            );
            await sleep(4_000);
            equal(billing.tokens.length, 4);
          });
          deepEqual([first, await second], ["200 Done", "200 Done"]);
          ok(billing.tokens[4]! > billing.tokens[3]!);
        },
      );

      await t.step("a TCP address fails with advice for edge runtimes", async () => {
        match(
          await post(port, "/tcp"),
          /^500 UNSUPPORTED: .*edge runtimes .* Use a ws:\/\/ or wss:\/\/ address\.$/,
        );
      });

      await t.step("a shared client fails with the error that the guide quotes", async () => {
        equal(await post(port, "/shared"), "200 Done");
        match(await post(port, "/shared"), /^500 .*Cannot perform I\/O on behalf of a different request/);
      });
    },
  );
}

/** Stands in for the Lambda runtime: each request is an invocation. */
const RUNTIME = `
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import { handler, locks } from "./handler.js";

const routes = {
  "/": () => handler({ invoice: 42 }).then(() => "Done"),
  "/lease": async () => (await locks.lease("export", { ttl: "5m" })).key,
  "/release": async (key) => (await locks.restoreLease("export", key)).release().then(() => "Done"),
};

createServer(async (request, response) => {
  response.setHeader("Connection", "close");
  response.end(await routes[request.url](await text(request)).catch(String));
}).listen(process.env.PORT, "127.0.0.1", () => console.log("Ready"));`;

Deno.test("the Lambda recipe works in a process that is frozen between invocations", async (t) => {
  await using billing = startBilling();
  await using daemon = await startDaemon({ flags: ["--heartbeat", "1s"] });
  await using observer = await connect(daemon.url);
  using app = await createApplication({
    ...billing.files,
    "handler.js": `${recipes("handler.js")["handler.js"]}export { locks };`,
    "runtime.js": RUNTIME,
  });
  const [port = 0] = freePorts(1);
  await using runtime = app.start(["node", "runtime.js"], { DISTRILOCK_SERVER: daemon.url, PORT: `${port}` });
  await runtime.printed(/Ready/);
  runtime.kill("SIGSTOP");
  // The request is pending before the thaw, so the handler runs before the client has had time to reconnect.
  const invoke = async (path = "/", body = "") => {
    const [response] = await Promise.all([
      post(port, path, body),
      sleep(100).then(() => runtime.kill("SIGCONT")),
    ]);
    runtime.kill("SIGSTOP");
    return response;
  };
  const untilExpired = () =>
    eventually("the session expires", async () => (await otherSessions(observer)).length === 0, 30_000);

  await t.step("a frozen process holds no lock", async () => {
    equal(await invoke(), "200 Done");
    deepEqual((await observer.who("invoice/42")).held, []);
  });

  await t.step("an invocation succeeds after the server has closed the connection", async () => {
    await sleep(5_000);
    equal(await invoke(), "200 Done");
  });

  await t.step("an invocation succeeds after the session has expired", async () => {
    await untilExpired();
    equal(await invoke(), "200 Done");
  });

  await t.step("a lease outlives the session, and a later invocation releases it", async () => {
    const key = (await invoke("/lease")).slice("200 ".length);
    await untilExpired();
    equal(await observer.tryAcquire("export"), null);
    equal(await invoke("/release", key), "200 Done");
    deepEqual((await observer.who("export")).held, []);
  });
});
