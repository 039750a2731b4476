/**
 * Errors of the operating system, of the runtime's version, and of files for TLS.
 *
 * @module
 */

/**
 * Whether an error comes from the operating system: then its code has a name, such as ENOSPC. Not all of them
 * have a class in `Deno.errors`.
 */
export function isOfSystem(error: unknown): error is Error {
  return error instanceof Error && "code" in error && /^E[A-Z0-9]+$/.test(String(error.code));
}

/**
 * Runs `work`, and adds `what` to an error of the operating system, which alone does not say what failed:
 * `Cannot make the directory "x"`. The new error keeps the code.
 */
export function orSay<T>(what: string, work: () => T): T {
  try {
    return work();
  } catch (error) {
    if (!isOfSystem(error)) throw error;
    const { code } = error as { readonly code?: unknown };
    const advice = code === "EACCES" ? "; if another user, such as root, has made it, want chown" : "";
    throw Object.assign(new Error(`${what}: ${error.message}${advice}`, { cause: error }), { code });
  }
}

/**
 * Says so if this Deno is too old for a daemon. 2.8 starts, but misses some ends of connections; earlier ones
 * have no working TLS, WebSocket or etcd.
 */
export function runtimeFault(): string | undefined {
  const [major = 0, minor = 0] = Deno.version.deno.split(".").map(Number);
  return major > 2 || minor >= 9 ? undefined : `Deno ${Deno.version.deno} is too old, want 2.9 or later`;
}

/** What to do, by the words of the runtime: it has no codes for these. */
const TLS_ADVICE = [
  [/UnsupportedCertVersion/, "want a certificate of version 3, which has extensions (openssl x509 -extfile)"],
  [/KeyMismatch/, "the key is not that of the certificate"],
  [/No keys found/, "want a key in PEM without a passphrase"],
] as const;

/** Files that are unusable for TLS. */
export class TlsFilesError extends Error {
  override readonly name = "TlsFilesError";

  constructor(paths: readonly string[], cause: Error) {
    const files = paths.map((path) => JSON.stringify(path)).join(" and ");
    const [, why = cause.message] = TLS_ADVICE.find(([words]) => words.test(cause.message)) ?? [];
    super(`Cannot speak TLS with ${files}: ${why}`, { cause });
  }
}
