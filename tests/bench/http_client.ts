/**
 * A minimal HTTP/1.1 client for JSON, with a connection for each concurrent call. `fetch` and `node:http`
 * cost more CPU than the servers that they would measure.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { once } from "node:events";
import { connect, type Socket } from "node:net";

export class HttpClient {
  readonly #address: { readonly host: string; readonly port: number };
  readonly #idle: Socket[] = [];
  readonly #all: Socket[] = [];

  constructor(host: string, port: number) {
    this.#address = { host, port };
  }

  /** Resolves to the body of a response, which must succeed. `key` is a lease key. */
  call<T>(method: string, path: string, body?: object, key?: string): Promise<T> {
    const socket = this.#idle.pop() ?? this.#connect();
    socket.write(this.#request(method, path, body, key));
    return new Promise((resolve, reject) => {
      let received = "";
      const onData = (bytes: Buffer) => {
        received += bytes.toString("latin1");
        const start = received.indexOf("\r\n\r\n") + 4;
        const length = Number(/^content-length: (\d+)/im.exec(received)?.[1]);
        if (start < 4 || !(received.length >= start + length)) return;
        this.#idle.push(socket.off("data", onData));
        if (received.startsWith("HTTP/1.1 2")) resolve(JSON.parse(received.slice(start)));
        else reject(new Error(`${method} ${path}: ${received}`));
      };
      socket.on("data", onData);
    });
  }

  /** Requests a stream, and resolves to its connection once it has begun. */
  async stream(path: string): Promise<Socket> {
    const socket = this.#connect();
    socket.write(this.#request("GET", path));
    await once(socket, "data");
    return socket;
  }

  close(): void {
    for (const socket of this.#all) socket.destroy();
  }

  #connect(): Socket {
    const socket = connect({ ...this.#address, noDelay: true });
    this.#all.push(socket);
    return socket;
  }

  #request(method: string, path: string, body?: object, key?: string): string {
    const text = body ? JSON.stringify(body) : "";
    return `${method} ${path} HTTP/1.1\r\nHost: ${this.#address.host}:${this.#address.port}\r\n` +
      (key ? `Distrilock-Key: ${key}\r\n` : "") +
      (body ? `Content-Type: application/json\r\nContent-Length: ${Buffer.byteLength(text)}\r\n` : "") +
      `\r\n${text}`;
  }
}
