/**
 * Preloaded into each daemon of a cluster, to send its connections to the other daemons through proxies. A
 * daemon publishes the peer port that it binds, so no option can put a proxy in between.
 *
 * @module
 */

/** By peer port, the port of its proxy. */
const proxies: Record<number, number> = JSON.parse(Deno.env.get("CHAOS_PROXIES") ?? "{}");
const { connect } = Deno;

Object.assign(Deno, {
  connect: (options: Deno.ConnectOptions) =>
    connect({ ...options, port: proxies[options.port] ?? options.port }),
});
