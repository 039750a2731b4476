import { equal, ok, throws } from "node:assert/strict";
import { Libc } from "../../../../../ffi/libc.ts";
import { MemberDirectory } from "../../../../../server/cluster/managed/etcd_process.ts";
import { MemberError } from "../../../../../server/config/managed_cluster.ts";
import { temporaryDirectory } from "../../../../support/daemon/daemon.ts";
import { eventually } from "../../../../support/eventually.ts";
import { hasPython } from "../../../../support/faults/foreign_locker.ts";

function open(directory: string, libc: Libc): MemberDirectory {
  const self = { host: "127.0.0.1", port: 2379 };
  return new MemberDirectory({ hosts: [self], self, directory, bootstrap: false, tls: undefined }, libc);
}

/** Starts a sleeping process that takes the given name only after `onSpawn` has run. */
async function startSleeper(
  directory: string,
  name: string,
  onSpawn?: (pid: number) => void,
): Promise<Deno.ChildProcess> {
  const program = `${directory}/programs/${name}`;
  Deno.mkdirSync(`${directory}/programs`, { recursive: true });
  Deno.symlinkSync("/usr/bin/sleep", program);
  const args = ["-c", 'read go; exec "$0" 600', program];
  const child = new Deno.Command("sh", { args, stdin: "piped", stdout: "null", stderr: "null" }).spawn();
  onSpawn?.(child.pid);
  await child.stdin.close();
  await eventually(
    "the process has changed its name",
    () => Deno.readTextFileSync(`/proc/${child.pid}/comm`) === `${name}\n`,
  );
  return child;
}

/** Returns a process's start time from /proc. */
function startOf(pid: number): string {
  const [, fields = ""] = Deno.readTextFileSync(`/proc/${pid}/stat`).split(") ");
  return fields.split(" ")[19] ?? "";
}

Deno.test("MemberDirectory is locked by one daemon at a time", () => {
  using root = temporaryDirectory();
  using libc = Libc.open();
  {
    using _one = open(root.path, libc);
    throws(() => open(root.path, libc), (error) => {
      ok(error instanceof MemberError);
      equal(
        error.message,
        `Cannot run etcd: another daemon is using "${root.path}". Stop it, or use another directory.`,
      );
      return true;
    });
  }
  using _next = open(root.path, libc);
});

Deno.test("[I-2] MemberDirectory detects data restored one level too high", () => {
  using root = temporaryDirectory();
  using libc = Libc.open();
  Deno.mkdirSync(`${root.path}/member/wal`, { recursive: true });
  throws(() => open(root.path, libc), /misplaced data in \S+\/member\. Move it to \S+\/etcd\/member\.$/);
});

Deno.test("MemberDirectory detects history by the write-ahead log, and clears data without one", () => {
  using root = temporaryDirectory();
  using libc = Libc.open();
  using directory = open(root.path, libc);
  equal(directory.hasHistory, false);
  Deno.mkdirSync(`${root.path}/etcd/member/wal`, { recursive: true });
  Deno.mkdirSync(`${root.path}/etcd/member/snap`);
  equal(directory.hasHistory, false, "an empty WAL directory is not history");
  directory.clear();
  equal([...Deno.readDirSync(`${root.path}/etcd`)].length, 0);
  Deno.mkdirSync(`${root.path}/etcd/member/wal`, { recursive: true });
  Deno.writeTextFileSync(`${root.path}/etcd/member/wal/0-0.wal`, "");
  equal(directory.hasHistory, true);
  throws(() => directory.clear());
});

Deno.test("MemberDirectory terminates an orphaned etcd", async () => {
  using root = temporaryDirectory();
  using libc = Libc.open();
  let orphan;
  {
    using before = open(root.path, libc);
    equal(await before.stopOrphan(), undefined, "there is no orphan yet");
    orphan = await startSleeper(root.path, "etcd-3.5", (pid) => before.writePid(pid));
  }
  using after = open(root.path, libc);
  equal(await after.stopOrphan(), orphan.pid);
  equal((await orphan.status).signal, "SIGTERM");
  equal(await after.stopOrphan(), undefined);
});

/** A script that prints its port and exits its main thread, while another thread keeps the port open. */
const HEADLESS = `
import ctypes, socket, threading, time
open("/proc/self/comm", "w").write("etcd")
port = socket.create_server(("127.0.0.1", 0))
threading.Thread(target=time.sleep, args=(600,)).start()
print(port.getsockname()[1], flush=True)
ctypes.CDLL(None).pthread_exit(None)
`;

Deno.test({
  name: "MemberDirectory waits for all of an orphan's threads to exit",
  ignore: !hasPython(),
  async fn() {
    using root = temporaryDirectory();
    using libc = Libc.open();
    const orphan = new Deno.Command("python3", { args: ["-c", HEADLESS], stdin: "null", stdout: "piped" })
      .spawn();
    const reader = orphan.stdout.pipeThrough(new TextDecoderStream()).getReader();
    const port = Number((await reader.read()).value);
    await eventually("the orphan's main thread has exited", () => {
      return / Z /.test(Deno.readTextFileSync(`/proc/${orphan.pid}/stat`));
    });
    Deno.writeTextFileSync(`${root.path}/etcd.pid`, `${orphan.pid} ${startOf(orphan.pid)}`);
    using directory = open(root.path, libc);
    equal(await directory.stopOrphan(), orphan.pid);
    Deno.listen({ hostname: "127.0.0.1", port }).close();
    equal((await orphan.status).signal, "SIGTERM");
    await reader.cancel();
  },
});

Deno.test("MemberDirectory spares a process with a different name or start time", async () => {
  using root = temporaryDirectory();
  using libc = Libc.open();
  const other = await startSleeper(root.path, "other");
  const etcd = await startSleeper(root.path, "etcd");
  for (
    const note of [`${other.pid} ${startOf(other.pid)}`, `${etcd.pid} 1`, `${etcd.pid}`, "", "etcd", "-1 5"]
  ) {
    Deno.writeTextFileSync(`${root.path}/etcd.pid`, note);
    using directory = open(root.path, libc);
    equal(await directory.stopOrphan(), undefined, note);
  }
  for (const process of [other, etcd]) {
    process.kill("SIGKILL");
    equal((await process.status).signal, "SIGKILL");
  }
});

Deno.test("MemberDirectory does not write through a symbolic link", () => {
  using root = temporaryDirectory();
  using libc = Libc.open();
  Deno.writeTextFileSync(`${root.path}/precious`, "kept");
  Deno.symlinkSync(`${root.path}/precious`, `${root.path}/etcd.pid`);
  throws(() => {
    using directory = open(root.path, libc);
    directory.writePid(Deno.pid);
  }, /etcd\.pid is a symbolic link/);
  equal(Deno.readTextFileSync(`${root.path}/precious`), "kept");
});
