/**
 * Checks the invariants that a lock table maintains between commands. Tests and the simulator run the check
 * after every command. It visits every request, so production only runs it on demand.
 *
 * @module
 */
import { assert } from "../runtime/assert.ts";
import { blockersAt, blockersOf, waitsOf } from "./wait_graph.ts";
import {
  isSingleName,
  LockRequest,
  type QueueEntry,
  requestOf,
  type Resource,
  type SessionLocks,
  type Waiter,
} from "./request.ts";
import { compatible, MODE_BIT } from "../../client/protocol/modes.ts";
import { isAhead } from "./queue.ts";
import { areSlotsBlocked } from "./slots.ts";
import type { LockTable } from "./table.ts";

/**
 * Throws an AssertionError if an invariant is violated. `isHeldExternally` reports whether another process
 * holds a name, in which case its waiters need no local blocker.
 */
export function checkInvariants(
  table: LockTable,
  isHeldExternally: (name: string) => boolean = () => false,
): void {
  let entries = 0;
  let deadlines = 0;
  let locks = 0;
  let nestedWaits = 0;
  for (const session of table.sessions.values()) {
    checkSession(session, isHeldExternally);
    for (const request of session.requests.values()) {
      entries += request.entries.length;
      if (request.state === "held") locks++;
    }
    const waiters = [...session.requests.values(), ...session.conversions.values()];
    nestedWaits += waiters.filter(({ enclosing, isPassed }) => enclosing && !isPassed).length;
    deadlines += waiters.filter(({ heapIndex }) => heapIndex !== -1).length;
  }
  for (const [name, resource] of table.resources) {
    assert(resource.name === name, "resources are keyed by name");
    assert(!resource.empty, `resource ${name} has a holder or waiter`);
    entries -= checkHeld(resource) + checkQueue(resource) + checkPassed(resource);
  }
  assert(
    entries === 0,
    "resources and sessions have the same number of entries",
  );
  checkHeldSlots(table);
  assert(table.deadlineCount === deadlines, "every deadline belongs to an active request or conversion");
  assert(table.nestedWaits.size === nestedWaits, "exactly the nested waits have enclosing locks");
  assert(table.lockCount === locks, "lockCount equals the number of held locks");
}

function checkHeldSlots(table: LockTable): void {
  const counts = new Map<string, number>();
  for (const { state, entries, command: { names: [name = ""], slots } } of table.allRequests()) {
    if (state !== "held" || slots === undefined) continue;
    assert(entries.every(({ resource }) => resource.slot < slots), "a slot is below the size of its request");
    counts.set(name, (counts.get(name) ?? 0) + entries.length);
  }
  for (const [name, count] of counts) {
    const holders = [...table.resources.holdersOf(name)].filter(({ request }) => request.state === "held");
    const isCounted = holders.length === count && table.resources.holderCountOf(name) === count;
    assert(isCounted, "a semaphore counts exactly its held slots");
  }
}

function checkSession(session: SessionLocks, isHeldExternally: (name: string) => boolean): void {
  let [waiting, names, awaitedNames] = [0, 0, 0];
  for (const [id, request] of session.requests) {
    assert(request.id === id && request.session === session, "requests are keyed by session and id");
    assert(id <= session.highestId, "no request has an id above the highest one");
    assert(request.state !== "ended", "ended requests are removed from their session");
    names += request.command.names.length;
    if (request.state === "held") {
      assert(request.entries.every(({ token }) => token > 0), "every entry of a held lock has a token");
      assert(
        (request.endsMs === Infinity) === (request.heapIndex === -1),
        "a lock is in the deadline heap if and only if it expires",
      );
    } else checkDeadline(request);
    if (request.state !== "waiting") continue;
    waiting++;
    if (request.hasWaited) awaitedNames += request.command.names.length;
    if (request.command.slots === undefined) checkBlocked(request, request.entries, isHeldExternally);
    else checkSlotsBlocked(request, isHeldExternally);
  }
  for (const [id, conversion] of session.conversions) {
    const { request, entry, state } = conversion;
    assert(
      conversion.id === id && request.conversion === conversion,
      "a conversion is keyed by id and linked from its lock",
    );
    assert(request.state === "held" && state !== "ended", "a listed conversion is pending on a held lock");
    assert(
      entry.resource.conversions.has(conversion) !== conversion.isPassed,
      "a conversion is listed on its resource, unless it has been passed",
    );
    checkDeadline(conversion);
    waiting++;
    checkBlocked(conversion, [entry], isHeldExternally);
  }
  assert(names === session.names, "the session's name count matches its requests");
  assert(awaitedNames === session.awaitedNames, "the session's count of awaited names matches its waits");
  assert(
    session.waiters().every(({ isPassed }) => isPassed === (session.presence === "passed")),
    "the waits of a session are passed together",
  );
  checkOwners(session);
  assert(waiting === session.waiterCount, "the session's wait count matches its waiters");
}

