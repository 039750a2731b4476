/**
 * The roster lists the daemons that use a directory on NFS. Each daemon has a fixed-size entry, and holds a
 * lock that shows it is alive. The roster is a single file because directory listings are not coherent
 * between hosts, whereas uncached reads are.
 *
 * An NFSv4 server treats two hosts with the same name as one host that has rebooted, so each silently
 * destroys the other's locks (Linux `Documentation/filesystems/nfs/client-identifier.rst`). No mount option
 * reveals this, so daemons compare their host identities here, and one of them exits on a collision.
 *
 * @module
 */
import { ERRNO, errnoName, lockRefused } from "../../../../ffi/errno.ts";
import { type FileCalls, LOCK_UNLOCK, LOCK_WRITE, type OpenMode } from "../../../../ffi/file_calls.ts";

/**
 * How the NFS server identifies a host, plus the properties that distinguish two hosts with the same
 * identity.
 */
export interface HostIdentity {
  readonly hostname: string;
  /** The NFS client identifier, if an administrator has set one, or an empty string. */
  readonly identifier: string;
  /** Changes with every boot. */
  readonly bootId: string;
  /** The address of the host, as its kernel reported it to the server. */
  readonly address: string;
}

/** The roster entry of a daemon. */
export interface RosterText extends HostIdentity {
  /** The display name, e.g. `app3[4711]`. */
  readonly daemon: string;
  /** When the daemon started, and when it wrote this entry, in Unix milliseconds. */
  readonly since: number;
  readonly written: number;
}

/** Whether two different hosts have the same NFS client identity. */
export function identitiesCollide(one: HostIdentity, other: HostIdentity): boolean {
  const sameName = one.hostname === other.hostname && one.identifier === other.identifier;
  return sameName && (one.bootId !== other.bootId || one.address !== other.address);
}

/** Parses a roster entry, or returns undefined if it is invalid. */
export function parseRosterEntry(text: string): RosterText | undefined {
  try {
    const entry = JSON.parse(text) as RosterText;
    const texts = [entry.daemon, entry.hostname, entry.identifier, entry.bootId, entry.address];
    const numbers = [entry.since, entry.written];
    const isValid = texts.every((field) => typeof field === "string") && numbers.every(Number.isFinite);
    return isValid ? entry : undefined;
  } catch (error) {
    if (error instanceof SyntaxError) return undefined;
    throw error;
  }
}

/** Options of {@link Registration}. */
export interface RegistrationOptions {
  readonly daemon: string;
  readonly host: HostIdentity;
  /** The wall clock, in milliseconds since 1970. */
  readonly wallMs: () => number;
  /** Called with an older daemon on another host that has our NFS client identity. */
  readonly onCollision: (peer: RosterText) => void;
}

/** Produces this daemon's roster entry, and checks the other entries for identity collisions. */
export class Registration {
  readonly #options: RegistrationOptions;
  readonly #since: number;
  /** The other daemons' entries at the last check. */
  #seen: ReadonlySet<string> | undefined;

  constructor(options: RegistrationOptions) {
    this.#options = options;
    this.#since = options.wallMs();
  }

