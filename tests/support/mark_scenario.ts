/**
 * Shared helpers for grace mark tests.
 *
 * @module
 */
import type { Mode } from "../../client/protocol/modes.ts";
import type { SessionId } from "../../server/lock/commands.ts";
import { graceOf, type Mark, readMark } from "../../server/store/directory/grace_marks.ts";
import { HEAD_BYTES, MARK_CELLS } from "../../server/store/format/record.ts";
import { RETRY_MS_MAX } from "../../server/store/directory/local_arbiter.ts";
import type { FixtureDaemon, StoreFixture } from "./store_fixture.ts";

export const GRACE_MS = 5_000;
/** Acquire options for a session with a grace period. */
export const WITH_GRACE = { session: "g", graceMs: GRACE_MS } as const;

/** Reads the grace marks in a lock file. */
export function marks(fixture: StoreFixture, file = "x.lck"): Mark[] {
  const head = new Uint8Array(HEAD_BYTES);
  head.set(Deno.readFileSync(fixture.path(file)).subarray(0, HEAD_BYTES));
  return [...Array(MARK_CELLS).keys()].map((cell) => readMark(head, cell)).filter((mark) =>
    mark !== undefined
  );
}

/** Summarizes the marks as tuples for assertions. */
export function markSummaries(fixture: StoreFixture, file?: string): [Mode, number][] {
  return marks(fixture, file).map((mark) => [mark.mode, graceOf(mark)]);
}

/** Acquires a lock and returns the wait time in milliseconds. */
export function measureWaitMs(fixture: StoreFixture, daemon: FixtureDaemon, id: number, mode: Mode): number {
  if (daemon.acquire(id, mode, { waitMs: Infinity })?.type === "granted") return 0;
  return fixture.until(() => daemon.holds(id), 3 * GRACE_MS);
}

/** Whether a wait lasted one grace period, allowing for the retry interval. */
export function isOneGracePeriod(ms: number, retryMs = RETRY_MS_MAX): boolean {
  return ms >= GRACE_MS && ms <= GRACE_MS + retryMs;
}

/** Converts a lock held by the session with the grace period. */
export function convert(fixture: StoreFixture, daemon: FixtureDaemon, lock: number, mode: Mode): void {
  const session = WITH_GRACE.session as string as SessionId;
  daemon.store.convert({ session, request: 4_000_000 + lock, lock, mode, waitMs: Infinity }, fixture.nowMs);
}
