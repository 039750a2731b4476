/**
 * The resource behind the drivers' `increment`.
 *
 * @module
 */

/** A number behind HTTP that refuses reads and writes with a token below the highest that it has seen. */
export class FencedCounter implements AsyncDisposable {
  value = 0;
  #highestToken = 0;
  readonly #server = Deno.serve(
    { hostname: "127.0.0.1", port: 0, onListen() {} },
    (request) => this.#respond(request),
  );

  get url(): string {
    return `http://127.0.0.1:${this.#server.addr.port}/`;
  }

  #respond({ method, url }: Request): Response {
    const { searchParams } = new URL(url);
    const token = Number(searchParams.get("token"));
    if (!token || token < this.#highestToken) return new Response("Stale token", { status: 412 });
    this.#highestToken = token;
    if (method === "POST") this.value = Number(searchParams.get("value"));
    return new Response(`${this.value}`);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.#server.shutdown();
  }
}
