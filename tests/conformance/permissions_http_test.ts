// Permissions over HTTP: REST, event streams and DoubleDutch against a daemon with an access key file.
// every_operation_test.ts checks that each route is refused without an access key or without its permission.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { startDaemon } from "../support/daemon/daemon.ts";
import { eventually } from "../support/eventually.ts";
import { type RestBody, type RestOptions, RestPeer, type RestResponse } from "../support/daemon/rest_peer.ts";
import { testAccessKey } from "../support/daemon/access_keys.ts";

interface AuthFixture {
  readonly port: number;
  /** Sends requests as `subject`, or unauthenticated if it is omitted. */
  as(subject?: string): (line: string, options?: RestOptions) => Promise<RestResponse>;
  /** Opens a streaming response as `subject`. */
  open(subject: string, line: string, options: RestOptions): Promise<Response>;
  replace(rulesOf: Readonly<Record<string, string>>): Promise<void>;
}

const RULES = {
  alice: "read,acquire:a/*",
  bob: "read,acquire,break:b/* acquire:a/*",
  ops: "read,acquire,break,admin:*",
};

function testWithAccessKeys(
  name: string,
  run: (fixture: AuthFixture) => Promise<void>,
  flags: readonly string[] = [],
): void {
  Deno.test(name, async () => {
    await using daemon = await startDaemon({ accessKeys: RULES, flags });
    const peer = new RestPeer(daemon);
    const headersOf = (subject?: string): Record<string, string> =>
      subject === undefined ? {} : { authorization: `Bearer ${testAccessKey(subject)}` };
    const optionsOf = (subject?: string, options: RestOptions = {}): RestOptions => ({
      ...options,
      headers: { ...options.headers, ...headersOf(subject) },
    });
    await run({
      port: daemon.httpPort,
      as: (subject) => (line, options) => peer.request(line, optionsOf(subject, options)),
      open: (subject, line, options) => peer.open(line, optionsOf(subject, options)),
      replace: async (rulesOf) => {
        await daemon.replaceAccessKeys(rulesOf);
      },
    });
  });
}

/** Reads a response until it contains `word` or ends, then cancels it. */
async function textUntil(word: string, { body }: Response): Promise<string> {
  let text = "";
  for await (const part of body?.pipeThrough(new TextDecoderStream()) ?? []) {
    text += part;
    if (text.includes(word)) break;
  }
  return text;
}

testWithAccessKeys("[H-21] [P-80] an access key is not accepted in the URL", async ({ as }) => {
  const { status } = await as()(`GET /v1/names?prefix=a/&accessKey=${testAccessKey("ops")}`);
  ok(status === 400 || status === 401);
});

testWithAccessKeys(
  "[I-10] [P-82] lists, lookups and errors reveal nothing about unreadable names",
  async ({ as }) => {
    const reason = "top-secret";
    for (const name of ["a/1", "b/1", "c/1"]) {
      equal(
        (await as("ops")("POST /v1/locks", { body: { name, reason, client: { name: reason } } })).status,
        201,
      );
    }
    const { body: { names, next } } = await as("bob")("GET /v1/names?limit=1");
    deepEqual([names.map(({ name }: RestBody) => name), next], [["b/1"], null]);
    for (const wait of [0, "1ms"]) {
      const { status, body } = await as("bob")("POST /v1/locks", { body: { name: "a/1", wait } });
      ok([423, 408].includes(status));
      equal(JSON.stringify(body).includes(reason), false);
      equal(body.blockedBy, undefined);
    }
    match((await as("bob")("POST /v1/locks", { body: { name: "b/1", wait: 0 } })).body.detail, /top-secret/);
  },
);

testWithAccessKeys("[I-10] [P-82] an event stream includes only readable names", async ({ as, open }) => {
  const response = await open("bob", "GET /v1/events", {});
  equal(response.status, 200);
  for (const name of ["a/1", "c/1", "b/1"]) await as("ops")("POST /v1/locks", { body: { name } });
  const text = await textUntil("b/1", response);
  ok(!text.includes("a/1") && !text.includes("c/1"), text);
});

