/**
 * Enumerates the interleavings of the decisions in `server/store/kv/failover/`, up to a bound. A crash, a
 * pause or a partition is a move that never happens.
 *
 * The claim is that **a journal that serves without a recovery has every commit whose output was released.**
 * And no daemon, with or without a recovery, puts back a journal that lacks such a commit of the database's.
 *
 * @module
 */
import {
  type Daemon,
  GRACE_MS,
  type Machine,
  ModelledDriver,
  type Row,
  type Surroundings,
  TICK_MS,
} from "./modelled_driver.ts";

/** The first daemon is active, and its head lists `listed`. The numbers limit the moves of each kind. */
export interface Scenario {
  readonly daemons: readonly string[];
  readonly listed: readonly string[];
  readonly hasSeenReplica?: boolean;
  /** The steps by which time can pass, in ticks. */
  readonly ticks: readonly number[];
  readonly writes: number;
  readonly promotions: number;
  /** Whether the second replica has only followed the first primary, and so gets the same timeline. */
  readonly isTwin?: boolean;
  /** Whether no daemon moves before the first promotion, which other scenarios cover. */
  readonly startsPromoted?: boolean;
  /** How often a daemon may hand over, leave, get other standbys, or get a response late or never. */
  readonly changes: number;
}

export interface Result {
  readonly states: number;
  /** The timelines on which a proof has succeeded. */
  readonly provenTimelines: readonly number[];
  /** The moves that lead to a violation, if there is one. */
  readonly violation?: string[];
}

/** Rows and daemons are indexes into the model's tables. */
interface World extends Pick<Scenario, "writes" | "promotions" | "changes"> {
  readonly tick: number;
  readonly timeline: number;
  readonly primary: number;
  readonly replica: number;
  readonly daemons: readonly number[];
  /** The commits whose output was released. */
  readonly released: readonly string[];
  readonly previous: World | undefined;
  readonly move: string;
}

/** What a daemon's move changes. */
interface Move {
  readonly name: string;
  readonly daemon: number;
  readonly isChange: boolean;
  readonly written: number | undefined;
  readonly released: string | undefined;
}

export function explore(machine: Machine, scenario: Scenario): Result {
  const model = new Model(machine, scenario);
  const seen = new Set<string>();
  const result = () => ({ states: seen.size, provenTimelines: [...model.provenTimelines].sort() });
  for (let level = [model.start()], next: World[] = []; level.length > 0; [level, next] = [next, []]) {
    for (const world of level.values().flatMap((world) => model.successorsOf(world))) {
      const { tick, promotions, writes, changes, primary, replica, daemons, released } = world;
      const key = `${
        String.fromCharCode(tick, promotions, writes, changes, primary, replica)
      }${daemons} ${released}`;
      if (seen.has(key) || model.isHarmless(world)) continue;
      seen.add(key);
      if (model.isViolated(world)) return { ...result(), violation: movesTo(world) };
      next.push(world);
    }
  }
  return result();
}

function movesTo({ previous, move }: World): string[] {
  return previous ? [...movesTo(previous), move] : [];
}

/** Gives equal values the same index. */
class Table<T> {
  readonly values: T[] = [];
  readonly #indexes = new Map<string, number>();

  constructor(readonly keyOf: (value: T) => unknown) {}

  indexOf(value: T): number {
    return this.#indexes.getOrInsertComputed(
      JSON.stringify(this.keyOf(value)),
      () => this.values.push(value) - 1,
    );
  }
}

/** Leaves out what only the short waits and the log use, and what the next read or write replaces. */
function keyOfDaemon({ state, task, terms }: Daemon): unknown {
  const { settings, phase, view, lineage, peers, survivor, sentAt, standbys, triedSequence, hasLeft } = state;
  const ticks = (ms: number) => Math.floor(ms / TICK_MS);
  const guard = view?.head?.guard;
  const isUnlisted = guard && view.head!.daemon !== settings.daemon &&
    !guard.standbys.includes(settings.daemon);
  return [
    [settings.daemon, task, terms, triedSequence, hasLeft, state.replicaSeenAtMs !== undefined],
    [
      lineage.epoch?.timeline,
      lineage.acknowledged?.sequence,
      lineage.acknowledged?.token,
      lineage.acknowledged?.term,
      peers.previous?.term[0],
    ],
    task.is !== "idle" &&
    [phase.name, standbys, (task.sent || task.is === "taking-over") && ticks(sentAt.ms)],
    task.is === "taking-over" && view!.head,
    isUnlisted && [view.identity, view.head, ticks(view.headSinceMs)],
    survivor && { ...survivor, sentAt: ticks(survivor.sentAt.ms) },
    survivor &&
    peers.reports.filter(({ report }) => survivor.guard?.standbys.includes(report.daemon)).map((
      { report },
    ) => [report.daemon, report.epoch?.timeline, report.triedSequence, report.hasLeft]).sort(),
  ];
}

