/**
 * The clients of `--clients`: the libraries behind their drivers, and the CLI. They reach the daemons through
 * the same relays as the in-process workload, and compete with each other and with a rival in this process.
 *
 * @module
 */
import { connect } from "../../../client/mod.ts";
import { CLIENTS } from "../../clients/clients.ts";
import { LimitOperator } from "../../support/model/limit_operator.ts";
import { hasTool } from "../../support/tools.ts";
import type { Ports } from "../cluster.ts";
import { awaitNoLocks, urlsOf } from "../load.ts";
import type { RealWorld } from "../world.ts";
import { CliContender } from "./cli_contender.ts";
import { type Arena, type Contender, POOL, PREFIX } from "./contender.ts";
import { DriverContender } from "./driver_contender.ts";
import { Ledger } from "./ledger.ts";
import { RivalContender } from "./rival_contender.ts";

const LIBRARIES = new Map(CLIENTS.map((client) => [client.name.toLowerCase(), client]));
export const CLIENT_NAMES: readonly string[] = [...LIBRARIES.keys(), "cli"];

/** Returns what must be installed before a client can run, if anything. */
export function missingToolOf(name: string): string | undefined {
  const library = LIBRARIES.get(name);
  if (!library) return undefined;
  if (!library.isInstalled()) return `a supported ${library.name} toolchain`;
  return ["setpriv", "setsid"].find((tool) => !hasTool(tool));
}

export class ClientLoad implements AsyncDisposable {
  readonly #arena: Arena;
  readonly #routes: readonly (readonly Ports[])[];
  readonly #names: readonly string[];
  /** By library, the command line of its driver. */
  readonly #commands = new Map<string, readonly string[]>();
  readonly #contenders: Contender[] = [];
  #operator: LimitOperator | undefined;

  /** `names` are some of {@link CLIENT_NAMES}. Without any, the load does nothing. */
  constructor(world: RealWorld, routes: readonly (readonly Ports[])[], names: readonly string[]) {
    this.#arena = { world, ledger: new Ledger(world), faultsUntilMs: 0 };
    this.#routes = routes;
    this.#names = names;
  }

  async build(): Promise<void> {
    for (const [name, library] of LIBRARIES) {
      if (this.#names.includes(name)) this.#commands.set(name, await library.build());
    }
  }

  start({ changesLimit }: { readonly changesLimit: boolean }): void {
    if (this.#names.length === 0) return;
    const arena = this.#arena;
    const { below } = arena.world.random;
    // Neighbours are on different hosts, so that a cut leaves some contenders connected.
    const urlsAt = (index: number) => urlsOf(this.#routes[index % this.#routes.length]!, below(3));
    for (const [index, name] of this.#names.entries()) {
      const command = this.#commands.get(name);
      const urls = urlsAt(index);
      this.#contenders.push(
        command ? new DriverContender(name, arena, command, urls) : new CliContender(name, arena, urls),
      );
    }
    this.#contenders.push(new RivalContender("rival", arena, urlsAt(this.#names.length)));
    if (changesLimit) {
      const open = () => connect(urlsAt(0), { name: "operator" });
      arena.ledger.limits = this.#operator = new LimitOperator(arena.world, POOL, open);
    }
    for (const contender of this.#contenders) contender.start();
  }

  /** Makes some holders keep their locks until a fault has ended. */
  expectFault(untilMs: number): void {
    this.#arena.faultsUntilMs = Math.max(this.#arena.faultsUntilMs, untilMs);
  }

  /** Stops the clients, and checks that every request ends, no lock remains and drivers exit cleanly. */
  async finish(): Promise<void> {
    const { world } = this.#arena;
    const contenders = this.#contenders;
    if (contenders.length === 0) return;
    for (const contender of contenders) contender.stop();
    this.#operator?.stop();
    await world.awaitNone(
      "[I-15] No progress after the faults have stopped",
      () => [
        ...contenders.flatMap(({ pending }) => [...pending]),
        ...this.#operator?.isRunning ? ["operator"] : [],
      ],
    );
    // Closing a client would also release the locks that it has leaked.
    await awaitNoLocks(world, this.#routes[0]!, PREFIX, "[I-4] Left after all requests have ended");
    await Promise.all(contenders.map((contender) => contender.close()));
  }

  /** Returns a line for each client, with its grants and losses. */
  summary(): string[] {
    return this.#contenders.map(({ name, grants, lost }) => `${name}: ${grants} grants, ${lost} locks lost`);
  }

  /** Describes what each client that has been tested too little would have needed. */
  shortfalls(durationMs: number): string[] {
    return this.#contenders.flatMap(({ name, grants, grantsPerMinuteMin }) => {
      const grantsMin = Math.ceil(grantsPerMinuteMin * durationMs / 60_000);
      return grants < grantsMin ? [`${grantsMin} grants for ${name}`] : [];
    });
  }

  /** Kills the clients' processes. */
  async [Symbol.asyncDispose](): Promise<void> {
    for (const contender of this.#contenders) contender.stop();
    await Promise.all(this.#contenders.map((contender) => contender[Symbol.asyncDispose]()));
  }
}
