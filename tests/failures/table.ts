/**
 * The table of failures in `docs/guarantees.md`, with the trials that test each row.
 *
 * Linux retransmits a lost TCP segment after about 0.2, 0.6, 1.4, 3, 6.2, 12.6 and 25.4 s. A connection that
 * waits for this is down until the next step, so packets are dropped for times on both sides of the steps.
 *
 * @module
 */
import { setTimeout as sleep } from "node:timers/promises";
import { dropPackets } from "../support/faults/net_namespaces.ts";
import { slowDisk, slowNetwork } from "../support/faults/slow_host.ts";
import type { Store } from "./stores.ts";
import {
  allPorts,
  damageJournal,
  failOverDatabase,
  fillDisk,
  freeze,
  interrupt,
  interruptStore,
  LONG_MS,
  loseHost,
  restartEach,
  separateFromStore,
  slowActiveHost,
  slowAllHosts,
  stallReplica,
  takeOver,
  untilBackoffEnds,
  untilCheckPasses,
} from "./faults.ts";
import { KINDS } from "./holders.ts";
import { fill, fillSlowHost } from "./limits.ts";
import { survivorsOf, type Trial } from "./trial.ts";

export interface Row {
  readonly failure: string;
  readonly heldLocks: string;
  /** `{pause}` and `{resume}` stand for the longest measured times on each store. See `Result`. */
  readonly newRequests: string;
  readonly trials: readonly Trial[];
}

const LOCAL: readonly Store[] = ["single", "standby"];
const MANAGED: readonly Store[] = ["managed-etcd"];
/** The stores that run outside the daemons, which therefore cannot renew their stalled connections. */
const EXTERNAL: readonly Store[] = ["postgres", "external-etcd", "nfs"];
const ETCD: readonly Store[] = ["managed-etcd", "external-etcd"];
const DISTRIBUTED = [...MANAGED, ...EXTERNAL];
const WITH_STANDBY: readonly Store[] = ["standby", ...DISTRIBUTED];
const ALL = [...LOCAL, ...DISTRIBUTED];

/** What every failover must do. The bound is generous, because the stores share the machine. */
const FAILOVER = { keeps: KINDS, takeovers: 1, pauseMs: { max: 8_000 } };
/** What every repair must do. */
const RECOVERY = { keeps: [], loses: KINDS, pauseMs: { min: 59_000, max: 80_000 } };

/**
 * Returns a trial for each length of an interruption, in seconds. By default, its holders survive what is
 * promised, and its contenders notice it. A watchdog may end a long freeze early.
 */
function lasting(
  lengths: readonly number[],
  title: string,
  stores: readonly Store[],
  define: (ms: number) => Pick<Trial, "inject"> & Partial<Trial>,
): Trial[] {
  return lengths.map((seconds) => {
    const ms = seconds * 1_000;
    const pauseMs = { min: Math.min(ms - 1_500, 14_000) };
    return { title: `${title} for ${seconds} s`, stores, keeps: survivorsOf(ms), pauseMs, ...define(ms) };
  });
}

const ALL_BUT_LEADERS = KINDS.filter((kind) => kind !== "leader");
const LONG = LONG_MS / 1_000;

/** A client's fault does not involve the store, so each kind runs on two of them. */
const CLIENT_ROWS: readonly Row[] = [
  {
    failure: "A client crashes",
    heldLocks: "Freed after 30 s. A lease stays until its TTL expires.",
    newRequests: "Wait for that.",
    trials: [{
      title: "the clients are killed",
      stores: ["external-etcd", "nfs"],
      keeps: [],
      holdersAre: "dead",
      async inject({ applications }) {
        applications.kill();
        await sleep(LONG_MS);
      },
    }],
  },
  {
    failure: "A client is cut off or frozen, or its event loop is blocked",
    heldLocks:
      "Kept for 20 s. Then the holder is warned, and the lock is freed after 30 s. A stalled client " +
      "gets the warning when it runs again.",
    newRequests: "Wait for that.",
    trials: [
      ...lasting([8, 20, LONG], "the clients' packets are dropped", ["single", "managed-etcd"], (ms) => ({
        holdersAre: "cut off",
        pauseMs: {},
        loses: ms > 15_000 ? ["leader"] : [],
        quickStores: ms === LONG_MS ? ["single"] : [],
        inject: ({ deployment }) => dropPackets([deployment.lab.host("app1").space], ms),
      })),
      ...lasting([8, 20, LONG], "the clients are frozen", ["standby", "postgres"], (ms) => ({
        holdersAre: "frozen",
        pauseMs: {},
        inject: ({ applications }) => applications.freeze(ms),
      })),
    ],
  },
];

