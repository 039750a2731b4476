// Who is asked for a sign of life, and who is given up. The clock is a number.
import { TurnClock } from "../../../../server/runtime/clock.ts";
import { Timers } from "../../../../server/runtime/deadlines.ts";
import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { spareConnections } from "../../../../server/runtime/limits.ts";
import { type Log, SILENT_LOG } from "../../../../server/runtime/log.ts";
import type { Conversation } from "../../../../server/api/conversation.ts";
import {
  type Client,
  Connection,
  Connections,
  Heartbeats,
  Pulse,
  Scheduler,
} from "../../../../server/net/connections.ts";
import { startDaemon, temporaryDirectory } from "../../../support/daemon.ts";

/** A connection whose peer may be silent for 50 ms once it is introduced, and what it was told. */
function setUp(log: Log = SILENT_LOG): {
  clock: { ms: number };
  connection: Connection;
  conversation: { introduced: boolean; heartbeatMs: number };
  connections: Connections;
  timers: Timers;
  told: number[];
} {
  const timers = new Timers();
  const clock = { ms: 1_000 };
  const told: number[] = [];
  const conversation = {
    introduced: false,
    heartbeatMs: 0,
    silenceMsMax: 50,
    receive() {},
    fail() {},
    timeOut: (afterMs: number) => void told.push(afterMs),
    ended() {},
  } satisfies Conversation;
  const limits = {
    connectionsMax: 10,
    connectionsPerAddressMax: 10,
    refusalPauseMs: 0,
    frameBytesMax: 100,
    outputBytesMax: 100,
    unsentBytesMax: 100_000,
    helloTimeoutMs: 200,
  };
  const connections = new Connections({
    clock: new TurnClock({ now: () => clock.ms, wallMs: () => 0 }),
    timers,
    log,
    limits,
    afterTurn() {},
    commit() {},
    onBroken: (error) => {
      throw error;
    },
  });
  const connection = {
    conversation,
    dueMs: 0,
    silentSinceMs: 0,
    strangeBytes: 0,
    heapIndex: -1,
    workedMs: 0,
    peer: "192.0.2.1",
    flush() {},
    cut() {},
    pulse: new Pulse({ conversation }),
    closed: new AbortController(),
  };
  connections.enter(connection);
  return { clock, connection, conversation, connections, timers, told };
}

Deno.test("[P-60] Connections cuts strangers that do not read before a client, whatever their addresses", () => {
  const { connections } = setUp();
  const cut: string[] = [];
  const at = (peer: string) => ({ peer, cut: () => void cut.push(peer) });
  connections.setUnsent(at("192.0.2.1"), 30_000, "ana");
  for (const host of [2, 3, 4, 5]) connections.setUnsent(at(`192.0.2.${host}`), 20_000 + host);
  connections.turn(() => {});
  deepEqual(cut, ["192.0.2.5", "192.0.2.4"]);
});

Deno.test("[P-86] Connections serves others between cuts that are due together, which can still be cancelled", async () => {
  const { connections, connection } = setUp();
  const cut: number[] = [];
  const last = Promise.withResolvers<void>();
  const cancels = Array.from({ length: 200 }, (_, index) => {
    return connections.cutLater({ peer: "192.0.2.2", cut: () => void cut.push(index) }, 0);
  });
  connections.cutLater({ peer: "192.0.2.2", cut: last.resolve }, 0);
  await new Promise((resolve) => setTimeout(resolve, 0));
  await connections.serve(connection, () => cancels[199]?.());
  await last.promise;
  connections.scheduler.close();
  deepEqual([cut.length, cut.includes(199)], [199, false]);
});

