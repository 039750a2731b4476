/**
 * Sends raw HTTP requests, including malformed ones.
 *
 * @module
 */
import { readToEnd } from "../faults/hostile_input.ts";
import { within } from "../eventually.ts";

export interface RawResponse {
  /** 0 if there was no response. */
  readonly status: number;
  /** The raw status line, headers and body. */
  readonly text: string;
}

/** WebSocket upgrade headers. */
export const UPGRADE = [
  "Upgrade: websocket",
  "Connection: Upgrade",
  "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
  "Sec-WebSocket-Version: 13",
] as const;

/** Sends the request lines and reads the response. After an upgrade, reads only the headers. */
export async function rawHttp(port: number, lines: readonly string[], body = ""): Promise<RawResponse> {
  using socket = await Deno.connect({ port });
  const isUpgrade = lines.some((line) => line.toLowerCase().startsWith("upgrade:"));
  const head = isUpgrade ? lines : [...lines, "Connection: close", `Content-Length: ${body.length}`];
  const bytes = new TextEncoder().encode(`${head.join("\r\n")}\r\n\r\n${body}`);
  try {
    for (let sent = 0; sent < bytes.length;) sent += await socket.write(bytes.subarray(sent));
  } catch (error) {
    // The server may close the connection partway through an oversized request.
    if (!(error instanceof Deno.errors.BrokenPipe || error instanceof Deno.errors.ConnectionReset)) {
      throw error;
    }
  }
  const text = await within("a response", isUpgrade ? readHead(socket) : readToEnd(socket));
  return { status: Number(/^HTTP\/1\.1 (\d+)/.exec(text)?.[1] ?? 0), text };
}

async function readHead(socket: Deno.TcpConn): Promise<string> {
  const [buffer, decoder] = [new Uint8Array(4_096), new TextDecoder()];
  let text = "";
  while (!text.includes("\r\n\r\n")) {
    const count = await socket.read(buffer);
    if (count === null) break;
    text += decoder.decode(buffer.subarray(0, count), { stream: true });
  }
  return text;
}
