// Direct I/O and lock proofs, tested against fake system calls.
import { deepEqual, equal } from "node:assert/strict";
import { ERRNO } from "../../../../../../ffi/errno.ts";
import { LOCK_UNLOCK, LOCK_WRITE } from "../../../../../../ffi/file_calls.ts";
import { type DirectCalls, DirectFiles } from "../../../../../../server/store/directory/nfs/direct_files.ts";

const FD = 7;
const LINE = new Uint8Array(8);

/** Fake calls that are logged, take one second each, and all return the same result. */
class SlowCalls implements DirectCalls {
  nowMs = 0;
  result = FD;
  readonly log: string[] = [];

  open = (path: string, mode: string) => this.#log(`open ${path} ${mode}`);
  changedMs = () => 0;
  openDirect = (path: string, mode: string) => this.#log(`openDirect ${path} ${mode}`);
  openForReading = (path: string) => this.#log(`openForReading ${path}`);
  close = (fd: number) => this.#log(`close ${fd}`);
  tryLock = () => this.#log("tryLock");
  conflicting = () => this.#log("conflicting");
  read = () => this.#log("read");
  write = () => this.#log("write");
  sync = () => this.#log("sync");
  status = () => this.#log("status");
  statusAt = () => this.#log("status");
  links = () => this.#log("links");
  linksAt = (fd: number, path: string) => this.#log(`linksAt ${fd} ${path}`);
  unlink = () => this.#log("unlink");
  bootMs = () => this.nowMs;

  #log(what: string): number {
    this.log.push(what);
    this.nowMs += 1_000;
    return this.result;
  }
}

function fixture(): { calls: SlowCalls; files: DirectFiles } {
  const calls = new SlowCalls();
  return { calls, files: new DirectFiles(calls) };
}

Deno.test("DirectFiles always uses O_DIRECT, and refreshes the directory before reporting a missing file", () => {
  const { calls, files } = fixture();
  equal(files.open("/d/x", "open-or-create"), FD);
  equal(files.open("/d/x", "create-new"), FD);
  deepEqual(calls.log.splice(0), ["openDirect /d/x open-or-create", "openDirect /d/x open-or-create"]);
  equal(files.open("/d/x", "existing"), FD);
  deepEqual(calls.log, ["openForReading /d", `close ${FD}`, "openDirect /d/x existing"]);
  calls.result = -ERRNO.EACCES;
  equal(files.open("/d/x", "existing"), -ERRNO.EACCES);
});

Deno.test("DirectFiles dates a proof from the start of the read", () => {
  const { calls, files } = fixture();
  equal(files.provenMs(FD), -Infinity);
  // This read starts at 0 ms and returns at 1,000 ms.
  files.read(FD, LINE, 0);
  equal(files.provenMs(FD), 0);
  calls.nowMs = 5_000;
  equal(files.prove(FD, LINE), 5_000);
  calls.result = -ERRNO.EIO;
  files.read(FD, LINE, 0);
  equal(files.provenMs(FD), 0, "a read that failed proves nothing");
  calls.result = 0;
  files.write(FD, LINE, 0);
  files.tryLock(FD, LOCK_WRITE, 0, 1);
  equal(files.provenMs(FD), 0, "a write or a lock call is not a proof");
  files.close(FD);
  equal(files.provenMs(FD), -Infinity, "a reused descriptor number inherits no proof");
});

Deno.test("DirectFiles.prove distinguishes a lost lock from a closed descriptor", () => {
  const { calls, files } = fixture();
  for (const errno of [ERRNO.EIO, ERRNO.ESTALE]) {
    calls.result = -errno;
    equal(files.prove(FD, LINE), "lost");
  }
  calls.result = -ERRNO.EBADF;
  equal(files.prove(FD, LINE), "closed");
});

Deno.test("DirectFiles marks a descriptor as broken after any call reports a loss, until it is closed", () => {
  const calls = {
    tryLock: (files: DirectFiles) => files.tryLock(FD, LOCK_UNLOCK, 0, 0),
    read: (files: DirectFiles) => files.read(FD, LINE, 0),
    write: (files: DirectFiles) => files.write(FD, LINE, 0),
    sync: (files: DirectFiles) => files.sync(FD),
  };
  for (const [what, call] of Object.entries(calls)) {
    const { calls, files } = fixture();
    calls.result = -ERRNO.ENOSPC;
    equal(call(files), -ERRNO.ENOSPC);
    equal(files.isBroken(FD), false, `${what}: a full disk does not lose the lock`);
    calls.result = -ERRNO.EIO;
    equal(call(files), -ERRNO.EIO);
    equal(files.isBroken(FD), true, what);
    files.close(FD);
    equal(files.isBroken(FD), false, what);
  }
});
