// The hello timeout, heartbeats and the idle timeout, on a manual clock.
import { deepEqual, equal } from "node:assert/strict";
import type { Heartbeat, ProtocolHandler } from "../../../../server/api/protocol_handler.ts";
import { Liveness, LivenessMonitor } from "../../../../server/net/liveness.ts";
import { Timers } from "../../../../server/runtime/deadlines.ts";

/** Monitors a peer from time 0, with a hello timeout of 200 ms. */
function setUp(peer: Peer) {
  const timers = new Timers();
  const monitor = new LivenessMonitor(timers, 200);
  monitor.add(peer.liveness, 0);
  return { timers, monitor, peer };
}

class Peer implements ProtocolHandler {
  isHandshakeDone = true;
  readonly events: string[] = [];
  readonly liveness = new Liveness({ handler: this });
  idleTimeoutMs?: number;
  backlog: Promise<void> | undefined = undefined;

  constructor(readonly heartbeatMs = 0, readonly pingMs = heartbeatMs) {}

  get heartbeat(): Heartbeat | undefined {
    const { isHandshakeDone, heartbeatMs, pingMs } = this;
    return isHandshakeDone && heartbeatMs > 0 ? { pingMs, timeoutMs: 3 * heartbeatMs } : undefined;
  }

  receive(): void {}
  fail(): void {}
  onClose(): void {}

  ping(): void {
    this.events.push("ping");
    this.liveness.hasWritten = true;
  }

  onTimeout(afterMs: number): void {
    this.events.push(`timed out after ${afterMs}`);
  }
}

Deno.test("[P-17] a silent peer is pinged after one heartbeat interval and times out after three", () => {
  const { timers, monitor, peer } = setUp(new Peer(100));
  monitor.received(peer.liveness, 1_000);
  equal(timers.nextMs(), 1_100);
  timers.run(1_099);
  deepEqual(peer.events, []);
  timers.run(1_100);
  deepEqual(peer.events, ["ping"]);
  timers.run(1_299);
  deepEqual(peer.events, ["ping"]);
  timers.run(1_300);
  deepEqual(peer.events, ["ping", "timed out after 300"]);
  equal(timers.nextMs(), Infinity);
});

Deno.test("[P-17] a shorter ping interval does not shorten the timeout", () => {
  const { timers, monitor, peer } = setUp(new Peer(100, 30));
  monitor.received(peer.liveness, 1_000);
  monitor.received(peer.liveness, 1_020);
  timers.run(1_049);
  deepEqual(peer.events, []);
  timers.run(1_050);
  deepEqual(peer.events, ["ping"]);
  timers.run(1_319);
  deepEqual(peer.events, ["ping"]);
  timers.run(1_320);
  deepEqual(peer.events, ["ping", "timed out after 300"]);
});

Deno.test("[P-17] any frame counts as a heartbeat", () => {
  const { timers, monitor, peer } = setUp(new Peer(100));
  for (let now = 0; now <= 990; now += 90) {
    monitor.received(peer.liveness, now);
    timers.run(now + 89);
  }
  deepEqual(peer.events, []);
  timers.run(1_090);
  deepEqual(peer.events, ["ping"]);
  monitor.received(peer.liveness, 1_200);
  timers.run(1_299);
  deepEqual(peer.events, ["ping"]);
  timers.run(1_300);
  deepEqual(peer.events, ["ping", "ping"]);
});

Deno.test("[P-17] a peer does not time out while backpressure pauses reading", () => {
  const { timers, monitor, peer } = setUp(new Peer(100));
  monitor.received(peer.liveness, 0);
  timers.run(100);
  peer.backlog = Promise.resolve();
  timers.run(300);
  deepEqual(peer.events, ["ping", "ping"]);
  peer.backlog = undefined;
  timers.run(500);
  deepEqual(peer.events, ["ping", "ping", "timed out after 300"]);
});

Deno.test("[P-17] a stall of this process does not count against peers", () => {
  const { timers, monitor, peer } = setUp(new Peer(100));
  monitor.received(peer.liveness, 0);
  timers.run(100);
  timers.run(60_000);
  deepEqual(peer.events, ["ping", "ping"]);
  timers.run(60_200);
  deepEqual(peer.events, ["ping", "ping", "timed out after 300"]);
});

Deno.test("[P-17] a timer that is a few milliseconds late is no stall, even with a tiny timeout", () => {
  const { timers, monitor, peer } = setUp(new Peer(1));
  monitor.received(peer.liveness, 0);
  timers.run(1);

  timers.run(10);

  deepEqual(peer.events, ["ping", "timed out after 3"]);
});

Deno.test("[T-5] traffic does not extend the hello timeout", () => {
  const { timers, monitor, peer } = setUp(
    Object.assign(new Peer(100), { isHandshakeDone: false, idleTimeoutMs: 50 }),
  );
  monitor.received(peer.liveness, 100);
  monitor.sent(peer.liveness, 100);
  timers.run(199);
  deepEqual(peer.events, []);
  timers.run(200);
  deepEqual(peer.events, ["timed out after 200"]);
});

Deno.test("[T-13] the idle timeout counts from the last response", () => {
  const { timers, monitor, peer } = setUp(Object.assign(new Peer(), { idleTimeoutMs: 50 }));
  for (const now of [10, 40, 80]) {
    timers.run(now);
    monitor.sent(peer.liveness, now);
  }
  timers.run(129);
  deepEqual(peer.events, []);
  timers.run(130);
  deepEqual(peer.events, ["timed out after 50"]);
});

Deno.test("[P-17] [I-14] heartbeats start with a late response to the hello", () => {
  const { timers, monitor, peer } = setUp(new Peer(100));
  monitor.sent(peer.liveness, 150);
  equal(timers.nextMs(), 250);
  timers.run(250);
  timers.run(450);
  deepEqual(peer.events, ["ping", "timed out after 300"]);
});

Deno.test("[I-19] a removed connection has no deadline, even after more traffic", () => {
  const { timers, monitor, peer } = setUp(Object.assign(new Peer(100), { idleTimeoutMs: 50 }));
  monitor.remove(peer.liveness);
  monitor.received(peer.liveness, 10);
  monitor.sent(peer.liveness, 10);
  equal(timers.nextMs(), Infinity);
});