  /** Returns this daemon's entry with the current time. */
  text(): string {
    const { daemon, host, wallMs } = this.#options;
    return JSON.stringify({ daemon, ...host, since: this.#since, written: wallMs() } satisfies RosterText);
  }

  /**
   * Checks the other entries. On a collision, only the daemon that started later exits. An unchanged entry
   * belongs to a dead daemon and is ignored.
   */
  checkPeers(texts: readonly string[]): void {
    const { host, daemon, onCollision } = this.#options;
    const before = this.#seen;
    this.#seen = new Set(texts);
    for (const text of texts) {
      const peer = parseRosterEntry(text);
      if (!peer || !identitiesCollide(host, peer)) continue;
      const isEarlier = peer.since < this.#since || (peer.since === this.#since && peer.daemon < daemon);
      if (isEarlier && before && !before.has(text)) onCollision(peer);
    }
  }
}

/** The size of a roster cell. An entry must be shorter. */
export const ROSTER_CELL_BYTES = 512;
/** The number of roster cells, which limits the daemons per directory. */
export const ROSTER_CELLS = 64;
/** The offset of the liveness locks, beyond all entries. */
const LOCKS_AT = 2 ** 40;

/** The roster is unusable; the message says why. */
export class RosterError extends Error {
  override readonly name = "RosterError";
}

/** The roster file, opened by one daemon. */
export class Roster {
  readonly #calls: FileCalls & { isBroken(fd: number): boolean };
  readonly #path: string;
  #fd = -1;
  #cell = -1;

  constructor(calls: FileCalls & { isBroken(fd: number): boolean }, path: string) {
    this.#calls = calls;
    this.#path = path;
  }

  /** The descriptor, or a negative number while the file is closed. */
  get fd(): number {
    return this.#fd;
  }

  /**
   * Writes this daemon's entry, acquiring a cell if necessary, and returns the other entries. Throws a
   * RosterError.
   */
  register(text: string): string[] {
    this.#open("open-or-create");
    for (let cell = 0; this.#cell < 0 && cell < ROSTER_CELLS; cell++) {
      const result = this.#calls.tryLock(this.#fd, LOCK_WRITE, LOCKS_AT + cell, 1);
      if (result >= 0) this.#cell = cell;
      else if (!lockRefused(-result)) throw this.#failed("lock", result);
    }
    if (this.#cell < 0) {
      throw new RosterError(
        `Cannot register in ${this.#path}: the limit of ${ROSTER_CELLS} daemons is reached.`,
      );
    }
    const encoded = new TextEncoder().encode(text);
    if (encoded.length >= ROSTER_CELL_BYTES) {
      throw new RosterError(`Cannot register in ${this.#path}: this daemon's entry is too long.`);
    }
    const bytes = new Uint8Array(ROSTER_CELL_BYTES).fill(0x20);
    bytes.set(encoded);
    bytes[ROSTER_CELL_BYTES - 1] = 0x0a;
    const written = this.#calls.write(this.#fd, bytes, this.#cell * ROSTER_CELL_BYTES);
    if (written !== ROSTER_CELL_BYTES) throw this.#failed("write", written);
    return [...this.read().values()];
  }

  /**
   * Returns the other daemons' entries by cell, or none if the roster does not exist. Throws a RosterError.
   */
  read(): Map<number, string> {
    const texts = new Map<number, string>();
    if (!this.#open("existing")) return texts;
    const bytes = new Uint8Array(ROSTER_CELLS * ROSTER_CELL_BYTES);
    const count = this.#calls.read(this.#fd, bytes, 0);
    if (count < 0) throw this.#failed("read", count);
    for (let cell = 0; cell * ROSTER_CELL_BYTES < count; cell++) {
      const text = new TextDecoder().decode(
        bytes.subarray(cell * ROSTER_CELL_BYTES, (cell + 1) * ROSTER_CELL_BYTES),
      )
        .trim();
      if (cell !== this.#cell && text.startsWith("{")) texts.set(cell, text);
    }
    return texts;
  }

  /** Whether the daemon in a cell still holds its liveness lock. */
  isAlive(cell: number): boolean {
    return this.#calls.conflicting(this.#fd, LOCK_WRITE, LOCKS_AT + cell, 1) === LOCK_WRITE;
  }

  /** Clears our entry and releases its cell. */
  close(): void {
    if (this.#fd < 0) return;
    if (this.#cell >= 0 && !this.#calls.isBroken(this.#fd)) {
      this.#calls.write(
        this.#fd,
        new Uint8Array(ROSTER_CELL_BYTES).fill(0x20),
        this.#cell * ROSTER_CELL_BYTES,
      );
    }
    this.#calls.tryLock(this.#fd, LOCK_UNLOCK, 0, 0);
    this.#calls.close(this.#fd);
    this.#fd = this.#cell = -1;
  }

  /** Opens the file, or reopens it if its locks were lost. Returns false if it does not exist. */
  #open(mode: OpenMode): boolean {
    if (this.#fd >= 0 && this.#calls.isBroken(this.#fd)) this.close();
    if (this.#fd < 0) this.#fd = this.#calls.open(this.#path, mode);
    if (this.#fd === -ERRNO.ENOENT) return false;
    if (this.#fd < 0) throw this.#failed("open", this.#fd);
    return true;
  }

  #failed(verb: string, result: number): RosterError {
    const fault = result < 0 ? errnoName(-result) : "the disk is full";
    return new RosterError(`Cannot ${verb} ${this.#path}: ${fault}.`);
  }
}
