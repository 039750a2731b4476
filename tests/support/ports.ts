/**
 * Ports for programs that tests start, and start again.
 *
 * @module
 */

/**
 * Where ports are chosen: below those that the kernel gives to whoever asks for any (ip(7),
 * `ip_local_port_range`). A port of a daemon that is down would be somebody else's when it comes back.
 */
const PORTS_FROM = 14_000;
const PORT_PAIRS = 9_000;
/**
 * The variable with the ports that this run has given out, also those at which nothing listens yet. Test
 * files that run in parallel share the environment, and nothing else.
 */
const GIVEN_PORTS = "PORTS_OF_TESTS";

/** Ports of this machine that nobody uses. */
export function freePorts(count: number): number[] {
  return freePairs(Math.ceil(count / 2)).flatMap((port) => [port, port + 1]).slice(0, count);
}

/** Ports of which the next one is free as well. */
export function freePairs(count: number): number[] {
  const listeners: Deno.Listener[] = [];
  const ports: number[] = [];
  while (ports.length < count) {
    const port = PORTS_FROM + 2 * Math.floor(Math.random() * PORT_PAIRS);
    const given = Deno.env.get(GIVEN_PORTS) ?? "";
    if (given.includes(` ${port}`)) continue;
    Deno.env.set(GIVEN_PORTS, `${given} ${port}`);
    try {
      for (const each of [port, port + 1]) listeners.push(Deno.listen({ hostname: "127.0.0.1", port: each }));
      ports.push(port);
    } catch (error) {
      if (!(error instanceof Deno.errors.AddrInUse)) throw error;
    }
  }
  for (const listener of listeners) listener.close();
  return ports;
}
