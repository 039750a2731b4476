/**
 * etcd authentication with client certificates and passwords, and doctor's cluster checks.
 *
 * @module
 */
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { type Client, connect } from "../../../../client/mod.ts";
import { runDoctor } from "../../../../server/cli/doctor.ts";
import { put } from "../../../../server/store/etcd/transactions.ts";
import { KvFault } from "../../../../server/store/kv/driver.ts";
import { GrpcCalls } from "../../../../server/store/etcd/grpc_calls.ts";
import { hasOpenssl } from "../../../support/daemon/certificates.ts";
import { startCommand } from "../../../support/daemon/command.ts";
import { startDaemon, startDaemonProcess, temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { etcdctl, NO_ETCDCTL } from "../../../support/etcd/etcd_operator.ts";
import { eventually, within } from "../../../support/eventually.ts";
import { connectRaw } from "../../../support/daemon/raw_peer.ts";

const NO_OPENSSL = !hasOpenssl();
const WRITE = { when: [], then: [put("distrilock/k", Uint8Array.of(1))], otherwise: [] };

function openssl(directory: string, line: string): void {
  const { success, stderr } = new Deno.Command("openssl", { args: line.split(" "), cwd: directory })
    .outputSync();
  ok(success, new TextDecoder().decode(stderr));
}

/** Creates a CA and a certificate for 127.0.0.1 that is valid for both servers and clients. */
function makeCertificates(directory: string): void {
  const subject = (name: string) => `-subj /CN=${name}`;
  openssl(
    directory,
    `req -x509 -newkey rsa:2048 -nodes -days 2 -keyout ca.key -out ca.pem ${subject("authority")}`,
  );
  openssl(directory, `req -newkey rsa:2048 -nodes -keyout key.pem -out request.pem ${subject("distrilock")}`);
  Deno.writeTextFileSync(
    `${directory}/extensions`,
    "subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n",
  );
  openssl(
    directory,
    "x509 -req -in request.pem -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -out cert.pem -extfile extensions",
  );
  // The daemon uses this copy; etcd uses the original.
  Deno.copyFileSync(`${directory}/key.pem`, `${directory}/client.key`);
}

/** Starts a cluster with mutual TLS, and returns it with the daemon flags needed to connect. */
async function startSecured(path: string): Promise<{ cluster: EtcdCluster; flags: string[] }> {
  const [ca, cert, key] = [`${path}/ca.pem`, `${path}/cert.pem`, `${path}/key.pem`];
  const secured = ["--cert-file", cert, "--key-file", key, "--client-cert-auth", "--trusted-ca-file", ca];
  const cluster = await EtcdCluster.start({ members: 1, scheme: "https", flags: secured });
  return {
    cluster,
    flags: ["--etcd", cluster.urls, "--etcd-ca", ca, "--etcd-cert", cert, "--etcd-key", `${path}/client.key`],
  };
}

/** Restarts the only member, and waits until a client gets locks again. */
async function restart({ members: [member] }: EtcdCluster, client: Client): Promise<void> {
  await member!.stop();
  member!.start();
  const granted = () => client.tryAcquire("trial").catch(() => null);
  await (await eventually("locks are granted again", granted, 30_000)).release();
}

/** Calls an authentication endpoint of etcd's JSON gateway. */
async function callAuthApi({ members }: EtcdCluster, what: string, body: object, token?: string) {
  const response = await fetch(`${members[0]!.url}/v3/auth/${what}`, {
    method: "POST",
    body: JSON.stringify(body),
    headers: token === undefined ? {} : { authorization: token },
  });
  const text = await response.text();
  ok(response.ok, `${what}: ${text}`);
  return JSON.parse(text);
}

/**
 * Enables authentication with the users `root`, `distrilock` (access to the prefix) and `other` (no access).
 */
async function enableUsers(cluster: EtcdCluster): Promise<void> {
  const range = (key: string) => ({
    key: btoa(key),
    range_end: btoa(key.slice(0, -1) + "0"),
    permType: "READWRITE",
  });
  for (const name of ["root", "distrilock", "other"]) {
    await callAuthApi(cluster, "user/add", { name, password: `${name}-secret` });
  }
  await callAuthApi(cluster, "role/add", { name: "root" });
  await callAuthApi(cluster, "role/add", { name: "locks" });
  await callAuthApi(cluster, "role/grant", { name: "locks", perm: range("distrilock/") });
  await callAuthApi(cluster, "user/grant", { user: "root", role: "root" });
  await callAuthApi(cluster, "user/grant", { user: "distrilock", role: "locks" });
  await callAuthApi(cluster, "enable", {});
}

/** Starts a daemon as an etcd user, with a password file in `directory`. */
function startAs({ urls }: EtcdCluster, directory: string, user: string) {
  return startDaemonProcess({ directory, flags: ["--etcd", urls, ...userFlags(directory, user)] });
}

function userFlags(directory: string, user: string): string[] {
  const file = Deno.makeTempFileSync({ dir: directory });
  Deno.writeTextFileSync(file, `${user}-secret\n`);
  return ["--etcd-user", user, "--etcd-password-file", file];
}

function login({ members }: EtcdCluster, name: string): GrpcCalls {
  const user = { name, password: () => `${name}-secret` };
  return new GrpcCalls({ endpoints: [members[0]!.url], callMs: 2_000, user });
}

Deno.test({
  name: "a daemon connects to etcd with mutual TLS",
  ignore: NO_ETCD !== undefined || NO_OPENSSL,
  async fn() {
    using directory = temporaryDirectory();
    const { path } = directory;
    makeCertificates(path);
    const { cluster, flags } = await startSecured(path);
    await using _cluster = cluster;
    await using daemon = await startDaemonProcess({ directory: path, flags });
    await using client = await connect(daemon.url);
    const lock = await client.acquire("x");
    equal(lock.guarantee, "etcd");
    await lock.release();
    const ca = Deno.readTextFileSync(`${path}/ca.pem`);
    for (const tls of [{ ca }, {}]) {
      const calls = new GrpcCalls({ endpoints: [cluster.urls], callMs: 2_000, tls: () => tls });
      await rejects(calls.transact(WRITE), KvFault);
      calls.close();
    }
  },
});

Deno.test({
  name: "a daemon survives and reports etcd rejecting its certificate",
  ignore: NO_ETCD !== undefined || NO_OPENSSL,
  async fn() {
    using directory = temporaryDirectory();
    const { path } = directory;
    makeCertificates(path);
    const { cluster, flags } = await startSecured(path);
    await using _cluster = cluster;
    await using daemon = await startDaemonProcess({ directory: path, flags: flags.slice(0, 4) });
    const hasLoggedFlags = () =>
      daemon.log.some(({ advice }) => /--etcd-cert and --etcd-key$/.test(`${advice}`));
    await eventually("the log names the missing flags", hasLoggedFlags, 30_000);
  },
});

Deno.test({
  name: "a daemon refuses to start with an unusable etcd client certificate, and reports why",
  ignore: NO_OPENSSL,
  async fn() {
    using directory = temporaryDirectory();
    const { path } = directory;
    makeCertificates(path);
    openssl(path, "x509 -req -in request.pem -CA ca.pem -CAkey ca.key -out version1.pem");
    openssl(path, "pkey -in key.pem -aes128 -passout pass:word -out locked.key");
    for (
      const [cert, key, reason] of [
        ["version1.pem", "key.pem", /an X\.509 v3 certificate is required/],
        ["cert.pem", "ca.key", /the private key does not match the certificate/],
        ["cert.pem", "locked.key", /the private key must be in PEM format, without a passphrase/],
      ] as const
    ) {
      const etcd = [
        "--etcd",
        "https://127.0.0.1:1",
        "--etcd-cert",
        `${path}/${cert}`,
        "--etcd-key",
        `${path}/${key}`,
      ];
      const own = [
        "--directory",
        `${path}/locks`,
        "--tls-cert",
        `${path}/${cert}`,
        "--tls-key",
        `${path}/${key}`,
      ];
      for (const flags of [etcd, own]) {
        await using daemon = startCommand("", [
          "serve",
          "--address",
          "127.0.0.1:0",
          "--http-address",
          "off",
          ...flags,
        ]);
        equal((await within("the daemon exits", daemon.status)).code, 69);
        match(daemon.errors, reason);
      }
    }
  },
});

Deno.test({
  name: "a daemon picks up a renewed etcd certificate without a reload and keeps its locks",
  ignore: NO_ETCD !== undefined || NO_OPENSSL,
  async fn() {
    using directory = temporaryDirectory();
    const { path } = directory;
    makeCertificates(path);
    const { cluster, flags } = await startSecured(path);
    await using _cluster = cluster;
    await using daemon = await startDaemonProcess({ directory: path, flags });
    await using client = await connect(daemon.url, { grace: 30_000 });
    const lock = await client.acquire("x");
    // Use a new CA, so that etcd rejects the old certificates.
    makeCertificates(path);
    await restart(cluster, client);
    equal(lock.signal.aborted, false);
    // Simulate a half-finished renewal: the key does not match the certificate yet.
    openssl(path, "genrsa -out client.key 2048");
    await restart(cluster, client);
    ok(
      daemon.log.some(({ finding }) =>
        /^Cannot reload the etcd credentials, so the previous ones stay in use\. /.test(String(finding))
      ),
    );
    equal(lock.signal.aborted, false);
  },
});

Deno.test({
  name: "a daemon logs in to etcd with a changed password, without a reload",
  ignore: NO_ETCD !== undefined,
  async fn() {
    using directory = temporaryDirectory();
    const file = `${directory.path}/password`;
    Deno.writeTextFileSync(file, "distrilock-secret\n");
    await using cluster = await EtcdCluster.start({ members: 1 });
    await enableUsers(cluster);
    const flags = ["--etcd", cluster.urls, "--etcd-user", "distrilock", "--etcd-password-file", file];
    await using daemon = await startDaemonProcess({ directory: directory.path, flags });
    await using client = await connect(daemon.url, { grace: 30_000 });
    const lock = await client.acquire("x");
    const { problems, etcdMembers } = await client.administrator.health();
    deepEqual([problems, etcdMembers.map(({ name }) => name)], [[], ["etcd0"]], "health needs no root role");
    Deno.writeTextFileSync(file, "changed\n");
    // The restart invalidates etcd's auth tokens, and etcd does not have the new password yet.
    await restart(cluster, client);
    const { token } = await callAuthApi(cluster, "authenticate", { name: "root", password: "root-secret" });
    await callAuthApi(cluster, "user/changepw", { name: "distrilock", password: "changed" }, token);
    await client.acquire("y");
    equal(lock.signal.aborted, false);
  },
});

Deno.test({
  name: "a daemon logs in to etcd again when its auth token expires, and doctor reports missing permissions",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start({ members: 1, flags: ["--auth-token-ttl", "1"] });
    await enableUsers(cluster);
    const calls = login(cluster, "distrilock");
    equal((await calls.transact(WRITE)).succeeded, true);
    const idle = login(cluster, "distrilock");
    await idle.members();
    // Wait for the auth token to expire.
    await new Promise((resolve) => setTimeout(resolve, 2_500));
    equal((await idle.members().finally(() => idle.close())).length, 1);
    equal((await calls.transact(WRITE)).succeeded, true);
    calls.close();
    const unauthorized = login(cluster, "other");
    await rejects(
      unauthorized.transact(WRITE),
      (error) => error instanceof KvFault && error.reason === "denied",
    );
    unauthorized.close();
    using directory = temporaryDirectory();
    const file = `${directory.path}/password`;
    Deno.writeTextFileSync(file, "other-secret\n");
    const args = ["--etcd", cluster.urls, "--etcd-user", "other", "--etcd-password-file", file];
    const { text, exitCode } = await runDoctor(args);
    equal(exitCode, 1);
    match(text, /fail\s+trial .*\n\s+→ grant the user read and write permission on --etcd-prefix/);
  },
});

