/**
 * A program that takes `fcntl` locks on the workload's lock files, as a cron job with lockf(3) would.
 *
 * @module
 */
import { LOCK_READ, LOCK_TO_END, LOCK_WRITE } from "../../ffi/file_calls.ts";
import { UNSYNCED_GRACE_MS_MAX } from "../../server/store/directory/local/journal.ts";
import { UNKNOWN_GRACE_MS } from "../../server/store/recovery.ts";
import type { Checker } from "../support/model/checker.ts";
import { NAMES } from "../support/model/workload.ts";
import type { Cluster } from "./cluster.ts";
import { Host, Process } from "./world.ts";

/** How long after a fault or a takeover the active daemon has certainly locked the files of its holders. */
const RELOCK_MS = { local: 200, nfs: 5_000 };

export class ExternalProgram {
  #isStopped = false;

  constructor(readonly cluster: Cluster, readonly checker: Checker) {
    const { world } = cluster;
    new Process(new Host(world, "prog")).after(0, () => {
      this.#run().catch((error) => world.uncaught(error));
    });
  }

  stop(): void {
    this.#isStopped = true;
  }

  async #run(): Promise<void> {
    const { world, world: { current: { random } }, disk } = this.cluster;
    while (!this.#isStopped) {
      await world.sleep(random.ms(1_000));
      const [name, isShared] = [random.pick(NAMES), random.oneIn(2)];
      const fd = disk.open(`/locks/${name}.lck`, "open-or-create");
      if (fd < 0) continue;
      if (disk.tryLock(fd, isShared ? LOCK_READ : LOCK_WRITE, 0, LOCK_TO_END) === 0) {
        const release = this.checker.lockedExternally(name, isShared ? "PR" : "EX", !this.#areFilesLocked);
        await world.sleep(random.ms(500));
        release();
      }
      disk.close(fd);
    }
  }

  /** Whether every held name must have its kernel lock now. Otherwise taking the file revokes the holder. */
  get #areFilesLocked(): boolean {
    const { world, disk, isLocal, term } = this.cluster;
    if (!term?.process.isAlive || term.process.isTerminating || disk.hasFailed) return false;
    // The recovery pause protects the holders of lost locks only from other clients.
    if (world.nowMs < this.checker.powerLostAtMs + UNSYNCED_GRACE_MS_MAX) return false;
    if (world.nowMs < this.cluster.recoveredAtMs + UNKNOWN_GRACE_MS) return false;
    if (isLocal) return world.nowMs > term.sinceMs + RELOCK_MS.local;
    return world.nowMs > Math.max(term.sinceMs, this.checker.faultsUntilMs) + RELOCK_MS.nfs;
  }
}
