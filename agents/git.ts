/**
 * Runs git.
 *
 * @module
 */

/** Resolves to git's output, or to undefined if git fails or is not installed. */
export async function git(directory: string, ...argv: readonly string[]): Promise<string | undefined> {
  const args = ["-C", directory, "--no-optional-locks", "--literal-pathspecs", ...argv];
  try {
    const { success, stdout } = await new Deno.Command("git", { args }).output();
    return success ? new TextDecoder().decode(stdout) : undefined;
  } catch (error) {
    if (error instanceof Deno.errors.NotFound) return undefined;
    throw error;
  }
}

/** Splits the output of a command that was run with `-z`. */
export function entriesOf(output = ""): string[] {
  return output.split("\0").slice(0, -1);
}
