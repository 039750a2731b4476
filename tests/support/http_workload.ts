/**
 * Uses one lock over the REST API, as a careful client behind a round-robin balancer would: it retries with
 * an idempotency key, and relies on the lock for as long as `expiresIn` says.
 *
 * @module
 */
import type { Mode } from "../../client/protocol/modes.ts";
import type { Checker, ObservedLock } from "./checker.ts";
import type { HttpResult, Process } from "./environment.ts";

/** The longest TTL in use. */
export const HTTP_TTL_MS_MAX = 20_000;

export class HttpLock implements ObservedLock {
  readonly slots = new Map<number, number>();
  readonly values = new Map();
  readonly names: readonly string[];
  readonly signal = new AbortController().signal;
  readonly slot = undefined;
  id = 0;
  session = "";
  token = 0;
  #path = "";
  #key = "";
  /** The true time until which the daemon has promised the lock. */
  #promisedUntilMs = 0;

  constructor(
    readonly checker: Checker,
    readonly process: Process,
    readonly name: string,
    readonly mode: Mode,
  ) {
    this.names = [name];
  }

  get tokens(): ReadonlyMap<string, number> {
    return new Map([[this.name, this.token]]);
  }

  get held(): boolean {
    return this.remaining() > 0;
  }

  remaining(): number {
    return Math.max(0, this.#promisedUntilMs - this.process.world.nowMs) * this.process.host.rate;
  }

  /** Acquires the lock, renews it a few times, and then releases or abandons it. */
  async use(id: string): Promise<void> {
    const { checker, process, process: { world, random }, name, mode } = this;
    const options = {
      mode,
      ttl: random.pick([2_000, 8_000, HTTP_TTL_MS_MAX]),
      wait: random.pick([0, 1_000]),
    };
    const sentAtMs = world.nowMs;
    const grant = await this.#send("POST /v1/locks", { "idempotency-key": id }, {
      name: checker.cluster.prefix + name,
      reason: id,
      ...options,
    });
    if (grant?.status !== 201) return;
    ({ token: this.token, key: this.#key, session: this.session } = grant.body);
    this.values.set(name, grant.body.value);
    this.#path = `/v1/locks/${grant.body.lock}`;
    this.#recordExpiry(grant);
    if (!this.held) return;
    checker.granted({ id, process, hasGrace: true, isNested: false, names: [name], options, sentAtMs }, this);
    for (let renewals = random.below(3); renewals > 0 && this.held; renewals--) {
      await world.sleep(random.ms(options.ttl));
      await this.#renew(id);
    }
    if (options.ttl < HTTP_TTL_MS_MAX && random.oneIn(3)) return await world.sleep(this.remaining() + 100);
    this.#promisedUntilMs = 0;
    await this.#send(`DELETE ${this.#path}`, { "distrilock-key": this.#key });
  }

  async #renew(id: string): Promise<void> {
    const result = await this.#send(`POST ${this.#path}/renew`, { "distrilock-key": this.#key });
    if (result?.status === 200) return this.#recordExpiry(result);
    if (!result) return;
    const isExcused = result.latestMs > this.#promisedUntilMs || this.checker.mayLoseValues ||
      this.checker.isRevoked(this) || this.checker.cluster.hasDiskFailed;
    this.process.world.check(isExcused, `[I-20] ${id} cannot be renewed: ${JSON.stringify(result.body)}`);
  }

  #recordExpiry({ earliestMs, body }: HttpResult): void {
    // Allow for the drift of the daemon's clock, and for the time that the simulator's clock reads take.
    this.#promisedUntilMs = Math.max(this.#promisedUntilMs, earliestMs + 0.99 * body.expiresIn - 5);
  }

  /** Retries at random daemons for a while. Resolves to undefined if the outcome is still unknown. */
  async #send(line: string, headers: Record<string, string>, body?: object): Promise<HttpResult | undefined> {
    const { world, random } = this.process;
    const { cluster } = this.checker;
    for (let attempts = 8; attempts > 0; attempts--) {
      const { name } = random.pick(cluster.servers);
      const result = await cluster.httpRequest(name, line, {
        headers,
        timeoutMs: 2_500,
        ...body && { body },
      });
      world.check(![400, 403, 500].includes(result?.status ?? 0), `${line}: ${JSON.stringify(result)}`);
      if (result && result.status !== 503) return result;
      await world.sleep(random.ms(1_000));
    }
    return undefined;
  }
}
