/**
 * Small files in a member's directory, through which `distrilock cluster` talks to a daemon that cannot
 * serve clients, and through which a daemon remembers what its next start must do.
 *
 * @module
 */
import { closeSync, fchmodSync, fsyncSync, openSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { dataDirectory, type ManagedCluster } from "../../config/managed_cluster.ts";
import { ifExists, syncDirectory } from "../../store/directory/local/files.ts";

/** Markers that describe the member's data are stored with it, so that they disappear when it does. */
const IS_WITH_DATA = {
  /** An operator has allowed one new cluster. */
  bootstrap: false,
  /** The cluster has been bootstrapped or recovered, and this daemon has not been able to serve since. */
  starting: false,
  /** The member has joined, and is not known to vote yet. */
  learner: false,
  /** An operator has requested a recovery. Contains the value of `--tokens-above`, if any. */
  recover: true,
  /** The same request, once the recovery has begun. Every start repeats the recovery until it is complete. */
  recovering: true,
  /** The report of a complete recovery. */
  recovered: true,
  /** The cluster has removed this member. */
  removed: true,
};

export type Marker = keyof typeof IS_WITH_DATA;

/** Every change is durable. Every method can throw an operating system error. */
export class Markers {
  readonly #cluster: Pick<ManagedCluster, "directory">;

  constructor(cluster: Pick<ManagedCluster, "directory">) {
    this.#cluster = cluster;
  }

  has(marker: Marker): boolean {
    return this.read(marker) !== undefined;
  }

  read(marker: Marker): string | undefined {
    return ifExists(() => Deno.readTextFileSync(this.#path(marker)));
  }

  write(marker: Marker, text = ""): void {
    const path = this.#path(marker);
    // The command may run as root, so it must not follow a link, and the daemon's user must be able to read.
    rmSync(`${path}.new`, { force: true });
    const fd = openSync(`${path}.new`, "wx");
    try {
      fchmodSync(fd, 0o644);
      writeFileSync(fd, text);
      fsyncSync(fd);
    } finally {
      closeSync(fd);
    }
    renameSync(`${path}.new`, path);
    syncDirectory(dirname(path));
  }

  remove(marker: Marker): void {
    if (!this.has(marker)) return;
    rmSync(this.#path(marker), { force: true });
    syncDirectory(dirname(this.#path(marker)));
  }

  #path(marker: Marker): string {
    const folder = IS_WITH_DATA[marker] ? `${dataDirectory(this.#cluster)}/member` : this.#cluster.directory;
    return `${folder}/distrilock-${marker}`;
  }
}
