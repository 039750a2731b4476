// Origin and Host checks on the HTTP port, and authentication of the original distrilock's WebSocket.
import { equal, match, ok } from "node:assert/strict";
import { type LogFields, SILENT_LOG } from "../../../server/runtime/log.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { within } from "../../support/eventually.ts";
import { rawHttp, UPGRADE } from "../../support/daemon/raw_http.ts";
import { testAccessKey } from "../../support/daemon/access_keys.ts";

const PATHS = ["/v1/ws", "/distrilock", "/v1/status", "/", "/nowhere"];

Deno.test("[P-85] cross-origin requests are rejected on every path and method", async () => {
  await using daemon = await startDaemon();
  const host = `Host: 127.0.0.1:${daemon.httpPort}`;
  for (const path of PATHS) {
    for (const origin of ["https://evil.example", "null", "http://localhost:3000"]) {
      const upgrade = await rawHttp(daemon.httpPort, [
        `GET ${path} HTTP/1.1`,
        host,
        `Origin: ${origin}`,
        ...UPGRADE,
      ]);
      equal(upgrade.status, 403, upgrade.text);
      for (const method of ["GET", "POST", "PUT", "DELETE", "OPTIONS"]) {
        const type = method === "POST" ? ["Content-Type: text/plain"] : [];
        const response = await rawHttp(daemon.httpPort, [
          `${method} ${path} HTTP/1.1`,
          host,
          `Origin: ${origin}`,
          ...type,
        ]);
        equal(response.status, 403, `${method} ${path} ${response.text}`);
        ok(!/access-control-allow/i.test(response.text), response.text);
      }
    }
  }
  equal(daemon.daemon.addresses.http?.hostname, "127.0.0.1");
});

Deno.test("[P-85] a rejected origin is logged, because the browser hides the reason", async () => {
  const logged: unknown[] = [];
  const warn = (event: string, fields?: LogFields) => void logged.push(event, fields?.["reason"]);
  await using daemon = await startDaemon({ log: { ...SILENT_LOG, warn } });
  const request = ["GET /v1/ws HTTP/1.1", "Host: 127.0.0.1", "Origin: https://app.example", ...UPGRADE];
  equal((await rawHttp(daemon.httpPort, request)).status, 403);
  equal((await rawHttp(daemon.httpPort, ["GET /v1/names HTTP/1.1", ...request.slice(1, 3), ""])).status, 403);
  equal(logged.length, 2, "only one refusal per second is logged");
  equal(logged[0], "http.origin_refused");
  match(String(logged[1]), /"https:\/\/app\.example" is not allowed\. Add it with --allow-origin/);
});

Deno.test("[P-85] DNS rebinding is rejected, and the daemon's own host names are accepted", async () => {
  await using daemon = await startDaemon({ flags: ["--allow-origin", "https://app.example"] });
  const { httpPort } = daemon;
  const status = async (...lines: string[]) =>
    (await rawHttp(httpPort, ["GET /v1/ws HTTP/1.1", ...lines, ...UPGRADE])).status;
  const rebound = `evil.example:${httpPort}`;
  equal(await status(`Host: ${rebound}`, `Origin: http://${rebound}`), 403);
  equal(await status(`Host: ${rebound}`), 403);
  for (const host of ["localhost", "127.0.0.1", "[::1]", "app.example"]) {
    equal(await status(`Host: ${host}:${httpPort}`), 101, host);
    equal(await status(`Host: ${host}:${httpPort}`, `Origin: http://${host}:${httpPort}`), 101, host);
    equal(await status(`Host: ${host}:${httpPort}`, "Origin: https://app.example"), 101, host);
  }
});

Deno.test("[L-12] the original's WebSocket authenticates with a header or a subprotocol", async () => {
  await using daemon = await startDaemon({ accessKeys: { alice: "read,acquire:a*" } });
  const request = (...lines: string[]) =>
    rawHttp(daemon.httpPort, ["GET /distrilock HTTP/1.1", "Host: localhost", ...lines, ...UPGRADE]);
  const [good, bad] = [testAccessKey("alice"), testAccessKey("eve")];
  equal((await request(`Authorization: Bearer ${good}`)).status, 101);
  equal((await request(`authorization: bearer ${good}`)).status, 101);
  const agreed = await request(`Sec-WebSocket-Protocol: distrilock, bearer.${good}`);
  equal(agreed.status, 101);
  match(agreed.text, /sec-websocket-protocol: distrilock\r\n/i);
  for (
    const lines of [
      [],
      [`Authorization: Bearer ${bad}`],
      [`Authorization: Basic ${good}`],
      [`Authorization: ${good}`],
      ["Authorization: Bearer"],
      [`Authorization: Bearer ${good} ${good}`],
      [`Authorization: Bearer ${bad}`, `Sec-WebSocket-Protocol: distrilock, bearer.${good}`],
      [`Sec-WebSocket-Protocol: distrilock, bearer.${bad}`],
      ["Sec-WebSocket-Protocol: distrilock, bearer."],
    ]
  ) {
    const response = await request(...lines);
    equal(response.status, 401, lines.join());
    match(response.text, /www-authenticate: bearer/i);
    ok(!response.text.includes(good) && !response.text.includes(bad));
  }
  // An access key in the URL is not accepted, because it would leak into logs.
  const url = await rawHttp(daemon.httpPort, [
    `GET /distrilock?accessKey=${good}&access_token=${good} HTTP/1.1`,
    "Host: localhost",
    ...UPGRADE,
  ]);
  equal(url.status, 401);
});

Deno.test("[L-12] [P-84] an idle WebSocket of the original's is closed when its access key is revoked", async () => {
  await using daemon = await startDaemon({ accessKeys: { alice: "acquire:a*" } });
  const protocols = ["distrilock", `bearer.${testAccessKey("alice")}`];
  const idle = new WebSocket(`ws://127.0.0.1:${daemon.httpPort}/distrilock`, protocols);
  const closed = new Promise<CloseEvent>((resolve) => idle.onclose = resolve);
  await new Promise((resolve) => idle.onopen = resolve);
  await daemon.replaceAccessKeys({ bob: "acquire:b*" });
  equal((await within("the daemon closes the WebSocket", closed)).wasClean, true);
});

Deno.test("[P-85] an allowed origin can send requests and preflights, and read error responses", async () => {
  const origin = "https://app.example";
  const flags = ["--allow-origin", origin];
  await using daemon = await startDaemon({ accessKeys: { alice: "read,acquire:a*" }, flags });
  const request = (line: string, ...lines: string[]) =>
    rawHttp(daemon.httpPort, [`${line} HTTP/1.1`, "Host: locks.example", `Origin: ${origin}`, ...lines]);
  const preflight = await request(
    "OPTIONS /v1/locks",
    "Access-Control-Request-Method: POST",
    "Access-Control-Request-Headers: authorization,content-type",
  );
  equal(preflight.status, 204);
  match(preflight.text, /access-control-allow-headers: .*authorization/i);
  for (const [accessKey, status] of [["alice", 200], ["eve", 401]] as const) {
    const response = await request("GET /v1/names", `Authorization: Bearer ${testAccessKey(accessKey)}`);
    equal(response.status, status);
    match(response.text, new RegExp(`access-control-allow-origin: ${origin}\r\n`, "i"));
    ok(!/access-control-allow-credentials/i.test(response.text));
  }
});
