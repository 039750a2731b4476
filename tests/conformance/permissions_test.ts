// Permissions (docs/internals/protocol.md section 7) against a daemon with an access key file, over both
// transports. every_operation_test.ts checks that each operation is refused without its permission.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { type DaemonAddress, startDaemon } from "../support/daemon/daemon.ts";
import { eventually } from "../support/eventually.ts";
import { connectRaw, type RawMessage, type RawPeer, TRANSPORTS } from "../support/daemon/raw_peer.ts";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { withLimit } from "../support/daemon/limits.ts";

interface AuthFixture {
  readonly address: DaemonAddress;
  /** Replaces the access key file and reloads it. */
  replace(rulesOf: Readonly<Record<string, string>>): Promise<void>;
  /** Connects and sends hello with the subject's access key, if any, and any extra fields. */
  connectAs(subject?: string, more?: object): Promise<{ readonly peer: RawPeer; readonly hello: RawMessage }>;
}

const RULES = {
  alice: "read,acquire:a/*",
  bob: "read,acquire,break:b/* acquire:a/*",
  ops: "read,acquire,break,admin:*",
} as const;

function testWithAccessKeys(
  name: string,
  run: (fixture: AuthFixture) => Promise<void>,
  rules: Readonly<Record<string, string>> = RULES,
) {
  for (const transport of TRANSPORTS) {
    Deno.test(`${name} (${transport})`, async () => {
      await using daemon = await startDaemon({ accessKeys: rules, flags: [withLimit("refusalPauseMs", 5)] });
      await using peers = new AsyncDisposableStack();
      await run({
        address: daemon,
        replace: async (rulesOf) => {
          await daemon.replaceAccessKeys(rulesOf);
        },
        connectAs: async (subject, more = {}) => {
          const peer = peers.use(await connectRaw(daemon, transport, { hello: false }));
          const accessKey = subject === undefined ? {} : { accessKey: testAccessKey(subject) };
          return {
            peer,
            hello: await peer.request({ id: 1, op: "hello", version: 1, ...accessKey, ...more }),
          };
        },
      });
    });
  }
}

testWithAccessKeys(
  "[P-80] a hello without a valid access key is rejected and disconnected",
  async ({ connectAs }) => {
    const messages = new Set<string>();
    for (const subject of ["eve", "Alice"]) {
      const { peer, hello } = await connectAs(subject);
      equal(hello.error.code, "UNAUTHENTICATED");
      messages.add(hello.error.message);
      equal(await peer.receive(), undefined);
    }
    equal(messages.size, 1);
    const { peer, hello } = await connectAs();
    equal(hello.error.code, "UNAUTHENTICATED");
    equal(await peer.receive(), undefined);
    const { hello: good } = await connectAs("alice", { client: { name: "a" } });
    equal(good.ok, true);
    equal(JSON.stringify(good).includes(testAccessKey("alice")), false);
  },
);

testWithAccessKeys(
  "[P-80] requests after a rejected hello are not executed",
  async ({ connectAs, address }) => {
    const { peer: alice } = await connectAs("alice");
    await using eve = await connectRaw(address, "tcp", { hello: false });
    for (const subject of ["eve", "alice"]) {
      await eve.send({ id: 1, op: "hello", version: 1, accessKey: testAccessKey(subject) });
    }
    await eve.send({ id: 2, op: "acquire", name: "a/1" });
    equal((await eve.receive()).error.code, "UNAUTHENTICATED");
    equal(await eve.receive(), undefined);
    equal((await alice.request({ id: 2, op: "who", name: "a/1" })).heldCount, 0);
  },
);

testWithAccessKeys("[P-80] unauthenticated peers get the anonymous permissions", async ({ connectAs }) => {
  const { peer, hello } = await connectAs();
  equal(hello.ok, true);
  equal((await peer.request({ id: 2, op: "who", name: "x" })).ok, true);
  equal((await peer.request({ id: 3, op: "acquire", name: "x" })).error.code, "DENIED");
  equal((await connectAs("eve")).hello.error.code, "UNAUTHENTICATED");
}, { anonymous: "read:*" });

