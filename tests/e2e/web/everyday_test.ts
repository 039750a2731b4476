// The web UI when things move, fail or are mistyped while an operator is using it.
import { equal, ok } from "node:assert/strict";
import { accessKeyDigest } from "../../../server/auth/access_keys.ts";
import { testAccessKey } from "../../support/daemon/access_keys.ts";
import { browserTests, PHONE } from "./fixture.ts";

const test = browserTests();

test("the error of a pause during an outage goes away with the outage", async ({ client, visit }) => {
  await client.once("nightly", { every: "1d" }, () => {});
  const tab = await visit({ hash: "#view=jobs&job=nightly" });
  await tab.shows("#job-rows .controls", "Pause Resume");
  await tab.page.route("**/v1/**", (route) => route.abort());
  await tab.page.getByRole("button", { name: "Pause" }).click();
  await tab.shows("#jobs-error", "Could not pause nightly");
  await tab.shows("#state", "Not live");
  await tab.shows("#jobs-error", "Could not pause nightly");
  await tab.page.unrouteAll();
  await tab.shows("#jobs-error", /^$/);
  await tab.check();
});

test("a row keeps the focus when it moves", async ({ client, open, visit }) => {
  for (const name of ["a", "b"]) await client.acquire(name);
  const tab = await visit();
  await tab.page.focus("#lock-rows [data-key=b]");
  const waiting = (await open("waiter")).acquire("b");
  waiting.catch(() => {});
  await tab.shows("#lock-rows > tr", /^b /);
  equal(await tab.count("#lock-rows [data-key=b]:focus"), 1);
});

test("a blocked child path links to the tree lock in its way", async ({ client, open, visit }) => {
  await client.acquire("site", { tree: true });
  const waiting = (await open("editor")).acquire("site/page", { tree: true });
  waiting.catch(() => {});
  const tab = await visit({ hash: "#lock=site/page" });
  await tab.page.locator("#name-body").getByRole("button", { name: "site", exact: true }).click();
  await tab.shows("#name-title", /^site$/);
  await tab.shows("#name-body", /Break… shop/);
  await tab.check();
});

test("a pattern finds names, clients and reasons in any case", async ({ client, open, visit }) => {
  await client.acquire("customer/Müller");
  await client.acquire("export", { reason: "for Müller GmbH" });
  await client.acquire("other");
  await (await open("müller-laptop")).acquire("import");
  const tab = await visit();
  await tab.page.fill("#search", "*müller*");
  await tab.shows("#locks-count", /^3 of 4$/);
  await tab.page.fill("#search", "müller*");
  await tab.shows("#locks-count", /^1 of 4$/);
});

test("a mistyped key does not replace the working key", async ({ visit }) => {
  const tab = await visit();
  await tab.signIn("admin", true);
  await tab.live();
  await tab.page.click("#access-key-open");
  await tab.signIn("admni", true);
  await tab.shows("#access-key-error", "Authentication failed");
  await tab.page.keyboard.press("Escape");
  equal(await tab.text("#identity"), "Signed in as admin");
  await tab.page.reload();
  await tab.shows("#identity", "Signed in as admin");
  await tab.check();
}, { accessKeys: { admin: "read,acquire,admin:*" } });

test("a server that stops responding is not live for long", async ({ visit }) => {
  const tab = await visit();
  await tab.shows("#summary", "Nothing is locked");
  const thaw = Promise.withResolvers<void>();
  await tab.page.route("**/v1/**", (route) => thaw.promise.then(() => route.continue()));
  const frozenMs = performance.now();
  await tab.shows("#state", "Not live");
  ok(performance.now() - frozenMs < 10_000, "the page does not wait for a request to time out");
  await tab.shows("#stale", "The server is not responding");
  thaw.resolve();
  await tab.live();
  await tab.check();
});

test("a very long name keeps its row short, and is whole in its panel", async ({ client, visit }) => {
  const name = `start/${"x".repeat(1_000)}/end`;
  await client.once(name, { every: "1d" }, () => {});
  await client.acquire(name);
  const tab = await visit();
  for (const size of [PHONE, { width: 800, height: 600 }]) {
    await tab.page.setViewportSize(size);
    for (const [view, rows] of [["jobs", "job"], ["history", "entry"], ["locks", "lock"]]) {
      await tab.page.click(`[data-link=${view}]`);
      await tab.shows(`#${rows}-rows > tr`, /start\/x+…?x+\/end/);
      const { height } = (await tab.page.locator(`#${rows}-rows th`).first().boundingBox())!;
      ok(height < size.height / 2, `a name in ${view} is ${height} px high`);
    }
  }
  await tab.page.click("#lock-rows button");
  await tab.shows("#name-title", name);
});

test("[P-210] a session shows which key it uses", async ({ visit }) => {
  const tab = await visit({ hash: "#view=server", ...PHONE });
  await tab.signIn("admin");
  const digest = accessKeyDigest(testAccessKey("admin")).toString("hex");
  await tab.shows("#session-rows", `Key: admin ${digest.slice(0, 8)} `);
}, { accessKeys: { admin: "read,acquire,admin:*" } });
