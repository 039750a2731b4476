// Protocol handler behavior that only appears with a slow store. The protocol rules themselves are tested in
// tests/conformance/.
import fc from "fast-check";
import { deepEqual, equal, ok } from "node:assert/strict";
import type { HelloResponse, PingResponse } from "../../../../client/protocol/messages.ts";
import type { Channel } from "../../../../server/api/protocol_handler.ts";
import { COMMAND, LegacyHandler } from "../../../../server/api/compat/original.ts";
import { NativeHandler, type NativeOptions } from "../../../../server/api/native.ts";
import { NO_NONCE, parseTextLine, TextHandler } from "../../../../server/api/compat/godistlock.ts";
import { OPEN_ACCESS } from "../../../../server/auth/access.ts";
import { startOnEtcd } from "../../../support/daemon/daemon.ts";
import { connectRaw, TRANSPORTS } from "../../../support/daemon/raw_peer.ts";
import { SessionFixture } from "../../../support/daemon/session_fixture.ts";
import { ScriptedSessions } from "./scripted_sessions.ts";
import { ANY_TEXT } from "../../../support/any_text.ts";

function connectText(): { handler: TextHandler; script: ScriptedSessions } {
  const script = new ScriptedSessions();
  return {
    script,
    handler: new TextHandler({ sessions: script.sessions, textSilenceMs: 50 }, script.channel),
  };
}

Deno.test("TextHandler responds in completion order", () => {
  const { handler, script } = connectText();
  for (const line of ["ON a 500 n1", "TRY b 600 n2"]) handler.receive(line);
  script.grant(2, "b", 7);
  script.grant(1, "a", 8);
  deepEqual(script.frames, ["GIVE n2 7", "GIVE n1 8"]);
});

Deno.test("[T-9] TextHandler forgets a lock that was granted while its OFF was pending", () => {
  const { handler, script } = connectText();
  for (const line of ["ON a 500 n1", "OFF a n2"]) handler.receive(line);
  equal(script.commands.at(-1), "cancel 2 1");
  script.grant(1, "a", 8);
  script.deliver({ type: "cancelled", request: 2, target: 1, was: "held" });
  deepEqual(script.takeFrames(), ["GIVE n1 8", "NO n2"]);
  handler.receive("REFRESH a 8 500 n3");
  deepEqual(script.takeFrames(), ["NO n3"]);
});

Deno.test("[T-8] TextHandler starts a new acquire while an OFF is pending", () => {
  const { handler, script } = connectText();
  handler.receive("ON a 500 n1");
  script.grant(1, "a", 8);
  for (const line of ["OFF a n2", "ON a 500 n3"]) handler.receive(line);
  equal(script.commands.at(-2), "release 2 1");
  equal(script.commands.at(-1)?.slice(0, 9), "acquire 3");
  script.deliver({ type: "released", request: 2, lock: 1 });
  script.grant(3, "a", 9);
  deepEqual(script.takeFrames(), ["GIVE n1 8", "NO n2", "GIVE n3 9"]);
  handler.receive("REFRESH a 9 500 n4");
  equal(script.commands.at(-1), "renew 4 3 500");
});

Deno.test("[T-9] [T-15] TextHandler keeps a cancelled wait separate from a new wait for the same name", () => {
  const { handler, script } = connectText();
  for (const line of ["ON a 500 n1", "OFF a n2", "ON a 500 n3"]) handler.receive(line);
  script.deliver({ type: "refused", request: 1, code: "CANCELLED", message: "" });
  script.deliver({ type: "cancelled", request: 2, target: 1, was: "waiting" });
  handler.receive("ON a 500 n4");
  deepEqual(script.takeFrames().map((line) => line.split(" ").slice(0, 3).join(" ")), [
    "NO n1",
    "NO n2",
    "ERR n4 DEADLOCK",
  ]);
  script.grant(3, "a", 9);
  deepEqual(script.takeFrames(), ["GIVE n3 9"]);
});

Deno.test("[T-10] TextHandler responds NO when the store no longer has the lock", () => {
  const { handler, script } = connectText();
  handler.receive("ON a 500 n1");
  script.grant(1, "a", 8);
  handler.receive("REFRESH a 8 500 n2");
  script.deliver({ type: "refused", request: 2, code: "NOT_HELD", message: "" });
  deepEqual(script.takeFrames(), ["GIVE n1 8", "NO n2"]);
});