class Model {
  readonly provenTimelines = new Set<number>();
  readonly #rows = new Table<Row>((row) => row);
  readonly #daemons = new Table(keyOfDaemon);
  readonly #moves = new Map<string, Move[]>();
  readonly #exchanges = new Map<string, number[]>();

  constructor(readonly machine: Machine, readonly scenario: Scenario) {}

  /** Lets the first daemon take over a new database and commit, and the listed ones follow it. */
  start(): World {
    const {
      machine,
      scenario: { daemons: names, listed, hasSeenReplica = true, writes, promotions, changes },
    } = this;
    const surroundings = {
      machine,
      tickMs: 0,
      timeline: 1,
      primary: { head: undefined, journal: { commits: [] } } as Row,
    };
    const drivers = names.map((name) => {
      const settings = {
        daemon: name,
        name,
        graceMs: GRACE_MS,
        hasReplicas: true,
        hasLosslessFailover: false,
      };
      return new ModelledDriver(surroundings, {
        state: machine.initialState(settings),
        task: { is: "idle" },
        terms: 0,
      });
    });
    const active = drivers[0]!;
    active.takeOver();
    active.endTakeover("won");
    if (hasSeenReplica) active.on({ type: "replica-seen" });
    active.on({ type: "linked", standbys: listed });
    active.commit();
    active.acknowledge();
    surroundings.primary = active.written!;
    for (const name of listed) drivers[names.indexOf(name)]!.poll({ isOverdue: false });
    const [primary, daemons] = [
      this.#rows.indexOf(active.written!),
      drivers.map(({ daemon }) => this.#daemons.indexOf(daemon)),
    ];
    return {
      tick: 0,
      timeline: 1,
      primary,
      replica: primary,
      daemons,
      released: [active.released!],
      writes,
      promotions,
      changes,
      previous: undefined,
      move: "",
    };
  }

  /**
   * Whether no further move can lead to a violation, because that takes a promotion and a takeover after it.
   */
  isHarmless({ primary, timeline, writes }: World): boolean {
    return writes === 0 && (timeline === 1 || this.#rows.values[primary]!.head!.timeline !== timeline);
  }

  /**
   * Checks the journal in the database, or the one with which its marked term is about to serve. A recovery
   * covers whatever its journal lacks.
   */
  isViolated({ primary, timeline, released, daemons }: World): boolean {
    const row = this.#rows.values[primary]!;
    const lacks = ({ journal }: Row, commits: readonly string[]) =>
      commits.some((one) => !journal.commits.includes(one));
    const isIncomplete = (row: Row) => row.journal.pausedUntilMs === undefined && lacks(row, released);
    if (row.head!.timeline !== timeline) return false;
    if (!row.head!.loss) return isIncomplete(row);
    const stored = released.filter((commit) => row.journal.commits.includes(commit));
    return daemons.some((daemon) => {
      const { task } = this.#daemons.values[daemon]!;
      if (task.is === "idle" || task.row.head!.term !== row.head!.term) return false;
      return lacks(task.row, stored) || (task.is === "serving" && isIncomplete(task.row));
    });
  }

  *successorsOf(world: World): Generator<World> {
    const { daemons: names, ticks, isTwin, startsPromoted } = this.scenario;
    const { tick, timeline, primary, replica, daemons, writes, promotions, changes } = world;
    const after = (move: string, fields: Partial<World>): World => ({
      ...world,
      ...fields,
      previous: world,
      move,
    });
    if (tick < ticks.length && writes > 0) yield after("time passes", { tick: tick + 1 });
    if (promotions > 0 && writes > 0) {
      if (!isTwin) yield after("the replica catches up", { replica: primary });
      const promoted = {
        primary: replica,
        replica: promotions > 1 ? replica : 0,
        promotions: promotions - 1,
      };
      yield after("the replica is promoted", { ...promoted, timeline: isTwin ? 2 : timeline + 1 });
    }
    if (startsPromoted && timeline === 1) return;
    for (const [index, daemon] of daemons.entries()) {
      for (const { name, daemon: next, isChange, written, released } of this.#movesOf(world, daemon)) {
        if ((written !== undefined && writes === 0) || (isChange && changes === 0)) continue;
        if (next === daemon) continue;
        yield after(name, {
          daemons: daemons.with(index, next),
          primary: written ?? primary,
          released: released ? [...world.released, released].sort() : world.released,
          writes: writes - Number(written !== undefined),
          changes: changes - Number(isChange),
        });
      }
      // A term's id begins with the name of its daemon.
      const to = names.indexOf(this.#daemons.values[daemon]!.state.peers.previous?.term[0] ?? "");
      // Only a survivor that lists the sender can use its report for a proof.
      if (!this.#daemons.values[daemons[to] ?? -1]?.state.survivor?.guard?.standbys.includes(names[index]!)) {
        continue;
      }
      const [sender, receiver] = this.#exchange(world, daemon, daemons[to]!);
      if (sender === daemon && receiver === daemons[to]) continue;
      yield after(`${names[index]} reports`, { daemons: daemons.with(index, sender!).with(to, receiver!) });
    }
  }

  #driver({ tick, timeline, primary }: World, daemon: number): ModelledDriver {
    const tickMs = TICK_MS * this.scenario.ticks.slice(0, tick).reduce((sum, ticks) => sum + ticks, 0);
    const surroundings: Surroundings = {
      machine: this.machine,
      tickMs,
      timeline,
      primary: this.#rows.values[primary]!,
    };
    return new ModelledDriver(surroundings, this.#daemons.values[daemon]!);
  }

  #exchange(world: World, from: number, to: number): number[] {
    return this.#exchanges.getOrInsertComputed(`${from} ${to} ${world.tick}`, () => {
      const drivers = [this.#driver(world, from), this.#driver(world, to)] as const;
      drivers[0].exchangeWith(drivers[1]);
      return drivers.map(({ daemon }) => this.#daemons.indexOf(daemon));
    });
  }

  #movesOf(world: World, daemon: number): Move[] {
    const { tick, timeline, primary, writes, changes } = world;
    const key = `${daemon} ${tick} ${timeline} ${primary} ${writes > 0} ${changes > 0}`;
    return this.#moves.getOrInsertComputed(
      key,
      () =>
        Array.from(this.#choicesOf(world, daemon), ([name, work, kind]) => {
          const driver = this.#driver(world, daemon);
          work(driver);
          if (driver.hasProved) this.provenTimelines.add(timeline);
          return {
            name: `${driver.state.settings.daemon} ${name}`,
            daemon: this.#daemons.indexOf(driver.daemon),
            isChange: kind === "change",
            written: driver.written && this.#rows.indexOf(driver.written),
            released: driver.released,
          };
        }),
    );
  }

  *#choicesOf(
    { timeline, primary, writes, changes }: World,
    daemon: number,
  ): Generator<[name: string, work: (driver: ModelledDriver) => unknown, kind?: "change"]> {
    const { task, state: { hasLeft, settings, standbys } } = this.#daemons.values[daemon]!;
    if (changes > 0 && !hasLeft) yield ["leaves", (driver) => driver.on({ type: "leaving" }), "change"];
    if (task.is === "taking-over") {
      yield ["wins", (driver) => driver.endTakeover("won")];
      return yield ["gets no response", (driver) => driver.endTakeover("unknown")];
    }
    const [own, stored] = [task.is === "idle" ? undefined : task.row.head, this.#rows.values[primary]!.head!];
    const mayCommit = own?.timeline === timeline && own.term === stored.term &&
      own.sequence === stored.sequence;
    // A daemon that could still commit learns nothing by giving up its term.
    if (!mayCommit) yield ["reads", (driver) => driver.poll({ isOverdue: false })];
    if (writes > 0) yield ["takes over", (driver) => driver.takeOver() && driver.endTakeover("won")];
    if (writes > 0 && changes > 0) yield ["sends a takeover", (driver) => driver.takeOver(), "change"];
    if (writes > 0 && !mayCommit) yield ["is refused", (driver) => driver.failToTakeOver()];
    if (task.is === "idle") return;
    if (task.sent) return yield ["is acknowledged", (driver) => driver.acknowledge()];
    if (task.is === "restoring") yield ["restores", (driver) => driver.restore()];
    if (writes === 0 || !mayCommit) return;
    yield ["commits", (driver) => (driver.commit(), driver.acknowledge())];
    if (changes === 0) return;
    yield ["sends a commit", (driver) => driver.commit(), "change"];
    if (task.is !== "serving") return;
    yield ["sends a release", (driver) => driver.commit({ isReleased: true }), "change"];
    for (const other of this.scenario.daemons.filter((name) => name !== settings.daemon)) {
      const linked = standbys.includes(other)
        ? standbys.filter((name) => name !== other)
        : [...standbys, other];
      yield [
        `sends the list [${linked}]`,
        (driver) => (driver.on({ type: "linked", standbys: linked }), driver.commit()),
        "change",
      ];
    }
  }
}
