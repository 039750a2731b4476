/**
 * The roster: the daemons that use a directory on NFS. It is a single file, in which each daemon has a place
 * for a text about itself, and a lock that shows that it lives. There is no file for each daemon, since names
 * are not coherent between hosts, while uncached reads are.
 *
 * An NFSv4 server takes two hosts with one name for one host that was restarted. Then each destroys the locks
 * of the other, without notice (Linux `Documentation/filesystems/nfs/client-identifier.rst`). No mount option
 * shows that, so daemons compare their hosts here. A daemon must not serve beside another host that the
 * server takes for its own.
 *
 * @module
 */
import { ERRNO, errnoName, lockRefused } from "../../../../ffi/errno.ts";
import { type FileCalls, LOCK_UNLOCK, LOCK_WRITE, type OpenMode } from "../../../../ffi/file_calls.ts";

/**
 * The identity of a host for the server, and the properties by which daemons distinguish two hosts that it
 * confuses.
 */
export interface HostIdentity {
  readonly hostname: string;
  /** The unique id that an administrator has set for the host; else empty. */
  readonly identifier: string;
  /** Changes with each start of the kernel. */
  readonly bootId: string;
  /** The address of the host, as its kernel reported it to the server. */
  readonly address: string;
}

/** The roster entry of a daemon. */
export interface RosterText extends HostIdentity {
  /** For people, e.g. `app3[4711]`. */
  readonly daemon: string;
  /** When the daemon was started, and when it wrote this: milliseconds since 1970. */
  readonly since: number;
  readonly written: number;
}

/** Whether a server takes two different hosts for one. */
export function areTwins(one: HostIdentity, other: HostIdentity): boolean {
  const sameName = one.hostname === other.hostname && one.identifier === other.identifier;
  return sameName && (one.bootId !== other.bootId || one.address !== other.address);
}

/** Parses the text of a daemon; returns undefined for an invalid one. */
export function parseRosterText(text: string): RosterText | undefined {
  try {
    const found = JSON.parse(text) as RosterText;
    const texts = [found.daemon, found.hostname, found.identifier, found.bootId, found.address];
    const numbers = [found.since, found.written];
    const isWhole = texts.every((one) => typeof one === "string") && numbers.every(Number.isFinite);
    return isWhole ? found : undefined;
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
  /** Called with an older daemon on another host that the server takes for this one. */
  readonly onTwin: (twin: RosterText) => void;
}

/** Makes the entry of one daemon, and checks those of others. */
export class Registration {
  readonly #options: RegistrationOptions;
  readonly #since: number;
  /** The texts of others at the last check. */
  #seen: ReadonlySet<string> | undefined;

  constructor(options: RegistrationOptions) {
    this.#options = options;
    this.#since = options.wallMs();
  }

  /** Returns the text that the daemon writes now. */
  text(): string {
    const { daemon, host, wallMs } = this.#options;
    return JSON.stringify({ daemon, ...host, since: this.#since, written: wallMs() } satisfies RosterText);
  }

  /**
   * Checks the texts of others. Of two confused hosts the later daemon has to stop, so that one of them
   * stays; one that no longer writes is dead.
   */
  onTexts(texts: readonly string[]): void {
    const { host, daemon, onTwin } = this.#options;
    const before = this.#seen;
    this.#seen = new Set(texts);
    for (const text of texts) {
      const peer = parseRosterText(text);
      if (!peer || !areTwins(host, peer)) continue;
      const isEarlier = peer.since < this.#since || (peer.since === this.#since && peer.daemon < daemon);
      if (isEarlier && before && !before.has(text)) onTwin(peer);
    }
  }
}

/** Size of a place in bytes; a text must be shorter. */
export const PLACE_BYTES = 512;
/** Places in a roster: the maximum of daemons of a directory. */
export const PLACES = 64;
/** Offset of the locks: after all places. */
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
  #place = -1;

  constructor(calls: FileCalls & { isBroken(fd: number): boolean }, path: string) {
    this.#calls = calls;
    this.#path = path;
  }

  /** Its descriptor; negative while it is closed. */
  get fd(): number {
    return this.#fd;
  }

  /**
   * Writes the text of this daemon, taking a place if it has none, and returns the texts of all others.
   * Throws a RosterError.
   */
  sign(text: string): string[] {
    this.#open("open-or-create");
    for (let place = 0; this.#place < 0 && place < PLACES; place++) {
      const answer = this.#calls.tryLock(this.#fd, LOCK_WRITE, LOCKS_AT + place, 1);
      if (answer >= 0) this.#place = place;
      else if (!lockRefused(-answer)) throw this.#failed("lock", answer);
    }
    if (this.#place < 0) throw new RosterError(`Cannot sign ${this.#path}: ${PLACES} daemons stand in it`);
    const encoded = new TextEncoder().encode(text);
    if (encoded.length >= PLACE_BYTES) {
      throw new RosterError(`Cannot sign ${this.#path}: the text is too long`);
    }
    const bytes = new Uint8Array(PLACE_BYTES).fill(0x20);
    bytes.set(encoded);
    bytes[PLACE_BYTES - 1] = 0x0a;
    const written = this.#calls.write(this.#fd, bytes, this.#place * PLACE_BYTES);
    if (written !== PLACE_BYTES) throw this.#failed("write", written);
    return [...this.read().values()];
  }

  /** Returns the texts of all others, by their places; none when there is no roster. Throws a RosterError. */
  read(): Map<number, string> {
    const texts = new Map<number, string>();
    if (!this.#open("existing")) return texts;
    const bytes = new Uint8Array(PLACES * PLACE_BYTES);
    const count = this.#calls.read(this.#fd, bytes, 0);
    if (count < 0) throw this.#failed("read", count);
    for (let place = 0; place * PLACE_BYTES < count; place++) {
      const text = new TextDecoder().decode(bytes.subarray(place * PLACE_BYTES, (place + 1) * PLACE_BYTES))
        .trim();
      if (place !== this.#place && text.startsWith("{")) texts.set(place, text);
    }
    return texts;
  }

  /** Whether the daemon in a place lives, by its lock. */
  lives(place: number): boolean {
    return this.#calls.conflicting(this.#fd, LOCK_WRITE, LOCKS_AT + place, 1) === LOCK_WRITE;
  }

  /** Releases the place. */
  close(): void {
    if (this.#fd < 0) return;
    if (this.#place >= 0 && !this.#calls.isBroken(this.#fd)) {
      this.#calls.write(this.#fd, new Uint8Array(PLACE_BYTES).fill(0x20), this.#place * PLACE_BYTES);
    }
    this.#calls.tryLock(this.#fd, LOCK_UNLOCK, 0, 0);
    this.#calls.close(this.#fd);
    this.#fd = this.#place = -1;
  }

  /** Opens the file, again if its locks were lost. Returns false when it does not exist. */
  #open(mode: OpenMode): boolean {
    if (this.#fd >= 0 && this.#calls.isBroken(this.#fd)) this.close();
    if (this.#fd < 0) this.#fd = this.#calls.open(this.#path, mode);
    if (this.#fd === -ERRNO.ENOENT) return false;
    if (this.#fd < 0) throw this.#failed("open", this.#fd);
    return true;
  }

  #failed(verb: string, answer: number): RosterError {
    const fault = answer < 0 ? errnoName(-answer) : "the disk is full";
    return new RosterError(`Cannot ${verb} ${this.#path}: ${fault}`);
  }
}