Deno.test("[T-14] TextHandler silently forgets a lost lock and keeps the others", () => {
  const { handler, script } = connectText();
  handler.receive("ON a 500 n1");
  script.grant(1, "a", 8);
  script.deliver({ type: "lost", lock: 99, name: "a", token: 1, reason: "expired" });
  handler.receive("REFRESH a 8 500 n2");
  equal(script.commands.at(-1), "renew 2 1 500");
  script.deliver({ type: "renewed", request: 2, lock: 1 });
  script.deliver({ type: "expiring", lock: 1, expiresInMs: 5 });
  script.deliver({ type: "lost", lock: 1, name: "a", token: 8, reason: "expired" });
  handler.receive("REFRESH a 8 500 n3");
  deepEqual(script.takeFrames(), ["GIVE n1 8", "GIVE n2 8", "NO n3"]);
});

Deno.test("[T-13] TextHandler ignores the idle timeout while a request is pending or a lock is held", () => {
  const { handler, script } = connectText();
  handler.receive("ON a 500 n1");
  handler.onTimeout(50);
  deepEqual(script.takeFrames(), []);
  script.grant(1, "a", 8);
  handler.onTimeout(50);
  script.deliver({ type: "lost", lock: 1, name: "a", token: 8, reason: "expired" });
  handler.onTimeout(50);
  deepEqual(script.takeFrames(), ["GIVE n1 8"]);
  handler.onTimeout(50);
  deepEqual(script.takeFrames(), [
    "ERR - TIMEOUT Connection timed out: no command within 50 ms.",
    "close 1008",
  ]);
  handler.onClose();
  equal(script.commands.at(-1), "end");
});

Deno.test("[T-16] TextHandler reports DRAINING and closes the connection", () => {
  const { handler, script } = connectText();
  script.isDraining = true;
  handler.receive("TRY a 500 n1");
  deepEqual(script.frames, [
    "ERR n1 DRAINING The server is shutting down. Retry, or use another server.",
    "close 1001",
  ]);
});

/** Valid lines and their parsed commands. */
const COMMANDS: readonly [line: string, fields: Record<string, unknown>][] = [
  ["HELLO 1 n", { verb: "HELLO" }],
  ["ON a 100 n", { verb: "ON", lock: "a", timeoutMs: 100 }],
  ["TRY a/b:c@d~e+f=g 31622400000 n", { verb: "TRY", lock: "a/b:c@d~e+f=g", timeoutMs: 31_622_400_000 }],
  ["OFF a n", { verb: "OFF", lock: "a" }],
  ["REFRESH a 9007199254740991 00100 n", { verb: "REFRESH", lock: "a", fence: 2 ** 53 - 1, timeoutMs: 100 }],
  ["IS a n", { verb: "IS", lock: "a" }],
  ["STATS n", { verb: "STATS" }],
];

Deno.test("[T-3] parseTextLine rejects the wrong number of fields", () => {
  for (const [line] of COMMANDS) {
    const fields = line.split(" ");
    for (
      const wrong of [
        `${line} x`,
        `${line} `,
        ` ${line}`,
        line.replace(" ", "  "),
        fields.slice(0, -1).join(" "),
      ]
    ) {
      const fault = parseTextLine(wrong);
      ok("fault" in fault, wrong);
      equal(fault.nonce, NO_NONCE, wrong);
    }
  }
});

