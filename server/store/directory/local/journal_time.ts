/**
 * The time of a local journal, which continues across daemons. Within one boot, the uptime shows how long no
 * daemon was active. After a reboot no clock can be trusted, so the downtime does not count, and locks end
 * late rather than early.
 *
 * @module
 */
import { isFields } from "../../../../client/protocol/codec.ts";
import { type Libc, readKernelText } from "../../../../ffi/libc.ts";
import type { Clock } from "../../../runtime/clock.ts";
import type { JournalRecord } from "../../journal/records.ts";
import { Replay } from "../../journal/replay.ts";
import type { RecordFile } from "./files.ts";
import { isUnsynced, type Status } from "./status.ts";

/** Boot times this close belong to the same boot. Without libc, the uptime is in whole seconds. */
const BOOT_TOLERANCE_MS = 3_000;
const BOOT_ID_PATH = "/proc/sys/kernel/random/boot_id";
/** See statfs(2). */
const PROC_SUPER_MAGIC = 0x9fa0;

/** The current boot of the host. */
export interface Boot {
  /** The kernel's boot id, if it can be read. */
  readonly id: string | undefined;
  /** How far {@link uptimeMs} may lag. Default: 0. */
  readonly resolutionMs?: number;
  /** Returns the milliseconds since boot. */
  uptimeMs(): number;
}

/** Returns the boot of this host. */
export function bootOf(libc: Libc | undefined): Boot {
  if (!libc) return { id: undefined, resolutionMs: 1_000, uptimeMs: () => Deno.osUptime() * 1_000 };
  return { id: readBootId(libc), uptimeMs: () => libc.bootMs() };
}

/**
 * systemd-nspawn and LXC mount a file with a random id over the kernel's. That id is ignored, or a takeover
 * by another container would count as a power failure. The clocks then show whether the host has rebooted.
 */
function readBootId(libc: Libc): string | undefined {
  const fd = libc.openForReading(BOOT_ID_PATH);
  if (fd < 0) return undefined;
  const fileSystem = libc.fileSystem(fd);
  libc.close(fd);
  if (typeof fileSystem === "number" || fileSystem.type !== PROC_SUPER_MAGIC) return undefined;
  return readKernelText(libc, BOOT_ID_PATH)?.trim();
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

  /**
   * Applies the records of a file, and yields after each. Throws as `RecordFile.read` does.
   *
   * A disk writes unsynced blocks in any order, so a power failure can leave zeros among intact lines. The
   * journal then ends at the first bad line, and the recovery pause covers the rest. Without a reboot the
   * page cache has every write, so a bad line is damage. A term syncs its first timestamp, so `last` shows
   * the boot in which the unsynced lines were written.
   */
  *read(
    file: RecordFile<LocalRecord>,
    status: Status | undefined,
    boot: Boot,
    clock: Clock,
  ): Generator<void> {
    const hasRebooted = () => !this.last || downtimeSince(this.last, boot, clock) === undefined;
    for (const record of file.read({ mayBeTorn: (extent) => isUnsynced(extent, status) && hasRebooted() })) {
      this.apply(record);
      yield;
    }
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
