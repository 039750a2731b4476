// Cross-site requests from a real browser on the daemon's host.
import { deepEqual, equal } from "node:assert/strict";
import { findChromium, openBrowser } from "../../clients/typescript/runtimes/browser.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { within } from "../../support/eventually.ts";
import { connectRaw } from "../../support/daemon/raw_peer.ts";

const PAGE_MS = 60_000;

const chromium = findChromium();
if (chromium === undefined) {
  console.warn("skipped: pages of another site in Chromium, which is not installed");
}

/** Returns a page that tries every kind of cross-site request and stores the results in `results`. */
function page(port: number): string {
  const tries = {
    socket: `new Promise((end) => {
      const socket = new WebSocket("ws://127.0.0.1:${port}/v1/ws");
      socket.onopen = () => end("open");
      socket.onerror = () => end("refused");
    })`,
    fetched:
      `fetch("http://127.0.0.1:${port}/v1/names").then((response) => response.text(), () => "refused")`,
    posted: `fetch("http://127.0.0.1:${port}/v1/locks", {
      method: "POST", mode: "no-cors", headers: { "content-type": "text/plain" }, body: '{"name":"forged"}'
    }).then((response) => response.type, () => "refused")`,
    dutch:
      `fetch("http://127.0.0.1:${port}/getLock/forged/60", { mode: "no-cors" }).then((response) => response.type, () => "refused")`,
  };
  const all = Object.entries(tries).map(([name, code]) => `${name}: await ${code}`).join(",");
  return `<!doctype html><body><form method="post" enctype="text/plain" target="frame" action="http://127.0.0.1:${port}/v1/locks">
    <input name='{"name":"forged","x":"' value='"}'></form><iframe name="frame"></iframe><script>
    document.forms[0].submit();
    globalThis.results = (async () => ({${all}}))();
    </script>`;
}

/** Loads the page and returns its results. */
async function show(daemonPort: number): Promise<Record<string, string>> {
  await using site = Deno.serve(
    { hostname: "127.0.0.1", port: 0, onListen() {} },
    () => new Response(page(daemonPort), { headers: { "content-type": "text/html" } }),
  );
  await using browser = await openBrowser(chromium!);
  const shown = await browser.newPage();
  await shown.goto(`http://localhost:${site.addr.port}/`);
  return await within(
    "the page finishes its requests",
    shown.evaluate<Record<string, string>>("results"),
    PAGE_MS,
  );
}

Deno.test({
  name: "[P-85] a cross-site page in a local browser can neither lock nor read anything",
  ignore: chromium === undefined,
  async fn() {
    await using daemon = await startDaemon();
    await using peer = await connectRaw(daemon, "tcp");
    await peer.request({ id: 2, op: "acquire", name: "private" });
    const { posted, dutch, ...results } = await show(daemon.httpPort);
    deepEqual(results, { socket: "refused", fetched: "refused" });
    // The responses are opaque, so the page cannot even see the rejection.
    deepEqual([posted, dutch], ["opaque", "opaque"]);
    equal((await peer.request({ id: 3, op: "who", name: "forged" })).heldCount, 0);
  },
});
