import { deepEqual, equal } from "node:assert/strict";
import { type EtcdCalls, EtcdFault, type KeepAliveListener } from "../../../../../server/store/etcd/calls.ts";
import { LeaseRenewal } from "../../../../../server/store/etcd/sessions.ts";

const TERMS = { leaseMs: 9_000 };

/** A LeaseRenewal whose streams the test controls. */
class Fixture {
  nowMs = 0;
  /** The requests and callbacks so far, in order. */
  said: string[] = [];
  readonly streams: KeepAliveListener[] = [];
  readonly renewal: LeaseRenewal;

  constructor() {
    const calls = {
      keepAlive: (listener: KeepAliveListener) => {
        const index = this.streams.push(listener);
        return {
          renew: (lease: number) => this.said.push(`${index} asks ${lease}`),
          close: () => this.said.push(`${index} closed`),
          abandon: () => this.said.push(`${index} given up`),
        };
      },
    } as unknown as EtcdCalls;
    this.renewal = new LeaseRenewal({
      calls,
      clock: { now: () => this.nowMs, wallMs: () => 0 },
      callMs: 1_000,
      renewed: (lease, sentMs) => this.said.push(`${lease} since ${sentMs}`),
      wake: () => {},
    });
  }

  at(ms: number): string[] {
    this.nowMs = ms;
    this.renewal.tick(ms);
    return this.said.splice(0);
  }

  hear(stream: number, lease: number, ttlS: number): string[] {
    this.streams[stream - 1]?.renewed(lease, ttlS);
    return this.said.splice(0);
  }
}

Deno.test("LeaseRenewal renews three times per lease on one stream, and counts from the send time", () => {
  const bench = new Fixture();
  bench.renewal.add(1, 0, TERMS);
  bench.renewal.add(2, 1_000, TERMS);
  deepEqual(bench.at(2_999), []);
  deepEqual(bench.at(3_000), ["1 asks 1"]);
  bench.nowMs = 3_900;
  deepEqual(bench.hear(1, 1, 9), ["1 since 3000"]);
  deepEqual(bench.at(4_000), ["1 asks 2"]);
  deepEqual(bench.hear(1, 2, 9), ["2 since 4000"]);
  deepEqual(bench.at(6_000), ["1 asks 1"]);
  bench.renewal.close();
  deepEqual(bench.said, ["1 closed"]);
});

Deno.test("LeaseRenewal retries a lease that was not found, because a new leader may not know it yet", () => {
  const bench = new Fixture();
  bench.renewal.add(1, 0, TERMS);
  deepEqual(bench.at(3_000), ["1 asks 1"]);
  deepEqual(bench.hear(1, 1, 0), []);
  deepEqual(bench.at(3_199), []);
  deepEqual(bench.at(3_200), ["1 asks 1"]);
  deepEqual(bench.hear(1, 1, 9), ["1 since 3200"]);
  bench.renewal.close();
});

Deno.test("LeaseRenewal replaces a stalled stream and ignores its late responses", () => {
  const bench = new Fixture();
  bench.renewal.add(1, 0, TERMS);
  deepEqual(bench.at(3_000), ["1 asks 1"]);
  deepEqual(bench.at(3_999), []);
  deepEqual(bench.at(4_000), ["1 given up", "2 asks 1"]);
  deepEqual(bench.hear(1, 1, 9), []);
  deepEqual(bench.hear(2, 1, 9), ["1 since 4000"]);
  bench.renewal.close();
});

Deno.test("LeaseRenewal reopens a closed stream after a backoff", () => {
  const bench = new Fixture();
  bench.renewal.add(1, 0, TERMS);
  bench.at(3_000);
  bench.streams[0]?.ended(new EtcdFault("cut", { ambiguous: true, reason: "failed" }));
  deepEqual(bench.at(3_100), []);
  deepEqual(bench.at(3_200), ["2 asks 1"]);
  bench.renewal.close();
});

Deno.test("LeaseRenewal keeps a busy stream but replaces one that barely progresses", () => {
  for (const [answerMs, streams] of [[5, 1], [50, 2]] as const) {
    const bench = new Fixture();
    for (let lease = 1; lease <= 400; lease++) bench.renewal.add(lease, lease / 1_000, TERMS);
    bench.at(3_001);
    for (let lease = 1; lease * answerMs < 1_900; lease++) {
      bench.hear(1, lease, 9);
      bench.at(3_001 + lease * answerMs);
    }
    equal(bench.streams.length, streams);
    bench.renewal.close();
  }
});
