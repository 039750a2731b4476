// Daemons and clients reach each other by name while DNS is slow, failing or changing, and ignore HTTP_PROXY.
import { doesNotMatch, equal, match } from "node:assert/strict";
import { hasOpenssl, makeCertificates } from "../../../support/daemon/certificates.ts";
import { commandArgv, runCommand, startProcess } from "../../../support/daemon/command.ts";
import {
  type DaemonProcess,
  startDaemonProcess,
  temporaryDirectory,
} from "../../../support/daemon/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { eventually, within } from "../../../support/eventually.ts";
import { NameServers } from "../../../support/faults/name_servers.ts";
import { NO_NAMESPACES } from "../../../support/faults/net_namespaces.ts";
import { freePortPairs, freePorts } from "../../../support/ports.ts";

const LONG_MS = 60_000;
const ignore = (NO_ETCD ?? NO_NAMESPACES) !== undefined || !hasOpenssl();
const NAMES = ["lock1.test", "lock2.test", "lock3.test"];
/** Nothing listens there. */
const PROXY = "http://127.0.0.1:1";

async function startNameServers(directory: string): Promise<NameServers> {
  const dns = await NameServers.start(directory);
  for (const name of NAMES) dns.records.set(name, ["127.0.0.1"]);
  return dns;
}

async function untilReady({ httpPort, log }: DaemonProcess): Promise<void> {
  const isReady = async () => (await fetch(`http://127.0.0.1:${httpPort}/readyz`, { method: "HEAD" })).ok;
  await eventually("the daemon is ready", isReady, LONG_MS).catch((cause) => {
    throw new Error(`The daemon is not ready: ${JSON.stringify(log.slice(-10))}`, { cause });
  });
}

async function stop(daemon: DaemonProcess): Promise<void> {
  daemon.kill("SIGTERM");
  equal((await within("the daemon exits", daemon.status, LONG_MS)).code, 0);
}

/** Holds a lock with the TypeScript client, by means of the CLI. `finish` asserts that it was never lost. */
async function hold({ through }: NameServers, options: readonly string[]) {
  const argv = commandArgv(["lock", "kept", ...options, "--", "sh", "-c", "echo held; cat"]);
  const holder = startProcess(argv, { before: through });
  await eventually("the lock is held", () => holder.output !== "", LONG_MS);
  return Object.assign(holder, {
    async finish() {
      await holder.feed("");
      equal((await within("the holder exits", holder.status, LONG_MS)).code, 0, holder.errors);
      doesNotMatch(holder.errors, /Cannot release/);
    },
  });
}

for (const isSecure of [false, true]) {
  const title = `a managed cluster ${isSecure ? "with" : "without"} TLS ignores a proxy`;
  Deno.test(`${title}, and survives a rolling restart with slow DNS`, { ignore }, async () => {
    using scratch = temporaryDirectory();
    await using dns = await startNameServers(scratch.path);
    // Without an IP address, the certificate is valid only if each connection is verified by name.
    const { ca, cert, key } = makeCertificates(scratch.path, "member", 365, NAMES);
    const ports = freePortPairs(3);
    const members = NAMES.map((name, index) => `${name}:${ports[index]}`);
    const extra = isSecure ? ["--etcd-ca", ca, "--etcd-cert", cert, "--etcd-key", key] : [];
    await using stack = new AsyncDisposableStack();
    const daemons = await Promise.all(
      NAMES.map(async (name, index) => {
        const data = `${scratch.path}/${name}`;
        const daemon = await startDaemonProcess({
          flags: [
            ...["--etcd-managed", members.join(), "--etcd-self", members[index]!, "--etcd-data", data],
            ...["--insecure", "--etcd-bootstrap", "--peer-address", `${name}:${freePorts(1)[0]}`, ...extra],
          ],
          environment: { HTTP_PROXY: PROXY, HTTPS_PROXY: PROXY, NO_PROXY: "", no_proxy: "" },
          permissions: ["-A"],
          through: dns.through,
        });
        // A daemon that is killed leaves its member running.
        return stack.adopt(stack.use(daemon), stop);
      }).map((starting) => within("the daemon starts", starting, LONG_MS)),
    );
    await Promise.all(daemons.map(untilReady));
    const servers = daemons.map(({ tcpPort }, index) => `distrilock://${NAMES[index]}:${tcpPort}`);
    await using holder = await hold(dns, ["--server", servers.join()]);

    dns.state = "slow";
    for (const daemon of daemons) {
      await stop(daemon);
      await daemon.restart();
      for (const each of daemons) await untilReady(each);
      await eventually("its member has rejoined", async () => {
        return (await runCommand(daemon.url, ["status", "--check"])).code === 0;
      }, LONG_MS);
      equal((await runCommand(daemon.url, ["lock", "kept", "-n", "--", "true"])).code, 75);
    }
    await holder.finish();
  });
}

