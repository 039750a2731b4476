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
  answer = FD;
  readonly asked: string[] = [];

  open = (path: string, mode: string) => this.#asked(`open ${path} ${mode}`);
  changedMs = () => 0;
  openDirect = (path: string, mode: string) => this.#asked(`openDirect ${path} ${mode}`);
  openForReading = (path: string) => this.#asked(`openForReading ${path}`);
  close = (fd: number) => this.#asked(`close ${fd}`);
  tryLock = () => this.#asked("tryLock");
  conflicting = () => this.#asked("conflicting");
  read = () => this.#asked("read");
  write = () => this.#asked("write");
  sync = () => this.#asked("sync");
  status = () => this.#asked("status");
  statusAt = () => this.#asked("status");
  links = () => this.#asked("links");
  linksAt = (fd: number, path: string) => this.#asked(`linksAt ${fd} ${path}`);
  unlink = () => this.#asked("unlink");
  bootMs = () => this.nowMs;

  #asked(what: string): number {
    this.asked.push(what);
    this.nowMs += 1_000;
    return this.answer;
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
  deepEqual(calls.asked.splice(0), ["openDirect /d/x open-or-create", "openDirect /d/x open-or-create"]);
  equal(files.open("/d/x", "existing"), FD);
  deepEqual(calls.asked, ["openForReading /d", `close ${FD}`, "openDirect /d/x existing"]);
  calls.answer = -ERRNO.EACCES;
  equal(files.open("/d/x", "existing"), -ERRNO.EACCES);
});

Deno.test("DirectFiles dates a proof from the start of the read", () => {
  const { calls, files } = fixture();
  equal(files.provenMs(FD), -Infinity);
  files.read(FD, LINE, 0);
  equal(files.provenMs(FD), 0);
  calls.nowMs = 5_000;
  equal(files.prove(FD, LINE), 5_000);
  calls.answer = -ERRNO.EIO;
  files.read(FD, LINE, 0);
  equal(files.provenMs(FD), 0, "a read that failed proves nothing");
  calls.answer = 0;
  files.write(FD, LINE, 0);
  files.tryLock(FD, LOCK_WRITE, 0, 1);
  equal(files.provenMs(FD), 0, "nor does what says nothing of the locks that there are");
  files.close(FD);
  equal(files.provenMs(FD), -Infinity, "the next file with that number is another one");
});

Deno.test("DirectFiles.prove distinguishes a lost lock from a closed descriptor", () => {
  const { calls, files } = fixture();
  for (const errno of [ERRNO.EIO, ERRNO.ESTALE]) {
    calls.answer = -errno;
    equal(files.prove(FD, LINE), "lost");
  }
  calls.answer = -ERRNO.EBADF;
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
    calls.answer = -ERRNO.ENOSPC;
    equal(call(files), -ERRNO.ENOSPC);
    equal(files.isBroken(FD), false, `${what}: a full disk takes no lock away`);
    calls.answer = -ERRNO.EIO;
    equal(call(files), -ERRNO.EIO);
    equal(files.isBroken(FD), true, what);
    files.close(FD);
    equal(files.isBroken(FD), false, what);
  }
});
