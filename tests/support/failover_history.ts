/**
 * Randomized tests of session failover on a fake etcd. Covers locks that expire during conversion, renewal or
 * failover; abandoned sessions; lost, delayed and rejected transactions; lagging or compacted watches; and an
 * unresponsive or full etcd. A seed reproduces a history as long as event loop ordering is the same.
 *
 * @module
 */
import type { Mode } from "../../client/protocol/modes.ts";
import { INTERNAL_REQUEST_ID } from "../../server/lock/commands.ts";
import type { SessionId, Store, StoreEffect } from "../../server/store/store.ts";
import { COMPATIBLE_MODES } from "./compatible_modes.ts";
import type { TransactionFault } from "./fake_etcd.ts";
import { oneOf, type Random, randomFrom } from "./random.ts";
import { adopt, turnsPass } from "./stage_steps.ts";
import { FakeEtcdStage } from "./store_stage.ts";

const MODES = ["EX", "EX", "NL", "NL", "PR", "PW", "CR", "CW"] as const;
const FATES: readonly [TransactionFault, ...TransactionFault[]] = [
  "answer-lost",
  "request-lost",
  "late",
  "busy",
];
/** Modes, indexed by their digit in etcd keys. */
const ORDER = ["NL", "CR", "CW", "PW", "EX", "PR"];
/** Session options. */
const TERMS = { graceMs: 5_000, digest: "d1" };

type Life = { readonly ttlMs?: number; readonly maxHoldMs?: number };

/** The client's view of a lock. */
interface ClientLock {
  readonly name: string;
  readonly mode: Mode;
}

/** A simulated client with one session. */
class SimulatedClient {
  store: Store;
  readonly beliefs = new Map<number, ClientLock>();
  /** Ids of outstanding requests. */
  readonly open = new Set<number>();
  /** Locks being converted, with their previous state, by conversion id. */
  readonly converts = new Map<number, { readonly lock: number; readonly belief: ClientLock }>();
  /** Requests that the client tried to cancel, regardless of the outcome. */
  readonly cancelled = new Set<number>();
  /** The id of its last convert. */
  lastConvert = 0;
  lastId = 0;
  attempt = 0;
  isMoving = false;
  /** The daemon abandoned the session. The client relies on no lock until it has resumed. */
  isGone = false;

  constructor(readonly id: SessionId, store: Store) {
    this.store = store;
  }
}

/** Runs one seed and returns the violations. For `fills`, see {@link fatesOf}. */
export async function playHistory(seed: number, { steps = 150, fills = false } = {}): Promise<string[]> {
  const random = randomFrom(seed);
  const wrong: string[] = [];
  const players = new Map<SessionId, SimulatedClient>();
  await using stage = new FakeEtcdStage({
    deliver: (effect, store) => {
      const player = players.get(effect.session);
      if (player && player.store === stage.stores[store]) handleEffect(player, effect, { players, wrong });
    },
  });
  const { etcd } = stage;
  for (const [index, name] of ["a", "b", "c", "d", "e"].entries()) {
    const store = stage.stores[index % 3] as Store;
    store.openSession(name as SessionId, undefined, 0, TERMS);
    players.set(name as SessionId, new SimulatedClient(name as SessionId, store));
  }
  await stage.settle();
  etcd.lagMs = random(3) * 5;
  const all = [...players.values()];
  etcd.fate = fatesOf(random, { players: all, fills });
  const moves: Promise<void>[] = [];
  for (let step = 0; step < steps; step++) {
    const player = all[random(all.length)] as SimulatedClient;
    if (random(40) === 0) abandonSession(stage, player, random);
    if (player.isGone || random(20) === 0) moves.push(move(stage, player, random));
    else if (!player.isMoving) act(player, random, stage.nowMs);
    if (random(6) === 0) etcd.deliver();
    if (random(25) === 0) etcd.isHeldBack = !etcd.isHeldBack;
    if (!etcd.isHeldBack || random(8) === 0) etcd.deliverEvents(() => etcd.isHeldBack ? random(4) : Infinity);
    if (random(100) === 0) {
      etcd.cut();
      etcd.compact();
    }
    await turnsPass(random(4));
    if (random(etcd.isDown ? 10 : 40) === 0) etcd.isDown = !etcd.isDown;
    stage.nowMs += random(etcd.isDown ? 2_000 : 40);
    stage.tick();
  }
  etcd.isDown = etcd.isHeldBack = false;
  etcd.deliverEvents();
  etcd.fate = () => "fine";
  await Promise.all(moves);
  // A grant made while the lease was overdue takes effect once the lease is renewed or the session moves.
  for (let turn = 0; turn < 5; turn++) {
    stage.nowMs += 1_000;
    stage.tick();
    etcd.deliver();
    await stage.settle();
  }
  await Promise.all(all.filter(({ isGone }) => isGone).map((player) => move(stage, player, random)));
  for (let turn = 0; turn < 5; turn++) {
    etcd.deliver();
    await stage.settle();
    await turnsPass(20);
  }
  wrong.push(...differences(stage, all), ...all.flatMap(wrongModes));
  return [...wrong, ...await unanswered(stage, all)];
}

