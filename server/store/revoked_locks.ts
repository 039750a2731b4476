/**
 * The locks that a recovery has taken from their holders. They never reach the next lock table, so the
 * journal keeps a row for each until the next active daemon has reported it as a loss [P-216].
 *
 * @module
 */
import type { HistoryEntry } from "../../client/protocol/messages.ts";
import { isSubtreeName, slotOf, withoutSlot } from "../lock/internal_names.ts";
import { isKeptSession, publicSessionId } from "../lock/minimum_hold.ts";
import type { Row, SavedLock } from "./journal/records.ts";

type Description = "session" | "request" | "kind" | "client" | "creator" | "reason" | "labels" | "tree";

/** A row of the journal's "revoked" map. */
export interface RevokedLock extends Pick<HistoryEntry, Description> {
  /** When its current entry in the history began, in the journal's time. */
  readonly sinceMs: number;
  /** Never empty. */
  readonly entries: readonly Pick<HistoryEntry, "name" | "mode" | "token" | "slot">[];
}

export function revokedKey(session: string, lock: number): string {
  return `${session} ${lock}`;
}

/** Returns the row for a request that a recovery ends. A wait or a kept lock has no holder, and gets none. */
export function revokedRows({ id, lock, session, saved }: SavedLock): Row[] {
  const { command, sinceMs, entries } = saved;
  if (isKeptSession(id) || entries[0]!.token === 0) return [];
  const creator = command.creator ?? session.client;
  const value: RevokedLock = {
    session: publicSessionId(id),
    request: lock,
    kind: command.kind ?? (session.isConnectionless ? "lease" : undefined),
    client: command.user ?? creator,
    creator: command.user && creator,
    reason: command.reason,
    labels: command.labels,
    tree: command.paths && true,
    sinceMs: sinceMs + (command.changedAfterMs ?? 0),
    entries: entries.filter(({ name }) => !isSubtreeName(name)).map(({ name, mode, token }) => ({
      name: withoutSlot(name),
      mode,
      token,
      slot: command.slots === undefined ? undefined : slotOf(name),
    })),
  };
  return [{ map: "revoked", key: revokedKey(id, lock), value }];
}