testWithAccessKeys(
  "[P-83] a resumed event stream has the permissions of the resuming access key",
  async ({ as, open, replace }) => {
    const keys = { "alice+2": "read:a/2*", "alice+3": "acquire:a/*", ops: RULES.ops };
    await replace({ ...keys, alice: RULES.alice });
    const opening = await textUntil("\n\n", await open("alice", "GET /v1/events", {}));
    for (const name of ["a/1", "a/2"]) await as("ops")("POST /v1/locks", { body: { name } });
    const headers = { "last-event-id": /id: (.*)/.exec(opening)?.[1] ?? "" };
    const denied = await open("alice+3", "GET /v1/events", { headers });
    await denied.body?.cancel();
    equal(denied.status, 403);
    const resumed = await open("alice+2", "GET /v1/events", { headers });
    await replace(keys);
    for (const name of ["a/3", "a/22"]) await as("ops")("POST /v1/locks", { body: { name } });
    const names = (await textUntil("a/22", resumed)).match(/a\/\d+/g);
    deepEqual(names, ["a/2", "a/22"]);
  },
);

testWithAccessKeys(
  "[P-83] another subject cannot join a lock with its key or Idempotency-Key",
  async ({ as }) => {
    const headers = { "idempotency-key": "one-and-only" };
    const { body: { lock, key, token } } = await as("alice")("POST /v1/locks", {
      body: { name: "a/1" },
      headers,
    });
    for (const subject of ["bob", "ops"]) {
      equal((await as(subject)("POST /v1/locks", { key, body: { name: "a/1" } })).body.code, "BUSY");
      const repeated = await as(subject)("POST /v1/locks", { body: { name: "a/1", wait: 0 }, headers });
      equal(repeated.status, 423);
      equal(JSON.stringify(repeated.body).includes(key), false);
    }
    equal((await as("alice")(`GET /v1/locks/${lock}`, { key })).body.token, token);
    equal((await as("alice")(`DELETE /v1/locks/${lock}`, { key })).status, 200);
  },
);

testWithAccessKeys(
  "[H-21] [P-83] DoubleDutch shows keys only for the subject's own locks",
  async ({ as }) => {
    const key = (await as("alice")("GET /getLock/a%2F1/60?auth=k")).body;
    match(key, /^[\w-]{32}$/);
    const [listed] = (await as("ops")("GET /status?auth=k")).body.locks;
    deepEqual([listed.lockname, listed.sessiontoken], ["a/1", ""]);
    equal((await as("alice")("GET /status?auth=k")).body.locks[0].sessiontoken, key);
    equal((await as()("GET /status?auth=k")).status, 401);
    equal((await as("alice")("GET /status?auth=wrong")).status, 401);
    equal((await as("alice")(`GET /releaseLock/a%2F1/${key}?auth=k`)).body, "released");
  },
  ["--api-key", "k"],
);

testWithAccessKeys(
  "[P-84] an HTTP lock ends when its access key is revoked, but can continue with another key of the subject",
  async ({ as, replace }) => {
    const { bob, ops } = RULES;
    const keys = { bob, ops, "alice+2": "acquire:a/*", "alice+3": "acquire:a/*" };
    await replace({ ...keys, alice: "acquire:a/*" });
    const requested = { body: { name: "a/1" }, headers: { "idempotency-key": "one" } };
    const { body: { lock, key } } = await as("alice")("POST /v1/locks", requested);
    equal((await as("alice+2")("POST /v1/locks", requested)).body.lock, lock);
    await replace(keys);
    equal((await as("alice+3")(`POST /v1/locks/${lock}/renew`, { key, body: {} })).status, 200);
    await replace({ bob, ops, "alice+3": "acquire:a/*" });
    equal((await as("alice+3")(`GET /v1/locks/${lock}`, { key })).status, 200);
    await replace({ bob, ops });
    equal((await as("alice+3")(`GET /v1/locks/${lock}`, { key })).status, 401);
    await eventually("the lock is free", async () => {
      return (await as("ops")("POST /v1/locks", { body: { name: "a/1", wait: 0 } })).status === 201;
    });
  },
);

