// How the daemon serves the web UI's static files.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { ASSETS } from "../../server/web/assets.ts";
import { startDaemon, startDaemonProcess } from "../support/daemon/daemon.ts";
import { RestPeer } from "../support/daemon/rest_peer.ts";

const POLICY: Readonly<Record<string, string>> = {
  "default-src": "'none'",
  "script-src": "'self'",
  "style-src": "'self'",
  "img-src": "'self'",
  "connect-src": "'self'",
  "base-uri": "'none'",
  "form-action": "'none'",
  "frame-ancestors": "'none'",
  "require-trusted-types-for": "'script'",
  "trusted-types": "'none'",
};

Deno.test("[H-22] web UI files have a strict content security policy, a content type and an ETag", async () => {
  await using daemon = await startDaemon();
  const peer = new RestPeer(daemon);
  ok(ASSETS.size > 10);
  for (const [path, { type, text }] of ASSETS) {
    const { status, headers, body } = await peer.request(`GET ${path}`);
    equal(status, 200, path);
    equal(body, text, path);
    equal(headers.get("content-type"), type);
    const policy = headers.get("content-security-policy")!.split("; ").map((rule) => rule.split(" "));
    deepEqual(Object.fromEntries(policy), POLICY);
    equal(headers.get("x-content-type-options"), "nosniff");
    equal(headers.get("referrer-policy"), "no-referrer");
    equal(headers.get("cross-origin-resource-policy"), "same-origin");
    equal(headers.get("cache-control"), "no-cache");
    const head = await peer.request(`HEAD ${path}`);
    equal(head.headers.get("content-length"), String(new TextEncoder().encode(text).length));
    const tag = headers.get("etag")!.replace("W/", "");
    for (const known of [tag, `W/${tag}`, `"other", ${tag}`, "*"]) {
      const again = await peer.request(`GET ${path}`, { headers: { "if-none-match": known } });
      equal(again.status, 304, `${path} ${known}`);
      equal(again.body, undefined);
    }
    equal((await peer.request(`GET ${path}`, { headers: { "if-none-match": `"other"` } })).status, 200);
  }
  equal((await peer.request("POST /")).status, 405);
  equal((await peer.request("GET /web/")).status, 404);
  equal((await peer.request("GET /web/assets.ts")).status, 404);
});

Deno.test("[H-22] the web UI has no inline code and references only existing files", () => {
  const { text } = ASSETS.get("/")!;
  ok(!/<style|\sstyle=|\son[a-z]+=|javascript:|<script(?![^>]* src=)/i.test(text));
  for (const [, file] of text.matchAll(/(?:src|href)="(web\/[^"]+)"/g)) ok(ASSETS.has(`/${file}`), file);
  for (const [path, { text: script }] of ASSETS) {
    if (!path.endsWith(".js")) continue;
    ok(!/\.(?:inner|outer)HTML|insertAdjacentHTML|document\.write|\beval\(|new Function/.test(script), path);
    for (const [, file] of script.matchAll(/^import .* from "\.\/([^"]+)";$/gm)) {
      ok(ASSETS.has(`/web/${file}`), `${path} imports ${file}`);
    }
  }
});

Deno.test("[H-22] the web UI is served even if the daemon can read only its lock directory", async () => {
  await using daemon = await startDaemonProcess();
  const peer = new RestPeer(daemon);
  match((await peer.request("GET /")).body, /<title>distrilock<\/title>/);
  match((await peer.request("GET /web/app.js")).body, /new Page\(\)\.start\(\)/);
});
