// Runs the commands of the deployment guides verbatim, on fresh machines with systemd.
import { equal, match, ok } from "node:assert/strict";
import { SOFTWARE_VERSION } from "../../../client/protocol/version.ts";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { NO_ETCD } from "../../support/etcd/etcd_cluster.ts";
import { eventually } from "../../support/eventually.ts";
import { commandsOf, runbookBlock } from "../../support/guides.ts";
import { holdCommand, Machines, NO_MACHINES } from "../../support/machines.ts";

const HOSTS = ["app1", "app2"];
/** An external etcd that requires client certificates. */
const ETCD = "etcd --data-dir data --listen-client-urls https://0.0.0.0:2379 " +
  "--advertise-client-urls https://etcd1:2379 --client-cert-auth --trusted-ca-file etcd-ca.pem " +
  "--cert-file etcd-cert.pem --key-file etcd-key.pem";
const ignore = NO_MACHINES !== undefined;
/** Cluster bootstrap timeout, in milliseconds. */
const BOOTSTRAP_MS = 60_000;

/**
 * Returns a script that runs the cron line on several hosts concurrently with `meanwhile`, and prints what
 * cron would mail.
 */
function nightly(hosts: readonly string[], meanwhile = ":"): string {
  const cron = `line=$(sed -n "s/^0 3 [*] [*] [*]  root  //p" /etc/cron.d/nightly)
    env -i HOME=/root LOGNAME=root SHELL=/bin/sh PATH=/usr/bin:/bin sh -c "$line" 2>&1`;
  return `${meanwhile} &\n${hosts.map((host) => `ssh root@${host} '${cron}' &\n`).join("")}wait`;
}

Deno.test({
  name: "one machine: systemd runs the daemon, and every user can run the CLI",
  ignore,
  async fn() {
    using directory = temporaryDirectory();
    await using machines = new Machines(directory.path, ["one"]);
    await machines.installPackage(["one"]);
    const [install, tryIt] = commandsOf("deployment/single-server", "Run with systemd");
    await machines.must(`ssh root@one 'set -e\n${install}'`);
    equal(await machines.must(`ssh root@one '${tryIt}'`), "alone\n");
    equal(await machines.must(`ssh root@one 'cd /; runuser -u nobody -- ${tryIt}'`), "alone\n");
    equal(await machines.must("ssh root@one systemctl show -P User distrilock"), "distrilock\n");
  },
});

/** The name of one host. */
const ONE_HOST = /^app[12]\n$/;

/** Repeats a script until it exits with `code`. */
async function untilExit(machines: Machines, script: string, code = 0): Promise<void> {
  await eventually(script, async () => (await machines.run(script)).code === code, BOOTSTRAP_MS);
}

