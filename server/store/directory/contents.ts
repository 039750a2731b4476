/**
 * Reads and writes the contents of a directory while its daemons are running. It acts like one more daemon,
 * with its own descriptors, kernel locks and ledger transactions. On NFS it runs in a worker.
 *
 * @module
 */
import { setTimeout as delay } from "node:timers/promises";
import { ERRNO, errnoText, lockRefused } from "../../../ffi/errno.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { isSubtreeName } from "../../lock/paths.ts";
import { withoutSlot } from "../../lock/slot_names.ts";
import type { Clock } from "../../runtime/clock.ts";
import type { Contents, ContentStore } from "../contents.ts";
import { isLockFileName, lockNameOf } from "../file_names.ts";
import { syncDirectory } from "../local/files.ts";
import type { ExportedValue, StoredValue } from "../values.ts";
import { Ledger } from "./ledger.ts";
import { PRIVATE_DIRECTORY } from "../format/private_directory.ts";
import { lockedByOthers, LockFile } from "./lock_files.ts";
import { formatValueBlock, VALUE_AT, ValueBlocks } from "./notes.ts";
import {
  hasValue,
  LINE_BYTES,
  LockFileError,
  type Origin,
  readNumber,
  readOrigin,
  writeLine,
} from "../format/record.ts";

/** No daemon has a worker with this index, so the ledger does not take one of their grace mark cells. */
const WORKER_INDEX = 63;
const LEDGER_TIMEOUT_MS = 1_000;
/** How long to work before yielding to the event loop. */
const SLICE_MS = 10;
/** Attempts for a file that a daemon is writing or removing at the same moment. */
const ATTEMPTS = 3;

export class DirectoryContents implements ContentStore, Disposable {
  readonly #calls: FileCalls;
  readonly #directory: string;
  readonly #clock: Clock;
  readonly #blocks: ValueBlocks;
  /** The only descriptors that stay open across a pause. */
  readonly #ledgers = new Set<Ledger>();
  #sliceEndsMs = 0;
  #isClosed = false;

  constructor(calls: FileCalls, directory: string, clock: Clock) {
    this.#calls = calls;
    this.#directory = directory;
    this.#clock = clock;
    this.#blocks = new ValueBlocks(calls);
  }

