/**
 * Connects a daemon's system interfaces to the simulated disk: libc, Deno's file API and the NFS workers.
 *
 * @module
 */
import { AsyncLocalStorage } from "node:async_hooks";
import { dirname } from "node:path";
import { ERRNO, errnoName } from "../../ffi/errno.ts";
import { LOCK_READ, LOCK_UNLOCK, LOCK_WRITE } from "../../ffi/file_calls.ts";
import { Libc } from "../../ffi/libc.ts";
import "../../server/store/directory/nfs/nfs_worker.ts";
import { type Disk, Inode } from "./disk.ts";
import { Channel, type Host, type World } from "./world.ts";

type OnMessage = (event: { readonly data: unknown }) => void;

/** The worker's real entry point runs on this thread, with this thread's global object as its scope. */
const SCOPE = globalThis as unknown as { onmessage: OnMessage; postMessage(data: unknown): void };
const onFirstMessage = SCOPE.onmessage;
const REPLY = new AsyncLocalStorage<(data: unknown) => void>();
SCOPE.postMessage = (data) => REPLY.getStore()!(data);

export function replaceSystem(world: World, disk: Disk, isNfs: boolean): void {
  const libc = libcOf(world, disk, isNfs);
  world.replace(Libc, { open: () => libc, openIfAvailable: () => libc });
  world.replace(Deno, fileApiOf(disk));
  world.replace(Deno, {
    get pid() {
      return world.current.pid;
    },
  });
  world.replace(Atomics, { wait: () => "timed-out" });
  world.replace(globalThis, { Worker: InlineWorker.bind(null, world) });
}

/** Runs each job as one event, after a random delay, and only while the NFS server is reachable. */
class InlineWorker {
  onmessage: OnMessage = () => {};
  #handler = onFirstMessage;
  #stalledUntilMs = 0;
  readonly #jobs: Channel;
  readonly #replies: Channel;

  constructor({ current, current: { host, world } }: World) {
    const blockedUntilMs = () =>
      Math.max(host.storeOfflineUntilMs, this.#stalledUntilMs, host.isStoreStalled ? world.nowMs + 1 : 0);
    this.#jobs = new Channel(current, blockedUntilMs);
    this.#replies = new Channel(current, () => 0, 0.2);
  }

  postMessage(data: unknown): void {
    const { random, world } = this.#jobs.to;
    if (random.oneIn(40)) this.#stalledUntilMs = world.nowMs + random.ms(300);
    this.#jobs.send(() => {
      const reply = (data: unknown) => this.#replies.send(() => this.onmessage({ data }));
      SCOPE.onmessage = this.#handler;
      REPLY.run(reply, this.#handler, { data });
      this.#handler = SCOPE.onmessage;
      world.current.host.onNfsCall?.();
    });
  }

  terminate(): void {
    this.onmessage = this.#handler = () => {};
  }
}

function kernelText(
  path: string,
  { name, bootAtMs }: Host,
  isNfs: boolean,
  nfsLeaseMs: number,
): string | undefined {
  if (path.startsWith("/proc/self/fdinfo/")) return "mnt_id: 1";
  const mount = isNfs ? `nfs4 s:/ rw,vers=4.2,hard,local_lock=none,clientaddr=${name}` : "ext4 /dev/sda rw";
  return {
    "/proc/sys/kernel/hostname": name,
    "/proc/sys/kernel/random/boot_id": `${name}-${Math.round(bootAtMs)}`,
    "/proc/self/mountinfo": `1 0 0:0 / / rw - ${mount}`,
    "/proc/self/mountstats": `device s:/ mounted on / with fstype nfs4 lease_time=${nfsLeaseMs / 1_000}`,
    "/sys/module/nfs/parameters/recover_lost_locks": "N",
  }[path];
}

