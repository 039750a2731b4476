/**
 * An NFS server in memory, and journals on it whose calls a test can hold back.
 *
 * @module
 */
import { setImmediate } from "node:timers/promises";
import { ERRNO } from "../../../ffi/errno.ts";
import type { OpenMode } from "../../../ffi/file_calls.ts";
import { SILENT_LOG } from "../../../server/runtime/log.ts";
import { LINK } from "../../../server/store/election.ts";
import { ClosedError, NfsFiles } from "../../../server/store/directory/nfs/files.ts";
import { HEARTBEAT_MS, NfsJournal } from "../../../server/store/directory/nfs/journal.ts";
import { type Inheritance, Terms } from "../../../server/store/directory/nfs/terms.ts";
import type { JournalThreads, NfsThread } from "../../../server/store/directory/nfs/threads.ts";

export const DIRECTORY = "/locks";
const MAP = "jobs";
const START_MS = 1_800_000_000_000;

/** The files of the directory's terms. Each call is atomic. */
export class FakeNfs {
  /** By file name. */
  readonly files = new Map<string, { bytes: Uint8Array }>();
  readonly #descriptors: { readonly name: string; readonly file: { bytes: Uint8Array } }[] = [];

  /** Returns a host's threads, which await `before` ahead of each call. */
  threads(before: () => Promise<void> | void = () => {}): JournalThreads {
    const call = async (method: "open", ...args: [string, OpenMode]) => {
      await before();
      return this[method](...args);
    };
    const thread = { call } as NfsThread;
    return { journal: thread, background: thread };
  }

  open(path: string, mode: OpenMode): number {
    const name = nameOf(path);
    if (mode === "existing" && !this.files.has(name)) return -ERRNO.ENOENT;
    if (mode === "create-new" && this.files.has(name)) return -ERRNO.EEXIST;
    const file = this.files.getOrInsert(name, { bytes: new Uint8Array() });
    return this.#descriptors.push({ name, file }) - 1;
  }

  read(fd: number, offset: number, length: number): Uint8Array | number {
    const { name, file } = this.#descriptors[fd]!;
    return this.files.has(name) ? file.bytes.slice(offset, offset + length) : -ERRNO.ESTALE;
  }

  write(fd: number, offset: number, bytes: Uint8Array): number {
    const { name, file } = this.#descriptors[fd]!;
    if (!this.files.has(name)) return -ERRNO.ESTALE;
    const grown = new Uint8Array(Math.max(file.bytes.length, offset + bytes.length));
    grown.set(file.bytes);
    grown.set(bytes, offset);
    file.bytes = grown;
    return 0;
  }

  close(): number {
    return 0;
  }

  unlink(path: string): number {
    return this.files.delete(nameOf(path)) ? 0 : -ERRNO.ENOENT;
  }

  list(): string[] {
    return [...this.files.keys()];
  }

  /** Returns what the next term would start from. Rejects with a JournalDamagedError. */
  async inspect(): Promise<Inheritance> {
    using files = new NfsFiles(this.threads());
    const terms = new Terms(files, DIRECTORY);
    return await terms.inherit(await terms.latest() + 1, { pause: async () => {}, isDryRun: true });
  }

  async keys(): Promise<string[]> {
    return keysOf(await this.inspect());
  }
}

function nameOf(path: string): string {
  return path.slice(path.lastIndexOf("/") + 1);
}

function keysOf({ replay }: Pick<Inheritance, "replay">): string[] {
  return [...replay.maps.get(MAP)?.keys() ?? []];
}

/** One daemon's term. Its state is a set of keys. */
export class FakeTerm implements Disposable {
  /** The keys that a client has been told about. */
  readonly confirmed: string[] = [];
  /** How many more calls it may make. */
  callsLeft = Infinity;
  /** Whether a call is waiting for {@link callsLeft}. */
  isBlocked = false;
  readonly #terms: Terms;
  #journal: NfsJournal | undefined;
  #keys: string[] = [];
  #nowMs = 0;
  #onRelease = (_mark: number) => {};

  constructor(nfs: FakeNfs, readonly term: number) {
    const before = async () => {
      while (this.callsLeft === 0) {
        this.isBlocked = true;
        await setImmediate();
      }
      this.isBlocked = false;
      this.callsLeft--;
    };
    this.#terms = new Terms(new NfsFiles(nfs.threads(before)), DIRECTORY);
  }

  /** Resolves to false if the term has been sealed meanwhile. */
  async takeOver(): Promise<boolean> {
    const [terms, term] = [this.#terms, this.term];
    const journal = this.#journal = new NfsJournal({
      terms,
      term,
      file: (await terms.create(term))!,
      identity: {
        daemon: { ...LINK, term: `${term}`, name: `daemon-${term}`, host: "", port: 0, key: "" },
        host: { hostname: "", identifier: "", bootId: "", address: "" },
      },
      clock: { now: () => this.#nowMs, wallMs: () => START_MS + this.#nowMs },
      log: SILENT_LOG,
      validForMs: 10_000,
      stepDownMs: 9_000,
      compactionBytesMin: 1,
    });
    try {
      this.#keys = keysOf({ replay: (await journal.recover({ pause: async () => {} })).recovered });
    } catch (error) {
      if (error instanceof ClosedError) return false;
      throw error;
    }
    const markOf = () => this.#keys.length;
    const gate = {
      get mark() {
        return markOf();
      },
      release: (mark: number) => this.#onRelease(mark),
      releasePongs() {},
    };
    journal.serve({ commit: () => this.#compact(), hasChanges: false, gate });
    return true;
  }

  #compact(): void {
    const journal = this.#journal!;
    if (!journal.needsCompaction) return;
    journal.beginCompaction();
    journal.append(this.#keys.map((key) => ({ map: MAP, key, value: true })));
    journal.finishCompaction();
  }

  /** Adds each key in a batch of its own, until the term ends. */
  async write(...keys: readonly string[]): Promise<void> {
    const journal = this.#journal!;
    for (const key of keys) {
      const { promise: released, resolve } = Promise.withResolvers<"confirmed">();
      const mark = this.#keys.push(key);
      this.#nowMs += HEARTBEAT_MS;
      this.#onRelease = (releasedMark) => releasedMark >= mark && resolve("confirmed");
      journal.append([{ map: MAP, key, value: true }]);
      if (await Promise.race([released, journal.ended]) !== "confirmed") return;
      this.confirmed.push(key);
    }
  }

  [Symbol.dispose](): void {
    this.callsLeft = Infinity;
    this.#journal?.close();
  }
}
