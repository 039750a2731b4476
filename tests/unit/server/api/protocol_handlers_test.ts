// Protocol handler behavior that only appears with a slow store. The protocol rules themselves are tested in
// tests/conformance/.
import fc from "fast-check";
import { deepEqual, equal, ok } from "node:assert/strict";
import type { HelloResponse, PingResponse } from "../../../../client/protocol/messages.ts";
import type { Channel } from "../../../../server/api/protocol_handler.ts";
import { COMMAND, OriginalHandler, RESULT } from "../../../../server/api/compat/original.ts";
import { NativeHandler } from "../../../../server/api/native.ts";
import { NO_NONCE, parseTextLine, TextHandler } from "../../../../server/api/compat/godistlock.ts";
import { OPEN_ACCESS } from "../../../../server/auth/access.ts";
import { startOnEtcd } from "../../../support/daemon/daemon.ts";
import { connectRaw, TRANSPORTS } from "../../../support/daemon/raw_peer.ts";
import { SessionFixture } from "../../../support/daemon/session_fixture.ts";
import { ScriptedSessions } from "./scripted_sessions.ts";
import { ANY_TEXT } from "../../../support/any_text.ts";

function connectText() {
  const script = new ScriptedSessions();
  const handler = new TextHandler({ sessions: script.sessions, textSilenceMs: 50 }, script.channel);
  return { script, handler, send: (line: string) => script.send(handler, line) };
}

Deno.test("GoDistLock: responses are sent in the order in which the commands complete", () => {
  const { script, send } = connectText();
  const first = send("ON a 500 n1");
  const second = send("TRY b 600 n2");

  script.grant(second, { token: 7 });
  script.grant(first, { token: 8 });

  deepEqual(script.frames, ["GIVE n2 7", "GIVE n1 8"]);
});

Deno.test("[T-9] GoDistLock: a lock that is granted while its OFF is pending is forgotten", () => {
  const { handler, script, send } = connectText();
  const on = send("ON a 500 n1");
  const off = send("OFF a n2");
  deepEqual(off, { id: off.id, op: "cancel", request: on.id });

  script.grant(on, { token: 8 });
  script.deliver({ type: "cancelled", request: off.id, target: on.id, was: "held" });
  deepEqual(script.takeFrames(), ["GIVE n1 8", "NO n2"]);

  handler.receive("REFRESH a 8 500 n3");
  deepEqual(script.takeFrames(), ["NO n3"]);
});

Deno.test("[T-8] GoDistLock: an ON starts a new acquire while an OFF is pending", () => {
  const { script, send } = connectText();
  const firstOn = send("ON a 500 n1");
  script.grant(firstOn, { token: 8 });
  const off = send("OFF a n2");
  deepEqual(off, { id: off.id, op: "release", lock: firstOn.id });

  const secondOn = send("ON a 500 n3");
  equal(secondOn.op, "acquire");
  script.deliver({ type: "released", request: off.id, lock: firstOn.id });
  script.grant(secondOn, { token: 9 });
  deepEqual(script.takeFrames(), ["GIVE n1 8", "NO n2", "GIVE n3 9"]);

  const refresh = send("REFRESH a 9 500 n4");
  deepEqual(refresh, { id: refresh.id, op: "renew", lock: secondOn.id, ttl: 500 });
});

Deno.test("[T-9] [T-15] GoDistLock: a cancelled wait stays separate from a new wait for the same name", () => {
  const { handler, script, send } = connectText();
  const cancelled = send("ON a 500 n1");
  const off = send("OFF a n2");
  const waiting = send("ON a 500 n3");

  script.refuse(cancelled, "CANCELLED");
  script.deliver({ type: "cancelled", request: off.id, target: cancelled.id, was: "waiting" });
  deepEqual(script.takeFrames(), ["NO n1", "NO n2"]);

  handler.receive("ON a 500 n4");
  deepEqual(script.takeFrames(), ['ERR n4 DEADLOCK This connection is already waiting for lock "a".']);
  script.grant(waiting, { token: 9 });
  deepEqual(script.takeFrames(), ["GIVE n3 9"]);
});

Deno.test("[T-10] GoDistLock: REFRESH gets NO when the store no longer has the lock", () => {
  const { script, send } = connectText();
  const on = send("ON a 500 n1");
  script.grant(on, { token: 8 });

  const refresh = send("REFRESH a 8 500 n2");
  script.refuse(refresh, "NOT_HELD");

  deepEqual(script.takeFrames(), ["GIVE n1 8", "NO n2"]);
});

