/**
 * Runs the daemon as the child of a Node process. The parent keeps a pipe to standard input open, and the
 * operating system closes the pipe however the parent exits, so even SIGKILL leaves no orphaned daemon.
 *
 * @module
 */
const stop = () => Deno.kill(Deno.pid, "SIGKILL");
Deno.stdin.read(new Uint8Array(1)).then(stop, stop);

await import("../../server/main.ts");
