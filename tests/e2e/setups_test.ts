// Runs the commands of the deployment guides verbatim, on fresh machines with systemd.
import type { StatefulSet } from "kubernetes-types/apps/v1";
import { equal, match } from "node:assert/strict";
import { parseAllDocuments } from "yaml";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import { temporaryDirectory } from "../support/daemon.ts";
import { codeBlocks } from "../support/document_code.ts";
import { NO_ETCD } from "../support/etcd_cluster.ts";
import { eventually } from "../support/eventually.ts";
import { Machines, NO_MACHINES } from "../support/machines.ts";

const ROOT = new URL("../../", import.meta.url);
const HOSTS = ["app1", "app2", "app3", "app4", "app5"];
/** An external etcd that requires client certificates. */
const ETCD = "etcd --data-dir data --listen-client-urls https://0.0.0.0:2379 " +
  "--advertise-client-urls https://etcd1:2379 --client-cert-auth --trusted-ca-file ca.pem " +
  "--cert-file cert.pem --key-file key.pem";
const ignore = NO_MACHINES !== undefined;
/** Cluster bootstrap timeout, in milliseconds. */
const BOOTSTRAP_MS = 60_000;

/** The commands below a heading of the page, block by block. */
function commandsOf(path: string, heading: string): string[] {
  const page = Deno.readTextFileSync(new URL(`docs/${path}.md`, ROOT));
  const [, section = ""] = page.split(new RegExp(`^#+ ${heading}$`, "m"));
  const blocks = codeBlocks(section.split(/^#+ /m)[0] ?? "", "sh").map(({ text }) => text);
  equal(blocks.length > 0, true, heading);
  return blocks;
}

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
    await machines.up("one");
    await machines.must(
      `${commandsOf("installation", "Build the binary")}\nscp -r dist deploy root@one:/root`,
    );
    const [install, tryIt] = commandsOf("deployment/single-server", "Run with systemd");
    await machines.must(`ssh root@one 'set -e\n${install}'`);
    equal(await machines.must(`ssh root@one '${tryIt}'`), "alone\n");
    equal(await machines.must(`ssh root@one 'cd /; runuser -u nobody -- ${tryIt}'`), "alone\n");
    equal(await machines.must("ssh root@one systemctl show -P User distrilock"), "distrilock\n");
  },
});

/** Returns a job that signals its start and runs until it is told to stop. */
function holding(name: string): string {
  return `distrilock lock ${name} -- sh -c "touch /tmp/begun; until [ -e /tmp/end ]; do sleep 0.1; done"`;
}

/** The name of one host. */
const ONE_HOST = /^app[1-5]\n$/;

Deno.test({
  name:
    "one daemon for five hosts: their nightly job runs once, also while the daemon restarts, and with etcd",
  ignore: ignore || NO_ETCD !== undefined,
  async fn() {
    using directory = temporaryDirectory();
    const daemon = "locks.example.com";
    await using machines = new Machines(directory.path, [daemon], [...HOSTS, "etcd1"]);
    await machines.up(daemon);
    const [names] = commandsOf("deployment/tls", "TLS and access keys");
    const run = (...commands: readonly (string | undefined)[]) => {
      return machines.must([names, ...commands].join("\n"));
    };
    const etcdNames = "names=$names,DNS:etcd1,DNS:etcd2,DNS:etcd3";
    await run(
      ...commandsOf("installation", "Build the binary"),
      etcdNames,
      ...commandsOf("deployment/tls", "Create credentials"),
    );
    await run(...commandsOf("deployment/tls", "Install the server"));
    const [install, tryIt, who] = commandsOf("deployment/tls", "Install the clients");
    await run(install);
    match(await run(tryIt), ONE_HOST);

    const job = "#!/bin/sh\nhostname\n";
    Deno.writeTextFileSync(`${directory.path}/project/job`, job, { mode: 0o755 });
    await run("for host in $hosts; do scp job root@$host:/usr/local/bin/nightly-job; done");
    match(await run(nightly(HOSTS, `ssh root@${daemon} systemctl restart distrilock`)), ONE_HOST);
    equal(await run(nightly(HOSTS)), "", "nor do hosts whose clocks are behind");
    match(
      await run(who!.replace("who", "jobs")),
      /nightly +ok[^]*succeeded +root@app/,
    );
    equal(await run("ssh root@app1 'runuser -u nobody -- distrilock ls || echo $?'"), "77\n");
    const later = run(`ssh root@app3 '${holding("nightly")}'`);
    await run(`until ${who} | grep app3; do :; done`, "ssh root@app3 touch /tmp/end");
    await later;

    await run(
      "for part in ca cert key; do cp secrets/$part.pem secrets/etcd-$part.pem; done",
      "scp secrets/*.pem root@etcd1:/root/",
      `ssh root@etcd1 '${ETCD} >/dev/null 2>&1 &'`,
      `ssh root@${daemon} 'sed -i "s/ etcd1$/ etcd1 etcd2 etcd3/" /etc/hosts'`,
      ...commandsOf("deployment/high-availability", "Use an existing etcd cluster"),
    );
    match(
      await run(...commandsOf("deployment/upgrades", "Upgrades and restarts")),
      new RegExp(SOFTWARE_VERSION),
    );
    // The new store has no record of the completed job.
    match(await run(tryIt), ONE_HOST);
  },
});