Deno.test("[P-86] Connections ends the sessions of those that it cuts together in later turns", () => {
  const { connections, connection: { conversation }, timers, clock } = setUp();
  const happened: string[] = [];
  class Unread extends Connection {
    readonly peer = "192.0.2.2";
    readonly conversation = { ...conversation, ended: () => void happened.push("ended") };
    flush(): void {}
    cut(): void {
      happened.push("cut");
      connections.gone(this);
    }
  }
  for (const connection of [new Unread(), new Unread()]) {
    connections.enter(connection);
    connections.setUnsent(connection, 90_000, "eve");
  }
  connections.turn(() => {});
  deepEqual(happened, ["cut", "cut"]);
  timers.run(clock.ms);
  deepEqual(happened, ["cut", "cut", "ended", "ended"]);
});

Deno.test("[T-5] Connections gives a stranger the time of a hello, whatever is sent to it", () => {
  const { timers, clock, connection, connections, told } = setUp();
  clock.ms = 1_100;
  connections.turn(() => connections.hasToSend(connection));
  equal(timers.nextMs(), 1_200);
  timers.run(1_199);
  deepEqual(told, []);
  timers.run(1_200);
  deepEqual(told, [200]);
});

Deno.test("[T-13] Connections counts silence from the last frame that was sent", () => {
  const { timers, clock, connection, conversation, connections, told } = setUp();
  conversation.introduced = true;
  for (const ms of [1_010, 1_040, 1_080]) {
    clock.ms = ms;
    timers.run(ms);
    connections.turn(() => connections.hasToSend(connection));
  }
  timers.run(1_129);
  deepEqual(told, []);
  timers.run(1_130);
  deepEqual(told, [50]);
  connections.leave(connection);
  equal(timers.nextMs(), Infinity);
});

Deno.test("[T-13] Connections forgets the silence of a connection that is over", () => {
  const { timers, connection, conversation, connections } = setUp();
  conversation.introduced = true;
  connections.turn(() => connections.hasToSend(connection));
  connection.flush = () => connections.leave(connection);
  connections.turn(() => connections.hasToSend(connection));
  equal(timers.nextMs(), Infinity);
});

Deno.test("[P-17] [I-14] Connections finds a peer that vanishes after its hello, also when that was answered late", () => {
  const { timers, clock, connection, conversation, connections, told } = setUp();
  Object.assign(conversation, { heartbeatMs: 100, silenceMsMax: undefined });
  // The session is fetched from another daemon meanwhile.
  connections.heard(connection);
  clock.ms = 1_150;
  conversation.introduced = true;
  connections.turn(() => connections.hasToSend(connection));
  equal(timers.nextMs(), 1_200, "the time for its hello");
  timers.run(1_200);
  equal(timers.nextMs(), 1_250);
  timers.run(1_250);
  timers.run(1_450);
  deepEqual(told, [300]);
  connections.leave(connection);
  connections.turn(() => connections.hasToSend(connection));
  equal(timers.nextMs(), Infinity, "nobody waits for who has left");
});

Deno.test("[P-88] Connections cuts the oldest stranger first, also if it has just read a page", () => {
  const { connections } = setUp();
  Object.assign(connections.limits, { connectionsMax: 100 });
  const cut: number[] = [];
  // One more than the limit for an address, and the reserve.
  const strangers = Array.from({ length: 27 }, (_, index) => ({
    peer: "192.0.2.2",
    cut: () => void cut.push(index),
  }));
  const last = strangers.pop()!;
  for (const stranger of strangers) connections.enterHttp(stranger);
  connections.setIdle(strangers[0]!);
  connections.enterHttp(last);
  deepEqual(cut, [0]);
});

/** Makes empty connections with those limits. `cut` has the address of each HTTP connection that was cut. */
function setUpHttp(limits: Partial<Connections["limits"]>) {
  const { connections, connection: other } = setUp();
  connections.gone(other);
  Object.assign(connections.limits, { connectionsMax: 20_000, connectionsPerAddressMax: 20_000 }, limits);
  const cut: string[] = [];
  const enter = (peer: string) => {
    const connection = {
      peer,
      cut() {
        cut.push(peer);
        connections.leaveHttp(connection);
      },
    };
    connections.enterHttp(connection);
    return connection;
  };
  return { connections, cut, enter };
}

