// The web UI during and after a daemon outage.
import { equal } from "node:assert/strict";
import { connect } from "../../../mod.ts";
import { openBrowser } from "../runtimes/browser.ts";
import { startDaemonProcess, temporaryDirectory } from "../../support/daemon.ts";
import { eventually } from "../../support/eventually.ts";
import { RestPeer } from "../../support/rest_peer.ts";
import { chromium, Visit } from "./visit.ts";
import { withLimit } from "../../support/limits.ts";

const ignore = chromium === undefined;

Deno.test({
  name: "web UI: shows that it is not live during an outage, and recovers afterwards",
  ignore,
  async fn() {
    using directory = temporaryDirectory();
    await using first = await startDaemonProcess(directory.path);
    await using browser = await openBrowser(chromium!);
    const { httpPort } = first;
    const seen = await Visit.open(browser, httpPort);
    {
      await using client = await connect(first.url, { grace: 0, name: "billing-1" });
      await client.acquire("before");
      await seen.live();
      await seen.shows("#lock-rows", "before");
      first.kill("SIGKILL");
      await first.status;
    }
    await seen.shows("#state", "Not live");
    await seen.shows("#stale", /Last updated at \d\d:\d\d:\d\d, \d+ s ago/);
    await seen.shows("#lock-rows", "before");
    // Ages freeze, because the lock may no longer be held.
    const age = await seen.text("#lock-rows > tr");
    await seen.shows("#stale", /, ([3-9]|\d\d) s ago/);
    equal(await seen.text("#lock-rows > tr"), age);
    await using daemon = await startDaemonProcess(directory.path, [
      "--http-address",
      `127.0.0.1:${httpPort}`,
    ]);
    await using client = await connect(daemon.url, { name: "billing-2" });
    await client.acquire("after");
    await seen.live();
    await seen.shows("#locks-count", /^1$/);
    await seen.shows("#lock-rows", /^after billing-2/);
    await client.acquire("later");
    await seen.shows("#lock-rows > tr:nth-child(2)", "later");
    equal(await seen.page.isVisible("#stale"), false);
    await seen.check();
  },
});

Deno.test({
  name: "web UI: reports a drain and keeps its last known state",
  ignore,
  async fn() {
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path);
    await using browser = await openBrowser(chromium!);
    await using client = await connect(daemon.url, { grace: 0, name: "billing-1" });
    await client.acquire("held");
    const seen = await Visit.open(browser, daemon.httpPort);
    await seen.live();
    await new RestPeer(daemon).request("POST /v1/drain", { body: {} });
    await seen.shows("#state", "Not live");
    await seen.shows("#draining", "shutting down");
    await seen.shows("#lock-rows", "held");
    await seen.check();
  },
});

Deno.test({
  name: "web UI: closes its session in the back/forward cache and reconnects when restored",
  ignore,
  async fn() {
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path, [withLimit("eventReplayMs", 0)]);
    await using browser = await openBrowser(chromium!);
    await using client = await connect(daemon.url);
    const seen = await Visit.open(browser, daemon.httpPort);
    await seen.live();
    const hasSessions = async (count: number) =>
      (await client.administrator.status()).counts.sessions === count;
    await seen.page.goto(`http://127.0.0.1:${daemon.httpPort}/livez`);
    await eventually("its session has ended", () => hasSessions(1));
    await seen.page.evaluate("history.back()");
    await eventually("it has a new one", () => hasSessions(2));
  },
});
