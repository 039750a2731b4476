/**
 * The time of a local journal, which continues across daemons. Within one boot, the uptime shows how long no
 * daemon was active. After a reboot no clock can be trusted, so the downtime does not count, and locks end
 * late rather than early.
 *
 * @module
 */
import { isFields } from "../../../../client/protocol/codec.ts";
import type { Clock } from "../../../runtime/clock.ts";
import type { JournalRecord } from "../../journal/records.ts";
import { Replay } from "../../journal/replay.ts";

/** Boot times this close belong to the same boot. Without libc, the uptime is in whole seconds. */
const BOOT_TOLERANCE_MS = 3_000;

/** The current boot of the host. */
export interface Boot {
  /** The kernel's boot id, if it can be read. */
  readonly id: string | undefined;
  /** How far {@link uptimeMs} may lag. Default: 0. */
  readonly resolutionMs?: number;
  /** Returns the milliseconds since boot. */
  uptimeMs(): number;
}

/** The journal's time, and the host's clocks at the same instant. */
export interface Timestamp {
  readonly atMs: number;
  readonly bootId: string | undefined;
  readonly uptimeMs: number;
  readonly wallMs: number;
  /** A copy of the token limit, in case the `tokens` file is lost. */
  readonly tokenLimit: number;
}

/** A record in the `journal` file. */
export type LocalRecord = JournalRecord | Timestamp;

/** The state that a `journal` file describes. */
export class LocalReplay {
  /** Undefined if the file has no records. */
  last: Timestamp | undefined;

  constructor(readonly state: Replay = new Replay()) {}

  apply(record: LocalRecord): void {
    if (isFields(record) && "atMs" in record) this.last = record as Timestamp;
    else this.state.apply(record);
  }

  /** Returns the records that recreate this state. */
  records(): LocalRecord[] {
    return [...this.last ? [this.last] : [], ...this.state.records()];
  }
}

/** Returns a lower bound on the time since a timestamp, or undefined if it is from another boot. */
export function downtimeSince(last: Timestamp, boot: Boot, clock: Clock): number | undefined {
  const elapsedMs = boot.uptimeMs() - last.uptimeMs;
  const isSameBoot = boot.id !== undefined && last.bootId !== undefined
    ? boot.id === last.bootId
    : Math.abs(clock.wallMs() - last.wallMs - elapsedMs) < BOOT_TOLERANCE_MS;
  return isSameBoot ? Math.max(0, elapsedMs - (boot.resolutionMs ?? 0)) : undefined;
}
