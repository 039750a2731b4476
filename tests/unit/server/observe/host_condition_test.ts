import { deepEqual, equal, match } from "node:assert/strict";
import {
  HostCondition,
  type HostSample,
  type MemberSample,
  PeerPath,
  RoundTrip,
} from "../../../../server/observe/host_condition.ts";

type Sample = HostSample & { readonly member: MemberSample };

const FAST: Sample = { networkMs: 1, diskMs: 1, member: { state: "current", id: "a1" } };
const SLOW_DISK = { ...FAST, diskMs: 700 };
const NO_READ: Sample = { ...FAST, member: { state: "behind", id: "a1" } };
const LEADERLESS: Sample = { ...FAST, member: { state: "leaderless", id: "a1" } };
const DOWN: Sample = { ...FAST, member: { state: "down" } };

/** Takes one sample per second, and returns the verdicts after the last. */
function after(...samples: Sample[]) {
  const condition = new HostCondition();
  for (const [index, sample] of samples.entries()) {
    condition.add(sample);
    condition.addMember(sample.member, 1_000 * (index + 1));
  }
  const nowMs = 1_000 * samples.length;
  return { speed: condition.speed(nowMs), fault: condition.memberFault(nowMs) ?? "" };
}

Deno.test("[P-161] a host is slow or fast only after three samples that agree", () => {
  deepEqual(after(FAST, FAST, FAST).speed, { state: "fast", member: "a1" });
  deepEqual(after(SLOW_DISK, SLOW_DISK, SLOW_DISK).speed, { state: "slow", part: "disk" });
  equal(after(SLOW_DISK, SLOW_DISK).speed.state, "unknown");
  equal(after(FAST, SLOW_DISK, SLOW_DISK).speed.state, "unknown");
  equal(after(SLOW_DISK, FAST, FAST).speed.state, "unknown");
});

Deno.test("[P-161] a host stops being fast when a round trip is overdue, long before its sample ends", () => {
  const condition = new HostCondition();
  for (let count = 0; count < 3; count++) condition.add(FAST);

  // Only the read is slow, as when the disk of etcd's leader is.
  condition.onProbeSent(3_000);
  condition.onProbeAnswered(3_001);
  equal(condition.speed(5_000).state, "fast");
  condition.add(FAST);

  condition.onProbeSent(5_000);
  equal(condition.speed(5_250).state, "fast");
  equal(condition.speed(5_251).state, "unknown");
  condition.onProbeAnswered(5_600);
  equal(condition.speed(8_000).state, "unknown");
});

Deno.test("[P-161] a round trip is slow only if it is so without the daemon's own delay", () => {
  const timeOf = (...turnsMs: number[]) => {
    const roundTrip = new RoundTrip(0);
    let nowMs = 0;
    for (const turnMs of turnsMs) roundTrip.tick(nowMs += turnMs);
    return roundTrip.finish(nowMs);
  };
  const idle = Array(25).fill(12);
  equal(timeOf(...idle), 300);
  equal(timeOf(...idle, 500), 800);
  equal(timeOf(200), 200);
  equal(timeOf(900), undefined);
  equal(timeOf(...Array(10).fill(40)), undefined);
});

Deno.test("[P-161] a host that is cut off, or whose member is down, is not fast", () => {
  equal(after(FAST, FAST, { ...FAST, networkMs: undefined }).speed.state, "unknown");
  equal(after(FAST, DOWN, FAST, FAST, FAST).speed.state, "unknown");
});

Deno.test("[P-163] a member keeps working through an election, but not while it lags or crashes", () => {
  equal(after(FAST, NO_READ, NO_READ, NO_READ).fault, "");
  match(after(FAST, ...Array(6).fill(NO_READ)).fault, /behind/);
  match(after(NO_READ).fault, /behind/);
  match(after(FAST, DOWN, ...Array(5).fill(FAST)).fault, /down/);
  equal(after(FAST, DOWN, ...Array(8).fill(FAST)).fault, "");
});

Deno.test("[P-163] a member that was restarted without a leader works as soon as it serves a read", () => {
  equal(after(FAST, LEADERLESS, DOWN, DOWN, LEADERLESS, FAST).fault, "");
  match(after(FAST, LEADERLESS, FAST, DOWN, FAST).fault, /down/);
});

Deno.test("[P-162] a path is distrusted for as long again as it was interrupted, up to two minutes", () => {
  for (const [outageMs, stallMs] of [[30_000, 30_000], [3_600_000, 120_000]] as const) {
    const path = new PeerPath();
    path.onResponse(0);
    path.onFailure(0);
    path.onFailure(outageMs - 1);
    path.onResponse(outageMs);
    equal(path.mayBeStalled(outageMs + stallMs - 1), true);
    equal(path.mayBeStalled(outageMs + stallMs), false);
  }
});

Deno.test("[P-162] the path to a member that has just started is trusted at once", () => {
  const path = new PeerPath();
  path.onResponse(0);
  path.onFailure(0);
  path.onRefused();
  path.onFailure(10_000);
  path.onResponse(20_000);
  equal(path.mayBeStalled(20_000), false);
});
