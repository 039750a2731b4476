// Resumable sessions and heartbeats, over both transports.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { eventually } from "../support/eventually.ts";
import { openResumable, resumeSession, untilDetached } from "../support/daemon/resumable_sessions.ts";
import { rule } from "../support/daemon/protocol_fixture.ts";
import { startDaemon } from "../support/daemon/daemon.ts";
import { connectRaw } from "../support/daemon/raw_peer.ts";
import { withLimit } from "../support/daemon/limits.ts";

rule(
  "[P-15] hello returns a secret and a grace period capped at the server's maximum",
  async ({ connect }) => {
    const { hello } = await openResumable(connect, 60_000);
    equal(hello.grace, 60_000);
    match(hello.secret, /^[A-Za-z0-9_-]{22}$/);
    equal(hello.resumed, undefined);
    equal((await openResumable(connect, 366 * 24 * 3_600_000)).hello.grace, 86_400_000);
    const none = (await openResumable(connect, 0)).hello;
    deepEqual([none.grace, none.secret], [undefined, undefined]);
    const peer = await connect({ hello: false });
    equal((await peer.request({ id: 1, op: "hello", version: 1, grace: -1 })).error.code, "BAD_REQUEST");
  },
);

for (
  const [flags, fields, expectedMs] of [
    [[], { defaultGrace: true }, 30_000],
    [["--default-grace=2m"], {}, undefined],
    [["--default-grace=2m"], { grace: 5_000 }, 5_000],
    [["--default-grace=2m"], { grace: 5_000, defaultGrace: true }, 120_000],
    [["--default-grace=2m"], { grace: 600_000, defaultGrace: true }, 600_000],
    [["--grace-max=20s"], { defaultGrace: true }, 20_000],
  ] as const
) {
  const server = flags.join(" ") || "default options";
  Deno.test(`[P-197] with ${server}, a hello with ${JSON.stringify(fields)} gets ${expectedMs}`, async () => {
    await using daemon = await startDaemon({ flags: [...flags] });
    await using peer = await connectRaw(daemon, "tcp", { hello: false });
    equal((await peer.request({ id: 1, op: "hello", version: 1, ...fields })).grace, expectedMs);
  });
}

rule("[P-15] a resumed session keeps its locks and accepts requests", async ({ connect }) => {
  const { peer, resume, hello } = await openResumable(connect);
  const grant = await peer.request({ id: 2, op: "acquire", name: "a" });
  const several = await peer.request({ id: 3, op: "acquire", names: ["c", "b"], mode: "PR", ttl: 60_000 });
  peer.end();
  const watcher = await connect();
  const { locks, waits, expires, grace } = await untilDetached(watcher, hello.session, 2);
  deepEqual([locks, waits, grace], [2, 0, 60_000]);
  ok(expires > Date.now());
  const again = await resumeSession(connect, resume);
  equal(again.hello.resumed, true);
  equal(again.hello.session, hello.session);
  equal(again.hello.secret, undefined);
  deepEqual(again.hello.locks, [
    { lock: 2, name: "a", mode: "EX", token: grant.token },
    { lock: 3, name: "b", mode: "PR", token: several.token, expires: several.expires, all: several.all },
  ]);
  deepEqual([again.hello.waiting, again.hello.lost], [[], []]);
  // A retry is safe, whatever the outcome of the first attempt.
  equal((await again.peer.request({ id: 2, op: "acquire", name: "a" })).token, grant.token);
  equal((await again.peer.request({ id: 4, op: "release", lock: 2 })).ok, true);
  equal((await watcher.request({ id: 99, op: "who", name: "a" })).heldCount, 0);
});

rule("[P-40] other clients see a detached session's resume deadline", async ({ connect }) => {
  const { peer, resume, hello } = await openResumable(connect);
  await peer.request({ id: 2, op: "acquire", name: "a" });
  const watcher = await connect();
  const deadlines = async (firstId: number) => {
    const { held: [described] } = await watcher.request({ id: firstId, op: "who", name: "a" });
    const { names: [explained] } = await watcher.request({ id: firstId + 1, op: "explain", name: "a" });
    const { names: [listed] } = await watcher.request({ id: firstId + 2, op: "list" });
    return [described, explained.held[0], listed.held[0]].map(({ detachedUntil }) => detachedUntil);
  };
  deepEqual(await deadlines(2), [undefined, undefined, undefined]);
  peer.end();
  const { expires } = await untilDetached(watcher, hello.session, 100);
  deepEqual(await deadlines(1_000_000), [expires, expires, expires]);
  await resumeSession(connect, resume);
  deepEqual(await deadlines(2_000_000), [undefined, undefined, undefined]);
});

