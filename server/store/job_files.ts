/**
 * Stores job records in a directory with lock files. I/O is asynchronous, so a sync does not block
 * the event loop. On NFS, this code runs in a worker (`directory/nfs/job_thread.ts`).
 *
 * Each write creates an immutable file, `KEY.TOKEN.REVISION.json`, and deletes the older ones. The highest
 * token and revision win, which fences a former holder's late write. Every operation starts by opening the
 * folder, which makes an NFS client revalidate its cache (nfs(5), "Close-to-open cache consistency").
 *
 * A job's notes are stored in the same way, as `KEY-pause.0.REVISION.json` and `KEY-alert.0.REVISION.json`.
 *
 * @module
 */
import { constants, open } from "node:fs/promises";
import { dirname } from "node:path";
import { isFields, parseObject } from "../../client/protocol/codec.ts";
import { writeAll } from "../runtime/write_all.ts";
import {
  type DamagedJob,
  damagedJobName,
  jobKey,
  type JobNotes,
  type JobRecord,
  type JobStore,
  type StoredJob,
} from "./job_store.ts";

const FILE_NAME = /^([0-9a-f]{64})(?:-(pause|alert))?\.(\d+)\.(\d+)\.(json|new)$/;
/** Another daemon can replace a file between the scan and the read. */
const READ_ATTEMPTS = 3;
const IS_WINDOWS = Deno.build.os === "windows";
const [S_ISGID, S_IWGRP] = [0o2000, 0o020];

type Part = "record" | keyof JobNotes;

interface Version {
  readonly path: string;
  readonly key: string;
  readonly part: Part;
  readonly token: number;
  readonly revision: number;
  readonly isComplete: boolean;
}

/** The current version of a part. `content` is undefined if the file is damaged. */
interface JobFile extends Version {
  readonly content: unknown;
}

/** Keeps jobs as files in one folder, which several daemons may share. */
export class JobFiles implements JobStore {
  readonly #folder: string;
  /** The contents that the last {@link list} has read, by path. */
  #cache = new Map<string, unknown>();

  /** The first write creates `folder`, whose parent must exist. */
  constructor(folder: string) {
    this.#folder = folder;
  }

