// The daemon's sd_notify messages, received on a socket like systemd's.
import { deepEqual, equal } from "node:assert/strict";
import { startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";
import { hasTool } from "../../support/tools.ts";

/** Script that binds a Unix datagram socket, which the runtime cannot do. */
const LISTENER = `
import socket, sys
listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
listener.bind(sys.argv[1].replace("@", chr(0)))
print("bound", flush=True)
while True:
    print(listener.recv(4096).decode(), flush=True)
`;

function listen(path: string): AsyncDisposable & { readonly messages: readonly string[] } {
  const args = ["-c", LISTENER, path];
  const child = new Deno.Command("python3", { args, stdin: "null", stdout: "piped" }).spawn();
  const messages: string[] = [];
  const reading = (async () => {
    for await (const text of child.stdout.pipeThrough(new TextDecoderStream())) {
      messages.push(...text.split("\n").filter((line) => line !== ""));
    }
  })();
  return {
    messages,
    async [Symbol.asyncDispose]() {
      child.kill("SIGKILL");
      await Promise.all([child.status, reading]);
    },
  };
}

for (const kind of ["a path", "an abstract name"] as const) {
  Deno.test(`the daemon sends ready, watchdog and stopping notifications to ${kind}`, {
    ignore: !hasTool("python3"),
  }, async () => {
    using directory = temporaryDirectory();
    const path = `${directory.path}/notify`;
    const name = kind === "a path" ? path : `@${path}`;
    await using listener = listen(name);
    await eventually("the listener has bound its socket", () => listener.messages.includes("bound"));
    const environment = { NOTIFY_SOCKET: name, WATCHDOG_USEC: "100000" };
    const permission = "--allow-env=NOTIFY_SOCKET,WATCHDOG_USEC";
    await using daemon = await startDaemonProcess({
      directory: directory.path,
      environment,
      permissions: [permission],
    });
    await eventually("the watchdog notification arrives", () => listener.messages.includes("WATCHDOG=1"));
    daemon.kill("SIGTERM");
    equal((await daemon.status).code, 0);
    await eventually("the stopping notification arrives", () => listener.messages.includes("STOPPING=1"));
    deepEqual(listener.messages.slice(0, 3), ["bound", "READY=1", "WATCHDOG=1"]);
    deepEqual(daemon.log.filter(({ event }) => event === "systemd.failed"), []);
  });
}

Deno.test("an unreachable systemd socket is logged and otherwise ignored", async () => {
  using directory = temporaryDirectory();
  const environment = { NOTIFY_SOCKET: `${directory.path}/nobody` };
  await using daemon = await startDaemonProcess({
    directory: directory.path,
    environment,
    permissions: [
      "--allow-env=NOTIFY_SOCKET,WATCHDOG_USEC",
    ],
  });
  const failed = await eventually(
    "the daemon logs the failure",
    () => daemon.log.find(({ event }) => event === "systemd.failed"),
  );
  deepEqual([failed.message, failed.fault], ["READY=1", "ENOENT"]);
});