Deno.test("[T-3] parseTextLine errors are one printable line for any input", () => {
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

function connectLegacy(): {
  send: (command: number, name: string) => void;
  handler: LegacyHandler;
  script: ScriptedSessions;
} {
  const script = new ScriptedSessions();
  const handler = new LegacyHandler(
    { sessions: script.sessions, access: OPEN_ACCESS },
    script.channel,
  );
  const send = (Command: number, LockName: string) => {
    handler.receive(JSON.stringify({ VersionMajor: 0, VersionMinor: 1, Command, LockName }));
  };
  return { send, handler, script };
}

/** Extracts the command, name, result and reason from each response. */
function summarize(frames: readonly string[]): unknown[] {
  return frames.map((frame) => {
    const { Command, LockName, Result, Reason, IsLocked } = JSON.parse(frame);
    return [Command, LockName, Result, Reason, IsLocked];
  });
}

Deno.test("LegacyHandler matches delayed responses to their requests", () => {
  const { send, script } = connectLegacy();
  send(COMMAND.acquire, "a");
  send(COMMAND.acquire, "b");
  script.deliver({ type: "refused", request: 2, code: "BUSY", message: "", blockedBy: [] });
  script.grant(1, "a", 8);
  deepEqual(summarize(script.takeFrames()), [
    [2, "b", 1, "resource acquired by different process", true],
    [2, "a", 2, "", true],
  ]);
});

Deno.test("[L-8] LegacyHandler starts a new acquire while a release is pending", () => {
  const { send, script } = connectLegacy();
  send(COMMAND.acquire, "a");
  script.grant(1, "a", 8);
  send(COMMAND.release, "a");
  send(COMMAND.acquire, "a");
  equal(script.commands.at(-1)?.slice(0, 9), "acquire 3");
});

Deno.test("[L-9] LegacyHandler responds to a verify that discovers a loss, and then disconnects", () => {
  const { send, script } = connectLegacy();
  send(COMMAND.acquire, "a");
  script.grant(1, "a", 8);
  send(COMMAND.verify, "a");
  script.deliver({ type: "lost", lock: 1, name: "a", token: 8, reason: "store" });
  script.deliver({ type: "refused", request: 2, code: "NOT_HELD", message: "" });
  const frames = script.takeFrames();
  equal(frames.pop(), "close 1008");
  deepEqual(summarize(frames), [[2, "a", 2, "", true], [4, "a", 1, "lock not found", false]]);
});

Deno.test("[L-11] LegacyHandler reports store errors", () => {
  const { send, script } = connectLegacy();
  send(COMMAND.acquire, "a");
  script.deliver({
    type: "refused",
    request: 1,
    code: "STORE_UNAVAILABLE",
    message: "Cannot lock a.lck: EIO",
  });
  script.isDraining = true;
  deepEqual(summarize(script.takeFrames()), [[
    2,
    "a",
    4,
    "STORE_UNAVAILABLE: Cannot lock a.lck: EIO",
    false,
  ]]);
});

Deno.test("[L-11] LegacyHandler reports DRAINING and closes the connection", () => {
  const { send, script } = connectLegacy();
  script.isDraining = true;
  send(COMMAND.peek, "a");
  const [response = "", close] = script.takeFrames();
  deepEqual(summarize([response]), [[
    1,
    "a",
    4,
    "DRAINING: The server is shutting down. Retry, or use another server.",
    false,
  ]]);
  equal(close, "close 1001");
});

/** Connects a native handler to the fixture. `send` returns the latest response. */
function connectNative(fixture: SessionFixture) {
  let last = "null";
  const channel: Channel = {
    transport: "tcp",
    peer: "127.0.0.1",
    unsentBytes: 0,
    send: (frame) => last = frame,
    admit: () => undefined,
    defer: (work) => Promise.resolve(work()),
    close() {},
    closeLater() {},
  };
  const options: NativeOptions = {
    dispatcher: fixture.dispatcher,
    leases: fixture.leases,
    sessions: fixture.sessions,
    server: { name: "test", version: "0" },
    limits: { frameBytesMax: 1_000, locksPerSessionMax: 1 },
    heartbeatMs: 0,
  };
  const handler = new NativeHandler(options, channel);
  const send = (request: object): HelloResponse & PingResponse => {
    handler.receive(JSON.stringify({ id: 1, ...request }));
    return JSON.parse(last);
  };
  return { handler, send };
}

/** Returns a function that sends a request and returns the latest response. */
function nativeClient(fixture: SessionFixture): (request: object) => HelloResponse & PingResponse {
  return connectNative(fixture).send;
}

for (const transport of TRANSPORTS) {
  Deno.test(`[P-15] [P-59] large grants are sent before the response to a later bye (${transport})`, async () => {
    await using daemon = await startOnEtcd();
    await using peer = await connectRaw(daemon, transport);
    const names = ["a", "b", "c"];
    let id = 1;
    for (const name of names) {
      const { lock } = await peer.request({ id: ++id, op: "acquire", name });
      await peer.request({ id: ++id, op: "set", lock, value: "v".repeat(1_024) });
      await peer.request({ id: ++id, op: "release", lock });
    }
    await peer.send({ id: 20, op: "acquire", names, wait: 0 });
    await peer.send({ id: 21, op: "bye" });
    equal((await peer.receive()).all[2].value.text.length, 1_024);
    deepEqual([await peer.receive(), await peer.receive()], [{ id: 21, ok: true }, undefined]);
  });
}

Deno.test("[P-18] NativeHandler reports the validity period in hello and ping responses", () => {
  using fixture = new SessionFixture();
  let validForMs = 57_500;
  fixture.store.validForMs = () => validForMs;
  const send = nativeClient(fixture);
  const { secret, session, validFor } = send({ op: "hello", version: 1, grace: 1_000 });
  equal(validFor, 57_500);
  validForMs = 1_234.9;
  equal(send({ op: "ping" }).validFor, 1_234);
  validForMs = -5;
  equal(send({ op: "ping" }).validFor, 0);
  validForMs = 7;
  equal(nativeClient(fixture)({ op: "hello", version: 1, resume: { session, secret } }).validFor, 7);
});

Deno.test("[P-18] NativeHandler omits the validity period on a store whose locks stay valid", () => {
  using fixture = new SessionFixture();
  const send = nativeClient(fixture);
  equal("validFor" in send({ op: "hello", version: 1 }), false);
  equal("validFor" in send({ op: "ping" }), false);
});