testWithAccessKeys("[P-46] sessions reports each session's subject", async ({ connectAs }) => {
  const { peer: ops } = await connectAs("ops");
  await connectAs("alice", { client: { name: "ops" } });
  const { sessions } = await ops.request({ id: 2, op: "sessions" });
  deepEqual(sessions.map(({ subject }: { subject: string }) => subject).toSorted(), ["alice", "ops"]);
});

testWithAccessKeys(
  "[P-81] a permission for a prefix allows its operations on those names",
  async ({ connectAs }) => {
    const { peer: bob } = await connectAs("bob");
    const { token } = await bob.request({ id: 2, op: "acquire", name: "b/1" });

    equal((await bob.request({ id: 3, op: "who", name: "b/1" })).heldCount, 1);
    equal((await bob.request({ id: 4, op: "explain", name: "b/1" })).ok, true);
    equal((await bob.request({ id: 5, op: "list", prefix: "b/" })).ok, true);
    equal((await bob.request({ id: 6, op: "watch", prefix: "b/" })).ok, true);
    equal((await bob.request({ id: 7, op: "break", name: "b/1", token, reason: "mine" })).ok, true);
  },
);

testWithAccessKeys(
  "[P-81] a session can use what it already holds, regardless of its permissions",
  async ({ connectAs, replace }) => {
    const { peer } = await connectAs("alice");
    await peer.request({ id: 2, op: "acquire", name: "a/1", mode: "PR", ttl: 60_000 });
    await replace({ ...RULES, alice: "read:z" });
    const requests = [
      { op: "ping" },
      { op: "renew", lock: 2 },
      { op: "convert", lock: 2, mode: "EX" },
      { op: "set", lock: 2, value: "v" },
      { op: "verify", lock: 2 },
      { op: "release", lock: 2 },
      { op: "cancel", request: 99 },
    ];
    for (const [index, request] of requests.entries()) {
      equal((await peer.request({ id: index + 3, ...request })).ok, true, JSON.stringify(request));
    }
    equal((await peer.request({ id: 200, op: "acquire", name: "a/1" })).error.code, "DENIED");
  },
);

testWithAccessKeys("[I-10] [P-82] activity on unreadable names is never revealed", async ({ connectAs }) => {
  const { peer: ops } = await connectAs("ops", { client: { name: "top-secret" } });
  const { peer: bob } = await connectAs("bob");
  const received: RawMessage[] = [];
  received.push(await bob.request({ id: 2, op: "watch" }));
  for (const [index, name] of ["a/1", "b/1", "c/1"].entries()) {
    await ops.request({ id: index + 2, op: "acquire", name, reason: "top-secret" });
  }
  received.push(await bob.request({ id: 3, op: "acquire", name: "a/1", wait: 0 }));
  received.push(await bob.request({ id: 4, op: "acquire", name: "a/1", wait: 1 }));
  equal(received[1].error.code, "BUSY");
  equal(received[2].error.code, "TIMEOUT");
  const { names } = await bob.request({ id: 5, op: "list" });
  deepEqual(names.map((one: RawMessage) => one.name), ["b/1"]);
  const event = await bob.receive();
  deepEqual([event.push, event.name, event.seq], ["event", "b/1", 1]);
  equal(received.some((message) => JSON.stringify(message).includes("top-secret")), false);
  match((await bob.request({ id: 6, op: "acquire", name: "b/1", wait: 0 })).error.message, /top-secret/);
});

