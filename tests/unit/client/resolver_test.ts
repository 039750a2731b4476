// Host name lookups with a name server that is slow or failing.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { type LookupAddress, promises as dns } from "node:dns";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../../client/mod.ts";
import { resolveHost } from "../../../client/typescript/transport/resolver.ts";

const FIRST = [{ address: "192.0.2.1", family: 4 }];
const SECOND = [{ address: "192.0.2.2", family: 4 }];

/** Replaces the lookups of one host name by promises that the test settles. */
class NameServer implements Disposable {
  readonly host = `${crypto.randomUUID()}.test`;
  readonly queries: PromiseWithResolvers<LookupAddress[]>[] = [];
  readonly #original = dns.lookup;

  constructor() {
    const lookup = (host: string, options: object) => {
      if (host !== this.host) return this.#original(host, options);
      this.queries.push(Promise.withResolvers());
      return this.queries.at(-1)!.promise;
    };
    Object.assign(dns, { lookup });
  }

  /** Looks the host up, and responds with addresses or an error code. */
  resolveWith(result: LookupAddress[] | string): Promise<readonly LookupAddress[]> {
    const resolving = resolveHost(this.host);
    if (typeof result === "string") this.queries.at(-1)!.reject({ code: result });
    else this.queries.at(-1)!.resolve(result);
    return resolving;
  }

  [Symbol.dispose](): void {
    Object.assign(dns, { lookup: this.#original });
  }
}

Deno.test("connection attempts share a running lookup", async () => {
  using server = new NameServer();
  const earlier = resolveHost(server.host);

  const later = server.resolveWith(FIRST);

  deepEqual([await earlier, await later], [FIRST, FIRST]);
  equal(server.queries.length, 1);
});

Deno.test("the previous address is used during a slow lookup, whose result then replaces it", async () => {
  using server = new NameServer();
  await server.resolveWith(FIRST);

  deepEqual(await resolveHost(server.host), FIRST);
  deepEqual(await server.resolveWith(SECOND), FIRST);
  await sleep(0);
  deepEqual(await server.resolveWith("EAI_AGAIN"), SECOND);
});

Deno.test("the previous address is not used for a name that no longer exists", async () => {
  using server = new NameServer();
  await server.resolveWith(FIRST);

  await rejects(server.resolveWith("ENOTFOUND"), { code: "ENOTFOUND", message: /^the DNS lookup of/ });
});

Deno.test("a connection timeout names DNS if the lookup has not finished", async () => {
  using server = new NameServer();

  const error = await connect(`distrilock://${server.host}`, { connectTimeout: 300 }).catch((error) => error);

  ok(server.queries.length > 0);
  match(error.message, /no response from DNS within/);
  await server.resolveWith(FIRST);
});
