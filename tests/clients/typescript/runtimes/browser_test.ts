/**
 * The packed client in browsers: bundling, and behaviour in Chromium.
 *
 * @module
 */
import { equal, match, ok } from "node:assert/strict";
import { gzipSync } from "node:zlib";
import { connect } from "../../../../mod.ts";
import { eventually, within } from "../../../support/eventually.ts";
import { Relay } from "../../../support/faults/relay.ts";
import { findChromium, openBrowser } from "./browser.ts";
import { bundle, suiteForBrowsers, workerForBrowsers } from "./bundles.ts";
import { openHost } from "./host.ts";
import { checkOutcomes } from "./outcomes.ts";
import { installedProject, type Project } from "./project.ts";
import type { Outcome } from "./suite/suite.ts";
import { runProgram } from "./toolbox.ts";

const README = new URL("../../../../client/README.md", import.meta.url);
const SUITE_MS_MAX = 120_000;
const APP = `import { connect } from "@distrilock/client";\nglobalThis.connect = connect;\n`;

const chromium = findChromium();
if (chromium === undefined) console.warn("skipped: the client in Chromium, which is not installed");
const ignore = chromium === undefined;

let project: Project | undefined;
let scripts = { page: "", worker: "" };

Deno.test.beforeAll(async () => {
  project = await installedProject();
  await Deno.writeTextFile(`${project.path}/app.js`, APP);
  scripts = { page: suiteForBrowsers(project.path), worker: workerForBrowsers(project.path) };
});

Deno.test.afterAll(async () => {
  await project?.[Symbol.asyncDispose]();
});

Deno.test("the browser bundle is within its documented size", async () => {
  const [, documentedKb] = /at most (\d+) KB, compressed/.exec(await Deno.readTextFile(README)) ?? [];
  const text = bundle({ entryPoints: [`${project!.path}/app.js`], minify: true });
  const bytes = gzipSync(text, { level: 9 }).length;
  console.log(`bundle for browsers: ${bytes} bytes`);
  ok(
    bytes <= Number(documentedKb) * 1_000,
    `the bundle has ${bytes} bytes, and the README says ${documentedKb} KB`,
  );
});

Deno.test("the client bundles for browsers with default options and no Node dependencies", () => {
  const text = bundle({ entryPoints: [`${project!.path}/app.js`] });
  checkForBrowsers(text);
  ok(text.includes("Cannot connect to"), "the bundle contains the client");
});

Deno.test("deno bundle can bundle the client for browsers", async () => {
  const { path } = project!;
  const args = ["bundle", "--quiet", "--platform", "browser", "app.js", "--output", "bundle.js"];
  await runProgram(Deno.execPath(), args, { cwd: path });
  const text = await Deno.readTextFile(`${path}/bundle.js`);
  checkForBrowsers(text);
  ok(text.includes("Cannot connect to"), "the bundle contains the client");
});

Deno.test("the client is included in a bundle only if it is used", () => {
  const { path } = project!;
  const stdin = { contents: `import { LockError } from "@distrilock/client";`, resolveDir: path };
  equal(bundle({ stdin, minify: true, format: "esm" }), "");
});

Deno.test({
  name: "client: the suite passes from the tarball in Chromium (websocket)",
  ignore,
  async fn() {
    await using host = await openHost(scripts);
    await using browser = await openBrowser(chromium!);
    const page = await browser.newPage();
    await page.goto(host.pageUrl);
    const setting = JSON.stringify(host.setting("websocket"));
    const running = page.evaluate<readonly Outcome[]>(`runSuite(${setting}, "suite")`);
    checkOutcomes(await within("the suite finishes", running, SUITE_MS_MAX));
  },
});

Deno.test({
  name: "closing a tab passes its lock to another tab immediately",
  ignore,
  async fn() {
    await using host = await openHost(scripts);
    await using browser = await openBrowser(chromium!);
    const [one, other] = await Promise.all([browser.newPage(), browser.newPage()]);
    const { url } = host.setting("websocket");
    for (const [page, name] of [[one, "one"], [other, "other"]] as const) {
      await page.goto(host.pageUrl);
      await page.evaluate(`connect("${url}", { name: "${name}" }).then((opened) => { client = opened; })`);
    }
    const first = await one.evaluate<number>(`client.acquire("tab").then(({ token }) => token)`);
    equal(await other.evaluate(`client.tryAcquire("tab")`), null);
    const second = other.evaluate<number>(`client.acquire("tab").then(({ token }) => token)`);
    await using observer = await connect(host.setting("tcp").url);
    const waiting = async () => (await observer.who("tab")).waiting[0]?.client?.name === "other";
    await eventually("the other tab waits", waiting);
    // The handover must happen long before a heartbeat timeout.
    await one.close();
    ok(await within("the lock goes to the other tab", second) > first);
    equal((await observer.who("tab")).held[0]?.client?.name, "other");
  },
});

Deno.test({
  name: "[H-4] the browser does not retry an HTTP wait that has timed out",
  ignore,
  async fn() {
    await using host = await openHost(scripts);
    await using browser = await openBrowser(chromium!);
    const page = await browser.newPage();
    await page.goto(host.pageUrl);
    await using holder = await connect(host.setting("tcp").url);
    const lock = await holder.acquire("tab");
    const watch = await holder.watch("tab");
    const base = `http://${new URL(host.setting("websocket").url).host}`;
    await page.evaluate(`Promise.all([1, 2, 3].map(() => fetch("${base}/healthz").then((it) => it.text())))`);
    const body = JSON.stringify({ name: "tab", wait: "50ms" });
    const post = JSON.stringify({ method: "POST", headers: { "content-type": "application/json" }, body });
    equal(await page.evaluate(`fetch("${base}/v1/locks", ${post}).then(({ status }) => status)`), 408);
    await lock.release();
    const events = [];
    for await (const { event } of watch) {
      if (event === "released") break;
      events.push(event);
    }
    equal(events.join(), "waiting,abandoned");
  },
});

Deno.test({
  name: "a hanging handshake does not stop a page from reaching its daemon or keeping its lock",
  ignore,
  async fn() {
    await using host = await openHost(scripts);
    await using browser = await openBrowser(chromium!);
    const page = await browser.newPage();
    await page.goto(host.pageUrl);
    using relay = await Relay.open(Number(new URL(host.setting("websocket").url).port));
    relay.mute(1);
    await page.evaluate(`connect("ws://127.0.0.1:${relay.port}", { grace: 15000, connectTimeout: 15000 })
      .then((client) => client.acquire("tab")).then((held) => { lock = held; })`);
    relay.mute(1);
    relay.cut();
    equal(await page.evaluate(`lock.verify()`), true);
  },
});

Deno.test({
  name: "connect reports that browsers do not support TCP",
  ignore,
  async fn() {
    await using host = await openHost(scripts);
    await using browser = await openBrowser(chromium!);
    const page = await browser.newPage();
    await page.goto(host.pageUrl);
    const message = await page.evaluate<string>(
      `connect("distrilock://127.0.0.1").catch((error) => error.message)`,
    );
    match(
      message,
      /^Cannot connect to distrilock:\/\/127\.0\.0\.1:13123: Browsers and edge runtimes cannot open TCP .* Use a ws:\/\/ or wss:\/\/ address\.$/,
    );
  },
});

/** Asserts that a bundle contains no Node, CLI or daemon code. */
function checkForBrowsers(text: string): void {
  for (const word of ["node:", "Usage: distrilock", "child_process", "fcntl", "Deno."]) {
    ok(!text.includes(word), `the bundle contains ${word}`);
  }
}
