// The web UI shows who is signed in, and offers and claims only what that access key may.
import { doesNotMatch, equal } from "node:assert/strict";
import type { Client } from "../../../mod.ts";
import { browserTests } from "./fixture.ts";
import type { Visit } from "./visit.ts";

const test = browserTests();
const accessKeys = {
  admin: "read,acquire,break,admin:*",
  boss: "read,break,admin:*",
  team: "read:invoice/* break:invoice/eu*",
  nagios: "monitor:*",
};

/** Gives every view something to show whose name contains "secret". */
async function makeSecrets(client: Client, open: (name: string) => Promise<Client>): Promise<void> {
  await client.once("secret-job", { every: "1d" }, () => Promise.reject(new Error("x"))).catch(() => {});
  await (await open("secret-client")).acquire("secret-lock");
}

async function viewEverything(tab: Visit): Promise<void> {
  for (
    const [view, rows] of [["history", "entry"], ["jobs", "job"], ["server", "session"], ["locks", "lock"]]
  ) {
    await tab.page.click(`[data-link=${view}]`);
    await tab.shows(`#${rows}-rows`, "secret");
  }
}

/** Includes hidden elements and attributes. */
async function assertNoSecrets(tab: Visit): Promise<void> {
  doesNotMatch(await tab.page.content(), /secret/);
}

test("a right key clears the failure of a wrong one, and nothing is claimed before", async ({ visit }) => {
  const tab = await visit();
  await tab.signIn("nobody");
  await tab.shows("#access-key-error", "Authentication failed");
  await tab.shows("#identity", "Not signed in");
  for (const id of ["locks", "jobs", "sessions"]) {
    await tab.shows(`#${id}-empty`, /^Not shown\. Sign in with an access key\.$/);
    equal(await tab.text(`#${id}-count`), "");
  }
  await tab.signIn("admin");
  await tab.shows("#identity", /^Signed in as admin$/);
  await tab.shows("#summary", /^Nothing is locked Run this command/);
  await tab.shows("#jobs-empty", "No jobs yet");
  await tab.page.click("#access-key-open");
  doesNotMatch(await tab.page.innerText("body"), /Authentication/);
  await tab.check();
}, { accessKeys });

test("a key for some names is offered only what it may do with each", async ({ client, open, visit }) => {
  await makeSecrets(client, open);
  const tab = await visit();
  await tab.signIn("team");
  await tab.shows("#summary", /^Nothing is locked among the names that you may read$/);
  await tab.shows("#jobs-empty", "No jobs that you may read.");
  await tab.shows("#sessions-empty", "Not shown. team lacks the admin permission.");
  equal(await tab.text("#sessions-count"), "");
  for (const [name, buttonCount] of [["invoice/eu", 1], ["invoice/us", 0]] as const) {
    await client.acquire(name);
    await client.once(`${name}-job`, { every: "1d" }, () => {});
    await tab.page.evaluate(`location.hash = "lock=${name}"`);
    await tab.shows("#name-dialog", new RegExp(`^${name} .* Token`));
    equal(await tab.count("#name-body button"), buttonCount);
    await tab.page.evaluate(`location.hash = "view=jobs&job=${name}-job"`);
    await tab.shows(
      "#job-rows > tr:last-child",
      buttonCount ? "Pause Resume" : "require the break permission",
    );
  }
  await assertNoSecrets(tab);
  await tab.check();
}, { accessKeys });

test("a key that may only monitor sees the health, and no claim about locks", async ({ visit }) => {
  const tab = await visit({ hash: "#view=server" });
  await tab.signIn("nagios");
  await tab.shows("#health", "Healthy");
  await tab.shows("#locks-empty", "Not shown. nagios lacks the read permission.");
  equal(await tab.page.getAttribute("#summary", "hidden"), "");
}, { accessKeys });

test(
  "a key that is replaced, restricted or revoked leaves no data behind",
  async ({ daemon, client, open, visit }) => {
    await makeSecrets(client, open);
    const tab = await visit();
    await tab.signIn("boss");
    await viewEverything(tab);
    await tab.page.click("#access-key-open");
    await tab.signIn("team");
    await tab.shows("#summary", "that you may read");
    await assertNoSecrets(tab);

    await tab.page.click("#access-key-open");
    await tab.signIn("boss");
    await viewEverything(tab);
    await daemon.replaceAccessKeys({ ...accessKeys, boss: "read:invoice/*" });
    await tab.shows("#summary", "that you may read");
    await assertNoSecrets(tab);

    await daemon.replaceAccessKeys(accessKeys);
    await viewEverything(tab);
    await daemon.replaceAccessKeys({ admin: accessKeys.admin });
    await tab.shows("#identity", "Not signed in");
    await tab.shows("#access-key-why", "Authentication failed");
    await assertNoSecrets(tab);
    await tab.check();
  },
  { accessKeys },
);

test("a key that cannot see the health is told that grants are paused", async ({ client, visit }) => {
  await client.administrator.restore((await client.administrator.backup()).file);
  const tab = await visit();
  await tab.signIn("team");
  await tab.shows("#stale", /Grants are paused/);
  equal(await tab.page.isVisible("#well"), false);
}, { accessKeys });
