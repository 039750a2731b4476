/**
 * Reads a directory's mount options and, on NFSv4, the server's NFS lease time and this host's client
 * identity.
 *
 * The mount is looked up by the id that the kernel reports for every open file. Matching paths would be
 * unreliable because of symlinks, bind mounts and stacked mounts.
 *
 * Sources: proc_pid_mountinfo(5), proc_pid_fdinfo(5), proc_pid_mountstats(5), nfs(5); Linux
 * `Documentation/filesystems/nfs/client-identifier.rst` and `fs/nfs/nfs4super.c`.
 *
 * @module
 */
import { statfsSync } from "node:fs";
import { type KernelTextCalls, readKernelText } from "../../../../ffi/libc.ts";

/** `NFS_SUPER_MAGIC` of statfs(2). */
const NFS_TYPE = 0x6969;
export const NFS_NEEDS_FFI = "NFS requires FFI. Use a local disk, or run with --allow-ffi";

/** How the NFS server identifies a host, and what distinguishes two hosts with the same identity. */
export interface HostIdentity {
  readonly hostname: string;
  /** The NFS client identifier, if an administrator has set one, or an empty string. */
  readonly identifier: string;
  /** Changes with every boot. */
  readonly bootId: string;
  /** The address of the host, as its kernel reported it to the server. */
  readonly address: string;
}

/**
 * Whether two different hosts have the same NFS client identity. The server treats them as one host that
 * keeps rebooting, so each silently destroys the other's locks.
 */
export function identitiesCollide(one: HostIdentity, other: HostIdentity): boolean {
  const sameName = one.hostname === other.hostname && one.identifier === other.identifier;
  return sameName && (one.bootId !== other.bootId || one.address !== other.address);
}

/** Explains that the active daemon's host has this host's identity. */
export function describeTwin({ address, hostname }: HostIdentity): string {
  return `the active server at ${address} runs on another host that is also named ${hostname}: ` +
    "the NFS server treats both as one client, so each destroys the other's locks";
}

/** An entry of `/proc/self/mountinfo`. */
export interface Mount {
  /** The type of the file system, e.g. `ext4`, `nfs4`, `fuse.sshfs`. */
  readonly type: string;
  /** The mount point. */
  readonly point: string;
  /** The source, e.g. `/dev/sda1` or `server:/export`. */
  readonly source: string;
  /** Options of the mount and of the file system. */
  readonly options: readonly string[];
}

/** The properties of the NFS mount of a directory. */
export interface NfsFacts {
  readonly mount: Mount;
  /**
   * The server's NFS lease time, in milliseconds; undefined below NFSv4, or if the kernel does not report it.
   */
  readonly nfsLeaseMs: number | undefined;
  /** Whether the kernel silently reacquires lost locks (`recover_lost_locks`), or undefined if unknown. */
  readonly recoversLostLocks: boolean | undefined;
  readonly host: HostIdentity;
}

/** Whether a directory is known to be on NFS. */
export function isOnNfs(directory: string, libc: KernelTextCalls | undefined): boolean {
  if (libc) return detectNfs(libc, directory) !== undefined;
  return Deno.build.os === "linux" && statfsSync(directory).type === NFS_TYPE;
}

/** Returns the properties of a directory's NFS mount, or undefined if it is not on NFS. */
export function detectNfs(calls: KernelTextCalls, directory: string): NfsFacts | undefined {
  const fd = calls.openForReading(`${directory}/.`);
  if (fd < 0) return undefined;
  try {
    return nfsFacts(calls, fd);
  } finally {
    calls.close(fd);
  }
}

/** Returns the properties of an open directory's NFS mount, or undefined if it is not on NFS. */
export function nfsFacts(calls: KernelTextCalls, fd: number): NfsFacts | undefined {
  const mount = mountOf(calls, fd);
  if (mount === undefined || !/^nfs4?$/.test(mount.type)) return undefined;
  const line = (path: string) => readKernelText(calls, path)?.trim();
  const setting = line("/sys/module/nfs/parameters/recover_lost_locks");
  const identifier = line("/sys/fs/nfs/net/nfs_client/identifier") ?? "";
  return {
    mount,
    nfsLeaseMs: nfsLeaseMsOf(readKernelText(calls, "/proc/self/mountstats") ?? "", mount.point),
    recoversLostLocks: setting === undefined ? undefined : setting !== "N" && setting !== "0",
    host: {
      hostname: line("/proc/sys/kernel/hostname") ?? "",
      identifier: identifier === "(null)" ? "" : identifier,
      bootId: line("/proc/sys/kernel/random/boot_id") ?? "",
      address: optionOf(mount, "clientaddr") ?? "",
    },
  };
}

/** Returns the mount of an open file or directory; undefined if the kernel does not report it. */
export function mountOf(calls: KernelTextCalls, fd: number): Mount | undefined {
  const [, id] = /^mnt_id:\s*(\d+)$/m.exec(readKernelText(calls, `/proc/self/fdinfo/${fd}`) ?? "") ?? [];
  const mountInfo = readKernelText(calls, "/proc/self/mountinfo");
  return id === undefined || mountInfo === undefined ? undefined : findMount(mountInfo, Number(id));
}

/**
 * Finds the mount with that id in the text of a `mountinfo`.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const mountInfo = "36 35 98:0 / /mnt/my\\040disk rw,noatime master:1 - ext4 /dev/sda1 rw\n";
 * equal(findMount(mountInfo, 36)?.point, "/mnt/my disk");
 * equal(findMount(mountInfo, 35), undefined);
 * ```
 */
export function findMount(mountInfo: string, id: number): Mount | undefined {
  // Spaces, tabs, line ends and backslashes are written as three octal digits.
  const unescaped = (text: string) =>
    text.replace(/\\([0-7]{3})/g, (_, digits: string) => String.fromCharCode(parseInt(digits, 8)));
  for (const line of mountInfo.split("\n")) {
    const fields = line.split(" ");
    const dash = fields.indexOf("-", 6);
    if (Number(fields[0]) !== id || dash < 0) continue;
    const [point = "", options = ""] = fields.slice(4, 6);
    const [type = "", source = "", superOptions = ""] = fields.slice(dash + 1);
    return {
      type,
      point: unescaped(point),
      source: unescaped(source),
      options: `${options},${superOptions}`.split(",").filter((option) => option !== ""),
    };
  }
  return undefined;
}

/** Returns the value of a mount option `name=value`. */
export function optionOf({ options }: Mount, name: string): string | undefined {
  return options.find((option) => option.startsWith(`${name}=`))?.slice(name.length + 1);
}

/**
 * Parses `mountstats` for the NFS lease time, in milliseconds, of the topmost mount at a mount point.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const text = "device s:/ mounted on /mnt/a with fstype nfs4 statvers=1.1\n" +
 *   "\tnfsv4:\tbm0=0x1,lease_time=90,lease_expired=0\n";
 * equal(nfsLeaseMsOf(text, "/mnt/a"), 90_000);
 * equal(nfsLeaseMsOf(text, "/mnt"), undefined);
 * ```
 */
export function nfsLeaseMsOf(mountstats: string, point: string): number | undefined {
  const escapedPoint = point.replace(
    /[\s\\]/g,
    (character) => "\\" + character.charCodeAt(0).toString(8).padStart(3, "0"),
  );
  const blocks = mountstats.split(/^(?=device )/m).filter((text) =>
    text.includes(` mounted on ${escapedPoint} with `)
  );
  const [, seconds] = /\blease_time=(\d+)/.exec(blocks.at(-1) ?? "") ?? [];
  return seconds === undefined ? undefined : Number(seconds) * 1_000;
}
