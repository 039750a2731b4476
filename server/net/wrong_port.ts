/**
 * Explains the mistake to a client that connected to the wrong port, or with the wrong TLS setting, in the
 * client's own protocol [P-89].
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { isPlainTextApi } from "../api/compat/double_dutch.ts";
import { errorLine, NO_NONCE } from "../api/compat/godistlock.ts";
import { gobRefusal, isGob } from "../api/compat/gob.ts";

/** The content type of a TLS handshake record (RFC 8446 section 5.1). */
export const TLS_HANDSHAKE = 0x16;
const TLS_MAJOR_VERSION = 3;
/** The fatal alert `protocol_version` (RFC 8446 section 6). */
const TLS_ALERT = Uint8Array.of(0x15, 3, 1, 0, 2, 2, 0x46);
/** The second alternative matches a request line that is longer than the first packet. */
const HTTP_REQUEST = /^(?:[A-Z]+ [^ ]+ HTTP\/1|(?:GET|POST|PUT|DELETE) \/)/;
const HTTP2_PREFACE = "PRI ";
/** GoDistLock's clients start with one of these commands. */
const TEXT_GREETING = /^(?:HELLO|AUTH) /;
/** How many bytes {@link detectProtocol} needs to recognise every protocol but HTTP/1 and GoDistLock's. */
export const DETECTION_BYTES = HTTP2_PREFACE.length;
const ENCODER = new TextEncoder();
const DECODER = new TextDecoder();

/** Recognises a protocol by the first bytes of a connection. */
export function detectProtocol(
  first: Uint8Array,
): "TLS" | "native" | "gob" | "text" | "HTTP" | "HTTP/2" | undefined {
  if (first[0] === TLS_HANDSHAKE && first[1] === TLS_MAJOR_VERSION) return "TLS";
  if (first[0] === "{".charCodeAt(0)) return "native";
  if (isGob(first[1])) return "gob";
  const text = DECODER.decode(first);
  if (text.startsWith(HTTP2_PREFACE)) return "HTTP/2";
  if (HTTP_REQUEST.test(text)) return "HTTP";
  return TEXT_GREETING.test(text) ? "text" : undefined;
}

/** Encodes an ASCII error message in the protocol of a connection's `first` bytes, or else as HTTP. */
export function wrongPortResponse(first: Uint8Array, message: string): Uint8Array {
  const protocol = detectProtocol(first);
  if (protocol === "TLS") return TLS_ALERT;
  if (protocol === "gob") return gobRefusal(message);
  const error = { code: "BAD_REQUEST", message } as const;
  if (protocol === "text") return ENCODER.encode(`${errorLine(NO_NONCE, error)}\n`);
  if (protocol === "native") return nativeRefusal(error);
  const isDoubleDutch = isPlainTextApi(DECODER.decode(first));
  const [reason, body] = isDoubleDutch ? [message, "false"] : ["Bad Request", `${message}\n`];
  return ENCODER.encode(
    `HTTP/1.1 400 ${reason}\r\nConnection: close\r\nContent-Type: text/plain; charset=utf-8\r\n` +
      `Content-Length: ${body.length}\r\n\r\n${body}`,
  );
}

/** Encodes an error for a native TCP client that has no protocol handler. */
export function nativeRefusal(error: Fault): Uint8Array {
  return ENCODER.encode(JSON.stringify({ id: null, ok: false, error }) + "\n");
}