const SERVER_ROWS: readonly Row[] = [
  {
    failure: "The only server crashes or restarts",
    heldLocks:
      "Kept, if the server is back within 20 s. After a crash on a replicated PostgreSQL, its start takes 15 s of that.",
    newRequests: "Wait for the server, as does `once`. A library gives up after 10 s without a session.",
    trials: [
      ...lasting([8, 20], "the server is killed", ["single"], (ms) => ({
        inject: ({ active }) => interrupt([active], "kill", ms),
      })),
      ...lasting([20], "the server is stopped", ["single"], (ms) => ({
        quickStores: ["single"],
        inject: ({ active }) => interrupt([active], "stop", ms),
      })),
    ],
  },
  {
    failure: "The active server stops or crashes, and there is a standby",
    heldLocks: "Kept.",
    newRequests: "Pause for {pause}.",
    trials: [
      {
        title: "each server is restarted",
        stores: WITH_STANDBY,
        keeps: KINDS,
        pauseMs: FAILOVER.pauseMs,
        quickStores: DISTRIBUTED,
        inject: restartEach,
      },
      {
        title: "the active server is killed",
        stores: WITH_STANDBY,
        ...FAILOVER,
        quickStores: ["standby"],
        inject: ({ active }) => interrupt([active], "kill", 16_000),
      },
    ],
  },
  {
    failure:
      "The active server crashes at the default limits of locks and data (on NFS, tested with 10,000 leases)",
    heldLocks: "Kept. A leader may lose its term. Raise `grace` if your servers are slower.",
    newRequests: "Pause for {pause}.",
    trials: [
      {
        title: "the active server is killed at its limits",
        stores: [...LOCAL, "postgres", ...ETCD],
        keeps: ALL_BUT_LEADERS,
        takeovers: 1,
        runsAlone: true,
        prepare: async (deployment, note) => note(await fill(deployment)),
        inject: takeOver,
      },
      {
        title: "the active server is killed, and its successor is slow to restore",
        stores: ["nfs"],
        keeps: ALL_BUT_LEADERS,
        takeovers: 1,
        // The takeover delay is 3 s.
        pauseMs: { min: 3_000 },
        runsAlone: true,
        isUntimed: true,
        prepare: async (deployment, note) => note(await fillSlowHost(deployment)),
        inject: takeOver,
      },
    ],
  },
  {
    failure: "The active server's host fails, freezes or is cut off (PostgreSQL, etcd, NFS)",
    heldLocks: "Kept.",
    newRequests:
      "Pause for {pause}. On NFS, a [plain name](concepts.md#stores) that a frozen server held cannot " +
      "pass on until it thaws or dies.",
    trials: [
      {
        title: "the active host is lost",
        stores: DISTRIBUTED,
        ...FAILOVER,
        quickStores: DISTRIBUTED,
        inject: ({ active }) => loseHost(active),
      },
      {
        title: "the active server is frozen",
        stores: DISTRIBUTED,
        ...FAILOVER,
        inject: ({ active }) => freeze(active, LONG_MS),
      },
      {
        title: "the active host's packets are dropped",
        stores: DISTRIBUTED,
        ...FAILOVER,
        prepare: untilBackoffEnds,
        inject: ({ active }) => dropPackets([active.port], LONG_MS),
      },
      {
        title: "the active host cannot reach the store",
        stores: DISTRIBUTED,
        ...FAILOVER,
        prepare: untilBackoffEnds,
        inject: separateFromStore,
      },
    ],
  },
  {
    failure: "The active server freezes (local directory)",
    heldLocks: "Kept for 20 s. Then holders are warned.",
    newRequests: "Wait until it thaws or dies.",
    trials: lasting([8, 20, LONG], "the active server is frozen", LOCAL, (ms) => ({
      ...ms === 20_000 && { quickStores: ["standby"] },
      inject: ({ active }) => freeze(active, ms),
    })),
  },
  {
    failure: "A standby fails",
    heldLocks: "Kept.",
    newRequests: "Its clients move to another server within {pause}.",
    trials: [
      {
        title: "a standby is frozen",
        stores: ["standby"],
        ...FAILOVER,
        takeovers: 0,
        inject: ({ standby }) => freeze(standby, LONG_MS),
      },
      {
        title: "a standby's host is lost",
        stores: DISTRIBUTED,
        ...FAILOVER,
        takeovers: 0,
        inject: ({ standby }) => loseHost(standby),
      },
    ],
  },
  {
    failure: "One host of three has a slow disk or network (managed etcd)",
    heldLocks: "Kept. A leader may lose its term.",
    newRequests: "Pause for {pause}. The host hands over its roles, unless all hosts are slow.",
    trials: [
      {
        title: "the active host has a slow disk",
        stores: MANAGED,
        keeps: ALL_BUT_LEADERS,
        prepare: untilCheckPasses,
        inject: (scene) => slowActiveHost(scene, "disk", (space) => slowDisk(space, 700)),
      },
      {
        title: "the active host has a slow network",
        stores: MANAGED,
        keeps: ALL_BUT_LEADERS,
        prepare: untilCheckPasses,
        inject: (scene) => slowActiveHost(scene, "network", (space) => slowNetwork(space, 600)),
      },
      {
        title: "all hosts have slow disks",
        stores: MANAGED,
        keeps: ALL_BUT_LEADERS,
        takeovers: 0,
        isUntimed: true,
        inject: (scene) => slowAllHosts(scene, (space) => slowDisk(space, 700)),
      },
      {
        title: "all hosts have slow networks",
        stores: MANAGED,
        keeps: ALL_BUT_LEADERS,
        quickStores: MANAGED,
        takeovers: 0,
        isUntimed: true,
        inject: (scene) => slowAllHosts(scene, (space) => slowNetwork(space, 300)),
      },
    ],
  },
];