Deno.test("[T-14] GoDistLock: a lost lock is forgotten silently, and the others are kept", () => {
  const { handler, script, send } = connectText();
  const on = send("ON a 500 n1");
  script.grant(on, { token: 8 });

  const otherLock = on.id + 100;
  script.deliver({ type: "lost", lock: otherLock, name: "a", token: 1, reason: "expired" });
  const refresh = send("REFRESH a 8 500 n2");
  deepEqual(refresh, { id: refresh.id, op: "renew", lock: on.id, ttl: 500 });
  script.deliver({ type: "renewed", request: refresh.id, lock: on.id });

  script.deliver({ type: "expiring", lock: on.id, expiresInMs: 5 });
  script.deliver({ type: "lost", lock: on.id, name: "a", token: 8, reason: "expired" });
  handler.receive("REFRESH a 8 500 n3");
  deepEqual(script.takeFrames(), ["GIVE n1 8", "GIVE n2 8", "NO n3"]);
});

Deno.test("[T-13] GoDistLock: the idle timeout is ignored while a request is pending or a lock is held", () => {
  const { handler, script, send } = connectText();
  const on = send("ON a 500 n1");
  handler.onTimeout(50);
  deepEqual(script.takeFrames(), []);
  script.grant(on, { token: 8 });
  handler.onTimeout(50);
  // After a loss, the client gets one more full timeout.
  script.deliver({ type: "lost", lock: on.id, name: "a", token: 8, reason: "expired" });
  handler.onTimeout(50);
  deepEqual(script.takeFrames(), ["GIVE n1 8"]);

  handler.onTimeout(50);
  deepEqual(script.takeFrames(), [
    "ERR - TIMEOUT Connection timed out: no command within 50 ms.",
    "close 1008",
  ]);
  handler.onClose();
  ok(script.hasEnded);
});

Deno.test("[T-16] GoDistLock: a draining server reports DRAINING and closes the connection", () => {
  const { handler, script } = connectText();
  script.isDraining = true;

  handler.receive("TRY a 500 n1");

  deepEqual(script.frames, [
    "ERR n1 DRAINING The server is shutting down. Retry, or use another server.",
    "close 1001",
  ]);
});

const VALID_LINES = [
  "HELLO 1 n",
  "ON a 100 n",
  "TRY a/b:c@d~e+f=g 31622400000 n",
  "OFF a n",
  "REFRESH a 9007199254740991 00100 n",
  "IS a n",
  "STATS n",
];

function assertInvalid(line: string): void {
  const parsed = parseTextLine(line);
  ok("fault" in parsed, line);
  equal(parsed.nonce, NO_NONCE, line);
}

Deno.test("[T-3] GoDistLock: a line with the wrong number of fields is invalid", () => {
  for (const line of VALID_LINES) {
    assertInvalid(`${line} x`);
    assertInvalid(`${line} `);
    assertInvalid(` ${line}`);
    assertInvalid(line.replace(" ", "  "));
    assertInvalid(line.slice(0, line.lastIndexOf(" ")));
  }
});

Deno.test("[T-3] GoDistLock: the error for any invalid input is one printable line", () => {
  const word = fc.oneof(
    fc.constantFrom("ON", "TRY", "REFRESH", "STATS", "a", "100", "1", "", "\x7f", "\x9b2J", "\u2028"),
    ANY_TEXT,
  );
  fc.assert(fc.property(fc.array(word, { maxLength: 6 }), (words) => {
    const read = parseTextLine(words.join(" "));
    ok(/^[!-~]{1,64}$/.test(read.nonce));
    if ("fault" in read) ok(/^Invalid [ -~…]+$/.test(read.message), read.message);
  }));
});

function connectOriginal() {
  const script = new ScriptedSessions();
  const handler = new OriginalHandler({ sessions: script.sessions, access: OPEN_ACCESS }, script.channel);
  const send = (command: keyof typeof COMMAND, name: string) =>
    script.send(handler, originalFrame(command, name));
  return { send, handler, script };
}

function originalFrame(command: keyof typeof COMMAND, LockName: string): string {
  return JSON.stringify({ VersionMajor: 0, VersionMinor: 1, Command: COMMAND[command], LockName });
}

/** Describes each response as `COMMAND NAME: RESULT (REASON), locked` or `…, free`. */
function describeResponses({ frames }: ScriptedSessions): string[] {
  const nameIn = (names: object, value: number) =>
    Object.entries(names).find(([, one]) => one === value)?.[0];
  return frames.map((frame) => {
    if (frame.startsWith("close")) return frame;
    const { Command, LockName, Result, Reason, IsLocked } = JSON.parse(frame);
    const result = nameIn(RESULT, Result) + (Reason && ` (${Reason})`);
    return `${nameIn(COMMAND, Command)} ${LockName}: ${result}, ${IsLocked ? "locked" : "free"}`;
  });
}

Deno.test("original protocol: delayed responses are matched to their requests", () => {
  const { send, script } = connectOriginal();
  const first = send("acquire", "a");
  const second = send("acquire", "b");

  script.refuse(second, "BUSY");
  script.grant(first, { token: 8 });

  deepEqual(describeResponses(script), [
    "acquire b: failed (resource acquired by different process), locked",
    "acquire a: success, locked",
  ]);
});

