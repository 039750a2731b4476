/**
 * The process behind the pytest fixture in `tools/pypi/`. It serves the native protocol on one loopback port,
 * with a new {@link MemoryDaemon} for each test.
 *
 * Each line of standard input is a {@link Command} in JSON. The response is a line of standard output with
 * the same `id`, and with `url` or, after a failure, `error`.
 *
 * @module
 */
import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import process from "node:process";
import { createInterface } from "node:readline";
import { LockError } from "@distrilock/client";
import { assert } from "../runtime/assert.ts";
import { control, type Controls } from "./controls.ts";
import { MemoryDaemon } from "./memory_daemon.ts";

type Command =
  | { readonly op: "begin" | "end" | "startOutage" | "endOutage" }
  | { readonly op: "loseLock"; readonly name: string }
  | { readonly op: "advance"; readonly ms: number };

const PARENT_POLL_MS = 500;

/** Undefined between tests. */
let current: (Controls & { readonly daemon: MemoryDaemon }) | undefined;

async function execute(command: Command): Promise<void> {
  if (command.op === "begin" || command.op === "end") {
    await current?.server.close();
    const daemon = command.op === "begin" ? new MemoryDaemon() : undefined;
    current = daemon && { ...control(daemon), daemon };
    return;
  }
  assert(current, "a test has begun");
  switch (command.op) {
    case "startOutage":
      return await current.server.startOutage();
    case "endOutage":
      return current.server.endOutage();
    case "loseLock":
      return await current.server.loseLock(command.name);
    case "advance":
      return current.daemon.advance(command.ms);
  }
}

function accept(socket: Socket): void {
  // An error also closes the socket, which the daemon handles like any other disconnect.
  socket.on("error", () => {});
  if (!current?.isServing()) return void socket.destroy();
  const { daemon } = current;
  const transport = daemon.join({
    onMessage: (frame) => socket.write(`${frame}\n`),
    onClose: () => socket.destroySoon(),
  });
  socket.on("close", () => transport.close());
  let rest = "";
  socket.setEncoding("utf8").on("data", (text: string) => {
    const frames = (rest + text).split("\n");
    rest = frames.pop()!;
    for (const frame of frames) transport.send(withTestTime(frame, daemon));
  });
}

/**
 * A job's request has its caller's wall clock in `now`, which must agree with the daemon's. The caller knows
 * nothing of `advance`, and the daemon nothing of freezegun, so both get the sum.
 */
function withTestTime(frame: string, daemon: MemoryDaemon): string {
  let request;
  try {
    request = JSON.parse(frame);
  } catch {
    // The daemon reports the invalid frame.
    return frame;
  }
  if (!Number.isSafeInteger(request?.now)) return frame;
  return JSON.stringify({ ...request, now: daemon.followWallClock(request.now) });
}

// Standard input closes when the parent dies, unless a child that it has forked still has the pipe.
const parent = process.ppid;
setInterval(() => process.ppid === parent || process.exit(), PARENT_POLL_MS);

const listener = createServer({ noDelay: true }, accept).listen(0, "127.0.0.1");
await once(listener, "listening");
const url = `distrilock://127.0.0.1:${(listener.address() as AddressInfo).port}`;

for await (const line of createInterface({ input: process.stdin })) {
  const { id, ...command } = JSON.parse(line);
  const response = await execute(command).then(() => ({ id, url }), (error) => {
    if (!(error instanceof LockError)) throw error;
    return { id, error: { code: error.code, message: error.message } };
  });
  process.stdout.write(`${JSON.stringify(response)}\n`);
}
process.exit();
