/**
 * Keeps leaving a waiter without its client, and checks that the waiter behind it is granted [P-206].
 *
 * @module
 */
import { type Client, createClient, LockError } from "../../client/mod.ts";
import type { Ports } from "./cluster.ts";
import { LOOPBACK, urlsOf } from "./load.ts";
import type { RealWorld } from "./world.ts";

/** A grant to a dead waiter blocks its name beyond the end of the run. */
const DEAD_GRACE_MS = 3_600_000;
const POLLS_MAX = 20;

export class DeadWaiters {
  /** How many dead waiters have been passed. */
  passedCount = 0;
  readonly #world: RealWorld;
  readonly #route: readonly Ports[];
  /** The name of the round that is running. */
  #name: string | undefined;
  #isOver = false;

  constructor(world: RealWorld, route: readonly Ports[]) {
    this.#world = world;
    this.#route = route;
  }

  start(): void {
    this.#run().catch((error) => this.#world.uncaught(error));
  }

  async finish(): Promise<void> {
    this.#isOver = true;
    await this.#world.awaitNone("[I-14] A dead waiter blocks", () => this.#name ? [this.#name] : []);
  }

  async #run(): Promise<void> {
    await using client = createClient(urlsOf(this.#route, 0), { name: "survivor" });
    for (let round = 0; !this.#isOver; round++) {
      await this.#round(client, this.#name = `dead/${round}`, round % 2 ? { slots: 1 } : {}).catch(
        (error) => {
          if (!(error instanceof LockError)) throw error;
        },
      );
      this.#name = undefined;
      await this.#world.sleep(500);
    }
  }

  async #round(client: Client, name: string, options: { readonly slots?: number }): Promise<void> {
    {
      await using _lock = await client.acquire(name, options);
      const isDead = await this.#leaveWaiter(client, name, options);
      if (!isDead) return;
    }
    await client.request(name, options, () => this.passedCount++);
  }

  /** Resolves to whether the server has confirmed a waiter that is disconnected. A fault can prevent that. */
  async #leaveWaiter(client: Client, name: string, options: object): Promise<boolean> {
    const hasWaiter = async (isDetached: boolean) => {
      for (let polls = 0; polls < POLLS_MAX; polls++, await this.#world.sleep(100)) {
        const [waiter] = (await client.who(name)).waiting;
        if (waiter && (!isDetached || waiter.detachedUntil !== undefined)) return true;
      }
      return false;
    };
    const requests = [
      { id: 1, op: "hello", version: 1, grace: DEAD_GRACE_MS },
      { id: 2, op: "acquire", name, ...options },
    ];
    const { tcpPort: port } = this.#world.random.pick(this.#route);
    {
      using socket = await Deno.connect({ hostname: LOOPBACK, port }).catch(() => undefined);
      const bytes = new TextEncoder().encode(
        requests.map((request) => `${JSON.stringify(request)}\n`).join(""),
      );
      const isSent = await socket?.write(bytes).catch(() => 0) === bytes.length;
      if (!isSent || !await hasWaiter(false)) return false;
    }
    return await hasWaiter(true);
  }
}
