/**
 * Inspects a process's open file descriptors (proc_pid_fd(5)).
 *
 * @module
 */
import { eventually } from "../eventually.ts";

/** Counts only sockets, excluding lock files and the runtime's own descriptors. */
export function openSockets(pid: number): number {
  return openPaths(pid).filter((path) => path.startsWith("socket:")).length;
}

/** Lists a process's open files under a directory, including deleted files. */
export function openFilesBelow(directory: string, pid: number): string[] {
  return openPaths(pid).filter((path) => path.startsWith(directory));
}

function openPaths(pid: number): string[] {
  return [...Deno.readDirSync(`/proc/${pid}/fd`)].flatMap(({ name }) => {
    try {
      return [Deno.readLinkSync(`/proc/${pid}/fd/${name}`)];
    } catch (error) {
      // The descriptor was closed after the directory was listed.
      if (error instanceof Deno.errors.NotFound) return [];
      throw error;
    }
  });
}

/** Waits until the socket count returns to `count`, which shows that no connection leaked. */
export async function waitForSocketCount(count: number, pid: number): Promise<void> {
  await eventually(`${count} sockets of process ${pid}`, () => openSockets(pid) === count);
}
