/**
 * A network of TCP proxies on loopback, whose links can be cut without privileges.
 *
 * A cut link holds back data and disconnects, and delivers them when it heals, as TCP's retransmissions
 * would. A request can therefore arrive long after its sender has given up.
 *
 * @module
 */
import { closeQuietly } from "../../server/net/socket.ts";
import { writeAll } from "../../server/runtime/write_all.ts";
import { freePorts } from "../support/ports.ts";

export const LOOPBACK = "127.0.0.1";

/** Selects the links between a node of the first group and a node of the second, in either direction. */
export type Links = readonly [readonly string[], readonly string[]];

interface Proxy {
  /** The node that connects, or a function that recognizes it by the first bytes that it sends. */
  readonly from: string | ((greeting: string) => string);
  readonly to: string;
  readonly port: number;
  readonly targetPort: number;
  listener?: Deno.Listener | undefined;
}

interface Connection {
  from: string;
  readonly to: string;
  readonly sockets: Deno.TcpConn[];
}

export class Network {
  readonly #proxies: Proxy[] = [];
  readonly #connections = new Set<Connection>();
  /** Each promise resolves when its cut heals. */
  readonly #cuts = new Map<Links, Promise<void>>();

  /** Returns the port at which `from` reaches `targetPort` of the node `to`. */
  route(from: Proxy["from"], to: string, targetPort: number): number {
    const port = freePorts(1)[0]!;
    this.#proxies.push({ from, to, port, targetPort });
    return port;
  }

  /** The proxies of a node listen only while it runs, so that connections to a dead node are refused. */
  setRunning(node: string, isRunning: boolean): void {
    for (const proxy of this.#proxies.filter(({ to }) => to === node)) {
      proxy.listener?.close();
      proxy.listener = isRunning ? Deno.listen({ hostname: LOOPBACK, port: proxy.port }) : undefined;
      if (proxy.listener) void this.#accept(proxy, proxy.listener);
    }
  }

  /** Cuts links until `healed` resolves. */
  cut(links: Links, healed: Promise<void>): Promise<void> {
    const done = healed.then(() => void this.#cuts.delete(links));
    this.#cuts.set(links, done);
    return done;
  }

  /** Closes the connections on some links. */
  reset(links: Links): void {
    for (const connection of this.#connections) {
      if (crosses(connection, links)) connection.sockets.forEach(closeQuietly);
    }
  }

  async #accept(proxy: Proxy, listener: Deno.Listener): Promise<void> {
    for await (const near of listener) void this.#serve(proxy, near as Deno.TcpConn);
  }

  async #serve({ from, to, targetPort }: Proxy, near: Deno.TcpConn): Promise<void> {
    const connection = { from: "", to, sockets: [near] };
    this.#connections.add(connection);
    try {
      // The client speaks first in every protocol.
      const buffer = new Uint8Array(4_096);
      const greeting = buffer.subarray(0, await near.read(buffer) ?? 0);
      connection.from = typeof from === "string" ? from : from(new TextDecoder().decode(greeting));
      await this.#untilHealed(connection);
      const far = await Deno.connect({ hostname: LOOPBACK, port: targetPort });
      connection.sockets.push(far);
      await writeAll(far, greeting);
      await Promise.all([this.#copy(connection, near, far), this.#copy(connection, far, near)]);
    } catch {
      // One side has failed. Closing both sockets passes that on to the other.
      await this.#untilHealed(connection);
    }
    connection.sockets.forEach(closeQuietly);
    this.#connections.delete(connection);
  }

  async #copy(connection: Connection, source: Deno.TcpConn, target: Deno.TcpConn): Promise<void> {
    target.setNoDelay(true);
    const buffer = new Uint8Array(65_536);
    for (;;) {
      const count = await source.read(buffer);
      await this.#untilHealed(connection);
      if (count === null) return await target.closeWrite();
      await writeAll(target, buffer.subarray(0, count));
    }
  }

  async #untilHealed(connection: Connection): Promise<void> {
    // The iterator also visits cuts that start meanwhile.
    for (const [links, healed] of this.#cuts) if (crosses(connection, links)) await healed;
  }
}

function crosses({ from, to }: Connection, [one, other]: Links): boolean {
  return (one.includes(from) && other.includes(to)) || (one.includes(to) && other.includes(from));
}
