/**
 * Covers every verdict of the directory checks with synthetic inputs.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { ERRNO } from "../../../../../ffi/errno.ts";
import {
  assessClock,
  assessDescriptors,
  assessFileSystem,
  assessMount,
  assessSpace,
  assessWriting,
} from "../../../../../server/observe/checks/directory.ts";
import {
  formatFinding,
  formatReport,
  type Verdict,
  worstOf,
} from "../../../../../server/observe/checks/finding.ts";
import { findMount, type Mount } from "../../../../../server/store/directory/nfs/mount.ts";
import { CLOCK_START_MS } from "../../../../../server/store/token_floor.ts";

const MIB = 1024 * 1024;
const DAY_MS = 24 * 3_600_000;

function mount(type: string, options: readonly string[] = ["rw"]): Mount {
  return { type, point: "/srv", source: "/dev/sdb1", options };
}

Deno.test("assessFileSystem accepts local types, rejects unsafe ones and warns about unknown ones", () => {
  // Magic numbers as statfs(2) lists them.
  const cases: readonly [number, string | undefined, Verdict][] = [
    [0xef53, "ext4", "ok"],
    [0xef53, undefined, "ok"],
    [0x58465342, "xfs", "ok"],
    [0x9123683e, "btrfs", "ok"],
    [0x2fc12fc1, "zfs", "ok"],
    [0x01021994, "tmpfs", "ok"],
    [0x794c7630, "overlay", "ok"],
    [0xf2f52010, "f2fs", "ok"],
    [0xca451a4e, "bcachefs", "ok"],
    [0x858458f6, "ramfs", "ok"],
    [0x6969, "nfs4", "ok"],
    [0x6969, "nfs", "fail"],
    [0x6969, undefined, "fail"],
    [0xff534d42, "cifs", "fail"],
    [0xfe534d42, "cifs", "fail"],
    [0x65735546, "fuse.sshfs", "fail"],
    [0x65735546, "virtiofs", "fail"],
    [0x01021997, "9p", "fail"],
    [0x5346414f, "afs", "fail"],
    [0x00c36400, "ceph", "fail"],
    [0x01161970, "gfs2", "fail"],
    [0x7461636f, "ocfs2", "fail"],
    [0x9fa0, "proc", "fail"],
    [0x4d44, "vfat", "warn"],
    [0x4d44, undefined, "warn"],
  ];
  for (const [magic, type, verdict] of cases) {
    const finding = assessFileSystem(magic, type === undefined ? undefined : mount(type));
    equal(finding.verdict, verdict, `${magic.toString(16)} ${type}`);
    equal(finding.advice === undefined, verdict === "ok", "only warnings and failures have advice");
    if (type !== undefined) ok(finding.text.startsWith(`${type} (/dev/sdb1 on /srv)`), finding.text);
  }
  match(assessFileSystem(0x65735546, mount("virtiofs")).text, /another kernel/);
  match(assessFileSystem(0x65735546, mount("fuse.sshfs")).text, /FUSE/);
});

Deno.test("assessMount rejects read-only mounts and warns about unsafe sync options", () => {
  equal(assessMount(mount("ext4", ["rw", "noatime"]), false).verdict, "ok");
  equal(assessMount(mount("ext4", ["ro", "noatime"]), false).verdict, "fail");
  equal(assessMount(mount("ext4"), true).verdict, "fail");
  equal(assessMount(undefined, true).verdict, "fail");
  equal(assessMount(undefined, false).verdict, "skip");
  for (const option of ["nobarrier", "barrier=0", "volatile", "fsync=volatile", "fsync_mode=nobarrier"]) {
    const { verdict, advice } = assessMount(mount("ext4", ["rw", option]), false);
    deepEqual([verdict, advice], ["warn", `mount it without ${option}`]);
  }
  equal(assessMount(mount("ext4", ["rw", "errors=remount-ro", "barrier=1"]), false).verdict, "ok");
});

Deno.test("assessWriting gives advice for each kind of failure", () => {
  equal(assessWriting(undefined).verdict, "ok");
  const advice = (errno: number, worst = "fail") => {
    const finding = assessWriting({ verb: "make", errno });
    equal(finding.verdict, worst);
    return finding.advice ?? "";
  };
  match(advice(ERRNO.EACCES), /chown/);
  match(advice(ERRNO.EROFS), /chown/);
  // Names that already have a lock file can still be locked.
  match(advice(ERRNO.ENOSPC, "warn"), /free up disk space/);
  match(advice(ERRNO.EDQUOT, "warn"), /free up disk space/);
  match(advice(ERRNO.EMFILE), /open file limit/);
  match(advice(ERRNO.EIO), /kernel log/);
});

Deno.test("assessDescriptors requires enough descriptors for 90% of the connection limit", () => {
  const limits = { connectionsMax: 1_000 };
  deepEqual(
    [191, 192, 5_495, 5_496, Infinity].map((hard) => assessDescriptors(hard, limits).verdict),
    ["fail", "warn", "warn", "ok", "ok"],
  );
  // The suggested limit passes the check.
  const { advice = "" } = assessDescriptors(1_000, limits);
  const [, number] = /limit to (\d+)/.exec(advice) ?? [];
  equal(assessDescriptors(Number(number), limits).verdict, "ok");
});

Deno.test("assessSpace warns when disk space or inodes run low", () => {
  equal(assessSpace(16 * MIB, 1_000).verdict, "ok");
  for (
    const [bytes, inodes, text] of [
      [16 * MIB - 1, 1_000, "only 15 MiB"],
      [16 * MIB, 999, "only 999 inodes"],
      [0, 0, "only 0 MiB and 0 inodes"],
    ] as const
  ) {
    const finding = assessSpace(bytes, inodes);
    deepEqual([finding.verdict, finding.text], ["warn", text]);
  }
  deepEqual(assessSpace(20 * 1024 * MIB, Infinity), { check: "free space", verdict: "ok", text: "20 GiB" });
});

Deno.test("assessClock compares the clock with the earliest plausible date", () => {
  const now = CLOCK_START_MS + 300 * DAY_MS;
  equal(assessClock(now).verdict, "ok");
  const unset = assessClock(0);
  equal(unset.verdict, "warn");
  match(unset.text, /1970-01-01/);
});

Deno.test("findMount finds a mount by id, with or without optional fields", () => {
  const table = [
    "22 27 0:21 / /proc rw,relatime - proc proc rw",
    "27 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw,errors=remount-ro",
    "36 27 0:99 /export /mnt/a\\040b\\134c ro,nosuid shared:5 master:1 propagate_from:2 - nfs4 app3:/x rw,vers=4.2",
    "37 27 0:98 / /half",
    "",
  ].join("\n");
  deepEqual(findMount(table, 27), {
    type: "ext4",
    point: "/",
    source: "/dev/vda",
    options: ["rw", "relatime", "rw", "errors=remount-ro"],
  });
  deepEqual(findMount(table, 36), {
    type: "nfs4",
    point: "/mnt/a b\\c",
    source: "app3:/x",
    options: ["ro", "nosuid", "rw", "vers=4.2"],
  });
  equal(findMount(table, 22)?.type, "proc");
  equal(findMount(table, 1), undefined);
  equal(findMount(table, 37), undefined, "a malformed line is ignored");
});

Deno.test("findings are formatted as lines and summarized by the worst verdict", () => {
  const [good, bad] = [
    { check: "mount", verdict: "ok", text: "rw" },
    { check: "file system", verdict: "fail", text: "nfs", advice: "move" },
  ] as const;
  equal(
    formatReport([good, bad]),
    "ok    mount        rw\nfail  file system  nfs\n                   → move\n",
  );
  equal(formatFinding(bad), "file system: nfs; move");
  const order: readonly Verdict[] = ["ok", "skip", "warn", "fail"];
  for (const [index, verdict] of order.entries()) {
    const findings = order.slice(0, index + 1).map((each) => ({ check: "x", verdict: each, text: "" }));
    equal(worstOf(findings), verdict);
    equal(worstOf(findings.reverse()), verdict);
  }
});
