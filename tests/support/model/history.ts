/**
 * Checks client-observed lock histories, recorded on a single clock, against the safety guarantees.
 *
 * A hold runs from when the client received the grant until it sent the release, or until its daemon or
 * connection died. The actual lock starts earlier and ends later, so overlapping holds prove that two locks
 * were held at once.
 *
 * @module
 */
import type { Mode } from "../../../client/protocol/modes.ts";
import { COMPATIBLE_MODES } from "./compatible_modes.ts";

/** The lifetime of a daemon or connection, which bounds its locks. */
export interface Lifetime {
  readonly what: string;
  /** Recorded just before termination. Infinity while alive. */
  endedMs: number;
}

/** One granted lock, as its client saw it. Times are milliseconds of one monotonic clock. */
export interface Hold {
  readonly name: string;
  readonly mode: Mode;
  readonly token: number;
  /** The lifetimes that the lock depends on. */
  readonly lives: readonly Lifetime[];
  readonly fromMs: number;
  /** When the client released the lock or learned of its loss. Infinity while held. */
  toMs: number;
  /** Whether its client learned of a loss. */
  lost: boolean;
}

/** A request and its number of outcomes. */
export interface RequestRecord {
  readonly what: string;
  outcomes: number;
}

export interface History {
  readonly holds: Hold[];
  readonly requests: RequestRecord[];
}

/** Returns the violations in a history. */
export function checkHistory({ holds, requests }: History): string[] {
  const wrong = requests.filter(({ outcomes }) => outcomes !== 1);
  return [
    ...wrong.map(({ what, outcomes }) => `${what} has ${outcomes} outcomes`),
    ...holds.filter(({ toMs }) => toMs === Infinity).map((hold) => `${formatHold(hold)} has no end`),
    ...holds.flatMap(checkLoss),
    ...[...Map.groupBy(holds, ({ name }) => name).values()].flatMap(checkName),
  ];
}

function checkLoss(hold: Hold): string[] {
  const endedMs = Math.min(...hold.lives.map((life) => life.endedMs));
  if (hold.lost && endedMs === Infinity) return [`${formatHold(hold)} was lost for no reason`];
  if (isVoid(hold) && !hold.lost) {
    return [`${formatHold(hold)} was granted after its daemon or connection died, but not lost`];
  }
  return [];
}

function checkName(holds: readonly Hold[]): string[] {
  const real = holds.filter((hold) => !isVoid(hold)).sort((one, other) => one.fromMs - other.fromMs);
  return real.flatMap((later, index) =>
    real.slice(0, index).flatMap((earlier) => {
      if (COMPATIBLE_MODES[earlier.mode].includes(later.mode)) return [];
      if (endOf(earlier) > later.fromMs) return [`${formatHold(earlier)} overlaps ${formatHold(later)}`];
      if (earlier.token < later.token) return [];
      return [`${formatHold(later)} has no greater token than ${formatHold(earlier)}`];
    })
  );
}

/** Whether the grant arrived after its daemon or connection died. A loss notification must follow. */
function isVoid({ lives, fromMs }: Hold): boolean {
  return lives.some(({ endedMs }) => endedMs <= fromMs);
}

function endOf({ toMs, lives }: Hold): number {
  return Math.min(toMs, ...lives.map(({ endedMs }) => endedMs));
}

function formatHold({ name, mode, token, lives, fromMs, toMs }: Hold): string {
  const time = `${fromMs.toFixed(1)} to ${toMs.toFixed(1)} ms`;
  return `${name} in ${mode} with token ${token} (${lives.map(({ what }) => what).join(", ")}; ${time})`;
}