Deno.test("one daemon for several hosts", { ignore }, async (test) => {
  using directory = temporaryDirectory();
  await using machines = new Machines(directory.path, ["lock1"], HOSTS);
  await machines.installPackage(["lock1", ...HOSTS]);
  const run = (...commands: readonly string[]) => machines.must(commands.join("\n"));
  const [install = "", tryIt = ""] = commandsOf("deployment/single-server", "Serve other hosts");
  await run(install);
  match(await run(tryIt), ONE_HOST);
  equal(await run("ssh root@app1 'runuser -u nobody -- distrilock ls || echo $?'"), "77\n");

  await test.step("their nightly job runs once, also while the daemon restarts", async () => {
    Deno.writeTextFileSync(`${directory.path}/project/job`, "#!/bin/sh\nhostname\n", { mode: 0o755 });
    for (const host of HOSTS) {
      await run(
        `scp job root@${host}:/usr/local/bin/nightly-job`,
        `scp deploy/cron/nightly root@${host}:/etc/cron.d/`,
      );
    }
    match(await run(nightly(HOSTS, "ssh root@lock1 systemctl restart distrilock")), ONE_HOST);
    equal(await run(nightly(HOSTS)), "", "later invocations do not repeat the job");
    match(await run("ssh root@app1 distrilock jobs nightly"), /nightly +ok[^]*succeeded +root@app/);
  });

  await test.step("credentials change without a restart", async () => {
    const pid = () => run("ssh root@lock1 systemctl show -P MainPID distrilock");
    const before = await pid();
    const asBilling = "distrilock lock invoice/1 --client-config secrets/clients/billing.json -- true";
    await run(...commandsOf("deployment/tls", "Add a client"));
    await untilExit(machines, asBilling);
    await run(
      "sed -i /^billing/d secrets/access-keys",
      ...commandsOf("deployment/tls", "Revoke a key"),
    );
    await untilExit(machines, asBilling, 77);
    await run(...commandsOf("deployment/tls", "Renew the certificates"));
    await untilExit(
      machines,
      "openssl s_client -connect lock1:13124 | openssl x509 | cmp - secrets/servers/lock1/cert.pem",
    );
    equal(await pid(), before);
  });

  await test.step("the runbook repairs a damaged journal", async () => {
    await run(
      `ssh root@lock1 'systemctl stop distrilock; sed -i 2d /var/lib/distrilock/.distrilock/journal'`,
    );
    match(await run("server=lock1", runbookBlock("The journal is damaged", 1)), /^Rewrote /);
    await run("ssh root@lock1 systemctl start distrilock");
    match(await run("ssh root@lock1 distrilock status"), /Grants resume in/);
  });

  await test.step("secrets are private, and another installation cannot replace them", async () => {
    const files = () => run("ssh root@lock1 'ls -A /etc/distrilock; cat /etc/distrilock/*'");
    const before = await files();
    const { errors } = await machines.run(
      "distrilock init other --servers lock1; ssh root@lock1 sh <other/servers/lock1/install.sh",
    );
    match(errors, /another server's private key/);
    equal(await files(), before);
    equal(
      await run("ssh root@lock1 'cd /etc/distrilock; find * -perm /077'"),
      "ca.pem\ncert.pem\ninit.env\n",
    );
  });
});

Deno.test("two daemons use an existing etcd, and can be upgraded", {
  ignore: ignore || NO_ETCD !== undefined,
}, async () => {
  using directory = temporaryDirectory();
  await using machines = new Machines(directory.path, ["lock1", "lock2"], ["etcd1"]);
  await machines.installBinary(["lock1", "lock2"]);
  const run = (...commands: readonly string[]) => machines.must(commands.join("\n"));
  await run(
    "distrilock init etcd --servers etcd1 --aliases etcd2,etcd3",
    "for file in etcd/ca.pem etcd/servers/etcd1/*.pem; do cp $file etcd-${file##*/}; done",
    "scp etcd-*.pem root@etcd1:/root/",
    `ssh root@etcd1 '${ETCD} >/dev/null 2>&1 &'`,
    `for host in lock1 lock2; do ssh root@$host 'sed -i "s/ etcd1$/ etcd1 etcd2 etcd3/" /etc/hosts'; done`,
    ...commandsOf("deployment/high-availability", "Use an existing etcd cluster"),
  );
  const once = (host: string) =>
    `distrilock once try --every 1d --client-config secrets/clients/app1.json --server distrilocks://${host} -- echo ran`;
  equal(await run(once("lock1")), "ran\n");
  match(
    await run("host=lock1", ...commandsOf("deployment/upgrades", "Upgrades and restarts")),
    new RegExp(SOFTWARE_VERSION),
  );
  equal(await run(once("lock2")), "");
  await run("ssh root@lock1 'ls /var/lib/distrilock/history/*'");
});

Deno.test("three daemons: a job keeps its lock when one host dies and is replaced", {
  ignore: ignore || NO_ETCD !== undefined,
}, async () => {
  using directory = temporaryDirectory();
  await using machines = new Machines(directory.path, ["lock1", "lock2", "lock3", "lock4"], ["app1"]);
  await machines.installPackage(["lock1", "lock2", "lock3", "lock4", "app1"]);
  const [packages = "", setUp = ""] = commandsOf("deployment/high-availability", "Deploy three servers");
  ok(setUp.split("\n").length <= 10, "the setup takes at most ten commands");
  match(await machines.must(`${packages}\n${setUp}`), /^alone$/m);
  await untilExit(machines, "ssh root@lock2 distrilock status --check");

  const job = machines.run(`ssh root@app1 '${holdCommand("job")}'`);
  await untilExit(machines, "ssh root@app1 test -e /tmp/begun");
  await machines.crash("lock1");
  // etcd is unavailable until the remaining members elect a leader.
  const rival = await machines.run("ssh root@app1 distrilock lock job --wait 5s -- true");
  equal(rival.code, 75, `app1 still holds the lock: ${rival.errors}`);

  const replace = runbookBlock("Replace a server");
  const update = runbookBlock("Update the servers").replace("lock1 ", "");
  await machines.must(`timeout 3m sh -ec '${replace}\n${update}'`);
  await machines.must("ssh root@app1 touch /tmp/end");
  const { code, errors } = await job;
  equal(code, 0, errors);
  await machines.must(
    "distrilock lock job --client-config secrets/clients/app1.json --server distrilocks://lock4 -- true",
  );
});

Deno.test("on IPv6 alone, one server grows into three on the same host", {
  ignore: ignore || NO_ETCD !== undefined,
}, async () => {
  using directory = temporaryDirectory();
  const servers = ["lock1", "lock2", "lock3"];
  await using machines = new Machines(directory.path, servers, HOSTS, { isIpv6: true });
  await machines.installBinary([...servers, ...HOSTS]);
  const [install = "", tryIt = ""] = commandsOf("deployment/single-server", "Serve other hosts");
  match(await machines.must(`{ ${install}\n} >&2\n${tryIt}`), ONE_HOST);
  await machines.must("ssh root@app1 distrilock value cursor 42");
  const takeToken = "ssh root@app1 distrilock lock job --wait 10s -- printenv DISTRILOCK_TOKEN";
  const token = Number(await machines.must(takeToken));

  const early = await machines.run(`cp -r secrets early
    distrilock init early --servers lock1,lock2,lock3 --new-store
    ssh root@lock1 timeout 10 sh <early/servers/lock1/install.sh`);
  match(early.errors, /Back it up/);

  // The restore comes straight after the bootstrap.
  await machines.must(commandsOf("deployment/backup", "Change stores")[0]!);
  ok(Number(await machines.must(takeToken)) > token);
  await untilExit(machines, "ssh root@lock3 distrilock status --check");
  for (const server of servers) {
    const options = `--client-config /etc/distrilock/client.json --server distrilocks://${server}`;
    equal(await machines.must(`ssh root@app2 distrilock value cursor ${options}`), "42\n");
  }
  await machines.must(
    "ssh root@lock1 'distrilock status --client-config .config/distrilock/client.json --server distrilocks://[::1]'",
  );
});
