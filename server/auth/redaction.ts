/**
 * Hides the names that a client may not read. A permitted request can still concern other names: a list has
 * many, and an error or a wait chain names those who are in the way.
 *
 * @module
 */
import type {
  ExplainedHolder,
  ExplainedName,
  Party,
  PartyRef,
  WaitCycle,
} from "../../client/protocol/messages.ts";
import type { Effect, Refused } from "../lock/commands.ts";
import { isSubtreeName, withoutSubtreeSuffix } from "../lock/internal_names.ts";
import { briefMessage } from "../lock/responses.ts";
import { type Access, OPEN_ACCESS, type Rule } from "./access.ts";

/** Whether a client may see a name. Lists, events and metrics treat other names as if they did not exist. */
export type Visibility = (name: string) => boolean;

export function visibleTo(access: Access): Visibility {
  return (name) => access.allows("read", name);
}

/**
 * The form of {@link visibleTo} that another thread or daemon can evaluate. Null if all names are visible.
 */
export function visibilityRules(access: Access): readonly Rule[] | null {
  if (access.allows === OPEN_ACCESS.allows) return null;
  const rules = access.rules?.filter(({ permission }) => permission === "read") ?? [];
  const readsAll = rules.every(({ allows }) => allows) && rules.some(({ pattern }) => pattern === "");
  return readsAll ? null : rules;
}

/**
 * Removes the holders and waiters of names for which `access` lacks the `read` permission. Does not modify
 * `effect`.
 */
export function redact(effect: Effect, access: Access): Effect {
  if (access.allows === OPEN_ACCESS.allows) return effect;
  const mayRead = visibleTo(access);
  switch (effect.type) {
    case "refused":
      return redactRefusal(effect, mayRead);
    case "yield": {
      const { name, by } = effect;
      return mayRead(name) && mayRead(by.path ?? name) ? effect : { ...effect, by: anonymize(by) };
    }
    case "explained":
      return { ...effect, names: redactExplained(effect.names, mayRead) };
    case "described": {
      const { paths, ...described } = effect;
      const shown = paths?.filter(({ path = "" }) => mayRead(path)) ?? [];
      return shown.length === 0 ? described : { ...described, paths: shown };
    }
    // Other effects concern the session's own locks, or a name whose permission was already checked. The
    // store filters lists.
    default:
      return effect;
  }
}

/** Removes unreadable names and path locks, and all references to their holders and waiters. */
function redactExplained(
  explained: readonly ExplainedName[],
  mayRead: (name: string) => boolean,
): ExplainedName[] {
  const isShown = ({ path }: Party) => path === undefined || mayRead(path);
  const names = explained.filter(({ name }) => mayRead(name)).map((state) => ({
    ...state,
    held: state.held.filter(isShown),
    waiting: state.waiting.filter(isShown),
  })).filter(({ name, held, waiting }) => {
    // A subtree name would reveal its path.
    return held.length + waiting.length > 0 || mayRead(withoutSubtreeSuffix(name));
  });
  const keyOf = ({ session, request }: PartyRef) => `${session} ${request}`;
  const shown = new Set(names.flatMap(({ held, waiting }) => [...held, ...waiting].map(keyOf)));
  const onlyShown = (refs: readonly PartyRef[]) => refs.filter((ref) => shown.has(keyOf(ref)));
  const refer = <P extends ExplainedHolder>(party: P): P => ({
    ...party,
    ...party.blockedBy && { blockedBy: onlyShown(party.blockedBy) },
    ...party.nested && { nested: onlyShown(party.nested) },
  });
  return names.map((state) => ({
    ...state,
    held: state.held.map(refer),
    waiting: state.waiting.map(refer),
  }));
}

/** Returns the cycles all of whose names `access` may read. */
export function visibleCycles(cycles: readonly WaitCycle[], access: Access): WaitCycle[] {
  const mayRead = visibleTo(access);
  return cycles.filter(({ waiters }) =>
    waiters.every(({ name, path = name }) => mayRead(name) && mayRead(path))
  );
}

function redactRefusal(refused: Refused, mayRead: (name: string) => boolean): Refused {
  const { blockedBy, blockedAt, cycle, ...rest } = refused;
  if (!blockedBy && !cycle) return refused;
  // Only path locks say which name they block, so the client must be able to read every contended name.
  const seesBlockers = (blockedAt?.every((name) => isSubtreeName(name) || mayRead(name)) ?? false) &&
    (blockedBy ?? []).every(({ path }) => path === undefined || mayRead(path));
  const steps = cycle?.filter(({ name, path = name }) => mayRead(name) && mayRead(path));
  if ((!blockedBy || seesBlockers) && steps?.length === cycle?.length) return refused;
  return {
    ...rest,
    message: briefMessage(refused, "Details require the read permission."),
    ...(blockedBy && seesBlockers ? { blockedBy } : {}),
    ...(steps ? { cycle: steps } : {}),
  };
}

/** Strips the identity from a holder or waiter. */
function anonymize({ mode, since }: Party): Party {
  return { session: "hidden", request: 0, mode, since };
}