/** Chooses a random fault per transaction. With `fills`, the database is occasionally full. */
function fatesOf(
  random: Random,
  { players, fills }: { readonly players: readonly SimulatedClient[]; readonly fills: boolean },
): () => TransactionFault {
  let isFull = false;
  return () => {
    // A session cannot move while the database is full.
    if (players.some(({ isMoving }) => isMoving) || random(60) === 0) isFull = false;
    else if (isFull) return "full";
    else if (fills && random(40) === 0) {
      isFull = true;
      return oneOf<TransactionFault>(random, ["fills", "answer-lost"]);
    }
    const fate = random(6) === 0 ? oneOf(random, FATES) : "fine";
    // A full database cannot fence off a delayed transaction (docs/internals/guarantees.md).
    return fills && fate === "late" ? "request-lost" : fate;
  };
}

/** Releases all locks repeatedly, then checks that every request completed and no state remains. */
async function unanswered(stage: FakeEtcdStage, players: readonly SimulatedClient[]): Promise<string[]> {
  const holders = () => players.filter(({ id, store }) => store.holdingsOf(id).locks.length > 0);
  while (holders().length > 0) {
    for (const player of holders()) {
      player.beliefs.clear();
      player.open.add(++player.lastId);
      player.store.releaseAll(player.id, player.lastId, stage.nowMs);
    }
    await stage.settle();
  }
  return [
    ...players.flatMap(({ id, open }) => [...open].map((request) => `${id}.${request} is never answered`)),
    ...differences(stage, players),
  ];
}

/** Sends a random request. */
function act(player: SimulatedClient, random: Random, now: number): void {
  const { store, id: session, beliefs } = player;
  const request = ++player.lastId;
  const held = [...beliefs.keys()];
  const lock = held[random(Math.max(1, held.length))];
  const waitMs = oneOf(random, [0, 60, 200, Infinity]);
  const what = lock === undefined ? 0 : random(7);
  player.open.add(request);
  if (random(8) === 0) {
    const target = oneOf(random, [player.lastConvert, request - 1 - random(3)]);
    player.cancelled.add(target);
    beliefs.delete(target);
    store.cancel(session, request, target, now);
  } else if (lock === undefined || what < 2) {
    const life = oneOf<Life>(random, [{}, {}, {}, { ttlMs: 100 }, { maxHoldMs: 150 }, {
      ttlMs: 120,
      maxHoldMs: 300,
    }]);
    const names = random(6) === 0 ? ["x", "y"] : [oneOf(random, ["x", "y"])];
    const owner = oneOf(random, [undefined, "o"]);
    store.acquire({ session, request, names, mode: oneOf(random, MODES), waitMs, owner, ...life }, now);
  } else if (what < 4 && !player.converts.values().some((convert) => convert.lock === lock)) {
    // The mode is unknown while a conversion is pending, so run only one at a time.
    const belief = beliefs.get(lock) as ClientLock;
    beliefs.set(lock, { ...belief, mode: "NL" });
    player.converts.set(player.lastConvert = request, { lock, belief });
    store.convert({ session, request, lock, mode: oneOf(random, MODES), waitMs }, now);
  } else if (what <= 4) store.renew({ session, request, lock, ttlMs: undefined }, now);
  else if (what === 5) {
    store[oneOf(random, ["verify", "setValue"] as const)]({ session, request, lock, value: "v" }, now);
  } else {
    beliefs.delete(lock);
    if (random(2) === 0) store.release({ session, request, lock }, now);
    else store.cancel(session, request, lock, now);
  }
}

/** Abandons a session as if its lease renewal had timed out, and sometimes expires the lease. */
function abandonSession({ etcd }: FakeEtcdStage, player: SimulatedClient, random: Random): void {
  player.store.cluster?.checkSession(player.id, Infinity);
  const lease = etcd.entries.get(`t/s/${player.id}`)?.lease;
  if (player.isGone && lease !== undefined && random(3) === 0) etcd.endLease(lease);
}