function libcOf(world: World, disk: Disk, isNfs: boolean): object {
  return {
    ...disk,
    openDirect: disk.open,
    openForReading(path: string) {
      const text = kernelText(path, world.current.host, isNfs, disk.nfsLeaseMs);
      if (text === undefined) return disk.open(path.replace(/\/\.$/, ""), "existing");
      return disk.openInode(path, Object.assign(new Inode(0), { bytes: new TextEncoder().encode(text) }));
    },
    changedMs: () => world.root.host.wallMs(),
    bootMs: () => world.current.host.uptimeMs(),
    fileSystem(fd: number) {
      const diskType = isNfs ? 0x6969 : 0xef53;
      const type = disk.descriptors.get(fd)?.path.startsWith("/proc/") ? 0x9fa0 : diskType;
      return { type, freeBytes: 2 ** 40, freeInodes: Infinity };
    },
    readLimit: (_resource: number, into: BigUint64Array) => (into.fill(65_536n), 0),
    tuneSocket: () => true,
    [Symbol.dispose]() {},
  };
}

/** Turns a negative errno into the error that Deno would throw. */
function orThrow(result: number): number {
  if (result >= 0) return result;
  const code = errnoName(-result);
  const kinds: Record<string, typeof Deno.errors.NotFound> = {
    ENOENT: Deno.errors.NotFound,
    EEXIST: Deno.errors.AlreadyExists,
  };
  const kind = kinds[code] ?? Error;
  throw Object.assign(new kind(code), { code });
}

function existing(inode: Inode | undefined): Inode {
  if (!inode) orThrow(-ERRNO.ENOENT);
  return inode!;
}

function infoOf(inode: Inode | undefined) {
  const { ino, isDirectory, bytes: { length: size } } = existing(inode);
  return { ino, isDirectory, isFile: !isDirectory, size, mtime: null, mode: 0o700, uid: 0, gid: 0 };
}

/** Adds a delayed `name` for each `nameSync`. */
function withAsync<T extends object>(world: World, api: T): T {
  const added = Object.entries(api).filter(([name]) => name.endsWith("Sync")).map(([name, call]) => [
    name.slice(0, -"Sync".length),
    (...args: unknown[]) => world.sleep(world.current.random.ms(50)).then(() => call(...args)),
  ]);
  return { ...api, ...Object.fromEntries(added) };
}

function fileApiOf(disk: Disk): object {
  const statSync = (path: string) => infoOf(disk.paths.get(path));
  const mkdirSync = (path: string) => {
    if (!disk.paths.has(dirname(path))) mkdirSync(dirname(path));
    disk.makeDirectory(path);
  };
  const api = withAsync(disk.world, {
    statSync,
    lstatSync: statSync,
    mkdirSync,
    realPathSync: (path: string) => path,
    chownSync() {},
    readFileSync: (path: string) => existing(disk.paths.get(path)).bytes.slice(),
    readTextFileSync: (path: string) => new TextDecoder().decode(existing(disk.paths.get(path)).bytes),
    readDirSync: (path: string) => disk.list(path).map((name) => ({ name, ...statSync(`${path}/${name}`) })),
    removeSync: (path: string) => orThrow(disk.unlink(path)),
    renameSync: (from: string, to: string) => orThrow(disk.rename(from, to)),
    linkSync: (from: string, to: string) => orThrow(disk.link(to, disk.paths.get(from)!)),
    openSync: (path: string, { create, createNew }: Deno.OpenOptions = {}) =>
      fileOf(
        disk,
        orThrow(disk.open(path, createNew ? "create-new" : create ? "open-or-create" : "existing")),
      ),
  });
  return { ...api, readDir: api.readDirSync };
}

function fileOf(disk: Disk, fd: number): object {
  let position = 0;
  const advance = (result: number) => (position += orThrow(result), result);
  return withAsync(disk.world, {
    seekSync: (offset: number) => position = offset,
    readSync: (into: Uint8Array) => advance(disk.read(fd, into, position)) || null,
    writeSync: (from: Uint8Array) => advance(disk.write(fd, from, position)),
    truncateSync: (size = 0) => orThrow(disk.truncate(fd, size)),
    syncSync: () => orThrow(disk.sync(fd)),
    syncDataSync: () => orThrow(disk.sync(fd)),
    statSync: () => infoOf(disk.descriptors.get(fd)?.inode),
    tryLockSync: (isExclusive: boolean) => disk.tryLock(fd, isExclusive ? LOCK_WRITE : LOCK_READ, 0, 0) === 0,
    lockSync() {},
    unlockSync: () => disk.tryLock(fd, LOCK_UNLOCK, 0, 0),
    close: () => disk.close(fd),
    [Symbol.dispose]: () => disk.close(fd),
  });
}
