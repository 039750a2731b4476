/**
 * Network namespaces, each connected to a port of a shared bridge at which tests can drop packets. Requires
 * root, iproute2 and permission to create namespaces.
 *
 * @module
 */
import { randomInt } from "node:crypto";

/** The reason namespaces are unavailable, if any. Printed once. */
export const NO_NAMESPACES: string | undefined = missingReason();

function missingReason(): string | undefined {
  // The pid is not unique, because parallel test files share a process.
  const name = `distrilock-try-${crypto.randomUUID()}`;
  const reason = "network namespaces cannot be made here (root and iproute2 are needed)";
  if (ip("netns", "add", name)) {
    const works = ip("netns", "exec", name, "true");
    ip("netns", "delete", name);
    if (works) return undefined;
  }
  console.error(`skipped: tests that need network namespaces: ${reason}`);
  return reason;
}

function ip(...args: string[]): boolean {
  try {
    return new Deno.Command("ip", { args, stdout: "null", stderr: "null" }).outputSync().success;
  } catch (error) {
    if (error instanceof Deno.errors.NotFound) return false;
    throw error;
  }
}

/** Runs `ip` with space-separated arguments, and throws on failure. */
function mustIp(line: string): void {
  if (!ip(...line.split(" "))) throw new Error(`Command failed: ip ${line}`);
}

/** A hardware address that no interface has. Packets that are sent to it vanish. */
export const NOBODY = "02:00:00:00:00:01";

/** A host's connection to the bridge. */
export interface Port {
  /** The host's IP address. */
  readonly host: string;
  /** Drops all traffic. The host keeps its carrier and gets no error, as if a distant switch had failed. */
  cut(): void;
  heal(): void;
  /** The arguments of `ip` for {@link cut} and {@link heal}. */
  readonly commands: { readonly cut: string; readonly heal: string };
}

/**
 * Cuts ports off before it returns, and heals them after `ms`. A process of its own keeps the time, because
 * on a busy machine a timer and one command for each port would prolong the outage by a second or more.
 */
export async function dropPackets(ports: readonly Port[], ms: number): Promise<void> {
  const batch = (action: "cut" | "heal") =>
    `echo '${ports.map(({ commands }) => commands[action]).join("\n")}' | ip -batch -`;
  const shell = (script: string) => new Deno.Command("nice", { args: ["-n", "-15", "sh", "-c", script] });
  const hasCut = shell(batch("cut")).outputSync().success;
  const healed = await shell(`sleep ${ms / 1_000}; ${batch("heal")}`).output();
  if (!hasCut || !healed.success) throw new Error("Cannot drop packets: ip has failed.");
}

/** A network namespace. */
export interface NetNamespace extends Port {
  /** A command prefix that execs a program in the namespace. */
  readonly through: readonly string[];
}

/** Returns the processes in a namespace. */
export function processesIn({ through }: Pick<NetNamespace, "through">): number[] {
  const { stdout } = new Deno.Command("ip", { args: ["netns", "pids", through.at(-1)!] }).outputSync();
  return new TextDecoder().decode(stdout).split("\n").filter(Boolean).map(Number);
}

/** Signals a process, unless it has exited. */
export function sendSignal(pid: number, signal: Deno.Signal): void {
  try {
    Deno.kill(pid, signal);
  } catch (error) {
    if (!(error instanceof Deno.errors.NotFound)) throw error;
  }
}

/**
 * The arguments of `ip` that keep ARP entries from expiring. A failed lookup would tell TCP that the peer is
 * unreachable, which shortens its retransmission timeout (RFC 6069) and so hides the worst case.
 */
const keepNeighbours = (device: string) =>
  `ntable change name arp_cache dev ${device} base_reachable 36000000`;

function portOf(bridge: string, link: string, host: string): Port {
  const commands = { cut: `link set ${link} nomaster`, heal: `link set ${link} master ${bridge}` };
  return { host, commands, cut: () => mustIp(commands.cut), heal: () => mustIp(commands.heal) };
}

/** Removes leftovers of killed test runs, identified by the pid in their names. */
function removeOrphans(): void {
  const { stdout } = new Deno.Command("ip", { args: ["netns", "list"] }).outputSync();
  for (const [name, pid = "", count] of new TextDecoder().decode(stdout).matchAll(/dls-(\w+)x(\d+)-\d+/g)) {
    if (isRunning(parseInt(pid, 36))) continue;
    // A frozen process ignores the signal that it got when the test died.
    for (const pid of processesIn({ through: [name] })) sendSignal(pid, "SIGKILL");
    ip("netns", "delete", name);
    for (const suffix of ["", "s", "t0", "t1", "t2"]) ip("link", "delete", `dls${pid}x${count}${suffix}`);
  }
}

