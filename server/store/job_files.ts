/**
 * Stores job records for the directory and standalone stores. I/O is asynchronous, so a sync does not block
 * the event loop. On NFS, this code runs in a worker (`directory/nfs/job_thread.ts`).
 *
 * Each write creates an immutable file, `KEY.TOKEN.REVISION.json`, and deletes the older ones. The highest
 * token and revision win, which fences a former holder's late write. Every operation starts by opening the
 * folder, which makes an NFS client revalidate its cache (nfs(5), "Close-to-open cache consistency").
 *
 * @module
 */
import { constants, open } from "node:fs/promises";
import { dirname } from "node:path";
import { jobKey, type JobRecord, type JobStore } from "./job_store.ts";

const FILE_NAME = /^([0-9a-f]{64})\.(\d+)\.(\d+)\.(json|new)$/;
/** Another daemon can replace a file between the scan and the read. */
const READ_ATTEMPTS = 3;
const IS_WINDOWS = Deno.build.os === "windows";
const [S_ISGID, S_IWGRP] = [0o2000, 0o020];

interface Version {
  readonly path: string;
  readonly key: string;
  readonly token: number;
  readonly revision: number;
  readonly isComplete: boolean;
}

export class JobFiles implements JobStore {
  readonly #folder: string;
  /** The result of the last {@link list}, by path. */
  #cache = new Map<string, JobRecord>();

  /** The first write creates `folder`, whose parent must exist. */
  constructor(folder: string) {
    this.#folder = folder;
  }

  async read(name: string): Promise<JobRecord | undefined> {
    const [record] = (await this.#load(jobKey(name))).values();
    return record;
  }

  async list(): Promise<readonly JobRecord[]> {
    this.#cache = await this.#load("");
    return [...this.#cache.values()];
  }

  async write(record: JobRecord): Promise<void> {
    const key = jobKey(record.name);
    const older = (await this.#scan(key)).filter(({ token }) => token <= record.token);
    if (older.length === 0) await this.#createFolder();
    const path = `${this.#folder}/${key}.${record.token}.${(older.at(-1)?.revision ?? 0) + 1}`;
    try {
      using file = await Deno.open(`${path}.new`, { write: true, createNew: true, mode: 0o600 });
      await inheritOwner(`${path}.new`, 0o600);
      const bytes = new TextEncoder().encode(`${JSON.stringify(record)}\n`);
      for (let at = 0; at < bytes.length;) at += await file.write(bytes.subarray(at));
      await file.sync();
    } catch (error) {
      await Deno.remove(`${path}.new`).catch(ignore(Deno.errors.NotFound));
      throw error;
    }
    await Deno.rename(`${path}.new`, `${path}.json`);
    await syncFolder(this.#folder);
    await removeAll(older);
  }

  async remove(name: string): Promise<void> {
    await removeAll(await this.#scan(jobKey(name)));
    await syncFolder(this.#folder);
  }

  async #createFolder(): Promise<void> {
    await Deno.mkdir(this.#folder, { mode: 0o700 })
      .then(() => inheritOwner(this.#folder, 0o700), ignore(Deno.errors.AlreadyExists));
    await syncFolder(dirname(this.#folder));
  }

  /** Reads the current records whose key starts with `prefix`, by path. */
  async #load(prefix: string, attempt = 1): Promise<Map<string, JobRecord>> {
    const complete = (await this.#scan(prefix)).filter(({ isComplete }) => isComplete);
    const records = new Map<string, JobRecord>();
    for (const path of new Map(complete.map(({ key, path }) => [key, path])).values()) {
      try {
        records.set(path, this.#cache.get(path) ?? JSON.parse(await Deno.readTextFile(path)));
      } catch (cause) {
        if (attempt === READ_ATTEMPTS) throw new Error(`Cannot read ${path}: ${cause}`, { cause });
        const key = complete.find((version) => version.path === path)!.key;
        for (const entry of await this.#load(key, attempt + 1)) records.set(...entry);
      }
    }
    return records;
  }

  /** Returns the files whose key starts with `prefix`, oldest first. */
  async #scan(prefix: string): Promise<Version[]> {
    const entries = () => Array.fromAsync(Deno.readDir(this.#folder));
    const found = await entries().catch(async (error) => {
      ignore(Deno.errors.NotFound)(error);
      // NFS caches the absence of the folder until its parent is revalidated.
      await Array.fromAsync(Deno.readDir(dirname(this.#folder)));
      return await entries().catch(ignore(Deno.errors.NotFound)) ?? [];
    });
    return found.flatMap(({ name, isSymlink }) => {
      const [, key, token, revision, suffix] = name.startsWith(prefix) && FILE_NAME.exec(name) || [];
      if (key === undefined || isSymlink) return [];
      const path = `${this.#folder}/${name}`;
      return { path, key, token: Number(token), revision: Number(revision), isComplete: suffix === "json" };
    }).sort((a, b) => a.token - b.token || a.revision - b.revision);
  }
}

/** Gives a new file its folder's owner and group access, because daemons may run as different users. */
async function inheritOwner(path: string, ownerMode: number): Promise<void> {
  if (IS_WINDOWS) return;
  const [{ uid, gid, mode }, own] = await Promise.all([Deno.stat(dirname(path)), Deno.lstat(path)]);
  const isForGroup = (mode! & S_IWGRP) !== 0;
  if (own.uid === uid && !isForGroup) return;
  // Use a descriptor, so that the folder's owner cannot redirect root with a symbolic link.
  await using file = await open(path, constants.O_RDONLY | constants.O_NOFOLLOW);
  // Only root can change the owner, and only a member can change the group.
  const isChanged = await file.chown(uid!, gid!).catch(() => file.chown(own.uid!, gid!)).then(
    () => true,
    () => false,
  );
  if (isChanged && isForGroup) await file.chmod(ownerMode | ownerMode >> 3 | own.mode! & S_ISGID);
}

async function removeAll(versions: readonly Version[]): Promise<void> {
  for (const { path } of versions) await Deno.remove(path).catch(ignore(Deno.errors.NotFound));
}

async function syncFolder(path: string): Promise<void> {
  if (IS_WINDOWS) return;
  using folder = await Deno.open(path);
  await folder.sync();
}

function ignore(expected: new () => Error): (error: unknown) => undefined {
  return (error) => {
    if (!(error instanceof expected)) throw error;
  };
}
