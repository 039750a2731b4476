// Cross-site request protection and CORS.
import { deepEqual, equal, match } from "node:assert/strict";
import { OriginGuard } from "../../../../../server/api/rest/request.ts";
import { startDaemon } from "../../../../support/daemon/daemon.ts";
import { RestPeer } from "../../../../support/daemon/rest_peer.ts";

const APP = "https://app.example";

/**
 * Each case has a description, request headers, and whether it is accepted with and without anonymous access.
 */
const REQUESTS: readonly (readonly [
  what: string,
  headers: Readonly<Record<string, string>>,
  open: boolean,
  guarded: boolean,
])[] = [
  ["a non-browser client", { host: "127.0.0.1:13124" }, true, true],
  ["a non-browser client, by name", { host: "localhost:13124" }, true, true],
  ["a non-browser client, by IPv6", { host: "[::1]:13124" }, true, true],
  ["a non-browser client, by the host that was configured", { host: "Locks.Internal:13124" }, true, true],
  ["a Host header without a port", { host: "127.0.0.1" }, true, true],
  ["our own page", { host: "localhost:13124", origin: "http://localhost:13124" }, true, true],
  ["our own page through a proxy with TLS", { host: "app.example", origin: APP }, true, true],
  ["an allowed page", { host: "127.0.0.1:13124", origin: APP }, true, true],
  ["an allowed page on another port", { host: "127.0.0.1:13124", origin: `${APP}:8443` }, false, false],
  ["an allowed page without TLS", { host: "127.0.0.1:13124", origin: "http://app.example" }, false, false],
  [
    "a page whose name begins like an allowed one",
    { host: "127.0.0.1:13124", origin: `${APP}.evil.example` },
    false,
    false,
  ],
  ["a random page", { host: "127.0.0.1:13124", origin: "https://evil.example" }, false, false],
  [
    "a random page of this machine",
    { host: "127.0.0.1:13124", origin: "http://localhost:3000" },
    false,
    false,
  ],
  [
    "our page by another name of this machine",
    { host: "127.0.0.1:13124", origin: "http://localhost:13124" },
    false,
    false,
  ],
  ["an opaque origin", { host: "127.0.0.1:13124", origin: "null" }, false, false],
  [
    "a DNS rebinding page",
    { host: "evil.example:13124", origin: "http://evil.example:13124" },
    false,
    true,
  ],
  ["a DNS rebinding fetch without Origin", { host: "evil.example:13124" }, false, true],
  ["a name that only looks like an address", { host: "127.0.0.1.evil.example" }, false, true],
  ["a name that ends like localhost", { host: "evillocalhost:13124" }, false, true],
  ["a name below localhost", { host: "locks.localhost:13124" }, true, true],
  ["an empty Host header", { host: "" }, false, true],
  [
    "a cross-site image",
    { host: "127.0.0.1:1", "sec-fetch-site": "cross-site", "sec-fetch-mode": "no-cors" },
    false,
    false,
  ],
  [
    "a same-site script",
    { host: "localhost:1", "sec-fetch-site": "same-site", "sec-fetch-mode": "no-cors" },
    false,
    false,
  ],
  [
    "a link that was followed",
    { host: "localhost:1", "sec-fetch-site": "cross-site", "sec-fetch-mode": "navigate" },
    true,
    true,
  ],
  [
    "an image of our own page",
    { host: "localhost:1", "sec-fetch-site": "same-origin", "sec-fetch-mode": "no-cors" },
    true,
    true,
  ],
  [
    "an address typed by hand",
    { host: "localhost:1", "sec-fetch-site": "none", "sec-fetch-mode": "navigate" },
    true,
    true,
  ],
];

for (const [what, headers, open, guarded] of REQUESTS) {
  Deno.test(`[P-85] OriginGuard ${open ? "accepts" : "rejects"} ${what}${open === guarded ? "" : ", unless access keys are required"}`, () => {
    for (const [allowsAnonymous, isAccepted] of [[true, open], [false, guarded]] as const) {
      const guard = new OriginGuard({
        origins: [APP],
        host: "locks.internal",
        isLoopback: true,
        allowsAnonymous: () => allowsAnonymous,
      });
      const refusal = guard.refusal(new Headers(headers));
      equal(refusal === undefined, isAccepted, refusal?.message);
      if (refusal) equal(refusal.code, "DENIED");
    }
  });
}