  async read(name: string): Promise<StoredJob | DamagedJob | undefined> {
    const job = assemble(await this.#load(jobKey(name)));
    return job && { ...job, name };
  }

  async list(): Promise<readonly (StoredJob | DamagedJob)[]> {
    const files = await this.#load("");
    // Only records are cached: they carry a token, whereas a note's path is used again after a removal.
    const records = files.filter(({ part }) => part === "record");
    this.#cache = new Map(records.map(({ path, content }) => [path, content]));
    return [...Map.groupBy(files, ({ key }) => key).values()].flatMap((parts) => assemble(parts) ?? []);
  }

  async write(record: JobRecord): Promise<void> {
    await this.#write({ key: jobKey(record.name), part: "record", token: record.token }, record);
  }

  async writeNotes(name: string, { pause, alert }: JobNotes): Promise<void> {
    const key = jobKey(name);
    if (pause) await this.#write({ key, part: "pause", token: 0 }, pause);
    if (alert) await this.#write({ key, part: "alert", token: 0 }, alert);
  }

  async #write(
    { key, part, token }: Pick<Version, "key" | "part" | "token">,
    content: object,
  ): Promise<void> {
    const older = (await this.#scan(key)).filter((version) =>
      version.part === part && version.token <= token
    );
    if (older.length === 0) await this.#createFolder();
    const stem = part === "record" ? key : `${key}-${part}`;
    const path = `${this.#folder}/${stem}.${token}.${(older.at(-1)?.revision ?? 0) + 1}`;
    try {
      using file = await Deno.open(`${path}.new`, { write: true, createNew: true, mode: 0o600 });
      await inheritOwner(`${path}.new`, 0o600);
      const bytes = new TextEncoder().encode(`${JSON.stringify(content)}\n`);
      await writeAll(file, bytes);
      await file.sync();
    } catch (error) {
      // An existing file belongs to another daemon, which is writing the same note.
      if (error instanceof Deno.errors.AlreadyExists) throw error;
      await Deno.remove(`${path}.new`).catch(ignore(Deno.errors.NotFound));
      throw error;
    }
    await Deno.rename(`${path}.new`, `${path}.json`);
    await syncFolder(this.#folder);
    await removeAll(older);
  }

  async remove(name: string): Promise<void> {
    const key = jobKey(name);
    const versions = await this.#scan("");
    const isPlaceholder = !versions.some((version) => version.key === key);
    const isOwn = (version: Version) =>
      isPlaceholder ? damagedJobName(version.key) === name : version.key === key;
    await removeAll(versions.filter(isOwn));
    await syncFolder(this.#folder);
  }

  async #createFolder(): Promise<void> {
    await Deno.mkdir(this.#folder, { mode: 0o700 })
      .then(() => inheritOwner(this.#folder, 0o700), ignore(Deno.errors.AlreadyExists));
    await syncFolder(dirname(this.#folder));
  }

  /** Reads the current version of each part of the jobs whose key starts with `prefix`. */
  async #load(prefix: string, attempt = 1): Promise<JobFile[]> {
    const complete = (await this.#scan(prefix)).filter(({ isComplete }) => isComplete);
    const files: JobFile[] = [];
    for (const [key, versions] of Map.groupBy(complete, ({ key }) => key)) {
      const current = new Map(versions.map((version) => [version.part, version]));
      try {
        files.push(...await Array.fromAsync(current.values(), (version) => this.#readFile(version)));
      } catch (cause) {
        if (attempt === READ_ATTEMPTS) throw new Error(`Cannot read job ${key}: ${cause}`, { cause });
        files.push(...await this.#load(key, attempt + 1));
      }
    }
    return files;
  }

  async #readFile(version: Version): Promise<JobFile> {
    const { path } = version;
    return { ...version, content: this.#cache.get(path) ?? parse(version, await Deno.readTextFile(path)) };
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
      const match = name.startsWith(prefix) && !isSymlink ? FILE_NAME.exec(name) : null;
      if (match === null) return [];
      const [, key = "", part = "record", token, revision, suffix] = match;
      return {
        path: `${this.#folder}/${name}`,
        key,
        part: part as Part,
        token: Number(token),
        revision: Number(revision),
        isComplete: suffix === "json",
      };
    }).sort((a, b) => a.token - b.token || a.revision - b.revision);
  }
}

/** Returns the content of a file, or undefined if it is not what {@link JobFiles} writes. */
function parse({ key, part }: Version, text: string): unknown {
  const content = parseObject(text);
  if (part !== "record") return typeof content?.state === "string" ? content : undefined;
  const { name, schedule, expected, runs } = content ?? {};
  const hasName = typeof name === "string" && jobKey(name) === key;
  return hasName && isFields(schedule) && isFields(expected) && Array.isArray(runs) ? content : undefined;
}

/** Combines the files of one job. A damaged alert is ignored, which at worst repeats a notification. */
function assemble(files: readonly JobFile[]): StoredJob | DamagedJob | undefined {
  const fileOf = (part: Part) => files.find((file) => file.part === part);
  const [recordFile, pauseFile] = [fileOf("record"), fileOf("pause")];
  if (!recordFile) return undefined;
  const record = recordFile.content as JobRecord | undefined;
  if (!record) return { name: damagedJobName(recordFile.key), damage: recordFile.path };
  const { name } = record;
  if (pauseFile && !pauseFile.content) return { name, damage: pauseFile.path };
  const notes = { pause: pauseFile?.content, alert: fileOf("alert")?.content } as JobNotes;
  return { name, record, ...notes };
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
