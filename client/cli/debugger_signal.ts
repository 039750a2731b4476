/**
 * A workaround that keeps SIGUSR1 from opening Deno's debugger, through which any local user could run code.
 * Log rotation scripts commonly send that signal.
 *
 * Deno 2.9 has no switch for this, and a signal listener does not replace the debugger's: one C handler
 * serves both. Deno installs that handler only once, however, so replacing it disconnects both for good.
 *
 * `distrilock lock` still has to forward the signal, and a C handler cannot run JavaScript. The replacement
 * is therefore `srand48`, which takes the signal's number as its seed, and needs no lock and no memory.
 * Nothing else in the process uses that generator, so the signal has arrived if `drand48` returns the first
 * number of that seed.
 *
 * Sources: signal(2), drand48(3), https://github.com/denoland/deno/pull/35738.
 *
 * @module
 */
import process from "node:process";

const SYMBOLS = {
  signal: { parameters: ["i32", "pointer"], result: "pointer" },
  srand48: { parameters: ["isize"], result: "void" },
  srand48Address: { name: "srand48", type: "pointer" },
  drand48: { parameters: [], result: "f64" },
} as const;

const IS_MACOS = Deno.build.os === "darwin";
const SIGUSR1 = IS_MACOS ? 30 : 10;
/** `--allow-ffi` with a path permits only that path, as it is written. */
const LIBC_PATHS = IS_MACOS ? ["/usr/lib/libSystem.B.dylib"] : [
  "libc.so.6",
  ...["/lib", "/usr/lib"].flatMap((root) => [`${root}/${Deno.build.arch}-linux-gnu`, `${root}64`, root])
    .map((directory) => `${directory}/libc.so.6`),
];
/** The longest delay before a listener learns of the signal. */
const POLL_MS = 50;
const DEBUGGER_ADDRESS = { hostname: "127.0.0.1", port: 9229 } as const;
/** Deno opens the debugger in the turn of the event loop that delivers the signal, or in the next. */
const OPENING_MS = 100;

/**
 * Makes SIGUSR1 harmless for the rest of the process's life, in all threads. The listeners that have been
 * added with `process.on` by now still receive it.
 */
export function disableDebuggerSignal(): void {
  if (Deno.build.os === "windows") return;
  const hasListeners = process.listenerCount("SIGUSR1") > 0;
  // This makes Deno install its handler now, instead of later and over ours. It only runs without FFI.
  Deno.addSignalListener("SIGUSR1", obstructDebugger);
  const libc = openLibc()?.symbols;
  if (!libc) return;
  libc.srand48(BigInt(SIGUSR1));
  const firstNumber = libc.drand48();
  libc.signal(SIGUSR1, libc.srand48Address);
  if (!hasListeners) return;
  const poll = () => {
    if (libc.drand48() === firstNumber) process.emit("SIGUSR1", "SIGUSR1");
  };
  Deno.unrefTimer(setInterval(poll, POLL_MS));
}

/** Returns undefined if no `--allow-ffi` permits the C library. The library is never closed. */
function openLibc(): Deno.DynamicLibrary<typeof SYMBOLS> | undefined {
  for (const path of LIBC_PATHS) {
    if (Deno.permissions.querySync({ name: "ffi", path }).state !== "granted") continue;
    try {
      return Deno.dlopen(path, SYMBOLS);
    } catch {
      // This system keeps its C library at another path.
    }
  }
  return undefined;
}

/**
 * The fallback without FFI. Deno calls listeners before it opens the debugger, so occupying its port for a
 * moment makes that fail. If the port cannot be occupied, the debugger is closed as soon as it has opened.
 */
function obstructDebugger(): void {
  const listener = occupyDebuggerPort();
  const closeDebugger = () => process.getBuiltinModule("node:inspector").close();
  setTimeout(closeDebugger);
  setTimeout(() => {
    closeDebugger();
    listener?.close();
  }, OPENING_MS);
}

function occupyDebuggerPort(): Deno.Listener | undefined {
  const host = `${DEBUGGER_ADDRESS.hostname}:${DEBUGGER_ADDRESS.port}`;
  if (Deno.permissions.querySync({ name: "net", host }).state !== "granted") return undefined;
  try {
    return Deno.listen(DEBUGGER_ADDRESS);
  } catch (error) {
    // If the port is in use, the debugger cannot open either. A failure must not stop the server.
    if (!(error instanceof Error)) throw error;
    return undefined;
  }
}
