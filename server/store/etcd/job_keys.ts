/**
 * Stores job records in etcd, as JSON under `j/KEY`. The keys have no lease, and the mirror ignores them.
 *
 * @module
 */
import { jobKey, type JobRecord, type JobStore } from "../job_store.ts";
import { type Entry, type EtcdCalls, put, remove, unchanged } from "./calls.ts";

const PAGE_KEYS_MAX = 200;

export class JobKeys implements JobStore {
  readonly #calls: EtcdCalls;
  readonly #prefix: string;

  constructor({ calls, prefix }: { readonly calls: EtcdCalls; readonly prefix: string }) {
    this.#calls = calls;
    this.#prefix = `${prefix}j/`;
  }

  async read(name: string): Promise<JobRecord | undefined> {
    const entry = await this.#get(this.#prefix + jobKey(name));
    return entry && parse(entry);
  }

  async list(): Promise<readonly JobRecord[]> {
    const records: JobRecord[] = [];
    // Keys are hexadecimal, so all of them sort before "g".
    for (let key = this.#prefix;;) {
      const { entries, more } = await this.#calls.list({
        key,
        end: `${this.#prefix}g`,
        limit: PAGE_KEYS_MAX,
      });
      records.push(...entries.map(parse));
      if (!more) return records;
      key = `${entries.at(-1)!.key}\0`;
    }
  }

  async write(record: JobRecord): Promise<void> {
    const key = this.#prefix + jobKey(record.name);
    for (;;) {
      const entry = await this.#get(key);
      if (entry && parse(entry).token > record.token) return;
      const when = [unchanged(key, entry?.modified ?? 0)];
      const then = [put(key, JSON.stringify(record))];
      if ((await this.#calls.transact({ when, then, otherwise: [] })).succeeded) return;
    }
  }

  async remove(name: string): Promise<void> {
    await this.#calls.transact({ when: [], then: [remove(this.#prefix + jobKey(name))], otherwise: [] });
  }

  async #get(key: string): Promise<Entry | undefined> {
    return (await this.#calls.list({ key, end: `${key}\0`, limit: 1 })).entries[0];
  }
}

function parse({ value }: Entry): JobRecord {
  return JSON.parse(value);
}
