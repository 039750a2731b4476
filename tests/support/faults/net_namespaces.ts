/**
 * Network namespaces, each connected to a shared bridge by a link that tests can take down. Requires root,
 * iproute2 and permission to create namespaces.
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

/** A network namespace. */
export interface NetNamespace {
  readonly host: string;
  /** A command prefix that execs a program in the namespace. */
  readonly through: readonly string[];
  /** Silently drops all traffic. */
  cut(): void;
  heal(): void;
}

/** Removes leftovers of killed test runs, identified by the pid in their names. */
function removeOrphans(): void {
  const { stdout } = new Deno.Command("ip", { args: ["netns", "list"] }).outputSync();
  for (const [name, pid = "", count] of new TextDecoder().decode(stdout).matchAll(/dls-(\d+)x(\d+)-\d+/g)) {
    if (isRunning(Number(pid))) continue;
    ip("netns", "delete", name);
    ip("link", "delete", `dls${pid}x${count}`);
  }
}

function isRunning(pid: number): boolean {
  return new Deno.Command("kill", { args: ["-0", String(pid)], stderr: "null" }).outputSync().success;
}

/** A set of bridged namespaces. */
export class NetNamespaces implements Disposable {
  readonly all: readonly NetNamespace[];
  readonly #mark: string;

  constructor(count: number) {
    // Interface names are limited to 15 characters. Parallel test files share the pid, but no variables.
    const mark = this.#mark = `${Deno.pid}x${randomInt(100, 1_000)}`;
    const [half = 0, net = 0] = crypto.getRandomValues(new Uint8Array(2));
    const network = `10.${192 + half % 32}.${net}`;
    removeOrphans();
    mustIp(`link add dls${mark} type bridge`);
    mustIp(`addr add ${network}.1/24 dev dls${mark}`);
    mustIp(`link set dls${mark} up`);
    this.all = Array.from({ length: count }, (_, index) => {
      const [name, link, host] = [`dls-${mark}-${index}`, `dls${mark}${index}`, `${network}.${index + 2}`];
      mustIp(`netns add ${name}`);
      mustIp(`-n ${name} link set lo up`);
      mustIp(`link add ${link} type veth peer name net netns ${name}`);
      mustIp(`link set ${link} master dls${mark}`);
      mustIp(`link set ${link} up`);
      mustIp(`-n ${name} addr add ${host}/24 dev net`);
      mustIp(`-n ${name} link set net up`);
      return {
        host,
        through: ["ip", "netns", "exec", name],
        cut: () => mustIp(`link set ${link} down`),
        heal: () => mustIp(`link set ${link} up`),
      };
    });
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
        // No interface has this address.
        mustIp(`${neighbours} replace ${to.host} lladdr 02:00:00:00:00:01 dev net nud permanent`);
      }
    }
  }

  [Symbol.dispose](): void {
    for (const index of this.all.keys()) {
      // Delete the link explicitly, because lingering connections keep the namespace alive.
      mustIp(`link delete dls${this.#mark}${index}`);
      mustIp(`netns delete dls-${this.#mark}-${index}`);
    }
    mustIp(`link delete dls${this.#mark}`);
  }
}