Deno.test({
  name: "a daemon whose role or password is revoked reports why and is not ready until it is restored",
  ignore: NO_ETCD !== undefined,
  async fn() {
    using directory = temporaryDirectory();
    const [name, role] = ["distrilock", "locks"];
    await using cluster = await EtcdCluster.start({ members: 1, flags: ["--bcrypt-cost", "4"] });
    await enableUsers(cluster);
    await using daemon = await startAs(cluster, directory.path, "distrilock");
    const request = async (path: string, init?: RequestInit) => {
      const response = await fetch(`http://127.0.0.1:${daemon.httpPort}${path}`, init);
      return `${response.status} ${await response.text()}`;
    };
    const acquire = (wait: number) => {
      const body = JSON.stringify({ name: "x", mode: "PR", ttl: 60_000, wait });
      return request("/v1/locks", { method: "POST", headers: { "content-type": "application/json" }, body });
    };
    const readiness = (status: string) =>
      eventually(`/readyz returns ${status}`, async () => (await request("/readyz")).startsWith(status));
    const { token } = await callAuthApi(cluster, "authenticate", { name: "root", password: "root-secret" });
    const change = (what: string, body: object) => () => callAuthApi(cluster, `user/${what}`, body, token);
    const password = (password: string) => change("changepw", { name, password });
    const cases = [
      [change("revoke", { name, role }), change("grant", { user: name, role }), /^503 .*credentials/],
      [password("changed"), password("distrilock-secret"), /^503 .*credentials/],
    ] as const;
    match(await acquire(10_000), /^201/);
    for (const [revoke, undo, reason] of cases) {
      await revoke();
      match(await acquire(0), /^503/);
      await readiness("503");
      await eventually("the error names the cause", async () => reason.test(await acquire(0)), 20_000);
      await undo();
      await readiness("200");
      match(await acquire(10_000), /^201/);
    }
  },
});

