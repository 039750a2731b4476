/**
 * Implements the queries of a lock table: `list`, `who` and `explain`.
 *
 * @module
 */
import {
  BLOCKED_BY_MAX,
  EXPLAIN_PARTIES_MAX,
  LIST_PAGE_PARTIES_MAX,
  LIST_PARTIES_MAX,
} from "../../client/protocol/limits.ts";
import type {
  ExplainedHolder,
  ExplainedName,
  ExplainedWaiter,
  NameState,
  Party,
  PartyRef,
} from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import { take } from "../runtime/portable.ts";
import type { NestedWaits } from "./nested_waits.ts";
import { ancestors, enclosingSubtrees, isRelated } from "./paths.ts";
import { isSubtreeName, subtreeName, withoutSlot } from "./internal_names.ts";
import { slotsOf } from "./slots.ts";
import {
  Conversion,
  type LockRequest,
  type QueueEntry,
  type Resources,
  type SessionLocks,
  waitEntriesOf,
  type Waiter,
} from "./request.ts";
import { blockersAt, blockersOf, waitsOf } from "./wait_graph.ts";
import { partyOf } from "./responses.ts";

/** The parameters of a `list` command. */
export interface ListQuery {
  readonly prefix: string;
  /** The pagination cursor: only names that sort after it are listed. "" for the first page. */
  readonly after: string;
  /** The permission filter. Rejected names are treated as if they did not exist. */
  readonly isVisible: (name: string) => boolean;
  /** The maximum number of names per page. */
  readonly limit: number;
}

/**
 * Implements `list`. Returns one sorted page of names, and a cursor if more follow. `epochMs`
 * is the Unix time in milliseconds at monotonic zero.
 */
export function listNames(
  resources: Resources,
  { prefix, after, limit, isVisible }: ListQuery,
  epochMs: number,
): { readonly names: readonly NameState[]; readonly next: string | null } {
  const accepts = (name: string) => isVisible(name) && !isSubtreeName(name) && resources.isListed(name);
  const found = resources.names.first(limit + 1, { after, prefix, accepts });
  const names: NameState[] = [];
  let parties = 0;
  for (const [index, name] of found.entries()) {
    if (index === limit || parties >= LIST_PAGE_PARTIES_MAX) return { names, next: found[index - 1] ?? null };
    const state = nameState(resources, name, { holdersMax: LIST_PARTIES_MAX }, epochMs);
    parties += state.held.length + state.waiting.length;
    names.push(state);
  }
  return { names, next: null };
}

/** Describes a name, listing up to `holdersMax` holders and up to `waitersMax` waiters. */
export function nameState(
  resources: Resources,
  name: string,
  { holdersMax, waitersMax = holdersMax }: { readonly holdersMax: number; readonly waitersMax?: number },
  epochMs: number,
): NameState {
  const slots = slotsOf(resources, name);
  const limit = resources.limits.get(name);
  return {
    name,
    held: shownHolders(resources.holdersOf(name), holdersMax).map((entry) => partyOf(entry, epochMs)),
    waiting: take(resources.waitersOf(name), waitersMax).map((entry) => partyOf(entry, epochMs)),
    heldCount: resources.holderCountOf(name),
    waitingCount: resources.waiterCountOf(name),
    ...slots !== undefined && { slots },
    ...limit && { limit: limit.slots, limitedAt: limit.at, limitedBy: limit.by },
  };
}

/**
 * Returns up to `limit` holders. The result always includes a non-NL holder with the highest token, if any,
 * because callers use the list to determine whether the name is free and who holds it.
 */
function shownHolders(holders: Iterable<QueueEntry>, limit: number): QueueEntry[] {
  const shown = take(holders, limit);
  let newest: QueueEntry | undefined;
  for (const entry of holders) {
    if (entry.token > (newest?.token ?? 0) && entry.mode !== "NL") newest = entry;
  }
  return newest && !shown.includes(newest) ? shown.with(-1, newest) : shown;
}

/**
 * Lists up to `limit` distinct path locks on the ancestors and descendants of a name, with NL holders last.
 * `epochMs` is the Unix time in milliseconds at monotonic zero.
 */
export function pathHolders(
  resources: Resources,
  name: string,
  { limit, epochMs }: { readonly limit: number; readonly epochMs: number },
): Party[] {
  const found: QueueEntry[] = [];
  const inNl: QueueEntry[] = [];
  const parties = () => [...found, ...inNl].slice(0, limit).map((entry) => partyOf(entry, epochMs));
  const seen = new Set<LockRequest>();
  // A lock on a descendant holds the name's subtree, and a lock on an ancestor holds the ancestor itself. The
  // subtrees of the ancestors would also have every lock on their other descendants.
  for (const each of [subtreeName(name), ...ancestors(name)]) {
    for (const { request } of resources.get(each)?.held ?? []) {
      if (request.command.paths === undefined || seen.has(request)) continue;
      seen.add(request);
      const entry = request.entries.find(({ resource }) => isRelated(resource.name, name));
      if (entry?.mode === "NL") inNl.push(entry);
      else if (entry) found.push(entry);
      if (found.length === limit) return parties();
    }
  }
  return parties();
}

