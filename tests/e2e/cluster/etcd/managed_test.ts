/**
 * Daemons that manage their etcd members. A client with a grace period keeps its lock through daemon, member
 * and disk failures.
 *
 * @module
 */
import { deepEqual, equal, notEqual, ok } from "node:assert/strict";
import { type Client, connect, type Lock } from "../../../../client/mod.ts";
import { mayBootstrap, Peers } from "../../../../server/cluster/managed/member.ts";
import { Markers } from "../../../../server/cluster/managed/markers.ts";
import { hasOpenssl, makeCertificates } from "../../../support/daemon/certificates.ts";
import { runCommand } from "../../../support/daemon/command.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { etcdctl, NO_ETCDCTL } from "../../../support/etcd/etcd_operator.ts";
import { eventually, within } from "../../../support/eventually.ts";
import { ManagedHosts } from "../../../support/etcd/managed_hosts.ts";

const LONG_MS = 30_000;
const ignore = NO_ETCD !== undefined;

/** Holds a lock for the duration of a test. */
class LockHolder implements AsyncDisposable {
  readonly #client: Client;
  readonly #lock: Lock;

  private constructor(client: Client, lock: Lock) {
    this.#client = client;
    this.#lock = lock;
  }

  static async open(urls: string[]): Promise<LockHolder> {
    const client = await connect(urls, { name: "keeper", grace: 60_000 });
    return new LockHolder(client, await client.acquire("kept"));
  }

