/**
 * Two servers on NFS, as in the NFS guide. Few test machines have NFS in their kernel, so the servers and the
 * file server run in a User-mode Linux guest. Each has its own port on the lab's network, and the clients run
 * outside.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import { GUEST } from "../../../e2e/nfs/guests.ts";
import { commandArgv, startProcess } from "../../daemon/command.ts";
import { eventually } from "../../eventually.ts";
import type { Port } from "../../faults/net_namespaces.ts";
import { commandsOf } from "../../guides.ts";
import { DIE_WITH_PARENT } from "../../tools.ts";
import { Lab } from "./lab.ts";
import {
  deployIn,
  fillScript,
  type Installation,
  type LabDeployment,
  type LabServer,
} from "./lab_deployment.ts";

const GUIDE = "deployment/nfs";
const GUIDE_PAGE = new URL(`../../../../docs/${GUIDE}.md`, import.meta.url);
const LEASE_SECONDS = /lease-time = (\d+)/.exec(Deno.readTextFileSync(GUIDE_PAGE))![1]!;
const SHELL_PORT = 7_000;
const BOOT_MS = 120_000;
const SCRIPT_MS_MAX = 300_000;
const HOSTS = ["a", "b"] as const;
const CLI = commandArgv([]).join(" ");

/** Runs a script in the guest, requires success, and returns the output. */
type Shell = (script: string) => Promise<string>;

export function deployNfs(): Promise<LabDeployment> {
  return deployIn(new Lab([]), install);
}

async function install(lab: Lab): Promise<Installation> {
  const taps = ["nas", ...HOSTS].map(() => lab.machines.spaces.addTap());
  const [nas, ...ports] = taps;
  await lab.machines.installBinary();
  await lab.machines.must(`distrilock init secrets --servers ${ports[0]!.host} --clients app1,app2`);
  const run = await bootGuest(lab, taps);
  const servers = HOSTS.map((host, index) => guestServer(run, lab, host, ports[index]!));
  const [, mountOptions] = / -o (\S+)/.exec(commandsOf(GUIDE, "Configure each host")[0]!)!;
  const mountAndStart = async () => {
    await run(`for host in a b; do nfs-mount $host ${mountOptions}; done`);
    for (const server of servers) {
      await server.start();
      await lab.untilReady([server.origin]);
    }
  };
  // A host takes the timeouts of its connection from the lease time that it finds when it mounts.
  const setLeaseTime = async (seconds: string) => {
    await Promise.all(servers.map((server) => server.stop()));
    await run(`umount $NFS_A $NFS_B; sleep 1; nfs-server stop; GUEST_NFS_LEASE=${seconds} nfs-server start`);
    await mountAndStart();
  };
  await run("mkdir $NFS_SRV/locks");
  await mountAndStart();
  const stopFileServer = async () => void await run("nfs-server stop");
  return {
    store: "nfs",
    servers,
    hosts: [],
    storeServices: [{
      port: nas!,
      stop: stopFileServer,
      kill: stopFileServer,
      start: async () => void await run("nfs-server start"),
    }],
    storePorts: [nas!],
    repair: async (options) => void await run(`on-a ${CLI} repair --directory $NFS_A/locks ${options}`),
    async fillDisk() {
      await run(`${fillScript("$NFS_SRV")}; sync`);
      return () => run("rm -r $NFS_SRV/filler");
    },
    async useSystemDefaults() {
      await setLeaseTime("90");
      return () => setLeaseTime(LEASE_SECONDS);
    },
  };
}

/** Boots a guest that runs until the lab is disposed. The first tap is the file server's. */
async function bootGuest(lab: Lab, taps: readonly (Port & { readonly device: string })[]): Promise<Shell> {
  const { host } = taps[0]!;
  const shell = ["/usr/bin/python3", `${import.meta.dirname}/guest_shell.py`, host, `${SHELL_PORT}`];
  // Each system call in the guest costs several context switches, so it needs priority on a busy machine.
  const guest = startProcess([...DIE_WITH_PARENT, "nice", "-n", "-10", GUEST, ...shell], {
    environment: {
      GUEST_TAPS: taps.map(({ device, host }) => `${device}=${host}`).join(" "),
      GUEST_NFS_LEASE: LEASE_SECONDS,
      GUEST_MEMORY: "3G",
      GUEST_DISK: "1G",
      GUEST_TIMEOUT: "3600",
      // See `runGuest` in `tests/e2e/nfs/guests.ts`.
      DENO_V8_FLAGS: "--no-memory-reducer",
      DENO_NO_UPDATE_CHECK: "1",
    },
  });
  lab.defer(async () => {
    guest.kill("SIGTERM");
    await guest.status;
  });
  const run: Shell = async (script) => {
    // A stuck guest may still accept connections.
    const signal = AbortSignal.timeout(SCRIPT_MS_MAX);
    const response = await fetch(`http://${host}:${SHELL_PORT}`, { method: "POST", body: script, signal });
    const output = await response.text();
    equal(response.status, 200, `${script}\n${output}`);
    return output;
  };
  const hasBooted = () => run("true").then(() => true, () => false);
  await eventually("the guest has booted", hasBooted, BOOT_MS, 500).catch((cause) => {
    throw new Error(`The guest did not boot:\n${guest.output}${guest.errors}`, { cause });
  });
  return run;
}

function guestServer(run: Shell, lab: Lab, host: typeof HOSTS[number], port: Port): LabServer {
  const options = [
    `--directory /guest/${host}/locks --access-keys ${lab.secrets}/access-keys`,
    `--address ${port.host}:13123 --http-address ${port.host}:13124`,
  ];
  const [pidFile, logFile] = [`/run/${host}.pid`, `/run/${host}.log`];
  const signal = (name: string) => `kill -${name} "$(cat ${pidFile})"`;
  const send = async (script: string) => void await run(script);
  return {
    port,
    url: `distrilock://${port.host}:13123`,
    origin: `http://${port.host}:13124`,
    // The daemon inherits the lock on its log, so that `stop` can wait for its exit.
    start: () =>
      send(`flock -F ${logFile} on-${host} ${CLI} serve ${options.join(" ")} >>${logFile} 2>&1 &
        echo $! >${pidFile}`),
    stop: () => send(`${signal("TERM")}; flock ${logFile} true`),
    kill: () => send(signal("KILL")),
    freeze: () => send(signal("STOP")),
    thaw: () => send(signal("CONT")),
    changeNeighbour: (args) => send(`ip -n ${host} neighbour ${args} dev eth${1 + HOSTS.indexOf(host)}`),
    log: () => run(`cat ${logFile}`),
  };
}