/** The input of {@link explain}. */
export interface ExplanationOptions {
  readonly resources: Resources;
  readonly nestedWaits: Pick<NestedWaits, "inside">;
  /** Unix time in milliseconds at monotonic zero. */
  readonly epochMs: number;
  /** Maximum number of names in the result. */
  readonly namesMax: number;
  /** The mode in which other processes hold a name. */
  readonly external: (name: string) => Mode | null;
}

/**
 * Explains why requests for a name are waiting. Lists the name's holders and waiters, then the names that
 * those holders are waiting for, and so on, breadth first.
 */
export function explain(name: string, options: ExplanationOptions): ExplainedName[] {
  const { resources, nestedWaits, epochMs, namesMax, external } = options;
  const names = new Set([name, ...enclosingSubtrees(name).filter((each) => resources.has(each))]);
  const explained: ExplainedName[] = [];
  let parties = 0;
  const visited = new Set<SessionLocks | string>();
  // Set iteration also visits the names that the loop adds.
  for (const each of names) {
    const waiters = take(resources.waitersOf(each), EXPLAIN_PARTIES_MAX);
    const holders = shownHolders(resources.holdersOf(each), EXPLAIN_PARTIES_MAX);
    const nested = holders.map(({ request }) => take(nestedWaits.inside(request), BLOCKED_BY_MAX));
    const state = explainHolders(
      waiters,
      holders,
      nested,
      nameState(resources, each, { holdersMax: EXPLAIN_PARTIES_MAX }, epochMs),
    );
    explained.push({ ...state, external: external(each) });
    parties += state.held.length + state.waiting.length;
    if (explained.length === namesMax || parties >= LIST_PAGE_PARTIES_MAX) break;
    for (const next of nested.flat().flatMap((waiter) => [...namesOf(waiter)])) names.add(next);
    for (const next of blockingNames(waiters, holders, visited)) names.add(next);
  }
  return explained;
}

function explainHolders(
  waiters: readonly QueueEntry[],
  holders: readonly QueueEntry[],
  nestedByHolder: readonly (readonly Waiter[])[],
  state: NameState,
): Omit<ExplainedName, "external"> {
  const blockers = (waiter: QueueEntry) => {
    return isFreeHere(waiter) ? blockersOf(waiter.request) : blockersAt(waiter);
  };
  return {
    ...state,
    held: state.held.map((party, index): ExplainedHolder => {
      const conversion = holders[index]?.request.conversion;
      const nested = refs(nestedByHolder[index]?.flatMap(waitEntriesOf) ?? []);
      return {
        ...party,
        ...conversion && { blockedBy: refs(blockersOf(conversion)) },
        ...nested.length > 0 && { nested },
      };
    }),
    waiting: state.waiting.map((party, index): ExplainedWaiter => {
      return { ...party, position: index + 1, blockedBy: refs(blockers(waiters[index] as QueueEntry)) };
    }),
  };
}

/** Whether the waiter has no blocker on this name, and so must be waiting for another of its names. */
function isFreeHere(waiter: QueueEntry): boolean {
  return blockersAt(waiter).next().done === true;
}

function refs(entries: Iterable<QueueEntry>): PartyRef[] {
  const found = new Set<LockRequest>();
  for (const { request } of entries) {
    found.add(request);
    if (found.size === BLOCKED_BY_MAX) break;
  }
  return [...found].map(({ session, id }) => ({ session: session.publicId, request: id }));
}

/**
 * Yields the names to explain next: those that the holders are waiting for, and those of waiters that are
 * only blocked elsewhere. A holder's waits are the waits of its owner or, since most programs set no owner,
 * the ownerless waits of its session. `visited` avoids rescanning an owner or session, which may have
 * thousands of waits.
 */
function* blockingNames(
  waiters: readonly QueueEntry[],
  holders: readonly QueueEntry[],
  visited: Set<SessionLocks | string>,
): Generator<string> {
  for (const waiter of waiters) {
    if (isFreeHere(waiter)) yield* namesOf(waiter.request);
  }
  const sessions: SessionLocks[] = [];
  for (const { request } of holders) {
    const { session, owner } = request;
    const actor = owner === undefined ? session : `${session.id} ${owner}`;
    if (visited.has(actor)) continue;
    visited.add(actor);
    if (owner === undefined) sessions.push(session);
    else for (const waiter of waitsOf(request)) yield* namesOf(waiter);
  }
  for (const { waiterCount, requests } of sessions) {
    if (waiterCount === 0) continue;
    for (const request of requests.values()) {
      if (request.command.owner === undefined) {
        for (const waiter of waitsOf(request)) yield* namesOf(waiter);
      }
    }
  }
}

function* namesOf(waiter: Waiter): Generator<string> {
  if (waiter instanceof Conversion) yield waiter.entry.resource.name;
  else for (const { resource } of waiter.entries) yield withoutSlot(resource.name);
}
