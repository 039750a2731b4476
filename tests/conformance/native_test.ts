// The server rules of docs/internals/protocol.md, over both transports against a real daemon.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { GUARANTEE } from "../support/daemon/daemon.ts";
import { rule } from "../support/daemon/protocol_fixture.ts";
import { withLimit } from "../support/daemon/limits.ts";

rule("[P-10] hello opens a session and returns the version, guarantee and limits", async ({ connect }) => {
  const peer = await connect({ hello: false });
  const response = await peer.request({
    id: 1,
    op: "hello",
    version: 1,
    client: { name: "a", host: "h", pid: 7 },
  });
  match(response.session, /^[A-Za-z0-9_-]{16}$/);
  deepEqual(
    { ...response, session: "", server: "", storeId: "", now: 0 },
    {
      storeId: "",
      id: 1,
      ok: true,
      version: 1,
      session: "",
      guarantee: GUARANTEE,
      server: "",
      limits: { frameBytesMax: 1_048_576, locksPerSessionMax: 10_000, enclosingMax: 16 },
      heartbeat: 15_000,
      now: 0,
      ...GUARANTEE !== "local" && { validFor: 10_000 },
    },
  );
});

rule("[P-10] hello returns the time of the clock used for timestamps", async ({ connect }) => {
  const [before, after] = [await connect({ hello: false }), await connect({ hello: false })];
  const { now: beforeMs } = await before.request({ id: 1, op: "hello", version: 1 });
  await before.request({ id: 2, op: "acquire", name: "a" });
  const { held: [{ since }] } = await before.request({ id: 3, op: "who", name: "a" });
  const { now: afterMs } = await after.request({ id: 1, op: "hello", version: 1 });
  ok(beforeMs <= since && since <= afterMs, `${beforeMs} ${since} ${afterMs}`);
});

rule("[P-10] a hello with another version gets UNSUPPORTED and is disconnected", async ({ connect }) => {
  const peer = await connect({ hello: false });
  const { error } = await peer.request({ id: 1, op: "hello", version: 2, token: "of a later protocol" });
  equal(error.code, "UNSUPPORTED");
  match(error.message, /speaks 1\. It is distrilock [\d.]+\. Upgrade the server\.$/);
  equal(await peer.receive(), undefined);
});

rule(
  "[P-11] a request before hello is rejected, and a second hello has no effect",
  async ({ connect }) => {
    const peer = await connect({ hello: false });
    equal((await peer.request({ id: 1, op: "acquire", name: "a" })).error.code, "BAD_REQUEST");
    const { session } = await peer.request({ id: 2, op: "hello", version: 1 });
    equal((await peer.request({ id: 3, op: "hello", version: 1 })).error.code, "BAD_REQUEST");
    deepEqual((await peer.request({ id: 4, op: "list" })).names, []);
    equal((await peer.request({ id: 5, op: "acquire", name: "a" })).ok, true);
    equal((await peer.request({ id: 6, op: "who", name: "a" })).held[0].session, session);
  },
);

rule("[P-12] a connection without hello is closed with TIMEOUT", async ({ connect }) => {
  const peer = await connect({ hello: false });
  equal((await peer.receive()).error.code, "TIMEOUT");
  equal(await peer.receive(), undefined);
}, { flags: [withLimit("helloTimeoutMs", 50)] });

rule(
  "[P-13] a disconnect releases locks and cancels waits immediately",
  async ({ connect }) => {
    const [holder, waiter, successor] = [await connect(), await connect(), await connect()];
    await holder.request({ id: 2, op: "acquire", name: "a" });
    await waiter.send({ id: 2, op: "acquire", name: "a" });
    const granted = successor.request({ id: 2, op: "acquire", name: "a" });
    equal((await successor.request({ id: 3, op: "who", name: "a" })).waitingCount, 2);
    waiter.end();
    holder.end();
    equal((await granted).ok, true);
    deepEqual(
      (await successor.request({ id: 4, op: "list" })).names.map((
        { waitingCount }: { waitingCount: number },
      ) => waitingCount),
      [0],
    );
  },
);

rule(
  "[P-5] a frame that is not a JSON object gets an error, and the connection stays open",
  async ({ connect }) => {
    const peer = await connect();
    await peer.send("[1]");
    const { id, error } = await peer.receive();
    deepEqual([id, error.code], [null, "BAD_REQUEST"]);
    equal((await peer.request({ id: 2, op: "acquire", name: "a" })).ok, true);
  },
);