Deno.test({
  name: "three daemons: a job keeps its lock when one host dies, and other jobs still get theirs",
  ignore: ignore || NO_ETCD !== undefined,
  async fn() {
    using directory = temporaryDirectory();
    const daemons = ["lock1", "lock2", "lock3"];
    await using machines = new Machines(directory.path, daemons, HOSTS);
    for (const daemon of daemons) await machines.up(daemon);
    const [names, install] = commandsOf("deployment/high-availability", "Deploy three servers");
    const run = (...commands: readonly (string | undefined)[]) => {
      return machines.must([names, ...commands].join("\n"));
    };
    await run(
      ...commandsOf("installation", "Build the binary"),
      ...commandsOf("deployment/tls", "Create credentials"),
      install,
    );
    for (const daemon of daemons) {
      const isActive = () => machines.run(`ssh root@${daemon} systemctl -q is-active distrilock`);
      await eventually(`${daemon} serves`, async () => (await isActive()).code === 0, BOOTSTRAP_MS);
      match(await run(`ssh root@${daemon} distrilock status`), new RegExp(daemon), "it asks its own daemon");
    }
    const [give, tryIt] = commandsOf("deployment/tls", "Install the clients");
    await run(give);
    match(await run(tryIt), ONE_HOST);

    const job = run(`ssh root@app1 '${holding("job")}'`);
    // Avoid an unhandled rejection if the test fails early.
    job.catch(() => {});
    await run("until ssh root@app1 test -e /tmp/begun; do :; done");
    await machines.crash("lock1");
    // etcd is unavailable until the remaining members elect a leader.
    const { code, errors } = await machines.run("ssh root@app2 distrilock lock job --wait 5s -- true");
    equal(code, 75, `app1 has it: ${errors}`);
    await run("ssh root@app1 touch /tmp/end");
    await job;
    await run("ssh root@app2 distrilock lock job -- true");
  },
});

/** A fake `kubectl` that only stores the Secret in the form in which pods mount it. */
const KUBECTL = `kubectl() {
  [ "$1" = create ] || return 0
  mkdir -p secret/..data
  for word; do
    file=\${word##*/}
    case $word in --from-file=*) cat "\${word#*=}" >secret/..data/$file; ln -s ..data/$file secret; esac
  done
}`;

