/**
 * Explains the mistake to a client that connected to the wrong port, or with the wrong TLS setting, in the
 * client's own protocol [P-89].
 *
 * @module
 */
import { isPlainTextApi } from "../api/compat/double_dutch.ts";
import { gobRefusal, isGob } from "../api/compat/original.ts";

/** The content type of a TLS handshake record (RFC 8446 section 5.1). */
export const TLS_HANDSHAKE = 0x16;
const TLS_MAJOR_VERSION = 3;
/** The fatal alert `protocol_version` (RFC 8446 section 6). */
const TLS_ALERT = Uint8Array.of(0x15, 3, 1, 0, 2, 2, 0x46);
/** The second alternative matches a request line that is longer than the first packet. */
const HTTP_REQUEST = /^(?:[A-Z]+ [^ ]+ HTTP\/1|(?:GET|POST|PUT|DELETE) \/)/;
const HTTP2_PREFACE = "PRI ";
/** How many bytes {@link detectProtocol} needs to recognise every protocol but HTTP/1. */
export const DETECTION_BYTES = HTTP2_PREFACE.length;
const ENCODER = new TextEncoder();
const DECODER = new TextDecoder();

/** Recognises a protocol by the first bytes of a connection. */
export function detectProtocol(first: Uint8Array): "TLS" | "native" | "gob" | "HTTP" | "HTTP/2" | undefined {
  if (first[0] === TLS_HANDSHAKE && first[1] === TLS_MAJOR_VERSION) return "TLS";
  if (first[0] === "{".charCodeAt(0)) return "native";
  if (isGob(first[1])) return "gob";
  const text = DECODER.decode(first);
  if (text.startsWith(HTTP2_PREFACE)) return "HTTP/2";
  return HTTP_REQUEST.test(text) ? "HTTP" : undefined;
}

/** Encodes an ASCII error message in the protocol of a connection's `first` bytes, or else as HTTP. */
export function wrongPortResponse(first: Uint8Array, message: string): Uint8Array {
  const protocol = detectProtocol(first);
  if (protocol === "TLS") return TLS_ALERT;
  if (protocol === "gob") return gobRefusal(message);
  if (protocol === "native") {
    const error = { code: "BAD_REQUEST", message };
    return ENCODER.encode(JSON.stringify({ id: null, ok: false, error }) + "\n");
  }
  const isDoubleDutch = isPlainTextApi(DECODER.decode(first));
  const [reason, body] = isDoubleDutch ? [message, "false"] : ["Bad Request", `${message}\n`];
  return ENCODER.encode(
    `HTTP/1.1 400 ${reason}\r\nConnection: close\r\nContent-Type: text/plain; charset=utf-8\r\n` +
      `Content-Length: ${body.length}\r\n\r\n${body}`,
  );
}
