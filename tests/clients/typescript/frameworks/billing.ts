/**
 * The protected work of the recipes: `lib/billing.js` calls a service that the test controls.
 *
 * @module
 */
import { eventually } from "../../../support/eventually.ts";

export interface BillingService extends AsyncDisposable {
  /** The application's `lib/billing.js`. */
  readonly files: Readonly<Record<string, string>>;
  /** The fencing token of each call so far. */
  readonly tokens: readonly number[];
  /**
   * Returns the result of `invoke`, whose call of `rebill` is kept pending while `during` runs.
   */
  pausing<T>(invoke: () => Promise<T>, during: () => Promise<void>): Promise<T>;
}

export function startBilling(): BillingService {
  const tokens: number[] = [];
  let gate = Promise.resolve();
  const server = Deno.serve({ hostname: "127.0.0.1", port: 0, onListen() {} }, async (request) => {
    tokens.push(Number(await request.text()));
    await gate;
    return new Response(null, { status: 204, headers: { Connection: "close" } });
  });
  const source = `export async function rebill(invoice, { token, signal }) {
    await fetch("http://127.0.0.1:${server.addr.port}/", { method: "POST", body: String(token), signal });
  }`;
  return {
    files: { "lib/billing.js": source },
    tokens,
    async pausing(invoke, during) {
      const [callsBefore, { promise, resolve }] = [tokens.length, Promise.withResolvers<void>()];
      gate = promise;
      const paused = eventually("rebill is called", () => tokens.length > callsBefore).then(during);
      const [result] = await Promise.all([invoke(), paused.finally(resolve)]);
      return result;
    },
    [Symbol.asyncDispose]: () => server.shutdown(),
  };
}