for (const limit of ["connectionsMax", "connectionsPerAddressMax"]) {
  Deno.test(`[H-23] [P-88] Connections at ${limit} has room for hundreds of renewals that come together`, () => {
    const { connections, cut, enter } = setUpHttp({ [limit]: 5_000 });
    for (let count = 0; count < 5_000; count++) connections.setBusy(enter("192.0.2.1"), "192.0.2.1");
    for (let count = 0; count < 266; count++) enter("192.0.2.1");
    equal(cut.length, 0);
    enter("192.0.2.1");
    equal(cut.length, 1);
  });
}

Deno.test("[H-23] [P-88] Connections cuts no lone silent connection for floods from many other addresses", () => {
  const { cut, enter } = setUpHttp({ connectionsMax: 100 });
  enter("192.0.2.2");
  for (let count = 0; count < 1_000; count++) enter(`198.51.100.${count % 20}`);
  deepEqual([new Set(cut).size, cut.includes("192.0.2.2")], [20, false]);
});

Deno.test("[H-23] [P-88] Connections cuts only the flood of an address, however many others wait in line", () => {
  for (const busy of [0, 9_000, 9_900, 10_000]) {
    const { connections, cut, enter } = setUpHttp({ connectionsMax: 10_000 });
    for (let count = 0; count < busy; count++) connections.setBusy(enter("192.0.2.1"), "192.0.2.1");
    for (let count = 0; count < 500; count++) enter(`2001:db8:${count}::`);
    for (let count = 0; count < 11_000 - busy; count++) enter("198.51.100.1");
    deepEqual([...new Set(cut)], ["198.51.100.1"], `${busy} busy`);
  }
});

Deno.test("[P-61] [P-88] Connections just below its limit lets all clients resume at once", () => {
  const { connection, connections } = setUp();
  connections.gone(connection);
  let cuts = 0;
  const accept = () => {
    const next = { ...connection, heapIndex: -1, flush() {}, cut: () => void cuts++ };
    connections.accept(next);
    return next;
  };
  for (let count = 0; count < 9; count++) equal(connections.countFor(accept(), connection.peer), undefined);
  for (let count = 0; count < 9; count++) accept();
  equal(cuts, 0);
});

Deno.test("[P-88] Connections cuts those that are closing before it refuses others", () => {
  const { connection, connections, conversation } = setUp();
  conversation.introduced = true;
  connections.heard(connection);
  const cut: number[] = [];
  for (let index = 0; index < 9 + spareConnections(10); index++) {
    const closing = { ...connection, heapIndex: -1, flush() {}, cut: () => void cut.push(index) };
    connections.enter(closing, index < 5 ? { code: "LIMIT", message: "" } : undefined);
    connections.leave(closing);
  }
  const next = { ...connection, peer: "192.0.2.2", heapIndex: -1, flush() {}, cut() {} };
  connections.accept(next);
  equal(connections.countFor(next, next.peer), undefined);
  deepEqual(cut, [0]);
});

Deno.test("[P-88] [I-11] Connections of a full daemon: who floods it loses some, not who renews a lock", () => {
  const { connection, connections, conversation } = setUp();
  const cut: string[] = [];
  const peer = (address: string) => ({ peer: address, cut: () => void cut.push(address) });
  conversation.introduced = true;
  connections.heard(connection);
  for (let index = 1; index < 10; index++) {
    const session = { ...connection, ...peer(`host ${index}`), heapIndex: -1, flush() {} };
    connections.enter(session);
    connections.heard(session);
  }
  connections.enterHttp(peer("renews"));
  const refused = { ...connection, ...peer("was told"), heapIndex: -1, flush() {} };
  connections.enter(refused, { code: "LIMIT", message: "" });
  for (let index = 0; index < 14; index++) connections.enterHttp(peer(`floods ${index % 2}`));
  deepEqual(cut, []);
  connections.enterHttp(peer("floods 0"));
  connections.gone(refused);
  connections.enterHttp(peer("new"));
  deepEqual(cut, ["was told", "floods 0"]);
});

