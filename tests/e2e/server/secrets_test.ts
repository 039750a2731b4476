// A daemon never outputs an access key or session secret, even in errors, and peers cannot inject log lines.
import { deepEqual, doesNotMatch, equal, match, notEqual, ok } from "node:assert/strict";
import {
  type DaemonProcess,
  startDaemon,
  startDaemonProcess,
  temporaryDirectory,
} from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";
import { sendOverTcp } from "../../support/faults/hostile_input.ts";
import { rawHttp, UPGRADE } from "../../support/daemon/raw_http.ts";
import { connectRaw, type RawMessage } from "../../support/daemon/raw_peer.ts";
import { testAccessKey, writeAccessKeys } from "../../support/daemon/access_keys.ts";
import { withLimit } from "../../support/daemon/limits.ts";

const GOOD = testAccessKey("alice");
const WRONG = ["wrong-access key-00000000000000000000", "short", "ü-not-ascii-ü", `long-${"l".repeat(600)}`];

async function sendNative(daemon: DaemonProcess): Promise<string[]> {
  const responses: string[] = [];
  for (const accessKey of [GOOD, ...WRONG, "two words", 7, { nested: WRONG[0] }]) {
    for (const transport of ["tcp", "websocket"] as const) {
      await using peer = await connectRaw(daemon, transport, { hello: false });
      const { secret: _secret, ...hello }: RawMessage = await peer.request({
        id: 1,
        op: "hello",
        version: 1,
        accessKey,
        grace: 1_000,
      });
      responses.push(JSON.stringify(hello));
      peer.end();
    }
  }
  return responses;
}

async function sendText(daemon: DaemonProcess): Promise<string[]> {
  const encoder = new TextEncoder();
  const lines = [GOOD, ...WRONG].flatMap((accessKey) => [
    `AUTH ${accessKey} n\nTRY a/1 1000 n\n`,
    `auth ${accessKey} n\n`,
    `AUTH ${accessKey}\n`,
    `AUTH n ${accessKey} x\n`,
  ]);
  const responses = await Promise.all(lines.map((line) => sendOverTcp(daemon, [encoder.encode(line)])));
  // Require a response despite the half-close, or the search for secrets would pass trivially.
  for (const response of responses) notEqual(response, "");
  return responses;
}

async function sendHttp({ httpPort }: DaemonProcess): Promise<string[]> {
  const responses: string[] = [];
  for (const accessKey of [GOOD, ...WRONG.filter((one) => !one.startsWith("ü"))]) {
    for (
      const lines of [
        ["GET /v1/status HTTP/1.1", `Authorization: Bearer ${accessKey}`],
        ["GET /distrilock HTTP/1.1", `Authorization: Bearer ${accessKey}`, ...UPGRADE],
        ["GET /distrilock HTTP/1.1", `Sec-WebSocket-Protocol: distrilock, bearer.${accessKey}`, ...UPGRADE],
        [`GET /v1/status?accessKey=${accessKey} HTTP/1.1`],
        ["GET /v1/status HTTP/1.1", `Authorization: ${accessKey}`],
        ["POST /v1/status HTTP/1.1", `Authorization: Bearer ${accessKey}`],
      ]
    ) responses.push((await rawHttp(httpPort, [lines[0] ?? "", "Host: localhost", ...lines.slice(1)])).text);
  }
  return responses;
}

/** Resumes a session, and returns its secret and the daemon's responses. */
async function resumeOnce(daemon: DaemonProcess): Promise<{ secret: string; responses: string[] }> {
  const responses: string[] = [];
  const sendHello = async (fields: object) => {
    const peer = await connectRaw(daemon, "tcp", { hello: false });
    const response = await peer.request({ id: 1, op: "hello", version: 1, accessKey: GOOD, ...fields });
    return { peer, response };
  };
  const { peer, response: { session, secret, ...rest } } = await sendHello({ grace: 60_000 });
  responses.push(JSON.stringify(rest));
  peer.end();
  await peer[Symbol.asyncDispose]();
  for (
    const resume of [
      { session, secret },
      { session, secret: `${secret}x` },
      { session: secret, secret: session },
      { session, secret: secret.repeat(20) },
      { session, secret, more: 1 },
    ]
  ) {
    const again = await sendHello({ resume });
    responses.push(JSON.stringify(again.response));
    await again.peer[Symbol.asyncDispose]();
  }
  return { secret, responses };
}