function checkOwners({ requests, requestsOfOwner, waitsOfOwner }: SessionLocks): void {
  let owned = 0;
  for (const request of requests.values()) {
    const { command: { owner } } = request;
    if (owner === undefined) continue;
    owned++;
    assert(requestsOfOwner.get(owner)?.has(request), "a request with an owner is in requestsOfOwner");
  }
  for (const ofOwner of requestsOfOwner.values()) owned -= ofOwner.size;
  assert(owned === 0, "requestsOfOwner contains no ended requests");
  for (const [owner, waits] of waitsOfOwner) {
    const known = [...waits].every((waiter) => waiter.state === "waiting" && !waiter.isPassed);
    assert(known && waits.size > 0 && requestsOfOwner.has(owner), "waitsOfOwner contains only active waits");
  }
}

function checkDeadline({ dueMs, heapIndex }: Waiter): void {
  assert((dueMs === Infinity) === (heapIndex === -1), "exactly the waits with a timeout are in the heap");
}

/** Checks that no wake-up was lost: every waiter is blocked by others. */
function checkBlocked(
  waiter: Waiter,
  entries: readonly QueueEntry[],
  isHeldExternally: (name: string) => boolean,
): void {
  const resources = entries.map(({ resource }) => resource);
  if (isAbsent(waiter) || resources.some(({ name }) => isHeldExternally(name))) return;
  const enough = waiter instanceof LockRequest ? waiter.requiredCount : 1;
  const blocked = enough === entries.length
    ? !blockersOf(waiter).next().done
    : entries.filter((entry) => blockersAt(entry).next().done).length < enough;
  assert(
    blocked || resources.some(isHeldUp),
    `request ${waiter.id}, which waits for ${resources[0]?.name}, has a blocker`,
  );
}

function checkSlotsBlocked(request: LockRequest, isHeldExternally: (name: string) => boolean): void {
  const { id, entry: { resource: { name } } } = request;
  const isBlocked = isAbsent(request) || areSlotsBlocked(request) || isHeldExternally(name);
  assert(isBlocked, `request ${id}, which waits for ${name}, has too few free slots`);
}

function isAbsent(waiter: Waiter): boolean {
  return requestOf(waiter).session.presence !== "present";
}

/** Whether a name has an absent waiter, which may hold up others even if they are compatible with it. */
function isHeldUp({ queue, conversions }: Resource): boolean {
  return [...conversions, ...Array.from(queue?.inOrder() ?? [], ({ request }) => request)].some(isAbsent);
}

/** Checks the passed waiters, and returns how many of them have an entry of their own. */
function checkPassed({ passed = new Set() }: Resource): number {
  assert(
    [...passed].every(({ state, isPassed }) => state === "waiting" && isPassed),
    "passed waits are waiting",
  );
  return [...passed].filter((waiter) => waiter instanceof LockRequest).length;
}

/** Checks the holder list and returns its length. */
function checkHeld(resource: Resource): number {
  const held = [...resource.held];
  assert(held.length === resource.held.size, "the holder list's size matches its entries");
  let modes = 0;
  held.forEach((entry, index) => {
    modes |= MODE_BIT[entry.mode];
    assert(entry.resource === resource, "an entry is listed on its own resource");
    assert(entry.request.state === "held", "the holder list contains only held entries");
    for (const other of held.slice(index + 1)) {
      assert(
        compatible(entry.mode, other.mode),
        `${resource.name} is not held in ${entry.mode} and ${other.mode} at once`,
      );
    }
  });
  assert(modes === resource.heldModes, "heldModes is the set of held modes");
  const converting = [...resource.conversions].reduce((set, { mode }) => set | MODE_BIT[mode], 0);
  assert(
    converting === resource.convertingModes,
    "convertingModes is the set of the conversions' target modes",
  );
  return held.length;
}

/** Checks the queue and returns its length. */
function checkQueue(resource: Resource): number {
  const waiters = [...(resource.queue?.inOrder() ?? [])];
  assert(waiters.length === resource.waiting, "the queue's size matches its entries");
  waiters.forEach((waiter, index) => {
    assert(
      waiter.request.state === "waiting" && waiter.resource === resource,
      "a queued entry is waiting for this resource",
    );
    const before = waiters[index - 1]?.request;
    assert(!before || isAhead(before, waiter.request), "a queue is ordered by priority and arrival");
  });
  const branching = waiters.filter(({ request }) =>
    isSingleName(request) && [...waitsOf(request)].length > 1
  );
  assert(branching.length === resource.branchingCount, "branchingCount matches the waits of the owners");
  return waiters.length;
}
