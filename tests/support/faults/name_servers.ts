/**
 * Two name servers on loopback, and a mount namespace whose `resolv.conf` lists them. When the first one is
 * silent, every lookup takes the resolver's default timeout of 5 s. Requires root.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { randomInt } from "node:crypto";
import { createSocket, type Socket } from "node:dgram";
import { once } from "node:events";

const HEADER_BYTES = 12;
const TYPE_A = 1;
const RESPONSE_CODES = { ok: 0, serverFailure: 2, noSuchName: 3 };

export class NameServers implements AsyncDisposable {
  /** The IPv4 addresses of each name, in lower case. */
  readonly records = new Map<string, readonly string[]>();
  /** "slow" silences the first server, and "failing" makes both respond with SERVFAIL. */
  state: "healthy" | "slow" | "failing" = "healthy";
  /** A command prefix that execs a program with these name servers. */
  readonly through: readonly string[];
  readonly #sockets: Socket[] = [];

  private constructor(path: string) {
    const script = 'mount --bind "$0" /etc/resolv.conf && exec "$@"';
    this.through = ["unshare", "--mount", "sh", "-c", script, path];
  }

  /** Writes `resolv.conf` into `directory`. */
  static async start(directory: string): Promise<NameServers> {
    const path = `${directory}/resolv.conf`;
    const network = `127.${randomInt(1, 255)}.${randomInt(255)}`;
    const addresses = [`${network}.1`, `${network}.2`];
    Deno.writeTextFileSync(
      path,
      addresses.map((address) => `nameserver ${address}\n`).join("") + "search .\n",
    );
    const servers = new NameServers(path);
    for (const address of addresses) {
      const socket = createSocket("udp4", (query, peer) => {
        if (servers.state === "slow" && address === addresses[0]) return;
        socket.send(servers.#respond(query), peer.port, peer.address);
      });
      servers.#sockets.push(socket);
      await once(socket.bind(53, address), "listening");
    }
    return servers;
  }

  /** Source: RFC 1035 section 4.1. */
  #respond(query: Buffer): Buffer {
    const labels = [];
    let at = HEADER_BYTES;
    for (; query[at]; at += query[at]! + 1) {
      labels.push(query.toString("latin1", at + 1, at + 1 + query[at]!));
    }
    const addresses = this.records.get(labels.join(".").toLowerCase());
    let code = addresses ? RESPONSE_CODES.ok : RESPONSE_CODES.noSuchName;
    if (this.state === "failing") code = RESPONSE_CODES.serverFailure;
    const answers = code === RESPONSE_CODES.ok && query.readUInt16BE(at + 1) === TYPE_A ? addresses! : [];
    return Buffer.from([
      ...query.subarray(0, 2),
      ...[0x81, 0x80 | code, 0, 1, 0, answers.length, 0, 0, 0, 0],
      ...query.subarray(HEADER_BYTES, at + 5),
      // Each answer points to the question's name, and has a TTL of 0.
      ...answers.flatMap((address) => [
        ...[0xc0, HEADER_BYTES, 0, TYPE_A, 0, 1, 0, 0, 0, 0, 0, 4],
        ...address.split(".").map(Number),
      ]),
    ]);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.#sockets.map((socket) => once(socket.close(), "close")));
  }
}