rule(
  "[P-9] an unknown operation gets UNSUPPORTED and an unknown field BAD_REQUEST, without side effects",
  async ({ connect }) => {
    const peer = await connect();
    equal((await peer.request({ id: 2, op: "steal", name: "a" })).error.code, "UNSUPPORTED");
    const { error } = await peer.request({ id: 3, op: "acquire", name: "a", ttl: 0 });
    equal(error.code, "BAD_REQUEST");
    match(error.message, /ttl/);
    deepEqual((await peer.request({ id: 4, op: "list" })).names, []);
  },
);

rule(
  "[P-3] an oversized frame closes its connection with LIMIT and affects no other client",
  async ({ connect, transport }) => {
    const [peer, other] = [await connect(), await connect()];
    await other.request({ id: 2, op: "acquire", name: "mine" });
    await peer.send(`{"id":2,"op":"who","name":"${"x".repeat(1_048_576)}"}`);
    const { id, error } = await peer.receive();
    deepEqual([id, error.code], [null, "LIMIT"]);
    equal(await peer.receive(), undefined);
    if (transport === "websocket") equal(peer.closeCode, 1009);
    equal((await other.request({ id: 3, op: "who", name: "mine" })).heldCount, 1);
  },
);

rule(
  "[I-5] [P-25] a retried acquire finds the same wait, then the same grant, then an ended lock",
  async ({ connect }) => {
    const [holder, peer] = [await connect(), await connect()];
    await holder.request({ id: 2, op: "acquire", name: "a" });
    await peer.send({ id: 2, op: "acquire", name: "a" });
    await peer.send({ id: 2, op: "acquire", name: "a" });
    equal((await peer.request({ id: 3, op: "who", name: "a" })).waitingCount, 1);
    await holder.request({ id: 3, op: "release", lock: 2 });
    const grant = await peer.receive();
    deepEqual(await peer.request({ id: 2, op: "acquire", name: "a" }), grant);
    equal((await peer.request({ id: 2, op: "acquire", name: "b" })).error.code, "BAD_REQUEST");
    await peer.request({ id: 4, op: "release", lock: 2 });
    equal((await peer.request({ id: 2, op: "acquire", name: "a" })).error.code, "NOT_HELD");
    equal((await peer.request({ id: 5, op: "who", name: "a" })).heldCount, 0);
  },
);

rule("[P-26] BUSY and TIMEOUT report the blocker, its mode and its reason", async ({ connect }) => {
  const [holder, peer] = [await connect({ name: "billing-1" }), await connect()];
  const grant = await holder.request({ id: 2, op: "acquire", name: "a", mode: "PR", reason: "report" });
  for (const [id, wait, code] of [[2, 0, "BUSY"], [3, 20, "TIMEOUT"]] as const) {
    const { error } = await peer.request({ id, op: "acquire", name: "a", wait });
    equal(error.code, code);
    match(error.message, /billing-1/);
    const [{ mode, reason, token, client, since }] = error.blockedBy;
    deepEqual(
      { mode, reason, token, client },
      { mode: "PR", reason: "report", token: grant.token, client: { host: "127.0.0.1", name: "billing-1" } },
    );
    ok(Math.abs(Date.now() - since) < 60_000);
  }
});

rule(
  "[P-14] a client's host defaults to its address",
  async ({ connect }) => {
    const reportedClient = async (client: object) => {
      const peer = await connect({ hello: false });
      await peer.request({ id: 1, op: "hello", version: 1, ...client });
      await peer.request({ id: 2, op: "acquire", name: "a", mode: "NL" });
      const { held } = await peer.request({ id: 3, op: "who", name: "a" });
      await peer.request({ id: 4, op: "release", lock: 2 });
      return held[0].client;
    };
    deepEqual(await reportedClient({}), { host: "127.0.0.1" });
    deepEqual(await reportedClient({ client: { pid: 7 } }), { host: "127.0.0.1", pid: 7 });
    deepEqual(await reportedClient({ client: { name: "n", host: "app3" } }), { name: "n", host: "app3" });
  },
);