/** Returns commands that simulate a manifest's pod on a test machine, without its image. */
function podOf(manifest: string, pod: string): { readonly prepare: string; readonly start: string } {
  const read = (path: string) => Deno.readTextFileSync(new URL(path, ROOT));
  const documents = parseAllDocuments(read(`deploy/kubernetes/${manifest}`)).map((each) => each.toJS());
  const [set] = (documents as StatefulSet[]).filter(({ kind }) => kind === "StatefulSet");
  const { securityContext, containers: [container] = [], volumes = [] } = set?.spec?.template.spec ?? {};
  const { runAsUser, runAsGroup, fsGroup } = securityContext ?? {};
  const [, entry = ""] = /^ENTRYPOINT (\[[^\]]+\])$/m.exec(read("deploy/docker/Dockerfile")) ?? [];
  const program = JSON.parse(entry.replaceAll("\\\n", "")) as string[];
  const args = container?.args?.map((word) => word.replace("$(POD)", pod)) ?? [];
  const mode = volumes.find(({ secret }) => secret)?.secret?.defaultMode?.toString(8);
  return {
    // Volumes belong to root, and to the group of the pod.
    prepare: `ln -sf /opt/deno /usr/local/bin/deno; mkdir -p /locks/lost+found; chmod 700 /locks/lost+found
      chgrp -R ${fsGroup} /locks /run/secrets; chmod 2775 /locks; chmod ${mode} /run/secrets/distrilock/..data/*`,
    start: `cd /opt/project; DENO_DIR=/opt/packages setpriv --reuid=${runAsUser} --regid=${runAsGroup} \
      --groups=${fsGroup} --no-new-privs --bounding-set=-all --inh-caps=-all \
      ${[...program, ...args].join(" ")} >>/tmp/log 2>&1 &`,
  };
}

Deno.test({
  name: "Kubernetes: pods serve with the permissions of the image, and one of three may lose its volume",
  ignore: ignore || NO_ETCD !== undefined,
  async fn() {
    using directory = temporaryDirectory();
    const three = [0, 1, 2].map((index) => `distrilock-${index}.distrilock-members`);
    const programs = ["billing", "reports"];
    await using machines = new Machines(directory.path, [], ["distrilock", ...three, ...programs]);
    const [, names, install] = commandsOf("deployment/kubernetes", "Kubernetes");
    const run = (...commands: readonly (string | undefined)[]) => {
      return machines.must([names, KUBECTL, ...commands].join("\n"));
    };
    const start = async (host: string) => {
      const { start } = podOf(host === "distrilock" ? "one.yaml" : "three.yaml", host.split(".")[0] ?? "");
      await run(`ssh root@${host} '${start}'`);
    };
    const ready = async (host: string) => {
      const probe = `ssh root@billing 'curl -kfs https://${host}:13124/readyz'`;
      await eventually(`${host} is ready`, async () => (await machines.run(probe)).code === 0, BOOTSTRAP_MS);
    };
    const ask = (program: string, server: string, command: string) =>
      machines.run(`ssh root@${program} 'cd /usr/local/bin; export DISTRILOCK_SERVER=${server} \
        DISTRILOCK_CA_FILE=ca.pem DISTRILOCK_ACCESS_KEY_FILE=${program}.key; ${command}'`);

    for (const host of ["distrilock", ...three, ...programs]) await machines.up(host);
    await run(
      ...commandsOf("installation", "Build the binary"),
      ...commandsOf("deployment/tls", "Create credentials"),
      install,
    );
    for (const program of programs) {
      await run(`scp secrets/ca.pem secrets/${program}.key dist/distrilock root@${program}:/usr/local/bin/`);
    }
    for (const host of ["distrilock", ...three]) {
      await run(
        `tar -C secret -c . | ssh root@${host} 'mkdir -p /run/secrets/distrilock; tar -C /run/secrets/distrilock -x'`,
        `ssh root@${host} '${podOf("one.yaml", "").prepare}'`,
      );
      await start(host);
    }
    for (const host of ["distrilock", ...three]) await ready(host);
    equal(
      (await ask("billing", "distrilocks://distrilock", "distrilock lock job -- echo alone")).output,
      "alone\n",
    );
    equal(await run("ssh root@distrilock 'sed -n /warn/p /tmp/log'"), "");

    const server = three.map((host) => `distrilocks://${host}`).join(",");
    const job = ask("billing", server, holding("job"));
    await run("until ssh root@billing test -e /tmp/begun; do :; done");
    for (const host of three) {
      await run(`ssh root@${host} 'setpriv --reuid=13123 --clear-groups kill -KILL -1; rm -r /locks/etcd*'`);
      await start(host);
      await ready(host);
      equal(
        (await ask("reports", server, "distrilock lock job --wait 5s -- true")).code,
        75,
        "billing has it",
      );
    }
    await run("ssh root@billing touch /tmp/end");
    const { code, errors } = await job;
    equal(code, 0, errors);
    equal((await ask("reports", server, "distrilock lock job -- true")).code, 0);
  },
});