Deno.test(
  "with slow DNS, daemons and operators reach an external etcd, and the log names DNS",
  { ignore },
  async () => {
    using scratch = temporaryDirectory();
    await using dns = await startNameServers(scratch.path);
    await using cluster = await EtcdCluster.start({ members: 1 });
    const etcd = ["--etcd", cluster.urls.replace("127.0.0.1", "lock1.test")];
    const start = (name: string) =>
      startDaemonProcess({
        flags: [...etcd, "--insecure", "--peer-address", `${name}:${freePorts(1)[0]}`],
        permissions: ["-A"],
        through: dns.through,
      });
    await using active = await start("lock2.test");
    await untilReady(active);

    dns.state = "slow";
    await using repair = startProcess(commandArgv(["repair", ...etcd]), { before: dns.through });
    await using doctor = startProcess(commandArgv(["doctor", ...etcd]), { before: dns.through });
    await using standby = await start("lock3.test");
    await untilReady(standby);
    const findings = standby.log.filter(({ event }) => event === "cluster.active_unreachable");
    match(String(findings[0]?.finding), /no response from DNS within \d+ ms\. .* name servers\.$/);
    equal((await repair.status).code, 0, repair.errors);
    equal((await doctor.status).code, 0, doctor.output);

    dns.state = "failing";
    equal((await runCommand(standby.url, ["lock", "a", "--", "true"])).code, 0);
    const failed = await runCommand("", ["repair", ...etcd], { before: dns.through });
    match(failed.errors, /the DNS lookup of lock1\.test failed with EAI_AGAIN/);
  },
);

for (const scheme of ["distrilock", "distrilocks"]) {
  Deno.test(`a ${scheme}:// client keeps its lock through restarts while DNS is slow, fails or changes`, {
    ignore,
  }, async () => {
    using scratch = temporaryDirectory();
    await using dns = await startNameServers(scratch.path);
    const { ca, cert, key } = makeCertificates(scratch.path, "server", 2, NAMES);
    const flags = scheme === "distrilocks" ? ["--tls-cert", cert, "--tls-key", key] : [];
    await using daemon = await startDaemonProcess({ flags, permissions: ["-A"] });
    dns.state = "slow";
    // The grace period is shorter than a lookup.
    const server = `${scheme}://lock1.test:${daemon.tcpPort}`;
    await using holder = await hold(dns, [
      "--server",
      server,
      "--ca-file",
      ca,
      "--grace=5s",
      "--on-lost=kill",
    ]);
    let restartCount = 0;
    const restart = async (...more: string[]) => {
      await daemon.restart([...flags, ...more]);
      restartCount++;
      await eventually("the holder has resumed", () => {
        doesNotMatch(holder.errors, /Terminating/);
        return holder.errors.split("The lock is still held").length > restartCount;
      }, LONG_MS);
    };
    await restart();
    // Let the slow lookup end, so that the next attempt starts another.
    await new Promise((resolve) => setTimeout(resolve, 5_500));
    dns.state = "failing";
    await restart();
    dns.state = "healthy";
    dns.records.set("lock1.test", ["127.0.0.3", "127.0.0.2"]);
    await restart(`--address=127.0.0.2:${daemon.tcpPort}`);
    await holder.finish();
  });
}

Deno.test("Deno.startTls still ignores a client certificate, so member_socket.ts needs its workaround", async () => {
  using listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const invalid = { hostname: "localhost", cert: "invalid", key: "invalid" };
  using _connection = await Deno.startTls(
    await Deno.connect({ hostname: "127.0.0.1", port: listener.addr.port }),
    invalid,
  );
});