Deno.test("[P-85] OriginGuard accepts a request without a Host header, and keeps its errors on one line", () => {
  const guard = new OriginGuard({
    origins: [],
    host: "localhost",
    isLoopback: true,
    allowsAnonymous: () => true,
  });
  equal(guard.refusal(new Headers()), undefined);
  const refusal = guard.refusal(new Headers({ host: `${"a".repeat(60)}.${"b".repeat(60)}.example` }));
  match(refusal?.message ?? "", /^Host "a{60}\.b{39}" is not allowed\. Use/);
});

Deno.test("OriginGuard accepts an opaque origin only if it is explicitly allowed", () => {
  const guard = new OriginGuard({
    origins: ["null"],
    host: "localhost",
    isLoopback: true,
    allowsAnonymous: () => false,
  });
  equal(guard.refusal(new Headers({ host: "x", origin: "null" })), undefined);
});

Deno.test("[P-85] OriginGuard accepts any host on a non-loopback address, but still rejects foreign origins", () => {
  const guard = new OriginGuard({
    origins: [],
    host: "0.0.0.0",
    isLoopback: false,
    allowsAnonymous: () => true,
  });
  const refusalOf = (headers: Record<string, string>) => guard.refusal(new Headers(headers));
  equal(refusalOf({ host: "distrilock:13124" }), undefined);
  equal(refusalOf({ host: "distrilock:13124", origin: "https://evil.example" })?.code, "DENIED");
});

/** Runs `work` against a daemon that allows the origin {@link APP}. */
async function withAllowedOrigin(work: (peer: RestPeer, ownOrigin: string) => Promise<void>): Promise<void> {
  await using daemon = await startDaemon({ flags: ["--allow-origin", APP, "--api-key", "k3y"] });
  await work(new RestPeer(daemon), `http://127.0.0.1:${daemon.httpPort}`);
}

Deno.test("[H-4] allowed origins get CORS headers on all responses, including errors", () =>
  withAllowedOrigin(async (peer) => {
    const lines: readonly [line: string, status: number][] = [
      ["GET /v1/status", 200],
      ["POST /v1/locks", 400],
      ["GET /v1/locks/s.1", 400],
      ["GET /v1/nothing", 404],
      ["PATCH /v1/locks", 405],
      ["GET /getLock/a", 400],
      ["GET /status?auth=x", 401],
    ];
    for (const [line, status] of lines) {
      const response = await peer.request(line, { headers: { origin: APP } });
      equal(response.status, status, line);
      deepEqual([...response.headers].filter(([name]) => /^(access-control|vary)/.test(name)), [
        ["access-control-allow-origin", APP],
        ["access-control-expose-headers", "location, retry-after, allow"],
        ["vary", "Origin"],
      ], line);
    }
  }));

Deno.test("[H-4] a preflight from an allowed origin always succeeds", () =>
  withAllowedOrigin(async (peer) => {
    const response = await peer.request("OPTIONS /v1/locks", {
      headers: { origin: APP, "access-control-request-method": "POST" },
    });
    equal(response.status, 204);
    equal(response.headers.get("access-control-allow-origin"), APP);
    equal(response.headers.get("access-control-allow-methods"), "GET, HEAD, POST, PUT, DELETE");
    const names = ["distrilock-key", "idempotency-key", "authorization", "content-type", "last-event-id"];
    for (const name of names) {
      equal(response.headers.get("access-control-allow-headers")?.includes(name), true, name);
    }
    const plain = await peer.request("OPTIONS /v1/locks", { headers: { origin: APP } });
    deepEqual([plain.status, plain.headers.get("allow")], [204, "POST, OPTIONS"]);
  }));

Deno.test("[H-4] lookalikes of an allowed origin are rejected", () =>
  withAllowedOrigin(async (peer, ownOrigin) => {
    const origins = [
      `${APP}.evil`,
      "http://app.example",
      `${APP}:444`,
      "null",
      "https://APP.example",
      `${ownOrigin}.evil`,
    ];
    for (const origin of origins) {
      for (const line of ["GET /v1/status", "OPTIONS /v1/locks"]) {
        const headers = { origin, "access-control-request-method": "POST" };
        const response = await peer.request(line, { headers });
        deepEqual(
          [response.status, response.headers.get("access-control-allow-origin")],
          [403, null],
          origin,
        );
      }
    }
  }));

Deno.test("[H-4] non-browser and same-origin requests need no --allow-origin", () =>
  withAllowedOrigin(async (peer, ownOrigin) => {
    for (const headers of [{}, { origin: ownOrigin }]) {
      const response = await peer.request("GET /v1/status", { headers });
      deepEqual([response.status, response.headers.get("access-control-allow-origin")], [200, null]);
    }
  }));
