// The machines on which the deployment tests run.
import { equal, rejects } from "node:assert/strict";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { within } from "../../support/eventually.ts";
import { Machines, NO_MACHINES } from "../../support/machines.ts";

const ignore = NO_MACHINES !== undefined;

/** Starts a machine, and runs a script as soon as the overlay of the host's files is mounted at `root`. */
function startWith(directory: string, script: string): Machines {
  const path = Deno.env.get("PATH")!;
  Deno.mkdirSync(`${directory}/bin`);
  const mount = `#!/bin/sh\nPATH='${path}'\nmount "$@" || exit\n[ "$2" != overlay ] || { ${script}; }\n`;
  Deno.writeTextFileSync(`${directory}/bin/mount`, mount, { mode: 0o755 });
  Deno.env.set("PATH", `${directory}/bin:${path}`);
  try {
    return new Machines(directory, [], ["app1"]);
  } finally {
    Deno.env.set("PATH", path);
  }
}

Deno.test("a machine boots although the host has files at its mount points", { ignore }, async () => {
  using directory = temporaryDirectory();
  const script = "mkdir -p root/opt/deno/bin root/opt/project root/old; touch root/opt/packages";
  await using machines = startWith(directory.path, script);

  await machines.up("app1");
  equal(await machines.must(`ssh root@app1 "/opt/deno eval 'console.log(\\"ok\\")'"`), "ok\n");
});

Deno.test("a machine that cannot boot reports the reason", { ignore }, async () => {
  using directory = temporaryDirectory();
  await using machines = startWith(directory.path, "echo no overlay >&2; exit 1");

  await rejects(within("the boot fails", machines.up("app1")), /app1 did not boot:\nno overlay/);
});