rule(
  "[P-15] a wait survives a disconnect, and its response arrives on the next connection",
  async ({ connect }) => {
    const holder = await connect();
    await holder.request({ id: 2, op: "acquire", name: "a" });
    const { peer, resume, hello } = await openResumable(connect);
    await peer.send({ id: 2, op: "acquire", name: "a" });
    await peer.request({ id: 3, op: "ping" });
    peer.end();
    await untilDetached(holder, hello.session, 100);
    const again = await resumeSession(connect, resume);
    deepEqual([again.hello.locks, again.hello.waiting], [[], [2]]);
    await holder.request({ id: 3, op: "release", lock: 2 });
    const grant = await again.peer.receive();
    deepEqual([grant.id, grant.ok, grant.lock], [2, true, 2]);
  },
);

rule("[P-15] [P-206] a detached waiter is granted only after its resume", async ({ connect }) => {
  const holder = await connect();
  await holder.request({ id: 2, op: "acquire", name: "a" });
  const { peer, resume, hello } = await openResumable(connect);
  await peer.send({ id: 2, op: "acquire", name: "a" });
  await peer.request({ id: 3, op: "ping" });
  peer.end();
  await untilDetached(holder, hello.session, 100);
  await holder.request({ id: 3, op: "release", lock: 2 });
  equal((await holder.request({ id: 4, op: "acquire", name: "a", wait: 0 })).error.code, "BUSY");
  const again = await resumeSession(connect, resume);
  deepEqual([again.hello.waiting, again.hello.locks], [[2], []]);
  const { lock, token } = await again.peer.receive();
  equal(lock, 2);
  equal((await again.peer.request({ id: 2, op: "acquire", name: "a" })).token, token);
});

rule("[P-15] a lock lost while detached is reported on resume", async ({ connect }) => {
  const { peer, resume, hello } = await openResumable(connect);
  const grant = await peer.request({ id: 2, op: "acquire", name: "a" });
  peer.end();
  const admin = await connect();
  await untilDetached(admin, hello.session, 100);
  await admin.request({ id: 2, op: "break", name: "a", token: grant.token, reason: "nobody is there" });
  const again = await resumeSession(connect, resume);
  deepEqual(
    [again.hello.locks, again.hello.lost],
    [[], [{ lock: 2, name: "a", token: grant.token, reason: "broken", why: "nobody is there" }]],
  );
  equal((await again.peer.request({ id: 3, op: "release", lock: 2 })).error.code, "NOT_HELD");
});

rule(
  "[P-15] a session expires after its grace period, and its locks pass to waiters",
  async ({ connect }) => {
    const successor = await connect();
    const { peer, resume } = await openResumable(connect, 200);
    await peer.request({ id: 2, op: "acquire", name: "a" });
    peer.end();
    equal((await successor.request({ id: 2, op: "acquire", name: "a" })).ok, true);
    equal((await resumeSession(connect, resume)).hello.error.code, "SESSION_GONE");
  },
);

rule("[P-15] a session without locks also expires after its grace period", async ({ connect }) => {
  const watcher = await connect();
  (await openResumable(connect, 200)).peer.end();
  let id = 2;
  await eventually("one session is left", async () => {
    const { sessions } = await watcher.request({ id: id++, op: "sessions" });
    return sessions.length === 1;
  });
  // No other deadline wakes the daemon.
}, { flags: [withLimit("helloTimeoutMs", 3_600_000), "--heartbeat", "0ms"] });

rule(
  "[P-15] an unknown session and a wrong secret get the same error and change nothing",
  async ({ connect }) => {
    const { peer, resume, hello } = await openResumable(connect);
    await peer.request({ id: 2, op: "acquire", name: "a" });
    const plain = await connect({ hello: false });
    const { session } = await plain.request({ id: 1, op: "hello", version: 1 });
    const intruder = await connect({ hello: false });
    const errors = [];
    let id = 1;
    for (
      const wrong of [
        { session: hello.session, secret: "A".repeat(22) },
        { session: hello.session, secret: "" },
        { session: "nobody", secret: hello.secret },
        { session, secret: hello.secret },
        { session, secret: "" },
      ]
    ) errors.push((await intruder.request({ id: id++, op: "hello", version: 1, resume: wrong })).error);
    for (const error of errors) deepEqual(error, errors[0]);
    equal(errors[0].code, "SESSION_GONE");
    equal(
      (await intruder.request({ id: id++, op: "hello", version: 1, resume, grace: 5 })).error.code,
      "BAD_REQUEST",
    );
    // The peer can still open a new session, and the original session is unaffected.
    equal((await intruder.request({ id, op: "hello", version: 1 })).ok, true);
    equal((await peer.request({ id: 3, op: "release", lock: 2 })).ok, true);
  },
);

