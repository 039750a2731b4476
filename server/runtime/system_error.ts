/**
 * Helpers for reporting operating system errors, an unsupported Deno version, and invalid TLS files.
 *
 * @module
 */

/**
 * Whether an error comes from the operating system. Checks for an errno name such as ENOSPC, because
 * `Deno.errors` does not have a class for every errno.
 */
export function isSystemError(error: unknown): error is Error {
  return error instanceof Error && "code" in error && /^E[A-Z0-9]+$/.test(String(error.code));
}

/**
 * Runs `work`, and prefixes any operating system error with `context`, such as `Cannot create directory "x"`.
 * The new error has the same `code`.
 */
export function withErrorContext<T>(context: string, work: () => T): T {
  try {
    return work();
  } catch (error) {
    if (!isSystemError(error)) throw error;
    const { code } = error as { readonly code?: unknown };
    const advice = code === "EACCES" ? ". If another user, such as root, owns the path, run chown." : "";
    throw Object.assign(new Error(`${context}: ${error.message}${advice}`, { cause: error }), { code });
  }
}

/**
 * Returns an error message if this Deno version is too old for the daemon. Deno 2.8 starts but misses some
 * disconnects. In earlier versions, TLS, WebSocket and etcd do not work.
 */
export function checkDenoVersion(): string | undefined {
  const [major = 0, minor = 0] = Deno.version.deno.split(".").map(Number);
  return major > 2 || minor >= 9 ? undefined : `Deno 2.9 or later is required (found ${Deno.version.deno})`;
}

/** Advice for common TLS errors. Matched by message, because Deno gives these errors no codes. */
const TLS_ADVICE = [
  [
    /UnsupportedCertVersion/,
    "an X.509 v3 certificate is required. Add extensions with openssl x509 -extfile.",
  ],
  [/KeyMismatch/, "the private key does not match the certificate."],
  [/No keys found/, "the private key must be in PEM format, without a passphrase."],
] as const;

/** A TLS certificate or key could not be loaded. */
export class TlsFilesError extends Error {
  override readonly name = "TlsFilesError";

  constructor(paths: readonly string[], cause: Error) {
    const files = paths.map((path) => JSON.stringify(path)).join(" and ");
    const [, why = cause.message] = TLS_ADVICE.find(([pattern]) => pattern.test(cause.message)) ?? [];
    super(`Cannot set up TLS with ${files}: ${why}`, { cause });
  }
}

/** Whether an error was caused by a refused connection. */
export function isRefused(error: unknown): boolean {
  if (!(error instanceof Error)) return false;
  return error instanceof Deno.errors.ConnectionRefused ||
    ("code" in error && error.code === "ECONNREFUSED") ||
    isRefused(error.cause);
}