/** Defines a trial in which no connection to an external store can stay stalled afterwards. */
function dropAllPackets(ms: number): Pick<Trial, "inject"> & Partial<Trial> {
  return {
    ...ms <= 20_000 && { resumesWithinMs: 5_000 },
    ...ms === 20_000 && { quickStores: MANAGED },
    inject: ({ deployment }) => dropPackets(allPorts(deployment), ms),
  };
}

const STORE_ROWS: readonly Row[] = [
  {
    failure: "The network drops all packets (local directory, managed etcd)",
    heldLocks: "Kept for 20 s. Then holders are warned. On etcd, a leader survives only 5 s.",
    newRequests: "Resume within {resume} of its end.",
    trials: [
      ...lasting([5], "all packets are dropped", [...LOCAL, ...MANAGED], dropAllPackets),
      ...lasting([8], "all packets are dropped", LOCAL, dropAllPackets),
      // A leader may be warned after 10 s, and etcd's election prolongs the outage by up to 4.5 s.
      ...lasting([8], "all packets are dropped", MANAGED, (ms) => ({
        ...dropAllPackets(ms),
        keeps: ALL_BUT_LEADERS,
      })),
      ...lasting([12, 14, 20, 27], "all packets are dropped", [...LOCAL, ...MANAGED], dropAllPackets),
    ],
  },
  {
    failure: "The network drops all packets (PostgreSQL, external etcd, NFS)",
    heldLocks: "Kept for 20 s with the settings for [PostgreSQL](deployment/postgres.md#packet-loss), " +
      "[etcd](deployment/high-availability.md#packet-loss) and " +
      "[NFS](deployment/nfs.md#configure-the-file-server), and for 12 s without them. A leader may lose its term.",
    newRequests: "With the settings, resume within {resume} of its end.",
    trials: [
      ...lasting([8, 12, 15, 20], "all packets are dropped", EXTERNAL, (ms) => ({
        keeps: ALL_BUT_LEADERS,
        quickStores: ms === 20_000 ? EXTERNAL : [],
        inject: ({ deployment }) => dropPackets(allPorts(deployment), ms),
      })),
      ...lasting([12, 20], "without the settings, all packets are dropped", EXTERNAL, (ms) => ({
        keeps: ms <= 12_000 ? survivorsOf(ms) : [],
        isUntimed: true,
        prepare: (deployment) => deployment.useSystemDefaults!(),
        inject: ({ deployment }) => dropPackets(allPorts(deployment), ms),
      })),
    ],
  },
  {
    failure: "PostgreSQL or the NFS server stops, or etcd loses its majority",
    heldLocks: "Kept for 20 s. Then holders are warned.",
    newRequests: "Fail with `STORE_UNAVAILABLE` or `UNREACHABLE` when their wait ends.",
    trials: [
      // An election or a reconnection can take 2 s longer than usual, so the trials for leaders are short.
      ...lasting([6, 20, LONG], "the primary is down", ["postgres"], (ms) => ({
        mayRefuse: true,
        inject: (scene) => interruptStore(scene, ms),
      })),
      ...lasting(
        [6, 20, LONG],
        "two members are down",
        ETCD,
        (ms) => ({
          mayRefuse: true,
          inject: (scene) => interruptStore(scene, ms),
        }),
      ),
      ...lasting(
        [5, 20, LONG],
        "the file server is down",
        ["nfs"],
        (ms) => ({
          // A new term would have to wait for the file server's grace period.
          takeovers: 0,
          mayRefuse: true,
          inject: (scene) => interruptStore(scene, ms),
        }),
      ),
    ],
  },
  {
    failure:
      "PostgreSQL fails over, with [`--postgres-lossless-failover`](deployment/postgres.md#with-synchronous-replication)",
    heldLocks:
      "Kept, if the new primary serves within 20 s. Then holders are warned. A leader may lose its term.",
    newRequests: "Wait for the new primary. No pause follows, however long it takes.",
    trials: lasting([5, 20], "the database has no primary", ["postgres"], (ms) => ({
      keeps: ALL_BUT_LEADERS,
      mayRefuse: true,
      ...ms === 20_000 && { quickStores: ["postgres"] },
      isFailover: true,
      inject: (scene) => failOverDatabase(scene, ms),
    })),
  },
  {
    failure: "PostgreSQL fails over within 12 s, without that option",
    heldLocks:
      "Kept, [if the active server survives](deployment/postgres.md#keep-locks-through-a-failover). " +
      "A leader may lose its term.",
    newRequests: "Wait for the new primary.",
    trials: lasting([2, 12], "a replica that is behind is promoted after no primary", ["postgres"], (ms) => ({
      keeps: ALL_BUT_LEADERS,
      mayRefuse: true,
      pauseMs: { min: ms - 1_500, max: ms + 4_000 },
      prepare: stallReplica,
      isFailover: true,
      inject: (scene) => failOverDatabase(scene, ms),
      quickStores: ms === 2_000 ? ["postgres"] : [],
    })),
  },
  {
    failure:
      "The same, while the active server is shutting down, as in a node drain ([tested separately](../tests/e2e/cluster/postgres/maintenance_test.ts))",
    heldLocks: "Kept. That server finishes the failover before it exits.",
    newRequests: "Wait for the new primary.",
    trials: [],
  },
  {
    failure: "PostgreSQL takes longer to fail over, without that option",
    heldLocks:
      "Lost, as after a repair, unless the active server reaches the new primary within 14 s of its last commit. " +
      "Holders are warned. If that server survives, no lease, job record or value is forgotten.",
    newRequests: "Pause for 65 s after the promotion, or for the longest grace period in use.",
    trials: [{
      title: "a replica that is behind is promoted after no primary for 17 s",
      stores: ["postgres"],
      ...RECOVERY,
      pauseMs: { min: 75_000, max: 95_000 },
      prepare: stallReplica,
      isFailover: true,
      inject: (scene) => failOverDatabase(scene, 17_000),
    }],
  },
  {
    failure: "PostgreSQL's disk is full ([tested separately](../tests/e2e/cluster/postgres/errors_test.ts))",
    heldLocks: "As when PostgreSQL stops.",
    newRequests: "Fail with `STORE_UNAVAILABLE`.",
    trials: [],
  },
  {
    failure: "The disk is full (local directory, NFS)",
    heldLocks:
      "Kept while the holder stays connected. Leases, leaders and locks with a TTL cannot be renewed.",
    newRequests: "Fail with `STORE_UNAVAILABLE`.",
    trials: [{
      title: "the disk is full",
      stores: [...LOCAL, "nfs"],
      keeps: ["lock", "job"],
      takeovers: 0,
      mayRefuse: true,
      inject: fillDisk,
    }],
  },
  {
    failure: "The server's host loses power (local directory; [simulated](../tests/sim/faults.ts))",
    heldLocks:
      "The latest locks may be forgotten, but their holders are warned in time. Values, job records " +
      "and locks with a timeout over 60 s are kept.",
    newRequests: "Pause for up to 60 s after the reboot.",
    trials: [],
  },
  {
    failure: "The journal is damaged (except on a local directory, [simulated](../tests/sim/faults.ts))",
    heldLocks: "Lost. Holders are warned.",
    newRequests: "Refused until you [repair](runbook.md#the-journal-is-damaged) the journal.",
    trials: [{
      title: "the journal is damaged",
      stores: LOCAL,
      ...RECOVERY,
      inject: damageJournal,
    }],
  },
  {
    failure: "You repair, restore or force a quorum",
    heldLocks: "Lost. Known leases and minimum holds keep their names reserved.",
    newRequests: "Pause for 60 s, or for the longest grace period in use.",
    trials: [{
      title: "an operator reports a rollback",
      stores: ALL,
      ...RECOVERY,
      inject: ({ deployment }) => deployment.repair("--rolled-back"),
    }],
  },
  {
    failure: "A wall clock is stepped ([simulated](../tests/sim/faults.ts))",
    heldLocks: "Kept. A client may take a large forward step for a suspension, and give up its locks.",
    newRequests: "Unaffected.",
    trials: [],
  },
];

export const ROWS: readonly Row[] = [...CLIENT_ROWS, ...SERVER_ROWS, ...STORE_ROWS];
