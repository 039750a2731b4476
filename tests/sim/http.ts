/**
 * Just enough HTTP/1.1 for the REST API: a replacement for `Deno.serve`, and a client. Each connection
 * carries one request.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { writeAll } from "../../server/runtime/write_all.ts";
import { closeQuietly, type Socket } from "../../server/net/socket.ts";
import type { HttpOptions, HttpResult } from "../support/model/environment.ts";
import type { World } from "./world.ts";

export const HTTP_PORT = 13124;

export function replaceServe(world: World): void {
  world.replace(Deno, {
    serve({ hostname, port }: Deno.ListenOptions, handle: Deno.ServeHandler) {
      const listener = Deno.listen({
        hostname: hostname!,
        port: port || 1_024 + world.current.random.below(9e3),
      });
      const finished = (async () => {
        for (let socket; (socket = await listener.accept().catch(() => undefined));) {
          void serveOne(world, socket, handle);
        }
      })();
      return { addr: listener.addr, finished, shutdown: () => (listener.close(), finished) };
    },
  });
}

async function serveOne(world: World, socket: Socket, handle: Deno.ServeHandler): Promise<void> {
  const message = await readMessage(socket);
  const completed = Promise.withResolvers<void>();
  if (message) {
    const { line: [method, path], headers, body } = message;
    const request = { method, url: `http://daemon${path}`, headers, bytes: () => Promise.resolve(body) };
    const info = { remoteAddr: socket.remoteAddr, completed: completed.promise };
    const response = await handle(request as unknown as Request, info);
    const sentAtMs = world.nowMs;
    const text = await response.text();
    world.log(`${method} ${path} ${body}: ${response.status} ${text}`);
    await writeMessage(socket, `HTTP/1.1 ${response.status} -`, { "sent-at": `${sentAtMs}` }, text);
  }
  completed.resolve();
  closeQuietly(socket);
}

/** Sends one request. Resolves to undefined if there is no response within `timeoutMs`. */
export async function httpRequest(
  hostname: string,
  line: string,
  { headers, body, timeoutMs }: HttpOptions,
): Promise<HttpResult | undefined> {
  const timeout = new AbortController();
  const timer = setTimeout(() => timeout.abort(), timeoutMs);
  const socket = await Deno.connect({ hostname, port: HTTP_PORT, signal: timeout.signal }).catch(() => {});
  if (!socket) return void clearTimeout(timer);
  timeout.signal.addEventListener("abort", () => closeQuietly(socket));
  const all = { ...headers, host: "localhost", "content-type": "application/json" };
  await writeMessage(socket, `${line} HTTP/1.1`, all, body ? JSON.stringify(body) : "");
  const response = await readMessage(socket);
  clearTimeout(timer);
  closeQuietly(socket);
  const sentAtMs = Number(response?.headers.get("sent-at"));
  return response && {
    status: Number(response.line[1]),
    body: JSON.parse(`${response.body}` || "{}"),
    earliestMs: sentAtMs,
    latestMs: sentAtMs,
  };
}

function writeMessage(socket: Socket, line: string, headers: object, body: string): Promise<void> {
  const fields = Object.entries({ ...headers, "content-length": Buffer.byteLength(body) });
  const head = [line, ...fields.map((field) => field.join(": "))].join("\r\n");
  // The reader notices a failed connection.
  return writeAll(socket, Buffer.from(`${head}\r\n\r\n${body}`)).catch(() => {});
}

/** Resolves to undefined if the connection ends first. */
async function readMessage(socket: Socket) {
  const buffer = new Uint8Array(4_096);
  let bytes = Buffer.alloc(0);
  for (let count; (count = await socket.read(buffer).catch(() => null));) {
    bytes = Buffer.concat([bytes, buffer.subarray(0, count)]);
    const end = bytes.indexOf("\r\n\r\n");
    if (end < 0) continue;
    const [line = "", ...fields] = bytes.toString("latin1", 0, end).split("\r\n");
    const headers = new Headers(fields.map((field) => field.split(": ")));
    const body = bytes.subarray(end + "\r\n\r\n".length);
    if (body.length === Number(headers.get("content-length"))) {
      return { line: line.split(" "), headers, body };
    }
  }
  return undefined;
}
