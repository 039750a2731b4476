// Daemon startup.
import { equal, rejects } from "node:assert/strict";
import { startDaemon, temporaryDirectory } from "../../../support/daemon/daemon.ts";

Deno.test("the startup error names a port that is in use", async () => {
  using directory = temporaryDirectory();
  await using first = await startDaemon({ directory: `${directory.path}/locks` });
  for (const [option, port] of [["--address", first.tcpPort], ["--http-address", first.httpPort]] as const) {
    await rejects(
      () => startDaemon({ directory: `${directory.path}/locks`, flags: [option, `127.0.0.1:${port}`] }),
      { name: "AddrInUse", message: new RegExp(`^Cannot listen on 127\\.0\\.0\\.1:${port}: `) },
    );
  }
});

Deno.test("the startup error names an unavailable address and the flags to change it", async () => {
  using directory = temporaryDirectory();
  for (const option of ["--address", "--http-address"]) {
    // An address reserved for documentation (RFC 5737).
    await rejects(
      () =>
        startDaemon({ directory: `${directory.path}/locks`, flags: [option, "192.0.2.1:7", "--insecure"] }),
      {
        name: "AddrNotAvailable",
        message: /^Cannot listen on 192\.0\.2\.1:7: .+\. Choose another with --address/,
      },
    );
  }
});

Deno.test("the daemon creates its directory with owner-only permissions", async () => {
  using directory = temporaryDirectory();
  await using _daemon = await startDaemon({ directory: `${directory.path}/locks` });
  equal(Deno.statSync(`${directory.path}/locks`).mode! & 0o777, 0o700);
});
