/**
 * Errors of the operating system.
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