rule("[P-15] bye closes a session immediately, regardless of its grace period", async ({ connect }) => {
  const { peer, resume } = await openResumable(connect);
  await peer.request({ id: 2, op: "acquire", name: "a" });
  deepEqual(await peer.request({ id: 3, op: "bye" }), { id: 3, ok: true });
  equal(await peer.receive(), undefined);
  const successor = await connect();
  equal((await successor.request({ id: 2, op: "acquire", name: "a", wait: 0 })).ok, true);
  equal((await resumeSession(connect, resume)).hello.error.code, "SESSION_GONE");
});

rule(
  "[P-15] at the detached session limit, new sessions get no grace period and existing ones keep theirs",
  async ({ connect }) => {
    const [one, two] = [await openResumable(connect), await openResumable(connect)];
    const watcher = await connect();
    // A detached session without locks would be evicted.
    await one.peer.request({ id: 2, op: "acquire", name: "a" });
    one.peer.end();
    await untilDetached(watcher, one.hello.session, 100);
    const peer = await connect({ hello: false });
    equal((await peer.request({ id: 1, op: "hello", version: 1, grace: 1_000 })).error.code, "LIMIT");
    equal((await peer.request({ id: 2, op: "hello", version: 1 })).ok, true);
    two.peer.end();
    await untilDetached(watcher, two.hello.session, 200);
    equal((await resumeSession(connect, one.resume)).hello.resumed, true);
  },
  { flags: [withLimit("detachedSessionsMax", 1)] },
);

rule("[P-16] [P-54] a resume takes over from a connection that still appears open", async ({ connect }) => {
  const { peer, resume } = await openResumable(connect);
  await peer.request({ id: 2, op: "acquire", name: "a" });
  const again = await resumeSession(connect, resume);
  equal(again.hello.locks.length, 1);
  const { push, reason } = await peer.receive();
  equal(push, "closing");
  match(reason, /resumed/);
  equal(await peer.receive(), undefined);
  equal((await again.peer.request({ id: 3, op: "release", lock: 2 })).ok, true);
});

rule(
  "[P-16] a resume has no effect unless its id exceeds that of the previous resume",
  async ({ connect }) => {
    const { peer, resume } = await openResumable(connect);
    await peer.request({ id: 2, op: "acquire", name: "a" });
    const again = await resumeSession(connect, resume, 9);
    equal(again.hello.locks.length, 1);
    for (const id of [9, 1]) {
      const { error } = (await resumeSession(connect, resume, id)).hello;
      equal(error.code, "BAD_REQUEST");
      equal(error.lastResumeId, 9);
      match(
        error.message,
        new RegExp(`^Cannot resume the session: request id ${id} must be greater than 9, the last resume id`),
      );
      // A peer without the secret still learns nothing.
      const intruder = await resumeSession(connect, { ...resume, secret: "guessed" }, id);
      equal(intruder.hello.error.code, "SESSION_GONE");
      match(intruder.hello.error.message, /^Session not found/);
      equal(intruder.hello.error.lastResumeId, undefined);
    }
    equal((await again.peer.request({ id: 10, op: "release", lock: 2 })).ok, true);
    equal((await resumeSession(connect, resume, 10)).hello.resumed, true);
  },
);

rule(
  "[P-17] a silent peer is pinged, then disconnected with TIMEOUT",
  async ({ connect }) => {
    const [silent, successor] = [await connect(), await connect({ hello: false })];
    equal((await successor.request({ id: 1, op: "hello", version: 1 })).heartbeat, 100);
    await silent.request({ id: 2, op: "acquire", name: "a" });
    await successor.send({ id: 2, op: "acquire", name: "a" });
    deepEqual(await silent.receive(), { push: "ping" });
    const alive = (async () => {
      for (let id = 3;; id++) {
        const message = await successor.receive();
        if (message?.push === "ping") await successor.send({ id, op: "ping" });
        else if (message === undefined || message.id === 2) return message;
      }
    })();
    let message = await silent.receive();
    // A server whose timer is late, as on a busy host, pings again instead of blaming the peer.
    for (let count = 0; count < 5 && message?.push === "ping"; count++) message = await silent.receive();
    deepEqual([message.id, message.error?.code], [null, "TIMEOUT"]);
    equal(await silent.receive(), undefined);
    // By [P-13], the lock passes to the waiter that kept sending heartbeats.
    equal((await alive)?.ok, true);
  },
  { flags: ["--heartbeat", "100ms"] },
);