Deno.test("[P-80] access keys and secrets never appear in responses, logs or audit records", async () => {
  using directory = temporaryDirectory();
  const accessKeys = `${directory.path}/access-keys`;
  writeAccessKeys(accessKeys, { alice: "read,acquire,break,admin:*" });
  await using daemon = await startDaemonProcess({
    directory: directory.path,
    flags: ["--access-keys", accessKeys, withLimit("refusalPauseMs", 1), "--log-level", "debug"],
  });
  const { secret, responses } = await resumeOnce(daemon);
  responses.push(...await sendNative(daemon), ...await sendText(daemon), ...await sendHttp(daemon));
  Deno.writeTextFileSync(accessKeys, `alice ${GOOD} read:*\n`);
  daemon.kill("SIGHUP");
  await eventually(
    "the reload failed",
    () => daemon.log.find(({ event }) => event === "server.reload_failed"),
  );
  ok(daemon.log.some(({ event }) => event === "access.refused"));
  const everything = [...responses, ...daemon.log.map((line) => JSON.stringify(line))].join("\n");
  // Session ids are public and nonces are echoed, so both are excluded. Search for prefixes, because messages
  // truncate long strings.
  const secrets = [GOOD, secret, ...WRONG.filter((accessKey) => accessKey !== "short")].map((accessKey) =>
    accessKey.slice(0, 12)
  );
  for (const [index, line] of everything.split("\n").entries()) {
    for (const hidden of secrets) ok(!line.includes(hidden), `line ${index}: ${line}`);
  }
});

Deno.test("peer input cannot inject fields or lines into logs or responses", async () => {
  await using daemon = await startDaemonProcess({ flags: ["--log-level", "debug"] });
  const forged = '{"ts":"2027","level":"error","event":"forged"}';
  const endings = ["\n", "\r\n", "\u2028", "\u0085", "\0", "\u001b[2J", "%0a", "\\n"];
  await using admin = await connectRaw(daemon, "tcp");
  let id = 2;
  for (const ending of endings) {
    const text = `x${ending}${forged}`;
    const { lock, token } = await admin.request({ id: id++, op: "acquire", name: "a", reason: "why" });
    const broken = await admin.request({ id: id++, op: "break", name: "a", token, reason: text });
    const held = await admin.request({ id: id++, op: "acquire", name: text });
    equal(held.error?.code, /\p{Cc}/u.test(ending) ? "BAD_REQUEST" : undefined);
    if (broken.ok === false) equal(broken.error.code, "BAD_REQUEST");
    await admin.request({ id: id++, op: "release", lock });
    const response = await sendOverTcp(daemon, [new TextEncoder().encode(`TRY x${ending}y 1000 n\n`)]);
    for (const line of response.split("\n")) ok(/^(ERR|GIVE|NO|$)/.test(line), JSON.stringify(line));
    await rawHttp(daemon.httpPort, [
      `GET /x${encodeURIComponent(ending)}${encodeURIComponent(forged)} HTTP/1.1`,
      "Host: localhost",
    ]);
    const injected = await rawHttp(daemon.httpPort, [
      "GET /v1/ws HTTP/1.1",
      "Host: localhost",
      `Origin: http://x${ending}Set-Cookie: a=b`,
    ]);
    ok(!/^set-cookie/im.test(injected.text), injected.text);
  }
  ok(!daemon.log.some(({ event }) => event === "forged"));
  deepEqual(daemon.log.filter(({ level }) => level === "error"), []);
});

Deno.test("a client error names the failing file but not its directory", async () => {
  await using daemon = await startDaemon();
  Deno.mkdirSync(`${daemon.directory}/a.lck`);
  await using peer = await connectRaw(daemon, "tcp");
  const { error } = await peer.request({ id: 2, op: "acquire", name: "a" });
  equal(error.code, "STORE_UNAVAILABLE");
  match(error.message, / a\.lck: /);
  doesNotMatch(error.message, /\//);
});

Deno.test("[D-5] a daemon warns that an API key is visible in the process list, without logging it", async () => {
  const warningsOf = async (flags: readonly string[], environment = {}) => {
    await using daemon = await startDaemonProcess({ flags, environment, permissions: ["--allow-env"] });
    equal(
      (await rawHttp(daemon.httpPort, ["GET /status?auth=wrong HTTP/1.1", "Host: localhost"])).status,
      401,
    );
    doesNotMatch(JSON.stringify(daemon.log), /s3cret/);
    return daemon.log.filter(({ event }) => event === "api_key.exposed").length;
  };
  equal(await warningsOf(["--api-key", "s3cret"]), 1);
  equal(await warningsOf(["--api-key=s3cret"]), 1);
  equal(await warningsOf([], { DISTRILOCK_API_KEY: "s3cret" }), 0);
});