Deno.test("[L-8] original protocol: a new acquire starts while a release is pending", () => {
  const { send, script } = connectOriginal();
  const first = send("acquire", "a");
  script.grant(first, { token: 8 });
  send("release", "a");

  const second = send("acquire", "a");

  equal(second.op, "acquire");
  ok(second.id > first.id);
});

Deno.test("[L-9] original protocol: a verify that discovers a loss gets its response before the disconnect", () => {
  const { send, script } = connectOriginal();
  const acquire = send("acquire", "a");
  script.grant(acquire, { token: 8 });

  const verify = send("verify", "a");
  script.deliver({ type: "lost", lock: acquire.id, name: "a", token: 8, reason: "store" });
  script.refuse(verify, "NOT_HELD");

  deepEqual(describeResponses(script), [
    "acquire a: success, locked",
    "verify a: failed (lock not found), free",
    "close 1008",
  ]);
});

Deno.test("[L-11] original protocol: a failure of the store is an internal error", () => {
  const { send, script } = connectOriginal();
  const acquire = send("acquire", "a");

  script.refuse(acquire, "STORE_UNAVAILABLE", "Cannot lock a.lck: EIO");

  deepEqual(describeResponses(script), [
    "acquire a: internalError (STORE_UNAVAILABLE: Cannot lock a.lck: EIO), free",
  ]);
});

Deno.test("[L-11] original protocol: a draining server reports DRAINING and closes the connection", () => {
  const { handler, script } = connectOriginal();
  script.isDraining = true;

  handler.receive(originalFrame("peek", "a"));

  deepEqual(describeResponses(script), [
    "peek a: internalError (DRAINING: The server is shutting down. Retry, or use another server.), free",
    "close 1001",
  ]);
});

/**
 * Connects a native handler to the fixture. Returns a function that sends a request and returns its response.
 */
function connectNative({ sessions, leases }: SessionFixture) {
  let lastFrame = "null";
  const channel: Channel = {
    transport: "tcp",
    peer: "127.0.0.1",
    unsentBytes: 0,
    send: (frame) => lastFrame = frame,
    admit: () => undefined,
    defer: (work) => Promise.resolve(work()),
    close() {},
    closeLater() {},
  };
  const handler = new NativeHandler({
    sessions,
    leases,
    server: { name: "test", version: "0" },
    limits: { frameBytesMax: 1_000, locksPerSessionMax: 1 },
    heartbeatMs: 0,
  }, channel);
  return (request: object): HelloResponse & PingResponse => {
    handler.receive(JSON.stringify({ id: 1, ...request }));
    return JSON.parse(lastFrame);
  };
}

for (const transport of TRANSPORTS) {
  Deno.test(`[P-15] [P-59] large grants are sent before the response to a later bye (${transport})`, async () => {
    await using daemon = await startOnEtcd();
    await using peer = await connectRaw(daemon, transport);
    const names = ["a", "b", "c"];
    let lastId = 1;
    for (const name of names) {
      const { lock } = await peer.request({ id: ++lastId, op: "acquire", name });
      await peer.request({ id: ++lastId, op: "set", lock, value: "v".repeat(1_024) });
      await peer.request({ id: ++lastId, op: "release", lock });
    }

    await peer.send({ id: ++lastId, op: "acquire", names, wait: 0 });
    await peer.send({ id: ++lastId, op: "bye" });

    const grant = await peer.receive();
    equal(grant.all[2].value.text.length, 1_024);
    deepEqual(await peer.receive(), { id: lastId, ok: true });
    equal(await peer.receive(), undefined);
  });
}

Deno.test("[P-18] the responses to hello and ping report the validity period", () => {
  using fixture = new SessionFixture();
  const send = connectNative(fixture);

  fixture.store.validForMs = () => 57_500;
  const { secret, session, validFor } = send({ op: "hello", version: 1, grace: 1_000 });
  equal(validFor, 57_500);
  fixture.store.validForMs = () => 1_234.9;
  equal(send({ op: "ping" }).validFor, 1_234);
  fixture.store.validForMs = () => -5;
  equal(send({ op: "ping" }).validFor, 0);

  fixture.store.validForMs = () => 7;
  const sendOnNewConnection = connectNative(fixture);
  equal(sendOnNewConnection({ op: "hello", version: 1, resume: { session, secret } }).validFor, 7);
});

Deno.test("[P-18] the validity period is omitted on a store whose locks stay valid", () => {
  using fixture = new SessionFixture();
  const send = connectNative(fixture);

  equal("validFor" in send({ op: "hello", version: 1 }), false);
  equal("validFor" in send({ op: "ping" }), false);
});
