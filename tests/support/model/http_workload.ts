/**
 * Uses one lease key over the REST API, as a careful client behind a round-robin balancer would. The balancer
 * repeats some requests late, and at any daemon. The client relies on exactly what the responses have
 * promised.
 *
 * @module
 */
import { type Mode, MODES } from "../../../client/protocol/modes.ts";
import { type Checker, conflict, type Hold, type ObservedLock, type Request } from "./checker.ts";
import type { HttpResult, Process } from "./environment.ts";

/** The longest TTL in use. */
export const HTTP_TTL_MS_MAX = 20_000;
const TTLS_MS = [2_000, 8_000, HTTP_TTL_MS_MAX];
const TIMEOUT_MS = 2_500;
/** How late the copy of a request can be. */
const COPY_DELAY_MS_MAX = 8_000;

/** What the responses have reported about one lease. */
class HttpLease implements ObservedLock {
  readonly id = 0;
  readonly slots = new Map<number, number>();
  readonly slot = undefined;
  readonly signal = new AbortController().signal;
  readonly values = new Map();
  readonly names: readonly string[];
  readonly path: string;
  readonly session: string;
  mode: Mode;
  token: number;
  /** The highest version that any response has reported. */
  version = 0;
  hold: Hold | undefined;
  /** The true time until which the daemon has promised the lease. */
  promisedUntilMs = 0;
  /** A request that takes time away can still be applied while the lease has this version. */
  #endangeredVersion = 0;

  constructor(readonly process: Process, readonly name: string, { body }: HttpResult) {
    this.names = [name];
    this.path = `/v1/locks/${body.lock}`;
    ({ session: this.session, mode: this.mode, token: this.token } = body);
    this.values.set(name, body.value);
  }

  get tokens(): ReadonlyMap<string, number> {
    return new Map([[this.name, this.token]]);
  }

  get held(): boolean {
    return this.remaining() > 0;
  }

  remaining(): number {
    return Math.max(0, this.promisedUntilMs - this.process.world.nowMs) * this.process.host.rate;
  }

  record({ earliestMs, body: { version, expiresIn } }: HttpResult): void {
    this.version = Math.max(this.version, version);
    if (version <= this.#endangeredVersion) return;
    this.promisedUntilMs = Math.max(this.promisedUntilMs, endOf(earliestMs, expiresIn));
  }

  /** Call before sending a request with the current version that makes the lease end in `ms`. */
  giveUpAfter(ms: number): void {
    this.#endangeredVersion = this.version;
    this.promisedUntilMs = Math.min(this.promisedUntilMs, endOf(this.process.world.nowMs, ms));
  }
}

/** Allows for the drift of the daemon's clock, and for the time that the simulator's clock reads take. */
function endOf(sinceMs: number, ms: number): number {
  return sinceMs + 0.99 * ms - 5;
}

export interface HttpClientOptions {
  /** Unique within the run. */
  readonly id: string;
  readonly name: string;
  readonly modes: readonly Mode[];
  readonly converts: boolean;
  readonly setsValues: boolean;
}

export class HttpClient {
  readonly #checker: Checker;
  readonly #process: Process;
  readonly #options: HttpClientOptions;
  readonly #mode: Mode;
  /** Whether the client has chosen the key. Otherwise it retries with an idempotency key. */
  readonly #hasOwnKey: boolean;
  /** The key's leases, by their ids. */
  readonly #leases = new Map<string, HttpLease>();
  readonly #startedAtMs: number;
  #key: string;
  #hasConverted = false;

  constructor(checker: Checker, process: Process, options: HttpClientOptions) {
    this.#checker = checker;
    this.#process = process;
    this.#options = options;
    this.#mode = process.random.pick(options.modes);
    this.#hasOwnKey = process.random.oneIn(2);
    this.#key = options.id;
    this.#startedAtMs = process.world.nowMs;
  }