Deno.test({
  name: "[I-15] when etcd rejects the active daemon, a standby takes over",
  ignore: NO_ETCD !== undefined,
  async fn() {
    using directory = temporaryDirectory();
    await using cluster = await EtcdCluster.start({ members: 1, flags: ["--bcrypt-cost", "4"] });
    await enableUsers(cluster);
    await using refused = await startAs(cluster, directory.path, "distrilock");
    await using healthy = await startAs(cluster, directory.path, "root");
    await using peer = await connectRaw(refused, "tcp");
    ok((await peer.request({ id: 1, op: "acquire", name: "released" })).ok);
    const urls = [refused, healthy].map(({ tcpPort }) => `distrilock://127.0.0.1:${tcpPort}`);
    await using client = await connect(urls, { grace: 60_000 });
    const kept = await client.acquire("kept");
    const { token } = await callAuthApi(cluster, "authenticate", { name: "root", password: "root-secret" });
    await callAuthApi(cluster, "user/revoke", { name: "distrilock", role: "locks" }, token);
    await eventually(
      "the daemon logs the denial",
      () => refused.log.some(({ error }) => /permission denied/.test(`${error}`)),
    );
    await using other = await connect(urls.slice(1));
    await other.acquire("released", { wait: 20_000 });
    await eventually("the session has moved", () => kept.verify().catch(() => false), 30_000);
  },
});

