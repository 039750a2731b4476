/**
 * Connects the mirror to the cluster, and lets tasks wait until the mirror has caught up.
 *
 * @module
 */
import { type BackgroundWork, batched } from "./background.ts";
import { EtcdFault, get, put } from "./calls.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { ClockReading, Layout } from "./entries.ts";
import { Follower, type Mirror, type MirrorUpdate } from "./mirror.ts";
import { type EtcdSessions, type EtcdSessionsOptions, RESPONSE_TIMEOUT_MS } from "./sessions.ts";

/**
 * How long a response may wait for the mirror to catch up, in order to name the blockers or to tell whether a
 * value's writer still holds its lock.
 */
export const MIRROR_WAIT_MS = 200;
/** How often reads and resumes poll for the watch to be restored. */
export const POLL_MS = 50;

/** Options of {@link MirrorSync}. */
export interface MirrorSyncOptions extends Pick<EtcdSessionsOptions, "calls" | "log" | "wake"> {
  readonly mirror: Mirror;
  readonly sessions: EtcdSessions;
  readonly time: ClusterTime;
  readonly work: BackgroundWork;
  /** Called when the mirror has changed, before the tasks that wait for the new revision resume. */
  readonly onUpdate: (update: MirrorUpdate) => void;
  readonly onBroken: (error: unknown) => void;
}

/** Owns the watch, the barrier key, and the tasks that wait for a revision. */
export class MirrorSync {
  readonly follower: Follower;
  /** See {@link #isCurrent}. Concurrent callers share a probe. */
  readonly probe = batched(() => this.#isCurrent());
  readonly #awaitedRevisions = new Set<{ readonly revision: number; readonly resolve: () => void }>();
  readonly #writeBarrier = batched(() => {
    const write = { when: [], then: [put(this.#layout.barrier, "")], otherwise: [] };
    return this.#sessions.transact(write);
  });
  readonly #layout: Layout;
  readonly #mirror: Mirror;
  readonly #sessions: EtcdSessions;
  readonly #time: ClusterTime;
  readonly #work: BackgroundWork;

  constructor({ calls, log, wake, mirror, sessions, time, work, onUpdate, onBroken }: MirrorSyncOptions) {
    this.#layout = mirror.layout;
    this.#mirror = mirror;
    this.#sessions = sessions;
    this.#time = time;
    this.#work = work;
    this.follower = new Follower(calls, mirror, {
      updated: (update) => {
        onUpdate(update);
        for (const { revision, resolve } of this.#awaitedRevisions) {
          if (revision <= mirror.revision) resolve();
        }
        wake();
      },
      following: (isFollowing, fault) => {
        if (isFollowing) {
          log.info("etcd.connected", { revision: mirror.revision });
          void work.run(this.#publishClock(true));
        } else {
          log.warn("etcd.disconnected", { error: fault?.message });
          sessions.noSpace = undefined;
        }
        wake();
      },
      internalError: onBroken,
    });
  }

  /** Whether the watch is up and etcd accepts our user. An open watch survives the loss of permissions. */
  get available(): boolean {
    return this.follower.isFollowing && !this.#sessions.denied;
  }

  /** Waits up to `ms` for the mirror to reach a revision. Resolves to false on timeout. */
  async reached(revision: number, ms = RESPONSE_TIMEOUT_MS): Promise<boolean> {
    if (this.#mirror.revision >= revision) return true;
    const { promise, resolve } = Promise.withResolvers<void>();
    const awaited = { revision, resolve };
    this.#awaitedRevisions.add(awaited);
    await Promise.race([promise, this.#work.pause(ms)]);
    this.#awaitedRevisions.delete(awaited);
    return this.#mirror.revision >= revision;
  }

  /**
   * Brings the mirror up to date by writing the barrier key and waiting for the watch to deliver that write.
   */
  async catchUp(): Promise<void> {
    const { revision } = await this.#writeBarrier();
    await this.reached(revision);
  }

  /**
   * Resolves to whether etcd is responding and the mirror reflects this daemon's writes. The read doubles as
   * a probe: if the watched member has stalled, the timeout moves the watch to another member.
   */
  async #isCurrent(): Promise<boolean> {
    try {
      const read = { when: [], then: [get(this.#layout.barrier)], otherwise: [] };
      await this.#sessions.transact(read);
      await this.reached(this.#sessions.writtenRevision);
      if (this.available) return true;
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
    }
    await this.#work.pause(POLL_MS);
    return false;
  }

  /** Handles a clock reading that a daemon has written to the barrier key. */
  onClockReading(reading: ClockReading): void {
    const clock = this.#time.learn(reading);
    if (clock === "new") this.#mirror.recomputeTimes();
    if (clock !== "own" && reading.asks) void this.#work.run(this.#publishClock(false));
  }

  /** Publishes this host's clock reading. If `asks` is set, the other daemons respond with theirs. */
  async #publishClock(asks: boolean): Promise<void> {
    for (let attempt = 0; !this.#work.isClosed; attempt++) {
      const time: ClockReading = { ...this.#time.stamp(this.#time.now), asks };
      const write = put(this.#layout.barrier, JSON.stringify(time));
      try {
        await this.#sessions.transact({ when: [], then: [write], otherwise: [] });
        return;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        // Give up if the database is full. No timestamps that need this reading can be written either.
        if (!error.isTransient) return;
        await this.#work.backoff(attempt);
      }
    }
  }
}