Deno.test("Connections counts every failed accept, and tells of those at a port once a second", () => {
  const told: unknown[][] = [];
  const { clock, connections } = setUp({
    ...SILENT_LOG,
    warn: (event, fields) => void told.push([event, fields?.["failed"]]),
  });
  const error = new Error("EMFILE");
  for (let count = 0; count < 3; count++) connections.acceptFailed("tcp", error);
  connections.acceptFailed("http", error);
  clock.ms += 999;
  connections.acceptFailed("tcp", error);
  clock.ms += 1;
  connections.acceptFailed("tcp", error);
  deepEqual(told, [["tcp.accept_failed", 1], ["http.accept_failed", 4], ["tcp.accept_failed", 6]]);
  equal(connections.counts.failedAccepts, 6);
});

Deno.test("Connections tells once a second and port who came to the wrong one, with how many did", () => {
  const told: unknown[][] = [];
  const { clock, connections } = setUp({
    ...SILENT_LOG,
    warn: (event, fields) => void told.push([event, fields?.["came"]]),
  });
  const peer = { peer: "192.0.2.1", speaks: "TLS" };
  for (let count = 0; count < 3; count++) connections.cameToWrongPort("tcp", peer);
  connections.cameToWrongPort("http", peer);
  clock.ms += 1_000;
  connections.cameToWrongPort("tcp", peer);
  deepEqual(told, [["tcp.wrong_port", 1], ["http.wrong_port", 4], ["tcp.wrong_port", 5]]);
});

class Peer implements Conversation {
  introduced = true;
  readonly said: string[] = [];
  readonly pulse = new Pulse({ conversation: this });
  backlog: Promise<void> | undefined = undefined;

  constructor(readonly heartbeatMs = 0, readonly askMs = heartbeatMs) {}

  receive(): void {}
  fail(): void {}
  ended(): void {}

  ping(): void {
    this.said.push("ping");
    this.pulse.hasWritten = true;
  }

  timeOut(afterMs: number): void {
    this.said.push(`timed out after ${afterMs}`);
  }
}

Deno.test("[P-17] Heartbeats asks a silent peer after one heartbeat and gives it up after three", () => {
  const timers = new Timers();
  const [heartbeats, peer] = [new Heartbeats(timers), new Peer(100)];
  heartbeats.heard(peer.pulse, 1_000);
  equal(timers.nextMs(), 1_100);
  timers.run(1_099);
  deepEqual(peer.said, []);
  timers.run(1_100);
  deepEqual(peer.said, ["ping"]);
  timers.run(1_299);
  deepEqual(peer.said, ["ping"]);
  timers.run(1_300);
  deepEqual(peer.said, ["ping", "timed out after 300"]);
  equal(timers.nextMs(), Infinity);
});

Deno.test("[P-17] Heartbeats asks a peer earlier that has to hear more often, and gives it up no sooner", () => {
  const timers = new Timers();
  const [heartbeats, peer] = [new Heartbeats(timers), new Peer(100, 30)];
  heartbeats.heard(peer.pulse, 1_000);
  heartbeats.heard(peer.pulse, 1_020);
  timers.run(1_049);
  deepEqual(peer.said, []);
  timers.run(1_050);
  deepEqual(peer.said, ["ping"]);
  timers.run(1_319);
  deepEqual(peer.said, ["ping"]);
  timers.run(1_320);
  deepEqual(peer.said, ["ping", "timed out after 300"]);
});

