// From when the native protocol counts the grace period of a session that is disconnected.
import { equal } from "node:assert/strict";
import { NativeHandler } from "../../../../server/api/native.ts";
import type { Channel } from "../../../../server/api/protocol_handler.ts";
import { SessionFixture } from "../../../support/daemon/session_fixture.ts";

const GRACE_MS = 10_000;
const IDLE_MS = 4_000;

/** Opens a session, leaves it idle and disconnects it. Returns how long the session then has left. */
function timeLeftAfterDisconnect({ isLocal }: Pick<Channel, "isLocal">): number {
  using fixture = new SessionFixture();
  const channel = { isLocal, peer: "test", transport: "tcp", admit() {}, send() {} } as unknown as Channel;
  const { sessions, leases } = fixture;
  const server = { name: "test", version: "1" };
  const limits = { frameBytesMax: 1_000, locksPerSessionMax: 1 };
  const handler = new NativeHandler(
    { sessions, leases, server, limits, heartbeatMs: 0 },
    channel,
  );
  handler.receive(JSON.stringify({ id: 1, op: "hello", version: 1, grace: GRACE_MS }));
  fixture.pass(IDLE_MS);
  handler.onClose();
  const [session] = sessions.all();
  return session!.dueMs - fixture.nowMs;
}

Deno.test("[P-17] the grace period counts from the last frame", () => {
  equal(timeLeftAfterDisconnect({ isLocal: false }), GRACE_MS - IDLE_MS);
});

Deno.test("[P-160] a local client sends no pings, so its grace period counts from the disconnect", () => {
  equal(timeLeftAfterDisconnect({ isLocal: true }), GRACE_MS);
});