Deno.test({
  name: "a daemon with a user serves while etcd's authentication is switched on, off and on again",
  ignore: NO_ETCD !== undefined,
  async fn() {
    using directory = temporaryDirectory();
    await using cluster = await EtcdCluster.start({ members: 1, flags: ["--bcrypt-cost", "4"] });
    await using daemon = await startAs(cluster, directory.path, "distrilock");
    await using client = await connect(`distrilock://127.0.0.1:${daemon.tcpPort}`);
    const held = await client.acquire("held");
    const disable = async () => {
      const { token } = await callAuthApi(cluster, "authenticate", { name: "root", password: "root-secret" });
      await callAuthApi(cluster, "disable", {}, token);
    };
    for (const change of [() => enableUsers(cluster), disable, () => callAuthApi(cluster, "enable", {})]) {
      await change();
      await (await client.acquire("x")).release();
      ok(await held.verify());
    }
    await held.release();
  },
});

Deno.test({
  name: "a daemon with a certificate and a user of another name serves while authentication is switched on",
  ignore: NO_ETCDCTL !== undefined || NO_OPENSSL,
  async fn() {
    using directory = temporaryDirectory();
    const { path } = directory;
    makeCertificates(path);
    const { cluster, flags } = await startSecured(path);
    await using _cluster = cluster;
    await using daemon = await startDaemonProcess({
      directory: path,
      flags: [...flags, ...userFlags(path, "root")],
    });
    await using client = await connect(daemon.url);
    const held = await client.acquire("held");
    const files = [`--cacert=${path}/ca.pem`, `--cert=${path}/cert.pem`, `--key=${path}/key.pem`];
    for (const line of ["user add root:root-secret", "auth enable"]) {
      ok(etcdctl([`--endpoints=${cluster.urls}`, ...files, ...line.split(" ")]).success, line);
    }
    ok(await client.tryAcquire("x"));
    ok(await held.verify());
  },
});