Deno.test("[P-17] Heartbeats takes any frame for a sign of life", () => {
  const timers = new Timers();
  const [heartbeats, peer] = [new Heartbeats(timers), new Peer(100)];
  for (let now = 0; now <= 990; now += 90) {
    heartbeats.heard(peer.pulse, now);
    timers.run(now + 89);
  }
  deepEqual(peer.said, []);
  timers.run(1_090);
  deepEqual(peer.said, ["ping"]);
  heartbeats.heard(peer.pulse, 1_200);
  timers.run(1_299);
  deepEqual(peer.said, ["ping"]);
  timers.run(1_300);
  deepEqual(peer.said, ["ping", "ping"]);
});

Deno.test("[P-17] Heartbeats does not give a peer up that is held up, since its frames are not read", () => {
  const timers = new Timers();
  const [heartbeats, peer] = [new Heartbeats(timers), new Peer(100)];
  heartbeats.heard(peer.pulse, 0);
  timers.run(100);
  peer.backlog = Promise.resolve();
  timers.run(300);
  deepEqual(peer.said, ["ping", "ping"]);
  peer.backlog = undefined;
  timers.run(500);
  deepEqual(peer.said, ["ping", "ping", "timed out after 300"]);
});

Deno.test("[P-17] Heartbeats blames nobody for time in which this process stood still", () => {
  const timers = new Timers();
  const [heartbeats, peer] = [new Heartbeats(timers), new Peer(100)];
  heartbeats.heard(peer.pulse, 0);
  timers.run(100);
  timers.run(60_000);
  deepEqual(peer.said, ["ping", "ping"]);
  timers.run(60_200);
  deepEqual(peer.said, ["ping", "ping", "timed out after 300"]);
});

Deno.test("Heartbeats leaves alone whoever is gone, has not said hello, or cannot give a sign", () => {
  const timers = new Timers();
  const heartbeats = new Heartbeats(timers);
  const [gone, stranger, mute] = [new Peer(100), new Peer(100), new Peer()];
  stranger.introduced = false;
  for (const { pulse } of [gone, stranger, mute]) heartbeats.heard(pulse, 0);
  heartbeats.remove(gone.pulse);
  equal(timers.nextMs(), Infinity);
  timers.run(10_000);
  deepEqual([gone, stranger, mute].flatMap(({ said }) => said), []);
});

Deno.test("[P-86] Heartbeats gives few peers up in one turn when their ends take long", () => {
  let runningMs = 0;
  const timers = new Timers(() => runningMs);
  const peers = Array.from({ length: 30 }, () => new Peer(100));
  const ended = () => peers.filter(({ said }) => said.length > 1).length;
  const heartbeats = new Heartbeats(timers, () => runningMs = ended() > 0 ? 1_000 : 0);
  for (const { pulse } of peers) heartbeats.heard(pulse, 0);
  timers.run(100);
  timers.run(300);
  equal(ended(), 1);
  while (timers.nextMs() <= 300) timers.run(300);
  equal(ended(), peers.length);
});

/** A client, and a scheduler whose clock goes only while it works. */
function setUpScheduler() {
  const clock = { ms: 0 };
  const scheduler = new Scheduler(new TurnClock({ now: () => clock.ms, wallMs: () => 0 }));
  const log: string[] = [];
  const newClient = (introduced = true, account?: string): Client => ({
    workedMs: 0,
    peer: "10.0.0.1",
    conversation: { introduced, account },
  });
  /** Works for so long, as `name`, or until others have their turn. */
  const work = (name: string, ms: number) => () => {
    do clock.ms += 0.25; while ((ms -= 0.25) > 0 && scheduler.hasTime);
    log.push(name);
  };
  return { clock, scheduler, log, newClient, work };
}

/** Asks for more whenever it was served, as a peer does whose next request is already there. */
async function pipeline(
  { scheduler, work }: ReturnType<typeof setUpScheduler>,
  client: Client,
  { name, until }: { readonly name: string; readonly until: () => boolean },
): Promise<void> {
  while (!until()) await scheduler.run(client, work(name, 100));
}

/** Resolves when the event loop had its turn. */
function macrotask(): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, 0));
}

