// With thousands of waits and locks, every request is served, in order.
import { deepEqual, equal, ok } from "node:assert/strict";
import { startDaemonProcess } from "../../support/daemon/daemon.ts";
import { openSockets, waitForSocketCount } from "../../support/daemon/descriptors.ts";
import { within } from "../../support/eventually.ts";
import { connectRaw, type RawPeer, TRANSPORTS } from "../../support/daemon/raw_peer.ts";

const NAME = "crowd";
const PEERS = 20;
const WAITS_EACH = 500;
/** Number of waits that each peer sends per batch. */
const WAITS_AT_ONCE = 125;
/** Peers that are disconnected midway, one per transport. */
const DISCONNECTED_PEERS: readonly number[] = [4, 5];
const TIMEOUT_MS = 40_000;
/** Disables heartbeats, so that pings are not interleaved with the grants. */
const NO_HEARTBEAT = ["--heartbeat", "0ms"];

interface Wait {
  readonly peer: number;
  readonly id: number;
}

function range(count: number, first = 0): number[] {
  return Array.from({ length: count }, (_, index) => first + index);
}

const stays = ({ peer }: { readonly peer: number }) => !DISCONNECTED_PEERS.includes(peer);

/** Pipelines requests without waiting for responses. */
async function sendAll(peer: RawPeer, requests: readonly object[]): Promise<void> {
  for (const request of requests) await peer.send(request);
}

/** Waits until the daemon has executed all of the peer's requests. Consumes a request id. */
async function barrier(peer: RawPeer, id: number): Promise<void> {
  equal((await peer.request({ id, op: "list", prefix: "nothing" })).ok, true);
}

/** Queues all peers' waits in a known order. */
async function queue(peers: readonly RawPeer[]): Promise<Wait[]> {
  const waits: Wait[] = [];
  let first = 2;
  for (; first < WAITS_EACH + 2; first += WAITS_AT_ONCE) {
    for (const [peer, raw] of peers.entries()) {
      const ids = range(WAITS_AT_ONCE, first);
      await sendAll(raw, ids.map((id) => ({ id, op: "acquire", name: NAME })));
      await barrier(raw, 1_000_000 + first);
      waits.push(...ids.map((id) => ({ peer, id })));
    }
  }
  return waits;
}

/** Cancels waits and asserts that each was still pending. */
async function cancel(peers: readonly RawPeer[], waits: readonly Wait[]): Promise<void> {
  for (const { peer, id } of waits) {
    await peers[peer]?.send({ id: 2_000_000 + id, op: "cancel", request: id });
  }
  for (const [peer, raw] of peers.entries()) {
    const ids = waits.filter((wait) => wait.peer === peer).map(({ id }) => id);
    const responses = await Promise.all(range(2 * ids.length).map(() => raw.receive()));
    const ended = responses.filter(({ error }) => error?.code === "CANCELLED").map(({ id }) => id);
    deepEqual(ended, ids);
    deepEqual(responses.filter(({ was }) => was === "waiting").map(({ request }) => request), ids);
  }
}

Deno.test("[I-16] [P-23] 10,000 waits are granted in FIFO order despite cancellations and disconnects", async () => {
  await using daemon = await startDaemonProcess({ flags: NO_HEARTBEAT });
  await using stack = new AsyncDisposableStack();
  const peers = await Promise.all(
    range(PEERS).map(async (index) => {
      return stack.use(await connectRaw(daemon, TRANSPORTS[index % 2] ?? "tcp"));
    }),
  );
  const holder = stack.use(await connectRaw(daemon, "tcp"));
  await holder.request({ id: 2, op: "acquire", name: NAME });
  const waits = await queue(peers);
  equal((await holder.request({ id: 3, op: "who", name: NAME })).waitingCount, PEERS * WAITS_EACH);
  const withdrawn = waits.filter((_, index) => index % 3 === 0);
  await cancel(peers, withdrawn);

  const disconnectAt = Math.floor((waits.length - withdrawn.length) / 3);
  const granted: Wait[] = [];
  let token = 0;
  const serving = peers.map(async (raw, peer) => {
    for (let grant = await raw.receive(); grant; grant = await raw.receive()) {
      if (grant.token === undefined) continue;
      ok(grant.token > token, "tokens of exclusive grants rise");
      token = grant.token;
      granted.push({ peer, id: grant.id });
      if (granted.length === disconnectAt) DISCONNECTED_PEERS.forEach((index) => peers[index]?.end());
      if (granted.length < disconnectAt || stays({ peer })) {
        await raw.send({ id: 3_000_000 + grant.id, op: "release", lock: grant.id });
      }
    }
  });
  const last = holder.request({ id: 4, op: "acquire", name: NAME });
  await holder.request({ id: 5, op: "release", lock: 2 });
  equal((await within("the last waiter gets the lock", last, TIMEOUT_MS)).ok, true);

  const gone = new Set(withdrawn);
  const expected = waits.filter((wait) => !gone.has(wait));
  deepEqual(granted.filter(stays), expected.filter(stays));
  deepEqual(granted.slice(0, disconnectAt), expected.slice(0, disconnectAt));
  deepEqual((await holder.request({ id: 6, op: "who", name: NAME })).waitingCount, 0);
  for (const peer of peers) peer.end();
  await Promise.all(serving);
});

Deno.test("[P-13] a disconnect releases 5,000 locks immediately", async () => {
  await using daemon = await startDaemonProcess({ flags: NO_HEARTBEAT });
  await using other = await startDaemonProcess({ directory: daemon.directory, flags: NO_HEARTBEAT });
  await using owner = await connectRaw(daemon, "tcp");
  await using successor = await connectRaw(daemon, "tcp");
  await using otherDaemonPeer = await connectRaw(other, "tcp");
  const ids = range(5_000, 2);
  const acquires = ids.map((id) => ({ id, op: "acquire", name: `many/${id}` }));
  const grantsOf = async (peer: RawPeer) => {
    for (const id of ids) equal((await peer.receive())?.lock, id);
  };
  await sendAll(owner, acquires);
  await within("the owner gets every lock", grantsOf(owner), TIMEOUT_MS);
  await sendAll(successor, acquires);
  await barrier(successor, 10_000);
  const before = openSockets(daemon.pid);
  owner.end();
  await within("the successor gets every lock", grantsOf(successor), TIMEOUT_MS);
  successor.end();
  await waitForSocketCount(before - 2, daemon.pid);
  // A leaked kernel lock would block these acquires forever. Grants may be out of order, because a request
  // waits briefly if the first daemon is removing its file.
  await sendAll(otherDaemonPeer, acquires);
  const responses: { readonly lock?: number }[] = [];
  const receiveAll = async () => {
    for (const _ of ids) responses.push(await otherDaemonPeer.receive());
  };
  await within("the other daemon grants every lock", receiveAll(), TIMEOUT_MS);
  deepEqual(responses.filter(({ lock }) => lock === undefined), []);
  deepEqual(responses.map(({ lock = 0 }) => lock).sort((a, b) => a - b), ids);
});