Deno.test({
  name: "a daemon logs in again when a change to etcd's users makes its auth token stale",
  ignore: NO_ETCD !== undefined || NO_OPENSSL,
  async fn() {
    using directory = temporaryDirectory();
    const { path } = directory;
    openssl(path, "genrsa -out key.pem 2048");
    openssl(path, "rsa -in key.pem -pubout -out public.pem");
    const keys = `pub-key=${path}/public.pem,priv-key=${path}/key.pem`;
    const flags = ["--auth-token", `jwt,${keys},sign-method=RS256,ttl=10m`];
    await using cluster = await EtcdCluster.start({ members: 1, flags });
    await enableUsers(cluster);
    const calls = login(cluster, "distrilock");
    equal((await calls.transact(WRITE)).succeeded, true);
    const { token } = await callAuthApi(cluster, "authenticate", { name: "root", password: "root-secret" });
    await callAuthApi(cluster, "user/add", { name: "newcomer", password: "newcomer-secret" }, token);
    equal((await calls.transact(WRITE)).succeeded, true);
    calls.close();
  },
});

Deno.test({
  name: "doctor checks a cluster's reachability, versions and free space",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using cluster = await EtcdCluster.start();
    const examine = async () => {
      const { text, exitCode } = await runDoctor(
        ["--etcd", cluster.urls, "-o", "json"],
      );
      const { findings } = JSON.parse(text) as { findings: { check: string; verdict: string }[] };
      const of = (check: string) =>
        findings.filter((one) => one.check === check).map(({ verdict }) => verdict);
      return { exitCode, of };
    };
    const whole = await examine();
    deepEqual([whole.of("members"), whole.of("errors"), whole.exitCode], [["ok"], ["ok"], 0]);
    // On a busy machine this check may be a latency warning.
    equal(whole.of("trial").length, 1);
    await cluster.members[0]!.kill();
    // If that member was the leader, there is a second warning until the others have elected one.
    await eventually("a leader is elected", async () => (await examine()).of("members").length === 1);
    const partial = await examine();
    deepEqual([partial.of("members"), partial.exitCode], [["warn"], 0]);
    await cluster.members[1]!.kill();
    const minority = await examine();
    deepEqual([minority.of("trial"), minority.exitCode], [["fail"], 1]);
  },
});

Deno.test({
  name: "doctor warns when a user is configured but etcd authentication is off",
  ignore: NO_ETCD !== undefined,
  async fn() {
    using directory = temporaryDirectory();
    await using cluster = await EtcdCluster.start({ members: 1, flags: ["--bcrypt-cost", "4"] });
    const user = userFlags(directory.path, "distrilock");
    const warns = async (...flags: string[]) => {
      const { text, exitCode } = await runDoctor(["--etcd", cluster.urls, ...flags]);
      equal(exitCode, 0, text);
      return /warn\s+user\s+authentication is disabled in etcd/.test(text);
    };
    deepEqual([await warns(), await warns(...user)], [false, true]);
    await enableUsers(cluster);
    equal(await warns(...user), false);
  },
});

