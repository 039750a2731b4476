/**
 * A daemon of the release with journal format 1, which knows no guards. It has written the first head, and
 * takes over whenever the database shows a head of that format on a new timeline. It serves no clients.
 *
 * @module
 */
import { put } from "../../server/store/etcd/transactions.ts";
import { decodeValue, encodeValue, type Head, type Keys } from "../../server/store/kv/keys.ts";
import { floorAfterLoss } from "../../server/store/token_floor.ts";
import type { FakePostgres } from "../support/postgres/fake_postgres.ts";

/** Writes the first head, and returns the function that lets the daemon poll once. */
export function startFormatOne(
  postgres: FakePostgres,
  keys: Keys,
  { log, wallMs }: { readonly log: (text: string) => void; readonly wallMs: () => number },
): () => void {
  const takeOver = (last?: Head) => {
    const sequence = last ? last.sequence + 2 ** 32 : 1;
    const term = `old${postgres.revision}`;
    const head: Head = {
      format: 1,
      version: "0.1.0",
      clusterId: postgres.clusterId,
      timeline: postgres.timeline,
      term,
      sequence,
      firstSequence: sequence,
      first: 0,
      end: 0,
      snapshotWeight: 0,
      token: last ? floorAfterLoss(last.token, wallMs(), wallMs()) : 0,
      atMs: 0,
      loss: last && "failover",
    };
    const active = { link: 1, version: "0.1.0", term, name: "old", host: "old", port: 13_125, key: "old" };
    const then = [put(keys.head, encodeValue(head)), put(keys.active, encodeValue(active))];
    postgres.transact({ when: [], then, otherwise: [] });
    log("a daemon of format 1 takes over");
  };
  takeOver();
  return () => {
    const head = decodeValue<Head>(postgres.get(keys.head)!.value);
    if (head?.format === 1 && head.timeline !== postgres.timeline) takeOver(head);
  };
}