function isRunning(pid: number): boolean {
  return new Deno.Command("kill", { args: ["-0", String(pid)], stderr: "null" }).outputSync().success;
}

/** A set of bridged namespaces. */
export class NetNamespaces implements Disposable {
  readonly all: readonly NetNamespace[];
  readonly #mark: string;
  /** The first three numbers of every address. */
  readonly #network: string;
  readonly #taps: string[] = [];

  /** With `isIpv6`, the hosts have no IPv4 address, and {@link addTap} cannot be used. */
  constructor(count: number, { isIpv6 = false } = {}) {
    // Interface names are limited to 15 characters. Parallel test files share the pid, but no variables.
    const mark = this.#mark = `${Deno.pid.toString(36)}x${randomInt(100, 1_000)}`;
    const [half = 0, net = 0] = crypto.getRandomValues(new Uint8Array(2));
    const network = this.#network = `10.${192 + half % 32}.${net}`;
    const addressOf = (number: number) =>
      isIpv6 ? `fd5c:${half + 1}:${net + 1}::${number}` : `${network}.${number}`;
    // Duplicate address detection would keep an IPv6 address unusable for a second.
    const prefix = isIpv6 ? "/64 nodad" : "/24";
    removeOrphans();
    // Without an address of its own, the bridge would take one from its ports, and change it when more join.
    mustIp(`link add dls${mark} address 02:00:00:00:00:02 type bridge`);
    mustIp(keepNeighbours(`dls${mark}`));
    // The spare port keeps the bridge's carrier up while all hosts are cut off.
    mustIp(`link add dls${mark}s master dls${mark} up type veth peer name dls${mark}p`);
    mustIp(`link set dls${mark}p arp off up`);
    mustIp(`addr add ${addressOf(1)}${prefix} dev dls${mark}`);
    mustIp(`link set dls${mark} up`);
    this.all = Array.from({ length: count }, (_, index) => {
      const [name, link, host] = [`dls-${mark}-${index}`, `dls${mark}${index}`, addressOf(index + 2)];
      mustIp(`netns add ${name}`);
      mustIp(`-n ${name} link set lo up`);
      mustIp(`link add ${link} type veth peer name net netns ${name}`);
      mustIp(`link set ${link} master dls${mark}`);
      mustIp(`link set ${link} up`);
      mustIp(`-n ${name} addr add ${host}${prefix} dev net`);
      mustIp(`-n ${name} link set net up`);
      mustIp(`-n ${name} ${keepNeighbours("net")}`);
      return { ...portOf(`dls${mark}`, link, host), through: ["ip", "netns", "exec", name] };
    });
  }

  /** Adds one of at most three ports for a virtual machine, which must open the TAP device `device`. */
  addTap(): Port & { readonly device: string } {
    const index = this.#taps.length;
    const device = `dls${this.#mark}t${index}`;
    mustIp(`tuntap add ${device} mode tap`);
    this.#taps.push(device);
    mustIp(`link set ${device} master dls${this.#mark} up`);
    return { ...portOf(`dls${this.#mark}`, device, `${this.#network}.${100 + index}`), device };
  }

  /**
   * Silently drops traffic between each of `isolated` and all other namespaces, replacing any earlier
   * partition. The test process can still reach every namespace.
   */
  partition(isolated: readonly NetNamespace[]): void {
    for (const [index, from] of this.all.entries()) {
      const neighbours = `-n dls-${this.#mark}-${index} neigh`;
      mustIp(`${neighbours} flush dev net nud permanent`);
      for (const to of this.all) {
        if (to === from || !(isolated.includes(from) || isolated.includes(to))) continue;
        mustIp(`${neighbours} replace ${to.host} lladdr ${NOBODY} dev net nud permanent`);
      }
    }
  }

  [Symbol.dispose](): void {
    for (const index of this.all.keys()) {
      // Delete the link explicitly, because lingering connections keep the namespace alive.
      mustIp(`link delete dls${this.#mark}${index}`);
      mustIp(`netns delete dls-${this.#mark}-${index}`);
    }
    for (const device of [...this.#taps, `dls${this.#mark}s`]) mustIp(`link delete ${device}`);
    mustIp(`link delete dls${this.#mark}`);
  }
}