Deno.test({
  name: "a non-root etcd user sees which members respond and whether they have a leader",
  ignore: NO_ETCD !== undefined,
  async fn() {
    using directory = temporaryDirectory();
    await using cluster = await EtcdCluster.start({ flags: ["--bcrypt-cost", "4"] });
    await enableUsers(cluster);
    const flags = ["--etcd", cluster.urls, ...userFlags(directory.path, "distrilock")];
    const { text, exitCode } = await runDoctor(flags);
    equal(exitCode, 0, text);
    match(text, /ok\s+members\s+3 members respond/);

    using stack = new DisposableStack();
    const calls = stack.adopt(login(cluster, "distrilock"), (calls) => calls.close());
    const hasLeader = async () => {
      const member = await calls.status();
      return "hasLeader" in member ? member.hasLeader : undefined;
    };
    await eventually("the member reports a leader", hasLeader);
    await Promise.all(cluster.members.slice(1).map((member) => member.kill()));
    await eventually("the member reports no leader", async () => await hasLeader() === false);
  },
});

Deno.test({
  name: "doctor with a user reports only the dead endpoint, even if it is listed first",
  ignore: NO_ETCD !== undefined,
  async fn() {
    using directory = temporaryDirectory();
    await using cluster = await EtcdCluster.start({ members: 1 });
    const flags = ["--etcd", `http://127.0.0.1:1,${cluster.urls}`, ...userFlags(directory.path, "root")];
    const { text } = await runDoctor(flags);
    deepEqual(text.match(/^\w+ +members .*/gm)?.map((line) => line.replace(/ +/g, " ")), [
      "warn members etcd endpoint http://127.0.0.1:1 does not respond",
    ]);
  },
});

Deno.test({
  name: "doctor finds an endpoint that belongs to another cluster",
  ignore: NO_ETCD !== undefined,
  async fn() {
    await using one = await EtcdCluster.start({ members: 1 });
    await using other = await EtcdCluster.start({ members: 1 });
    const { text, exitCode } = await runDoctor(["--etcd", `${one.urls},${other.urls}`]);
    equal(exitCode, 1);
    match(text, /fail\s+members\s+The etcd endpoints belong to different clusters/);
  },
});

/** Returns TCP_NODELAY of each connection from this process to a port (tcp(7)). */
function noDelayTowards(port: number): number[] {
  const [IPPROTO_TCP, TCP_NODELAY] = [6, 1];
  const libc = Deno.dlopen("libc.so.6", {
    getpeername: { parameters: ["i32", "buffer", "buffer"], result: "i32" },
    getsockopt: { parameters: ["i32", "i32", "i32", "buffer", "buffer"], result: "i32" },
  });
  const found = [...Deno.readDirSync("/proc/self/fd")].flatMap(({ name }) => {
    const [address, value] = [new Uint8Array(128), new Int32Array(1)];
    libc.symbols.getpeername(Number(name), address, Uint32Array.of(address.length));
    if (new DataView(address.buffer).getUint16(2) !== port) return [];
    libc.symbols.getsockopt(Number(name), IPPROTO_TCP, TCP_NODELAY, value, Uint32Array.of(4));
    return [...value];
  });
  libc.close();
  return found;
}

Deno.test({
  name: "a daemon sends its calls to etcd over TLS without Nagle's delay",
  ignore: NO_ETCD !== undefined || NO_OPENSSL,
  async fn() {
    using directory = temporaryDirectory();
    makeCertificates(directory.path);
    const { cluster, flags } = await startSecured(directory.path);
    await using _cluster = cluster;
    await using daemon = await startDaemon({ directory: directory.path, flags });
    await using client = await connect(daemon.url);
    await client.acquire("x");
    deepEqual(new Set(noDelayTowards(Number(new URL(cluster.urls).port))), new Set([1]));
  },
});