  /** Acquires a lease, changes it a few times, and then releases or abandons it. May then reuse the key. */
  async run(): Promise<void> {
    const { world, random } = this.#process;
    do {
      const [acquired, found] = await Promise.all([this.#acquire(), this.#useKeyEarly()]);
      const lease = acquired ?? found;
      if (!lease) return;
      for (let steps = random.below(5); steps > 0 && lease.held; steps--) {
        await this.#change(lease);
        await world.sleep(random.ms(Math.max(1, lease.remaining())));
      }
      if (lease.remaining() < 10_000 && random.oneIn(3)) return await world.sleep(lease.remaining() + 100);
      await this.#release(lease);
    } while (this.#hasOwnKey && !this.#hasConverted && random.oneIn(2));
  }

  async #acquire(): Promise<HttpLease | undefined> {
    const { world, random } = this.#process;
    const { id } = this.#options;
    const [ttl, wait] = [random.pick(TTLS_MS), random.pick([0, 1_000])];
    const body = { name: this.#fullName, reason: id, mode: this.#mode, ttl, wait };
    const sentAtMs = world.nowMs;
    const result = await this.#send(
      "POST /v1/locks",
      body,
      this.#hasOwnKey ? undefined : { "idempotency-key": id },
    );
    if (result?.status !== 201) return undefined;
    this.#key = result.body.key;
    // A retry with an idempotency key reports what is left of the first attempt's TTL.
    const isShort = this.#hasOwnKey && result.latestMs + result.body.expiresIn < endOf(sentAtMs, ttl);
    world.check(!isShort, `[P-112] ${id} asked for ${ttl} ms, and got ${result.body.expiresIn} ms`);
    return this.#record(result);
  }

  /** Acts as a second caller, such as a worker, that uses the key while the acquire may still be pending. */
  async #useKeyEarly(): Promise<HttpLease | undefined> {
    const { world, random } = this.#process;
    if (!this.#hasOwnKey || random.oneIn(3)) return undefined;
    await world.sleep(random.ms(800));
    const result = random.oneIn(2)
      ? await this.#send("POST /v1/lease/renew", { name: this.#fullName })
      : await this.#send(`GET /v1/lease?name=${encodeURIComponent(this.#fullName)}`);
    return result?.status === 200 ? this.#record(result) : undefined;
  }

  /** Records a response that describes a lease, and reports a promise to the checker. */
  #record(result: HttpResult): HttpLease {
    const [checker, process] = [this.#checker, this.#process];
    const { name } = this.#options;
    const lease = this.#leases.getOrInsertComputed(
      result.body.lock,
      () => new HttpLease(process, name, result),
    );
    lease.record(result);
    if (!lease.held) return lease;
    if (lease.hold) {
      checker.extended(lease.hold);
      return lease;
    }
    const request: Request = {
      id: `${this.#options.id}.${this.#leases.size}`,
      process,
      hasGrace: true,
      isNested: false,
      names: [name],
      options: { mode: lease.mode, renew: false },
      // Any earlier request or its copy may have begun this lease.
      sentAtMs: this.#startedAtMs,
    };
    lease.hold = checker.granted(request, lease);
    return lease;
  }

  async #change(lease: HttpLease): Promise<void> {
    const { converts, setsValues } = this.#options;
    const { random } = this.#process;
    const hold = lease.hold!;
    const mayWrite = hold.modes.every((mode) => mode === "EX" || mode === "PW");
    if (converts && random.oneIn(3)) await this.#convert(lease, hold);
    else if (setsValues && mayWrite && random.oneIn(2)) await this.#setValue(lease, hold);
    else if (this.#hasOwnKey && !this.#hasConverted && random.oneIn(4)) await this.#acquire();
    else await this.#renew(lease);
  }

  async #renew(lease: HttpLease): Promise<void> {
    const { random } = this.#process;
    const ttl = random.pick(TTLS_MS);
    const line = `POST ${lease.path}/renew`;
    const result = random.oneIn(2)
      ? await this.#send(line, { ttl })
      : await this.#sendVersioned(lease, (version) => {
        lease.giveUpAfter(ttl);
        return this.#send(line, { ttl, version });
      });
    if (result?.status === 200) this.#record(result);
    else this.#checkRefusal(lease, result);
  }

  async #convert(lease: HttpLease, hold: Hold): Promise<void> {
    const { random } = this.#process;
    const [mode, wait] = [random.pick(this.#options.modes), random.pick([0, "500ms"])];
    const isUpgrade = hold.modes.every((from) =>
      MODES.some((other) => conflict(mode, other) && !conflict(from, other))
    );
    this.#hasConverted = true;
    // Until the conversion succeeds, a copy of the request may be applied at any time [H-6].
    hold.modes = [...new Set([...hold.modes, mode])];
    const result = await this.#sendVersioned(
      lease,
      (version) => this.#send(`POST ${lease.path}/convert`, { mode, wait, version }),
    );
    if (result?.status !== 200) return this.#checkRefusal(lease, result);
    ({ mode: lease.mode, token: lease.token, version: lease.version } = result.body);
    lease.values.set(lease.name, result.body.value);
    hold.modes = [mode];
    this.#checker.changed(hold, isUpgrade);
  }

  async #setValue(lease: HttpLease, hold: Hold): Promise<void> {
    const value = this.#checker.nextValue(hold);
    const result = await this.#sendVersioned(
      lease,
      (version) => this.#send(`PUT ${lease.path}/value`, { value: `${value}`, version }),
    );
    if (result?.status !== 200) return this.#checkRefusal(lease, result);
    lease.version = result.body.version;
    this.#checker.valueSet(hold, value);
  }

  async #release(lease: HttpLease): Promise<void> {
    // After a conversion with an unknown outcome, the client may not know the token.
    const isByName = !this.#hasConverted && this.#process.random.oneIn(2);
    const byName = `/v1/lease?name=${encodeURIComponent(this.#fullName)}&token=${lease.token}&`;
    await this.#sendVersioned(lease, (version) => {
      lease.giveUpAfter(0);
      return this.#send(`DELETE ${isByName ? byName : `${lease.path}?`}version=${version}`);
    });
  }

  /** Checks that a lease was not reported as ended before its promised time. */
  #checkRefusal(lease: HttpLease, result: HttpResult | undefined): void {
    if (result?.status !== 404 || result.latestMs > lease.promisedUntilMs) return;
    const isExcused = this.#checker.mayHaveLostLocks || this.#checker.isRevoked(lease);
    this.#process.world.check(isExcused, `[I-20] [I-22] ${lease.hold?.id} has ended early`);
  }

  /** Sends a change, and repeats it for as long as the lease has a newer version. */
  async #sendVersioned(
    lease: HttpLease,
    send: (version: number) => Promise<HttpResult | undefined>,
  ): Promise<HttpResult | undefined> {
    for (;;) {
      const result = await send(lease.version);
      if (result?.body.code !== "STALE_VERSION") return result;
      const hasFallen = result.body.version < lease.version && !this.#checker.mayHaveLostLocks;
      this.#process.world.check(!hasFallen, `[P-147] The version of ${lease.hold?.id} has fallen`);
      lease.version = result.body.version;
    }
  }

  /** Retries at random daemons for a while. Resolves to undefined if the outcome is still unknown. */
  async #send(
    line: string,
    body?: object,
    headers: Record<string, string> = { "distrilock-key": this.#key },
  ): Promise<HttpResult | undefined> {
    const { world, random } = this.#process;
    const { cluster } = this.#checker;
    const options = { headers, timeoutMs: TIMEOUT_MS, ...body && { body } };
    const attempt = () => cluster.httpRequest(random.pick(cluster.servers).name, line, options);
    if (random.oneIn(3)) this.#process.after(random.ms(COPY_DELAY_MS_MAX), attempt);
    for (let attempts = 8; attempts > 0; attempts--) {
      const result = await attempt();
      // A copy of a conversion may still be waiting, and a lock has only one conversion at a time.
      const invalid = line.endsWith("/convert") ? [403, 500] : [400, 403, 500];
      world.check(!invalid.includes(result?.status ?? 0), `${line}: ${JSON.stringify(result)}`);
      if (result && result.status !== 503) return result;
      await world.sleep(random.ms(1_000));
    }
    return undefined;
  }

  get #fullName(): string {
    return this.#checker.cluster.prefix + this.#options.name;
  }
}