  /** Asserts that every daemon still sees the lock as held. */
  async assertHeld(urls: string[]): Promise<void> {
    equal(this.#lock.signal.aborted, false);
    for (const url of urls) {
      await using other = await connect(url, { name: "other" });
      equal(await other.tryAcquire("kept"), null);
      deepEqual((await other.who("kept")).held.map(({ token }) => token), [this.#lock.token]);
      const next = await other.acquire("free");
      ok(next.token > this.#lock.token);
      await next.release();
    }
    await within("a daemon serves the holder's session", this.#lock.verify(), LONG_MS);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#client[Symbol.asyncDispose]();
  }
}

Deno.test({
  name: "[I-18] daemons bootstrap a cluster and stop with their members, one by one or all at once",
  ignore,
  async fn() {
    using scratch = temporaryDirectory();
    await using cluster = new ManagedHosts(scratch.path, 3);
    await cluster.start("--etcd-bootstrap");
    for (const host of cluster.hosts) {
      deepEqual(host.states, ["new"]);
      equal(host.memberGroup, host.memberPid, "the member has its own process group, out of reach of Ctrl-C");
    }
    await using holder = await LockHolder.open(cluster.urls);
    await holder.assertHeld(cluster.urls);
    for (const host of cluster.hosts) {
      host.daemon.kill("SIGTERM");
      equal((await within("the daemon exits", host.daemon.status, LONG_MS)).code, 0);
      const events = host.daemon.log.map(({ event }) => event);
      ok(
        events.indexOf("etcd.stopped") > events.indexOf("server.stopped"),
        "the member stops after its daemon",
      );
      await host.start("--etcd-bootstrap");
      deepEqual(host.states, ["existing"]);
      await holder.assertHeld(cluster.urls);
    }
    await holder[Symbol.asyncDispose]();
    for (const host of cluster.hosts) host.daemon.kill("SIGTERM");
    for (const host of cluster.hosts) {
      equal((await within("the daemon exits", host.daemon.status, LONG_MS)).code, 0);
    }
  },
});

Deno.test({
  name: "[I-1] killed daemons and members recover, and a host with a lost disk rejoins as a new member",
  ignore,
  async fn() {
    using scratch = temporaryDirectory();
    await using cluster = new ManagedHosts(scratch.path, 3);
    const [first, second, third] = cluster.hosts;
    await cluster.start("--etcd-bootstrap");
    await using holder = await LockHolder.open(cluster.urls);

    const orphan = first!.memberPid;
    first!.daemon.kill("SIGKILL");
    await first!.daemon.status;
    // This makes the orphaned member write log output that nobody reads.
    second!.killMember();
    await second!.logged("etcd.exited");
    await second!.logged("etcd.started", 2);
    await holder.assertHeld([second!.url, third!.url]);

    await first!.start();
    const ended = first!.daemon.log.find(({ event }) => event === "etcd.orphan_stopped");
    equal(ended?.pid, orphan);
    await holder.assertHeld(cluster.urls);

    const former = await third!.memberId(second!);
    await third!.crash();
    third!.loseDisk();
    await third!.start();
    deepEqual(third!.states, ["existing"]);
    notEqual(await third!.memberId(second!), former, "the host rejoins with a new member id");
    await third!.logged("etcd.promoted");
    equal(new Markers({ directory: `${third!.directory}/data` }).has("learner"), false);
    await holder.assertHeld(cluster.urls);

    await third!.crash();
    third!.loseDisk();
    await third!.start("--etcd-bootstrap");
    deepEqual(third!.states, ["existing"], "a leftover --etcd-bootstrap creates no second cluster");
    await holder.assertHeld(cluster.urls);
    // The new member counts toward the quorum, so an old member can now stop.
    first!.daemon.kill("SIGTERM");
    await first!.daemon.status;
    await holder.assertHeld([second!.url, third!.url]);
  },
});

Deno.test({
  name: "[I-1] a member that lost its disk never bootstraps while the others are down, whatever its flags",
  ignore,
  async fn() {
    using scratch = temporaryDirectory();
    await using cluster = new ManagedHosts(scratch.path, 3);
    const [first, second, third] = cluster.hosts;
    await cluster.start("--etcd-bootstrap");
    await using holder = await LockHolder.open(cluster.urls);
    for (const host of cluster.hosts) await host.crash();
    third!.loseDisk();
    const starting = third!.start("--etcd-bootstrap");
    await third!.untilAwaitingBootstrap();
    await Promise.all([first!.start("--etcd-bootstrap"), second!.start("--etcd-bootstrap")]);
    await within("the third host rejoins", starting, LONG_MS);
    deepEqual(third!.states, ["existing"]);
    await holder.assertHeld(cluster.urls);
  },
});

Deno.test({
  name:
    "[I-2] no cluster is bootstrapped beside a restored member, and tokens keep increasing after a full restore",
  ignore: NO_ETCDCTL !== undefined,
  async fn() {
    using scratch = temporaryDirectory();
    await using cluster = new ManagedHosts(scratch.path, 3);
    const [first, second, third] = cluster.hosts;
    const nextToken = async () => {
      await using client = await connect(cluster.urls);
      return (await client.acquire("x")).token;
    };
    await cluster.start("--etcd-bootstrap");
    const token = await nextToken();
    const file = `${scratch.path}/snapshot.db`;
    ok(etcdctl(["--endpoints", first!.self, "snapshot", "save", file]).success);
    const peers = cluster.hosts.map(({ self }) => `http://127.0.0.1:${Number(self.split(":")[1]) + 1}`);
    for (const [index, host] of cluster.hosts.entries()) {
      await host.crash();
      host.loseDisk();
      const restored = etcdctl([
        ...["snapshot", "restore", file, "--data-dir", `${host.directory}/data/etcd`, "--name", `m${index}`],
        ...["--initial-advertise-peer-urls", peers[index]!, "--initial-cluster-token", "locks-2"],
        ...["--initial-cluster", peers.map((url, each) => `m${each}=${url}`).join()],
      ]);
      ok(restored.success);
    }
    const starting = first!.start("--etcd-bootstrap");
    const other = { host: "127.0.0.1", port: Number(first!.self.split(":")[1]) };
    const self = { host: "127.0.0.1", port: -1 };
    const empty = { hosts: [other, self], self, directory: "", bootstrap: true, tls: undefined };
    const signal = AbortSignal.timeout(LONG_MS);
    const wouldBootstrap = await mayBootstrap(empty, {
      peers: new Peers(empty),
      isRequested: () => true,
      onWait() {},
      signal,
    });
    await Promise.all([starting, second!.start("--etcd-bootstrap"), third!.start("--etcd-bootstrap")]);
    equal(wouldBootstrap, false);
    ok(await nextToken() > token);
  },
});

Deno.test({
  name: "a member that dies and loses its data under a running daemon rejoins as a new member",
  ignore,
  async fn() {
    using scratch = temporaryDirectory();
    await using cluster = new ManagedHosts(scratch.path, 3);
    const [first, second] = cluster.hosts;
    await cluster.start("--etcd-bootstrap");
    await using holder = await LockHolder.open(cluster.urls);
    const former = await first!.memberId(second!);
    Deno.removeSync(`${first!.directory}/data/etcd/member`, { recursive: true });
    first!.killMember();
    await first!.logged("etcd.started", 2);
    deepEqual(first!.states, ["new", "existing"]);
    notEqual(await first!.memberId(second!), former, "the host rejoins with a new member id");
    await holder.assertHeld(cluster.urls);
  },
});

Deno.test({
  name: "a daemon survives a disk failure and starts its member once the disk recovers",
  ignore,
  async fn() {
    using scratch = temporaryDirectory();
    await using cluster = new ManagedHosts(scratch.path, 1);
    const [host] = cluster.hosts;
    await cluster.start("--etcd-bootstrap");
    const log = `${host!.directory}/data/etcd/member/wal`;
    Deno.renameSync(log, `${log}-kept`);
    // Cause an error that has no Deno error class, like a real disk error.
    Deno.symlinkSync("x".repeat(300), log);
    host!.killMember();
    await host!.logged("etcd.exited", 3);
    Deno.removeSync(log);
    Deno.renameSync(`${log}-kept`, log);
    await host!.logged("etcd.started", 2);
    await using client = await connect(host!.url);
    await within("the daemon grants a lock", client.acquire("free"), LONG_MS);
  },
});

Deno.test({
  name: "daemons bootstrap a TLS cluster and add a member",
  ignore: ignore || !hasOpenssl(),
  async fn() {
    using scratch = temporaryDirectory();
    const { ca, cert, key } = makeCertificates(scratch.path, "member");
    const flags = ["--etcd-ca", ca, "--etcd-cert", cert, "--etcd-key", key];
    await using cluster = new ManagedHosts(scratch.path, 3, flags);
    await cluster.start("--etcd-bootstrap");
    await using holder = await LockHolder.open(cluster.urls);
    const [, , third] = cluster.hosts;
    await third!.crash();
    third!.loseDisk();
    await third!.start("--etcd-bootstrap");
    deepEqual(third!.states, ["existing"]);
    await holder.assertHeld(cluster.urls);
  },
});

Deno.test({
  name: "[P-166] a request to bootstrap on one host creates one cluster, and no second one",
  ignore,
  async fn() {
    using scratch = temporaryDirectory();
    await using cluster = new ManagedHosts(scratch.path, 3);
    const { self, directory } = cluster.hosts[0]!;
    const flags = [
      "--etcd-managed",
      cluster.members,
      "--etcd-self",
      self,
      "--etcd-data",
      `${directory}/data`,
    ];
    const [{ code, errors }] = await Promise.all([
      runCommand("", ["cluster", "bootstrap", ...flags]),
      cluster.start(),
    ]);
    equal(code, 0, errors);
    deepEqual(cluster.hosts.map(({ states }) => states), [["new"], ["new"], ["new"]]);
    for (const host of cluster.hosts) {
      Deno.removeSync(`${host.directory}/data/etcd/member`, { recursive: true });
    }
    for (const host of cluster.hosts) host.killMember();
    for (const { daemon } of cluster.hosts) {
      const sinceExit = () => daemon.log.slice(daemon.log.findIndex(({ event }) => event === "etcd.exited"));
      const hasRefused = () =>
        sinceExit().slice(1).some((line) => `${line.for}`.includes("no server has any"));
      await eventually("the daemon waits for another request", hasRefused, LONG_MS);
    }
  },
});
