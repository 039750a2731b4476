/**
 * The election on a local directory: the daemon that holds the owner file's lock is active. The kernel
 * releases that lock only when the daemon exits or hands over, so a term needs no timeout and no fencing. See
 * `docs/internals/design/directories.md#a-local-directory`.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { isSystemError } from "../../../runtime/system_error.ts";
import { randomString } from "../../../runtime/random_string.ts";
import type { ActiveDaemon, Candidate, Election } from "../../election.ts";
import { encodeLine } from "../../journal/codec.ts";
import { readActive } from "./active.ts";
import { ifExists, openFile, writeAt } from "./files.ts";
import { LocalJournal, type LocalJournalOptions } from "./journal.ts";
import { OwnerFile, pathOf, privateDirectoryOf } from "./owner.ts";
import { announce, sweepDaemons } from "./presence.ts";

/** The `active` file keeps this size, so that a daemon can take over on a full disk. */
const ACTIVE_BYTES = 1_024;
const SOCKET_PREFIX = "socket-";
const SOCKET_ID_BYTES = 3;

/** Options of {@link LocalElection}. The directory's private subdirectory must exist. */
export type LocalElectionOptions = Omit<LocalJournalOptions, "owner" | "socket">;

/** Elects through the owner file. Methods throw or reject with a SharingError or an OS error. */
export class LocalElection implements Election {
  readonly guarantee = "local";
  readonly eagerPollMs = 10;
  readonly #options: LocalElectionOptions;
  /**
   * Stays open between polls. If someone deletes the file, a standby then still waits for the active daemon,
   * instead of locking a new file beside it.
   */
  #owner: OwnerFile | undefined;
  #presence: Disposable | undefined;
  #lastActive: ActiveDaemon | undefined;

  constructor(options: LocalElectionOptions) {
    this.#options = options;
  }

  poll(candidate: Candidate): Promise<LocalJournal | undefined> {
    return Promise.try(() => {
      const { directory } = this.#options;
      const owner = this.#owner ??= new OwnerFile(directory);
      const hasWon = candidate.isEligible ? owner.tryLock() : false;
      if (!hasWon) return void candidate.follow(this.#readActive());
      const socket = this.#publish(candidate.daemon);
      this.#owner = this.#lastActive = undefined;
      return new LocalJournal({ ...this.#options, owner, socket });
    });
  }

  announce(daemon: string): boolean {
    const { directory, log } = this.#options;
    if (this.#presence) return true;
    try {
      sweepDaemons(directory);
      this.#presence = announce(directory, daemon);
    } catch (error) {
      if (!isSystemError(error)) throw error;
      log.warn("directory.failed", { error });
    }
    return this.#presence !== undefined;
  }

  close(): void {
    this.#presence?.[Symbol.dispose]();
    this.#presence = undefined;
    this.#owner?.[Symbol.dispose]();
    this.#owner = undefined;
  }

  /**
   * Returns the last known daemon while the file is missing, unreadable or being written. Otherwise this
   * standby would disconnect its clients from a daemon that is still active.
   */
  #readActive(): ActiveDaemon | undefined {
    const { directory, log } = this.#options;
    try {
      this.#lastActive = readActive(directory) ?? this.#lastActive;
    } catch (error) {
      if (!isSystemError(error)) throw error;
      log.warn("directory.failed", { error });
    }
    return this.#lastActive;
  }

  /** Tells the standbys where to connect, and returns the path of the term's socket. */
  #publish(daemon: ActiveDaemon): string {
    const { directory } = this.#options;
    const folder = privateDirectoryOf(directory);
    for (const { name } of [...Deno.readDirSync(folder)]) {
      if (name.startsWith(SOCKET_PREFIX)) ifExists(() => Deno.removeSync(`${folder}/${name}`));
    }
    sweepDaemons(directory);
    // The name is new, because the previous daemon deletes its socket when it stops listening.
    const socket = SOCKET_PREFIX + randomString(SOCKET_ID_BYTES);
    const line = encodeLine([{ ...daemon, socket }]);
    using file = openFile(pathOf(directory, "active"));
    writeAt(file, 0, Buffer.concat([line], Math.max(line.length, ACTIVE_BYTES)));
    return `${folder}/${socket}`;
  }
}
