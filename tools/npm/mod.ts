/**
 * Implements `startServer()`, which `types.d.ts` documents. Uses no timers, because tests may fake them.
 *
 * @module
 */
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process from "node:process";
import type { Readable } from "node:stream";
import { spawnDeno } from "./runtime.ts";
import type { Server, ServerOptions } from "./types.d.ts";

export async function startServer({ args = [] }: ServerOptions = {}): Promise<Server> {
  const directory = mkdtempSync(join(tmpdir(), "distrilock-server-"));
  const removeDirectory = () => rmSync(directory, { recursive: true, force: true, maxRetries: 5 });
  const serve = [
    ...["serve", "--no-lock-files", "--directory", directory],
    ...["--address", "127.0.0.1:0", "--http-address", "127.0.0.1:0"],
    ...args,
    // The ports are read from the log.
    ...["--log-level", "info"],
  ];
  const env = Object.entries(process.env).filter(([name]) => !name.startsWith("DISTRILOCK_"));
  try {
    const child = await spawnDeno("supervised", serve, ["pipe", "ignore", "pipe"], Object.fromEntries(env));
    const closed = new Promise((resolve) => child.once("close", resolve));
    const { tcp, http } = await readAddresses(child.stderr!);
    const stop = async () => {
      child.kill("SIGKILL");
      await closed;
      removeDirectory();
    };
    const secure = args.some((arg) => arg.startsWith("--tls-cert")) ? "s" : "";
    return {
      url: `distrilock${secure}://${tcp}`,
      httpUrl: `http${secure}://${http}`,
      stop,
      [Symbol.asyncDispose]: stop,
    };
  } catch (error) {
    removeDirectory();
    throw error;
  }
}

/** Reads the log until the server is ready, and discards the rest. */
function readAddresses(log: Readable): Promise<{ readonly tcp: string; readonly http: string }> {
  return new Promise((resolve, reject) => {
    let output = "";
    log.setEncoding("utf8").on("data", function onData(text: string) {
      output += text;
      const [ready] = /^\{.*"server\.ready".*\n/m.exec(output) ?? [];
      if (ready === undefined) return;
      log.off("data", onData).resume();
      resolve(JSON.parse(ready));
    }).on("close", () => {
      const error = new Error(`The distrilock server exited during startup:\n${output.trimEnd()}`);
      reject(Object.assign(error, { code: "START_FAILED" }));
    });
  });
}