rule("[P-17] a silent peer is pinged within half of its grace period", async ({ connect }) => {
  const { peer } = await openResumable(connect, 200);
  deepEqual(await peer.receive(), { push: "ping" });
}, { flags: ["--heartbeat", "1h"] });

for (const heartbeat of ["0ms", "50ms", "1h"]) {
  rule(
    `[P-17] a connected peer's session ends after one grace period of silence (--heartbeat ${heartbeat})`,
    async (
      { connect },
    ) => {
      const graceMs = 1_000;
      const { peer, resume } = await openResumable(connect, graceMs);
      await peer.request({ id: 2, op: "acquire", name: "a" });

      deepEqual(await peer.receive(), { push: "ping" });
      const { error } = await peer.receive();

      deepEqual([error.code, error.message.endsWith(`within ${graceMs} ms.`)], ["TIMEOUT", true]);
      equal((await resumeSession(connect, resume)).hello.error.code, "SESSION_GONE");
    },
    { flags: ["--heartbeat", heartbeat] },
  );
}

rule(
  "[P-15] [P-17] the grace period counts from the last frame, not from the disconnect",
  async ({ connect }) => {
    const { peer } = await openResumable(connect, 4_000);
    const observer = await connect();
    await peer.request({ id: 2, op: "acquire", name: "a" });
    const { now } = await peer.request({ id: 3, op: "ping" });
    await sleep(300);

    peer.end();

    const detachedUntil = await eventually("the session is detached", async () => {
      return (await observer.request({ id: 2, op: "who", name: "a" })).held[0].detachedUntil;
    });
    ok(
      Math.abs(detachedUntil - (now + 4_000)) < 100,
      `the session ends ${detachedUntil - now} ms after the ping`,
    );
  },
);

rule(
  "[I-19] [P-13] a client that disconnects before reading its grant leaves no lock",
  async ({ connect }) => {
    const watcher = await connect();
    for (let round = 0; round < 20; round++) {
      const peer = await connect();
      const waiter = await connect();
      await peer.request({ id: 2, op: "acquire", name: "a" });
      await waiter.send({ id: 2, op: "acquire", name: "a" });
      await eventually(
        "the second request is waiting",
        async () => (await watcher.request({ id: 2, op: "who", name: "a" })).waitingCount,
      );
      // The grant is in flight when its recipient disconnects.
      await peer.send({ id: 3, op: "release", lock: 2 });
      waiter.end();
      peer.end();
      const grant = await watcher.request({ id: 10 + 2 * round, op: "acquire", name: "a" });
      equal(grant.ok, true);
      await watcher.request({ id: 11 + 2 * round, op: "release", lock: grant.lock });
    }
    const { counts } = await eventually("all sessions have ended", async () => {
      const status = await watcher.request({ id: 99, op: "status" });
      return status.counts.sessions === 1 ? status : undefined;
    });
    deepEqual([counts.locks, counts.waiters], [0, 0]);
  },
);

rule("[P-195] [P-196] a cycle through a disconnected session fails no request", async ({ connect }) => {
  const [a, b] = [await openResumable(connect), await openResumable(connect)];
  const nested = (id: number, name: string, { hello }: typeof a) => {
    return { id, op: "acquire", name, enclosing: [{ session: hello.session, lock: 2, proven: true }] };
  };
  await a.peer.request({ id: 2, op: "acquire", name: "ka" });
  await b.peer.request({ id: 2, op: "acquire", name: "kb" });
  await a.peer.send(nested(3, "kb", a));
  await a.peer.request({ id: 4, op: "ping" });
  await a.peer[Symbol.asyncDispose]();
  await untilDetached(await connect(), a.hello.session, 2);

  // If the client of `a` is dead, "ka" becomes free at the end of its grace period.
  equal((await b.peer.request({ ...nested(3, "ka", b), wait: 50 })).error.code, "TIMEOUT");
  await b.peer.send(nested(4, "ka", b));
  await b.peer.request({ id: 5, op: "ping" });

  await resumeSession(connect, a.resume);
  equal((await b.peer.request(nested(6, "ka", b))).error.code, "DEADLOCK");
  const observer = await connect();
  let id = 1;
  await eventually("the cycle is reported", async () => {
    return (await observer.request({ id: ++id, op: "status" })).cycles?.length === 1;
  }, 15_000);
});