Deno.test("Scheduler carries out work at once while the event loop has its turns", async () => {
  const { scheduler, log, newClient, work } = setUpScheduler();
  const client = newClient();
  for (let count = 0; count < 20; count++) {
    equal(scheduler.run(client, work("one", 0.25)), undefined);
    if (count % 4 === 3) await macrotask();
  }
  equal(log.length, 20);
  scheduler.close();
});

Deno.test("Scheduler serves who asks for little before those who pipeline, however many they are", async () => {
  const stage = setUpScheduler();
  const { scheduler, log, newClient, work } = stage;
  let isOver = false;
  const greedy = Array.from({ length: 100 }, () => {
    return pipeline(stage, newClient(), { name: "greedy", until: () => isOver });
  });
  while (log.length < 2 * greedy.length) await macrotask();
  const polite = newClient();
  for (let count = 0; count < 10; count++) {
    await macrotask();
    const before = log.length;
    await scheduler.run(polite, work("polite", 0.25));
    // What is left of this round, one that began before it asked, and what goes on beside it.
    ok(log.length - before < 20, `${log.length - before} turns`);
  }
  isOver = true;
  await Promise.all(greedy);
  scheduler.close();
});

Deno.test("[P-86] Scheduler gives each account the same, however many clients it has and however long one request takes", async () => {
  const stage = setUpScheduler();
  const { clock, scheduler, log, newClient } = stage;
  let isOver = false;
  const slow = () => {
    clock.ms += 20;
    log.push("slow");
  };
  const crowd = Array.from({ length: 500 }, async () => {
    const client = newClient(true, "crowd");
    while (!isOver) await scheduler.run(client, slow);
  });
  while (log.length < 10) await macrotask();
  for (let count = 0; count < 10; count++) {
    const before = log.length;
    await scheduler.run(newClient(true, `other ${count}`), stage.work("other", 0.25));
    ok(log.length - before < 5, `${log.length - before} turns`);
  }
  isOver = true;
  await Promise.all(crowd);
  scheduler.close();
});

Deno.test("[P-86] Scheduler leaves others their turn between pieces of work that go on afterwards, as TLS handshakes do", async () => {
  const { scheduler, log, newClient, work } = setUpScheduler();
  const crowd = Array.from(
    { length: 100 },
    () => scheduler.run(newClient(false), () => log.push("hello"), { afterMs: 2 }),
  );
  ok(log.length < 5, "the others wait for a look at the sockets");
  await scheduler.run(newClient(true, "other"), work("other", 0.25));
  ok(log.length < 10, `${log.length} turns`);
  await Promise.all(crowd);
  equal(log.length, 101);
  scheduler.close();
});

Deno.test("[I-11] Scheduler drops the work of a client that leaves before its turn", async () => {
  const { scheduler, log, newClient, work } = setUpScheduler();
  const left = new AbortController();
  const run = () => scheduler.run(newClient(false), work("hello", 0.25), { afterMs: 2, signal: left.signal });
  const crowd = Array.from({ length: 100 }, run);
  const before = log.length;
  left.abort();
  await Promise.all([...crowd, run()]);
  await scheduler.run(newClient(false), work("other", 0.25));
  deepEqual(log.slice(before), ["other"]);
  scheduler.close();
});

Deno.test("[I-11] Scheduler lets no work of cut connections pile up behind that of new ones", async () => {
  const { scheduler, log, newClient, work } = setUpScheduler();
  const cut = Array.from({ length: 500 }, () => ({ ...newClient(false), workedMs: 1_000 }));
  const come = () => scheduler.run(newClient(false), work("new", 0.25));
  const crowd = Array.from({ length: 200 }, come);
  await Promise.all(cut.map((client) => scheduler.run(client, () => log.push("cut"))));
  ok(log.lastIndexOf("cut") - log.indexOf("cut") < 510, "they leave together");
  await Promise.all(crowd);
  scheduler.close();
});

