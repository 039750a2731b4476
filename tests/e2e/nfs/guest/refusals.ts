/**
 * Unsupported mounts, and how the daemon and doctor report them.
 *
 * @module
 */
import { equal, match, ok } from "node:assert/strict";
import {
  exportedDirectory,
  KILL_AFTER_SECONDS,
  KILLED,
  mountOf,
  program,
  run,
  serve,
  startOn,
} from "./fixture.ts";

const BAD: Readonly<Record<string, readonly [options: string, fault: RegExp]>> = {
  "NFSv3 without locks between hosts": ["vers=3,nolock", /local_lock=all: locks are local to this host/],
  "NFSv3 with local locks": ["vers=3,local_lock=all", /local_lock=all/],
  "NFSv4.0": ["vers=4.0", /NFS version: 4.0 has no sessions/],
  "a soft mount": ["vers=4.2,soft", /soft: a call that times out/],
};

for (const [what, [options, fault]] of Object.entries(BAD)) {
  Deno.test(`a daemon does not start on ${what}`, async () => {
    const directory = exportedDirectory();
    await run("nfs-mount", "b", options);
    try {
      const { code, text } = await serve("host-b", mountOf("b") + directory);
      equal(code, 69, text);
      match(text, fault);
      match(text, /vers=4\.2,hard/, "the error suggests mount options");
    } finally {
      await run("nfs-mount", "b");
    }
  });
}

Deno.test("a daemon does not start if the kernel reacquires lost locks", async () => {
  const parameter = "/sys/module/nfs/parameters/recover_lost_locks";
  Deno.writeTextFileSync(parameter, "Y");
  try {
    const { code, text } = await serve("host-b", mountOf("b") + exportedDirectory());
    equal(code, 69);
    match(text, /lost locks: the kernel silently reacquires lost locks.*echo N > /);
  } finally {
    Deno.writeTextFileSync(parameter, "N");
  }
});

Deno.test("doctor detects a directory, symlink or FIFO in place of a lock file", async () => {
  const directory = exportedDirectory();
  const plant = 'cd "$NFS_SRV$0" && mkdir a.lck && ln -s nowhere b.lck && mkfifo c.lck && touch d.lck';
  await run("sh", "-c", plant, directory);
  const { text } = await program("host-b", "doctor", "--directory", mountOf("b") + directory);
  match(text, /not regular files, .*: [abc]\.lck \(3 in total\)/);
});

Deno.test("doctor accepts a supported mount, beside another host's daemon", async () => {
  const directory = exportedDirectory();
  await using _one = await startOn("a", directory);
  const { code, text } = await program("host-b", "doctor", "--directory", mountOf("b") + directory);
  equal(code, 0, text);
  for (
    const check of [
      "NFS version",
      "NFS options",
      "lost locks",
      "lease time",
      "host name",
      "server clock",
    ]
  ) {
    ok(new RegExp(`^ok +${check} `, "m").test(text), `${check} in ${text}`);
  }
});

// This test must run last, and leaves cleanup to the guest's shutdown. Two hosts with the same NFS client id
// recover endlessly, and a process that exits meanwhile can hang the kernel's NFS client
// ("nfs4_schedule_state_manager: kthread_run: -4").
Deno.test(
  "a daemon refuses a duplicate NFS client id",
  { sanitizeOps: false, sanitizeResources: false },
  async () => {
    const directory = exportedDirectory();
    await startOn("a", directory);
    await run("nfs-mount", "b", "vers=4.2", "host-a");
    const { code, text } = await serve("host-a", mountOf("b") + directory);
    ok(!text.includes("server.ready"), text);
    // The two NFS clients keep invalidating each other's sessions, so sometimes none of the new host's calls
    // complete.
    if (code === KILLED) {
      return console.log(
        `duplicate host name: the new daemon hung for ${KILL_AFTER_SECONDS} s, and did not serve`,
      );
    }
    equal(code, 69, text);
    match(text, /the active server at 10\.9\.1\.2 runs on another host that is also named host-a/);
  },
);