testWithAccessKeys(
  "[P-84] an HTTP wait ends when its access key is revoked, even if the subject has another",
  async (fixture) => {
    const { as, replace } = fixture;
    const keys = { ops: RULES.ops, "alice+2": "acquire:a/*" };
    await replace({ ...keys, alice: "acquire:a/*" });
    const { body: held } = await as("ops")("POST /v1/locks", { body: { name: "a/1" } });
    const { body: { lock, key } } = await as("alice")("POST /v1/locks", { body: { name: "a/2" } });
    const body = { name: "a/1", wait: 60_000 };
    const waits = [{ body }, { body, key }].map((how) => as("alice")("POST /v1/locks", how));
    await eventually(
      "both requests are waiting",
      async () => (await as("ops")("GET /v1/who?name=a/1")).body.waitingCount === 2,
    );
    await replace(keys);
    await as("ops")(`DELETE /v1/locks/${held.lock}`, { key: held.key });
    deepEqual((await Promise.all(waits)).map(({ body }) => body.code), ["SESSION_GONE", "CANCELLED"]);
    equal((await as("alice+2")(`GET /v1/locks/${lock}`, { key })).status, 200);
  },
);

for (const last of ["alice", "alice+2"]) {
  testWithAccessKeys(
    `[P-84] each HTTP wait is tied to its own access key (renewed by ${last})`,
    async (fixture) => {
      const { as, replace } = fixture;
      const keys = { ops: RULES.ops, "alice+2": "acquire:a/*" };
      await replace({ ...keys, alice: "acquire:a/*" });
      const { body: held } = await as("ops")("POST /v1/locks", { body: { names: ["a/1", "a/3"] } });
      const { body: { lock, key } } = await as("alice")("POST /v1/locks", { body: { name: "a/2" } });
      const waits = [["alice", "a/1"], ["alice+2", "a/3"]].map(([who, name]) =>
        as(who)("POST /v1/locks", { body: { name, wait: 60_000 }, key })
      );
      await eventually(
        "both requests are waiting",
        async () => (await as("ops")("GET /v1/status")).body.counts.waiters === 2,
      );
      await as(last)(`POST /v1/locks/${lock}/renew`, { key, body: {} });
      await replace(keys);
      await as("ops")(`DELETE /v1/locks/${held.lock}`, { key: held.key });
      deepEqual(
        (await Promise.all(waits)).map(({ status }) => status),
        [499, 201],
      );
    },
  );
}

testWithAccessKeys(
  "[P-81] an HTTP request does not inherit permissions from others in its session",
  async (fixture) => {
    const { as, replace } = fixture;
    await replace({ ops: RULES.ops, alice: "acquire:a/*", "alice+2": "read,acquire:*" });
    await as("ops")("POST /v1/locks", { body: { name: "a/1", reason: "secret" } });
    const { body: { lock, key } } = await as("alice")("POST /v1/locks", { body: { name: "a/2" } });
    const send = (name: string) => as("alice")("POST /v1/locks", { body: { name, wait: "50ms" }, key });
    for (let round = 0; round < 5; round++) {
      await Promise.all(Array.from({ length: 30 }, async () => {
        const [denied, late] = [send("b/1"), send("a/1")];
        await as("alice+2")(`POST /v1/locks/${lock}/renew`, { key, body: {} });
        equal((await denied).body.code, "DENIED");
        const { body } = await late;
        deepEqual([body.code, JSON.stringify(body).includes("secret")], ["TIMEOUT", false]);
      }));
    }
  },
);

testWithAccessKeys(
  "[P-84] a request is rejected if its access key is revoked before its body arrives",
  async (fixture) => {
    const { as, replace, port } = fixture;
    const { body: { lock, key } } = await as("alice")("POST /v1/locks", {
      body: { name: "a/1", mode: "NL" },
    });
    using connection = await Deno.connect({ hostname: "127.0.0.1", port });
    const send = (text: string) => connection.write(new TextEncoder().encode(text));
    await send(
      `POST /v1/locks/${lock}/convert HTTP/1.1\r\nHost: localhost\r\nDistrilock-Key: ${key}\r\n` +
        `Authorization: Bearer ${testAccessKey("alice")}\r\n` +
        "Content-Type: application/json\r\nContent-Length: 13\r\n\r\n{",
    );
    // Give the daemon time to read the headers.
    for (let time = 0; time < 3; time++) await as("ops")("GET /v1/status");
    await replace({ "alice+2": RULES.alice });
    await send('"mode":"EX"}');
    match(await textUntil("\n", new Response(connection.readable)), /^HTTP\/1.1 401/);
  },
);