testWithAccessKeys(
  "[P-83] a session secret works with any access key of its subject, but not for another subject",
  async ({ connectAs, replace }) => {
    const { peer, hello } = await connectAs("alice", { grace: 60_000 });
    await peer.request({ id: 2, op: "acquire", name: "a/1" });
    const resume = { session: hello.session, secret: hello.secret };
    peer.end();
    const { peer: ops } = await connectAs("ops");
    await eventually("the session is detached", async () => {
      const { sessions } = await ops.request({ id: 2, op: "sessions" });
      return sessions.some((one: RawMessage) => one.state === "detached" && one.subject === "alice");
    });
    for (const subject of ["bob", "ops"]) {
      const { hello: refused } = await connectAs(subject, { resume });
      deepEqual(refused.error, {
        code: "SESSION_GONE",
        message: "Session not found. It has ended, or belongs to another store.",
      });
    }
    equal((await connectAs(undefined, { resume })).hello.error.code, "UNAUTHENTICATED");
    await replace({ ...RULES, alice: "read,acquire:a/*" });
    const again = await connectAs("alice", { resume });
    equal(again.hello.locks.length, 1);
  },
);

testWithAccessKeys(
  "[P-84] revoking an access key closes its sessions and releases their locks",
  async ({ connectAs, replace }) => {
    const { peer: alice } = await connectAs("alice");
    const { peer: ops } = await connectAs("ops");
    await alice.request({ id: 2, op: "acquire", name: "a/1" });
    await ops.send({ id: 2, op: "acquire", name: "a/1" });
    const { bob, ops: opsRules } = RULES;
    await replace({ bob, ops: opsRules });
    const closing = await alice.receive();
    equal(closing.push, "closing");
    match(closing.reason, /revoked/);
    equal(await alice.receive(), undefined);
    const grant = await ops.receive();
    deepEqual([grant.id, grant.ok], [2, true]);
    equal((await connectAs("alice")).hello.error.code, "UNAUTHENTICATED");
  },
);

testWithAccessKeys(
  "[P-25] [P-84] a retried acquire continues after its permission is removed",
  async ({ connectAs, replace }) => {
    const { peer: alice } = await connectAs("alice");
    const { peer: ops } = await connectAs("ops");
    await ops.request({ id: 2, op: "acquire", name: "a/1" });
    const [waiting, held] = [{ id: 2, op: "acquire", name: "a/1" }, { id: 3, op: "acquire", name: "a/2" }];
    await alice.send(waiting);
    const { token } = await alice.request(held);
    await replace({ ...RULES, alice: "read:a/*" });
    await alice.send(waiting);
    equal((await alice.request(held)).token, token);
    equal((await alice.request({ ...held, name: "b/1" })).error.code, "BAD_REQUEST");
    equal((await alice.request({ ...held, id: 4 })).error.code, "DENIED");
    await ops.request({ id: 3, op: "release", lock: 2 });
    const grant = await alice.receive();
    deepEqual([grant.id, grant.ok], [2, true]);
  },
);

testWithAccessKeys(
  "[P-84] reloading an invalid access key file changes nothing",
  async ({ connectAs, replace }) => {
    const { peer } = await connectAs("alice");
    let refused: unknown;
    await replace({ alice: "write:a/*" }).catch((error) => refused = error);
    ok(refused instanceof Error);
    equal((await peer.request({ id: 2, op: "acquire", name: "a/1" })).ok, true);
    equal((await connectAs("bob")).hello.ok, true);
  },
);

testWithAccessKeys("[P-62] a watch gets a resync when rules change, not on every reload", async (fixture) => {
  await fixture.replace({ alice: "read,acquire:*" });
  const { peer } = await fixture.connectAs("alice");
  await peer.request({ id: 2, op: "watch" });
  await fixture.replace({ alice: "read,acquire:*", bob: "read:*" });
  await peer.send({ id: 3, op: "acquire", name: "a" });
  deepEqual([await peer.receive(), await peer.receive()].flatMap(({ push }) => push ?? []), ["event"]);
  for (const rules of ["read:b", "read:*"]) {
    await fixture.replace({ alice: rules });
    equal((await peer.receive()).push, "resync");
  }
});
