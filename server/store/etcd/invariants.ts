/**
 * Checks the invariants that the etcd store maintains whenever none of its code is running, even while calls
 * are in flight and the watch is behind. The check visits every request, so only tests and the simulator run
 * it.
 *
 * @module
 */
import { assert } from "../../runtime/assert.ts";
import { CONFLICTS } from "../../lock/mode.ts";
import type { Core } from "./core.ts";
import type { Mirror } from "./mirror.ts";
import type { EtcdSession, LocalConversion, LocalRequest } from "./requests.ts";

/** Throws an AssertionError if an invariant is violated. */
export function checkInvariants({ sessions, mirror }: Core, lockCount: number): void {
  let locks = 0;
  for (const [id, session] of sessions.all) {
    assert(session.id === id && session.stage !== "over", "only live sessions are served");
    checkCounts(session);
    for (const [number, request] of session.requests) {
      assert(request.id === number && request.session === session, "requests are keyed by session and id");
      checkState(request);
      checkMirrored(request, mirror);
      if (request.conversion) checkConversion(request, request.conversion);
      if (request.isHeld) locks++;
    }
  }
  assert(locks === lockCount, "lockCount equals the number of held locks");
  for (const resource of mirror.resources.values()) {
    for (const place of resource.held) {
      const conflicts = CONFLICTS[place.mode] & resource.heldModesWithout(place);
      assert(conflicts === 0, `the holders of ${resource.name} are compatible`);
    }
  }
}

function checkCounts({ requests, names, refusedCount, converting }: EtcdSession): void {
  const sum = (count: (request: LocalRequest) => number) =>
    requests.values().reduce((total, each) => total + count(each), 0);
  assert(names === sum(({ wanted }) => wanted.names.length), "a session counts the names of its requests");
  assert(refusedCount === sum(({ state }) => Number(state.is === "refused")), "refused requests are counted");
  assert(converting.size === sum(({ conversion }) => conversion ? 1 : 0), "every conversion has a lock");
}

function checkState(
  { state, key, session, heapIndex, waitEndsMs, endsMs, places, isHeld }: LocalRequest,
): void {
  const expect = (holds: boolean, what: string) => assert(holds, `${state.is} request ${key} ${what}`);
  const hasDeadline = heapIndex !== -1;
  if (isHeld) expect(places.every(({ token, created }) => token > 0 && token <= created), "has its tokens");
  switch (state.is) {
    case "unsent":
    case "sent":
    case "withdrawing":
      return expect(hasDeadline || waitEndsMs === Infinity, "has a response deadline");
    case "queued":
    case "locked":
      return expect(hasDeadline === (waitEndsMs !== Infinity), "has a deadline if its wait is limited");
    case "refused":
      return expect(!hasDeadline, "has no deadline");
    case "held":
    case "release-queued":
      expect(session.stage !== "suspended" || !session.isResumable, "has a valid lease");
      return expect(hasDeadline === (endsMs !== Infinity), "has a deadline if it can expire");
    case "kept":
    case "releasing":
      return;
    case "ended":
      return expect(false, "has left its session");
  }
}

/** Checks that the daemon has not missed the deletion of a lock or wait. */
function checkMirrored({ state, place, key, session }: LocalRequest, mirror: Mirror): void {
  if (!session.isResumable || (state.is !== "queued" && state.is !== "held")) return;
  const { created } = state.is === "queued" ? state : place;
  assert(mirror.revision < created || mirror.requests.has(key), `${state.is} request ${key} exists in etcd`);
}

function checkConversion(lock: LocalRequest, conversion: LocalConversion): void {
  const { state, request, isLeaving, reply, heapIndex, waitEndsMs } = conversion;
  assert(lock.isHeld && conversion.lock === lock, "a conversion belongs to a held lock");
  assert(lock.session.converting.get(request) === conversion, "conversions are keyed by id");
  if (state.is !== "queued" || isLeaving || reply.isSent) return;
  assert((heapIndex !== -1) === (waitEndsMs !== Infinity), "a limited conversion wait has a deadline");
}