/** Resumes a session on a random daemon, with or without a handover by the previous daemon. */
async function move(stage: FakeEtcdStage, player: SimulatedClient, random: Random): Promise<void> {
  if (player.isMoving) return;
  player.isMoving = true;
  player.isGone = false;
  const there = stage.stores[random(3)] as Store;
  if (there === player.store || random(2) === 0) player.store.leaveSession(player.id);
  player.beliefs.clear();
  player.converts.clear();
  player.store = there;
  for (let tries = 0; tries < 50; tries++) {
    const adopted = await adopt(there, TERMS.digest, ++player.attempt, player.id);
    if (adopted && "graceMs" in adopted) break;
    await turnsPass(3);
  }
  player.open.clear();
  const { locks, waiting } = there.holdingsOf(player.id);
  for (const request of waiting) player.open.add(request);
  for (const { lock, name, mode, all } of locks) {
    if (!all) player.beliefs.set(lock, { name, mode });
  }
  player.isMoving = false;
}

function handleEffect(
  player: SimulatedClient,
  effect: StoreEffect,
  { players, wrong }: { readonly players: ReadonlyMap<SessionId, SimulatedClient>; readonly wrong: string[] },
): void {
  if (player.isMoving) return;
  if (effect.type === "session-gone") {
    player.isGone = true;
    player.beliefs.clear();
    return player.open.clear();
  }
  // Effects of internal requests never reach clients.
  if ("request" in effect && effect.request === INTERNAL_REQUEST_ID) return;
  if ("request" in effect && !player.open.delete(effect.request) && effect.type !== "granted") {
    wrong.push(`${effect.type} of ${effect.session} ${effect.request} was not asked for`);
  }
  const { lock: converted = 0, belief: before } =
    "request" in effect && player.converts.get(effect.request) || {};
  if ("request" in effect) player.converts.delete(effect.request);
  if (effect.type === "lost") player.beliefs.delete(effect.lock);
  else if (effect.type === "granted" && effect.fenced.length === 1 && !player.cancelled.has(effect.request)) {
    believe(player, effect.request, { name: effect.fenced[0].name, mode: effect.mode }, { players, wrong });
  } else if (effect.type === "converted") {
    const belief = player.beliefs.get(effect.lock);
    if (!belief) return;
    const told = { ...belief, mode: effect.mode };
    // After a move, a second conversion may follow a pending one. If the second fails, this mode applies.
    const [next] = player.converts.entries().find(([, { lock }]) => lock === effect.lock) ?? [];
    if (next === undefined) believe(player, effect.lock, told, { players, wrong });
    else player.converts.set(next, { lock: effect.lock, belief: told });
  } else if (effect.type === "refused") {
    if (effect.code === "NOT_HELD") player.beliefs.delete(converted);
    else if (before && player.beliefs.has(converted)) believe(player, converted, before, { players, wrong });
  }
}

function believe(
  player: SimulatedClient,
  lock: number,
  belief: ClientLock,
  { players, wrong }: { readonly players: ReadonlyMap<SessionId, SimulatedClient>; readonly wrong: string[] },
): void {
  player.beliefs.set(lock, belief);
  for (const other of players.values()) {
    for (const [id, { name, mode }] of other.beliefs) {
      if (name !== belief.name || (other === player && id === lock)) continue;
      if (COMPATIBLE_MODES[mode].includes(belief.mode)) continue;
      wrong.push(`${player.id}${lock} in ${belief.mode} beside ${other.id}${id} in ${mode}`);
    }
  }
}

/** Reports locks whose mode differs from the client's view, except during conversion. */
function wrongModes({ id, store, beliefs, converts }: SimulatedClient): string[] {
  return [...beliefs].flatMap(([lock, { mode }]) => {
    const held = store.holdingOf(id, lock)?.mode;
    const isConverted = converts.values().some((convert) => convert.lock === lock);
    return isConverted || held === mode ? [] : [`${id}.${lock} is believed in ${mode}, and held in ${held}`];
  });
}

/** Reports differences between the locks and waits in etcd and those that the daemons report. */
function differences({ etcd, nowMs }: FakeEtcdStage, players: readonly SimulatedClient[]): string[] {
  const known = players.flatMap(({ id, store }) => {
    const { locks, waiting } = store.holdingsOf(id);
    return [
      ...locks.map(({ lock, mode }) => `${id}.${lock} ${mode}`),
      ...waiting.map((request) => `${id}.${request}`),
    ];
  });
  const stored = [...etcd.entries.values()].flatMap(({ key, value }) => {
    const [, section, digit, session, request] = /^t\/([hwc])\/.*\0(\d)(\w+)\.(\d+)/.exec(key) ?? [];
    if (section === undefined) return [];
    if (section === "h") return [`${session}.${request} ${ORDER[Number(digit)]}`];
    return [`${session}.${section === "c" ? JSON.parse(value).request : request}`];
  });
  const missing = [...new Set(known)].filter((id) => !stored.includes(id));
  const left = [...new Set(stored)].filter((id) => !known.includes(id));
  return [
    ...missing.map((id) => `${id} is not in etcd, at ${nowMs} ms`),
    ...left.map((id) => `${id} is left in etcd, at ${nowMs} ms`),
  ];
}