rule(
  "[P-31] cancel withdraws a wait, releases a lock, or reports that it found neither",
  async ({ connect }) => {
    const [holder, peer] = [await connect(), await connect()];
    await holder.request({ id: 2, op: "acquire", name: "a" });
    await peer.send({ id: 2, op: "acquire", name: "a" });
    equal((await peer.request({ id: 3, op: "cancel", request: 2 })).was, "waiting");
    equal((await peer.receive()).error.code, "CANCELLED");
    equal((await peer.request({ id: 4, op: "cancel", request: 2 })).was, "ended");
    equal((await peer.request({ id: 5, op: "cancel", request: 99 })).was, "ended");
    equal((await holder.request({ id: 3, op: "cancel", request: 2 })).was, "held");
    equal((await peer.request({ id: 99, op: "acquire", name: "a", wait: 0 })).error.code, "NOT_HELD");
    equal((await peer.request({ id: 100, op: "acquire", name: "a", wait: 0 })).ok, true);
  },
);

rule("[P-41] a list page is limited to 1,000 holders and waiters", async ({ connect }) => {
  const names = Array.from({ length: 260 }, (_, index) => `n/${1_000 + index}`);
  const peers = [await connect(), await connect(), await connect(), await connect()] as const;
  for (const peer of peers) {
    for (const [index, name] of names.entries()) {
      await peer.send({ id: index + 2, op: "acquire", name, mode: "PR" });
    }
    equal((await peer.request({ id: 999, op: "who", name: "n/1259" })).ok, true);
  }
  const first = await peers[0].request({ id: 1_000, op: "list", limit: 1_000 });
  deepEqual([first.names.length, first.next], [250, "n/1249"]);
  const second = await peers[0].request({ id: 1_001, op: "list", limit: 1_000, after: first.next });
  deepEqual([second.names.length, second.next], [10, null]);
});

rule("[P-41] list paginates names in order", async ({ connect }) => {
  const peer = await connect();
  for (const [index, name] of ["b/2", "a", "b/10", "b/1", "c"].entries()) {
    await peer.request({ id: 2 + index, op: "acquire", name });
  }
  const names = (response: { names: { name: string }[] }) => response.names.map(({ name }) => name);
  const first = await peer.request({ id: 10, op: "list", prefix: "b/", limit: 2 });
  deepEqual([names(first), first.next], [["b/1", "b/10"], "b/10"]);
  const rest = await peer.request({ id: 11, op: "list", prefix: "b/", after: first.next, limit: 2 });
  deepEqual([names(rest), rest.next], [["b/2"], null]);
});

rule("[P-61] a connection over the limit is closed with LIMIT", async ({ connect }) => {
  await connect();
  const peer = await connect({ hello: false });
  equal((await peer.request({ id: 1, op: "hello", version: 1 })).error.code, "LIMIT");
  equal(await peer.receive(), undefined);
}, { flags: ["--connections-max", "1"] });

rule(
  "[I-11] [P-29] locks and waits over the limits are refused without affecting existing ones",
  async ({ connect }) => {
    const [holder, peer] = [await connect(), await connect()];
    await holder.request({ id: 2, op: "acquire", name: "a" });
    await peer.send({ id: 2, op: "acquire", name: "a" });
    await holder.request({ id: 3, op: "acquire", name: "b" });
    await holder.request({ id: 4, op: "acquire", name: "c" });
    const { error } = await holder.request({ id: 5, op: "acquire", name: "d", slots: 2 });
    equal(error.code, "LIMIT");
    match(error.message, /would exceed --locks-per-session-max \(3 of 3 names in use/);
    const several = await peer.request({ id: 4, op: "acquire", names: ["d", "e", "f", "g"] });
    match(
      several.error.message,
      /--locks-per-session-max \(0 of 3 names in use, 4 requested\)\.$/,
    );
    await peer.send({ id: 5, op: "acquire", names: ["b", "c"] });
    const waits = await peer.request({ id: 6, op: "acquire", name: "a" });
    match(waits.error.message, /--locks-per-session-max \(3 of 3 names in use, 1 requested\)\.$/);
    ok((await peer.request({ id: 7, op: "acquire", name: "free" })).ok, "only waits are refused (L6)");
    equal((await peer.request({ id: 8, op: "acquire", name: "a", wait: 0 })).error.code, "BUSY");
    await holder.request({ id: 6, op: "release", lock: 2 });
    equal((await peer.receive()).lock, 2);
  },
  { flags: ["--locks-per-session-max", "3"] },
);