  async read(): Promise<Contents> {
    const values: ExportedValue[] = [];
    const held: string[] = [];
    for (const fileName of await this.#list()) {
      await this.#pause();
      using resources = new DisposableStack();
      const file = this.#open(fileName, "existing", resources);
      if (!file) continue;
      const value = this.#readValue(file);
      if (value) values.push([fileName, value]);
      const mode = checked(file.path, lockedByOthers(this.#calls, file.fd));
      if (mode !== "NL" && !isSubtreeName(file.name)) held.push(withoutSlot(file.name));
    }
    using resources = new DisposableStack();
    return { token: this.#openLedger(resources).reserve((base) => base), values, held };
  }

  async write(floor: number, values: readonly ExportedValue[]): Promise<boolean> {
    using resources = new DisposableStack();
    const ledger = this.#openLedger(resources);
    ledger.cover(floor);
    // From here on, every daemon starts a new file above the floor. An existing file continues from its own
    // record, so all of those are raised too, before the first value makes the restore look complete.
    const existing = (await this.#list()).map((fileName) => [fileName, undefined] as const);
    for (const [fileName, value] of [...existing, ...values]) {
      await this.#pause();
      for (let attempt = 1; !this.#writeFile(ledger, fileName, value); attempt++) {
        if (attempt === ATTEMPTS) return false;
        await delay(SLICE_MS);
      }
    }
    syncDirectory(this.#directory);
    return true;
  }

  /** Stops any work in progress. */
  [Symbol.dispose](): void {
    this.#isClosed = true;
    for (const ledger of this.#ledgers) ledger.close();
    this.#ledgers.clear();
  }

  /**
   * Reads without a kernel lock, so that no client waits. A corrupt value counts as absent, as for a holder.
   */
  #readValue(file: LockFile): StoredValue | undefined {
    for (let attempt = 0; attempt < ATTEMPTS; attempt++) {
      const origin = this.#readOrigin(file);
      if (origin === undefined) continue;
      if (!hasValue(origin)) return undefined;
      const block = checked(file.path, this.#blocks.peek(file.fd));
      if (typeof block === "object") return { text: block.text, isReleased: block.state === "V" };
    }
    return undefined;
  }

  /** Returns undefined if the file has no valid token record. */
  #readOrigin({ path, fd }: LockFile): Origin | undefined {
    const line = new Uint8Array(LINE_BYTES);
    checked(path, this.#calls.read(fd, line, 0));
    return readNumber(line, 0, "T") < 0 ? undefined : readOrigin(line, 0);
  }

  /** Gives a file a new token record, and the value if there is one. Returns false if the file is in use. */
  #writeFile(ledger: Ledger, fileName: string, value: StoredValue | undefined): boolean {
    using resources = new DisposableStack();
    const existing = this.#open(fileName, "existing", resources);
    const file = existing ?? (value && this.#open(fileName, "open-or-create", resources));
    if (!file) return true;
    const locked = file.convert("EX");
    if (locked < 0 && lockRefused(-locked)) return false;
    checked(file.path, locked);
    if (checked(file.path, this.#calls.links(file.fd)) === 0) return false;
    const before = this.#readOrigin(file) ?? (existing ? "f" : "d");
    const origin = value ? before.toUpperCase() as Origin : before;
    if (value) this.#writeAt(file, VALUE_AT, formatValueBlock(value.text, value.isReleased ? "V" : "I"));
    ledger.reserve((base) => {
      const line = new Uint8Array(LINE_BYTES);
      writeLine(line, 0, { letter: "T", number: base + 1, mode: "NL", origin });
      this.#writeAt(file, 0, line);
    });
    if (value) checked(file.path, this.#calls.sync(file.fd));
    return true;
  }

  #writeAt({ path, fd }: LockFile, offset: number, bytes: Uint8Array<ArrayBuffer>): void {
    const written = checked(path, this.#calls.write(fd, bytes, offset));
    if (written < bytes.length) throw new LockFileError(`Cannot write ${path}: the disk is full.`);
  }

  /** Returns undefined if a file that should exist has been removed. */
  #open(
    fileName: string,
    mode: "existing" | "open-or-create",
    resources: DisposableStack,
  ): LockFile | undefined {
    this.#checkIsOpen();
    const path = `${this.#directory}/${fileName}`;
    const fd = this.#calls.open(path, mode);
    if (fd === -ERRNO.ENOENT && mode === "existing") return undefined;
    checked(path, fd);
    resources.defer(() => void this.#calls.close(fd));
    return new LockFile(this.#calls, lockNameOf(fileName) ?? fileName, path, fd, false, 0);
  }

  #openLedger(resources: DisposableStack): Ledger {
    this.#checkIsOpen();
    const ledger = Ledger.open(this.#calls, `${this.#directory}/${PRIVATE_DIRECTORY}/ledger`, {
      wallMs: () => this.#clock.wallMs(),
      workerIndex: WORKER_INDEX,
      timeoutMs: LEDGER_TIMEOUT_MS,
    });
    this.#ledgers.add(ledger);
    resources.defer(() => {
      if (this.#ledgers.delete(ledger)) ledger.close();
    });
    return ledger;
  }

  async #list(): Promise<string[]> {
    const entries = await Array.fromAsync(Deno.readDir(this.#directory));
    return entries.filter(({ isFile, name }) => isFile && isLockFileName(name)).map(({ name }) => name);
  }

  async #pause(): Promise<void> {
    if (this.#clock.now() < this.#sliceEndsMs) return;
    await delay(1);
    this.#sliceEndsMs = this.#clock.now() + SLICE_MS;
  }

  /** The daemon unloads libc when it stops. */
  #checkIsOpen(): void {
    if (this.#isClosed) throw new LockFileError("The server has stopped.");
  }
}

/** Returns the result of a file call, or throws a LockFileError if it is a negative errno. */
function checked<T>(path: string, result: T): T {
  if (typeof result !== "number" || result >= 0) return result;
  throw new LockFileError(`Cannot access ${path}: ${errnoText(-result)}.`);
}