Deno.test("Scheduler gives all who pipeline the same, and strangers a quarter of it", async () => {
  const stage = setUpScheduler();
  const { clock, scheduler, newClient } = stage;
  const had = new Map<string, number>();
  const until = () => clock.ms > 1_000;
  const clients = ["a", "b", "c", "stranger"].map((name) => {
    const client = newClient(name !== "stranger");
    return pipeline(
      {
        ...stage,
        work: () => () => {
          const beganMs = clock.ms;
          do clock.ms += 0.25; while (scheduler.hasTime);
          had.set(name, (had.get(name) ?? 0) + clock.ms - beganMs);
        },
      },
      client,
      { name, until },
    );
  });
  await Promise.all(clients);
  const share = (name: string) => Math.round((had.get(name) ?? 0) / 1_000 * 13);
  deepEqual(["a", "b", "c", "stranger"].map(share), [4, 4, 4, 1]);
  scheduler.close();
});

Deno.test("a daemon whose port is taken says which one", async () => {
  using directory = temporaryDirectory();
  await using first = await startDaemon(`${directory.path}/locks`);
  for (const [option, port] of [["--address", first.tcpPort], ["--http-address", first.httpPort]] as const) {
    await rejects(
      () => startDaemon(`${directory.path}/locks`, [option, `127.0.0.1:${port}`]),
      { name: "AddrInUse", message: new RegExp(`^Cannot listen on 127\\.0\\.0\\.1:${port}: `) },
    );
  }
});

Deno.test("a daemon that cannot have its address says which one, and how to choose another", async () => {
  using directory = temporaryDirectory();
  for (const option of ["--address", "--http-address"]) {
    // An address for documents (RFC 5737).
    await rejects(
      () => startDaemon(`${directory.path}/locks`, [option, "192.0.2.1:7", "--insecure"]),
      { name: "AddrNotAvailable", message: /^Cannot listen on 192\.0\.2\.1:7: .+; choose with --address/ },
    );
  }
});

Deno.test("a daemon makes its directory for its own user alone", async () => {
  using directory = temporaryDirectory();
  await using _daemon = await startDaemon(`${directory.path}/locks`);
  equal(Deno.statSync(`${directory.path}/locks`).mode! & 0o777, 0o700);
});

/** A connection of this process with itself. */
async function loopback(): Promise<{ near: Deno.TcpConn; far: Deno.TcpConn }> {
  using listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const near = Deno.connect({ hostname: "127.0.0.1", port: listener.addr.port });
  return { far: await listener.accept(), near: await near };
}

Deno.test("Scheduler finds what others send between the work of busy clients, also after the process was held up", async () => {
  const { clock, scheduler, newClient } = setUpScheduler();
  await scheduler.watchSockets();
  const [polite, ...busy] = await Promise.all(Array.from({ length: 9 }, loopback));
  let [rounds, most] = [0, 0];
  const work = () => {
    clock.ms += 10;
    // Longer than a look at the sockets may take.
    if (++rounds === 100) { for (const endMs = performance.now() + 150; performance.now() < endMs;); }
  };
  const talk = async () => {
    while (rounds < 4_000) {
      await scheduler.turnToRead();
      const before = rounds;
      await polite?.near.write(new Uint8Array(1));
      // After a read that fills its buffer, the runtime tries the next one without a look.
      await polite?.far.read(new Uint8Array(2));
      most = Math.max(most, rounds - before);
    }
  };
  const flood = async ({ near }: { near: Deno.TcpConn }) => {
    const client = newClient();
    while (rounds < 4_000) {
      await scheduler.run(client, work);
      await near.write(new Uint8Array(1));
    }
  };
  await Promise.all([talk(), ...busy.map(flood)]);
  ok(most < 100, `${most} rounds of others before one byte was found`);
  scheduler.close();
  for (const pair of [polite, ...busy]) for (const end of [pair?.near, pair?.far]) end?.close();
});
