/**
 * Helpers for raw peers whose sessions have a grace period.
 *
 * @module
 */
import { eventually } from "../eventually.ts";
import type { RawMessage, RawPeer } from "./raw_peer.ts";
import type { ProtocolFixture } from "./protocol_fixture.ts";

type Connect = ProtocolFixture["connect"];

/** Opens a session with a grace period, and returns the peer and its resume credentials. */
export async function openResumable(
  connect: Connect,
  grace = 60_000,
): Promise<{ peer: RawPeer; resume: object; hello: RawMessage }> {
  const peer = await connect({ hello: false });
  const hello = await peer.request({ id: 1, op: "hello", version: 1, grace });
  return { peer, hello, resume: { session: hello.session, secret: hello.secret } };
}

let lastResumeId = 0;

/** Returns an increasing request id for a hello that resumes a session. */
export function nextResumeId(): number {
  return ++lastResumeId;
}

/** Resumes a session on a new connection, and returns the peer and the response. */
export async function resumeSession(
  connect: Connect,
  resume: object,
  id = nextResumeId(),
): Promise<{ peer: RawPeer; hello: RawMessage }> {
  const peer = await connect({ hello: false });
  return { peer, hello: await peer.request({ id, op: "hello", version: 1, resume }) };
}

/** Waits until the daemon reports the session as detached. */
export async function untilDetached(watcher: RawPeer, session: string, firstId: number): Promise<RawMessage> {
  let id = firstId;
  return await eventually("the session is detached", async () => {
    const { sessions } = await watcher.request({ id: id++, op: "sessions" });
    return sessions.find((one: RawMessage) => one.session === session && one.state === "detached");
  });
}
