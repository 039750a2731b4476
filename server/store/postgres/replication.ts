/**
 * The I/O that the election needs because a replica can be promoted: reports to other daemons, and visits to
 * other servers.
 *
 * @module
 */
import { constantTimeEqual } from "../../runtime/constant_time.ts";
import type { KvDriver } from "../kv/driver.ts";
import type { Replication, ReplicationHost } from "../kv/election.ts";
import { type Exchange, Messenger } from "./messenger.ts";
import { Rivals } from "./rivals.ts";
import type { DatabaseServers } from "./servers.ts";

/** A standby may still know only an earlier term of this daemon. */
const KEYS_MAX = 8;

export function replicationOn(
  driver: KvDriver,
  servers: DatabaseServers,
  exchange: Exchange,
  { decisions, clock, log }: ReplicationHost,
): Replication {
  const messenger = new Messenger({ decisions, servers, clock, exchange });
  const rivals = new Rivals({ decisions, servers, keys: driver.keys, log });
  let peerKeys: readonly string[] = [];
  return {
    get rival() {
      return rivals.writable;
    },
    onRead: (active) => messenger.onRead(active),
    report: (options) => void messenger.report(options),
    async abandon({ stored, identity }) {
      if (stored) await rivals.supersede(driver, stored.head, identity);
      servers.leave();
    },
    findRival({ key }) {
      peerKeys = [...new Set([key, ...peerKeys])].slice(0, KEYS_MAX);
      return rivals.findBeforeTakeover();
    },
    async start(term, tellMs) {
      void rivals.watch(term);
      if (tellMs === undefined) void messenger.followPrevious(term);
      else await messenger.tellPrevious(term, tellMs);
    },
    async receive(key, report) {
      if (!peerKeys.some((own) => constantTimeEqual(own, key))) return undefined;
      const action = decisions.dispatch({
        type: "report",
        report,
        isServing: decisions.term?.isConfirmed === true,
      });
      if (action?.do === "verify") await rivals.verify(report, action.epoch);
      // A new standby waits for the head to move.
      decisions.term?.wake();
      return messenger.ownReport;
    },
    leave: async () => void await messenger.exchange(),
    [Symbol.dispose]: () => messenger[Symbol.dispose](),
  };
}
