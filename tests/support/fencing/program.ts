/**
 * Runs third-party servers as subprocesses for integration tests.
 *
 * @module
 */
import { DIE_WITH_PARENT } from "../tools.ts";
import { within } from "../eventually.ts";

/** Returns a program's path, or undefined if it is not installed. */
export function findProgram(name: string, folders: readonly string[] = []): string | undefined {
  const path = Deno.env.get("PATH")?.split(":") ?? [];
  return [...folders, ...path].map((folder) => `${folder}/${name}`).find(isFile);
}

/** Returns test options that skip the test, and say so in its title, if a program is missing. */
export function needing(
  program: string | undefined,
  title: string,
  debianPackage: string,
): { readonly name: string; readonly ignore: boolean } {
  const name = program === undefined
    ? `${title} (skipped: the Debian package ${debianPackage} is missing)`
    : title;
  return { name, ignore: program === undefined };
}

export interface ServerProcess extends AsyncDisposable {
  readonly pid: number;
  /** The startup output. */
  readonly said: string;
}

/** Starts a server and waits for a matching output line. Disposal sends `signal`. */
export async function startServer(
  program: string,
  args: readonly string[],
  { ready, signal, uid, limitMs }: {
    readonly ready: RegExp;
    readonly signal: Deno.Signal;
    readonly limitMs?: number;
    readonly uid?: number | undefined;
  },
): Promise<ServerProcess> {
  const [bound = "", ...before] = DIE_WITH_PARENT;
  const child = new Deno.Command(bound, {
    args: [...before, program, ...args],
    stdin: "null",
    stdout: "piped",
    stderr: "piped",
    ...(uid === undefined ? {} : { uid }),
  }).spawn();
  const said: string[] = [];
  const heard = Promise.withResolvers<void>();
  const reading = Promise.all([child.stdout, child.stderr].map(async (stream) => {
    for await (const text of stream.pipeThrough(new TextDecoderStream())) {
      said.push(text);
      if (ready.test(said.join(""))) heard.resolve();
    }
  })).then(() => heard.reject(new Error(`${program} ended before it was ready: ${said.join("")}`)));
  // A rejection only matters before the server is ready.
  heard.promise.catch(() => {});
  const end = async () => {
    try {
      child.kill(signal);
    } catch (error) {
      // The process has already exited.
      if (!(error instanceof TypeError)) throw error;
    }
    await child.status;
    await reading;
  };
  try {
    await within(`${program} is ready`, heard.promise, limitMs);
  } catch (error) {
    await end();
    throw error;
  }
  return { pid: child.pid, said: said.join(""), [Symbol.asyncDispose]: end };
}

function isFile(path: string): boolean {
  try {
    return Deno.statSync(path).isFile;
  } catch (error) {
    if (error instanceof Deno.errors.NotFound || error instanceof Deno.errors.NotADirectory) return false;
    throw error;
  }
}
