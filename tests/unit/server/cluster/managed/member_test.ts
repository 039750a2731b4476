import { equal, ok } from "node:assert/strict";
import { Libc } from "../../../../../ffi/libc.ts";
import { MemberDirectory } from "../../../../../server/cluster/managed/etcd_process.ts";
import { Member, Peers } from "../../../../../server/cluster/managed/member.ts";
import { SILENT_LOG } from "../../../../../server/runtime/log.ts";
import type { Membership } from "../../../../../server/store/etcd/grpc_calls.ts";
import { temporaryDirectory } from "../../../../support/daemon/daemon.ts";
import { NO_ETCD } from "../../../../support/etcd/etcd_cluster.ts";
import { eventually } from "../../../../support/eventually.ts";
import { freePortPairs } from "../../../../support/ports.ts";

const POLLS = 5;

const ONE_VOTER: Membership = {
  list: () => Promise.resolve([{ id: "1", name: "only", peerUrls: [], isLearner: false }]),
  promote: () => Promise.reject(new Error("a voter is not promoted")),
  addLearner: () => Promise.reject(new Error("no member joins")),
  remove: () => Promise.reject(new Error("no member leaves")),
};

/** Counts the handlers that are added to each promise. A pending promise keeps all of them in memory. */
function countHandlers(): Disposable & { readonly counts: Map<Promise<unknown>, number> } {
  const { then } = Promise.prototype;
  const counts = new Map<Promise<unknown>, number>();
  Promise.prototype.then = function (this: Promise<unknown>, ...handlers) {
    counts.set(this, (counts.get(this) ?? 0) + 1);
    return then.apply(this, handlers);
  } as typeof then;
  return { counts, [Symbol.dispose]: () => void (Promise.prototype.then = then) };
}

Deno.test({
  name: "watching a healthy member retains no memory for each poll",
  ignore: NO_ETCD !== undefined,
  async fn() {
    using scratch = temporaryDirectory();
    using libc = Libc.open();
    const self = { host: "127.0.0.1", port: freePortPairs(1)[0]! };
    const cluster = { hosts: [self], self, directory: scratch.path, bootstrap: true, tls: undefined };
    using directory = new MemberDirectory(cluster, libc);
    const errors: unknown[] = [];
    let polls = 0;
    await using cleanup = new AsyncDisposableStack();
    const member = await Member.start(cluster, {
      directory,
      peers: new Peers(cluster),
      membership: ONE_VOTER,
      ownMembership: ONE_VOTER,
      recover: () => Promise.resolve(),
      status() {
        polls++;
        return Promise.resolve({ endpoint: "", clusterId: "1", hasLeader: true, memberId: "1" });
      },
      log: SILENT_LOG,
      onBroken: (error) => errors.push(error),
    });
    cleanup.defer(() => member.stop());

    using handlers = countHandlers();
    polls = 0;
    await eventually("the member is polled", () => polls > POLLS, 30_000);

    const handlersMax = Math.max(0, ...handlers.counts.values());
    ok(handlersMax < POLLS, `one promise got ${handlersMax} handlers in ${polls} polls`);
    equal(errors.length, 0);
  },
});
