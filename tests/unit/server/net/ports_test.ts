// Daemon startup.
import { equal, rejects } from "node:assert/strict";
import { startDaemon, temporaryDirectory } from "../../../support/daemon.ts";

Deno.test("a daemon whose port is taken says which one", async () => {
  using directory = temporaryDirectory();
  await using first = await startDaemon(`${directory.path}/locks`);
  for (const [option, port] of [["--address", first.tcpPort], ["--http-address", first.httpPort]] as const) {
    await rejects(
      () => startDaemon(`${directory.path}/locks`, [option, `127.0.0.1:${port}`]),
      { name: "AddrInUse", message: new RegExp(`^Cannot listen on 127\\.0\\.0\\.1:${port}: `) },
    );
  }
});

Deno.test("a daemon that cannot have its address says which one, and how to choose another", async () => {
  using directory = temporaryDirectory();
  for (const option of ["--address", "--http-address"]) {
    // An address for documents (RFC 5737).
    await rejects(
      () => startDaemon(`${directory.path}/locks`, [option, "192.0.2.1:7", "--insecure"]),
      { name: "AddrNotAvailable", message: /^Cannot listen on 192\.0\.2\.1:7: .+; choose with --address/ },
    );
  }
});

Deno.test("a daemon makes its directory for its own user alone", async () => {
  using directory = temporaryDirectory();
  await using _daemon = await startDaemon(`${directory.path}/locks`);
  equal(Deno.statSync(`${directory.path}/locks`).mode! & 0o777, 0o700);
});
