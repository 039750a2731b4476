// The install script of `distrilock init`, on a host that is already in use.
import { equal, match } from "node:assert/strict";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";
import { Machines, NO_MACHINES } from "../../support/machines.ts";

const PACK_SERVER = `${import.meta.dirname}/../../../tools/pack_server.ts`;

Deno.test("the install script", { ignore: NO_MACHINES !== undefined }, async (test) => {
  using directory = temporaryDirectory();
  await using machines = new Machines(directory.path, ["lock1"]);
  await machines.installBinary(["lock1"]);
  const install = "ssh root@lock1 sh <secrets/servers/lock1/install.sh";
  await machines.must(`distrilock init secrets --servers lock1 --clients app\n${install}`);

  await test.step("keeps the config of an application on the same host", async () => {
    await machines.must(`scp secrets/clients/app.json root@lock1:/etc/distrilock/client.json
      ssh root@lock1 chown nobody /etc/distrilock/client.json
      ${install}
      ssh root@lock1 'cd /; runuser -u nobody -- distrilock lock job -- true'
      ssh root@lock1 distrilock status --check`);
    equal(await machines.must("ssh root@lock1 stat -c %a .config/distrilock/client.json"), "600\n");
  });

  await test.step("refuses a new key from a CA that the server does not trust yet", async () => {
    const { errors } = await machines.run(`cp -r secrets skipped
      for step in trust switch; do distrilock init skipped --replace-ca $step; done
      ssh root@lock1 sh <skipped/servers/lock1/install.sh`);
    match(errors, /missed a step/);
  });

  await test.step("refuses the key of another server of the same installation", async () => {
    const { errors } = await machines.run(`cp -r secrets moved
      distrilock init moved --servers lock2
      ssh root@lock1 sh <moved/servers/lock2/install.sh`);
    match(errors, /another server's private key/);
  });

  await test.step("does not move a running server to an empty cluster", async () => {
    const { errors } = await machines.run(`distrilock init cluster --servers lock1,lock2,lock3
      ssh root@lock1 rm /etc/distrilock/key.pem
      ssh root@lock1 timeout 10 sh <cluster/servers/lock1/install.sh`);
    match(errors, /Back it up/);
    await machines.must("distrilock backup locks.backup --client-config secrets/clients/admin.json");
  });
});

Deno.test(
  "the install script works with the npm package",
  { ignore: NO_MACHINES !== undefined },
  async () => {
    using directory = temporaryDirectory();
    await using machines = new Machines(directory.path, ["lock1"]);
    await machines.up("lock1");
    // The machine cannot reach a registry, so install here and copy the result.
    await machines.must(`"${Deno.execPath()}" run -A "${PACK_SERVER}" >tarball
    npm install --global --prefix local "$(cat tarball)"
    tar c -C local . | ssh root@lock1 tar x -C /usr/local
    local/bin/distrilock init secrets --servers lock1
    ssh root@lock1 'for node in /bin/node /usr/bin/node /usr/local/bin/node; do rm -f $node; done'
    ssh root@lock1 'install /dev/stdin /usr/local/bin/node -m 700' <"$(node -p process.execPath)"`);
    const install = "timeout 60 ssh root@lock1 sh <secrets/servers/lock1/install.sh";
    match((await machines.run(install)).errors, /The user distrilock cannot run/);

    await machines.must(`ssh root@lock1 chmod 755 /usr/local/bin/node\n${install}`);
    const lock = "local/bin/distrilock lock job --client-config secrets/clients/admin.json -- echo alone";
    equal(await machines.must(lock), "alone\n");
    await machines.must("ssh root@lock1 systemctl reload distrilock");
    const log = () => machines.must("ssh root@lock1 journalctl -u distrilock");
    await eventually("the daemon reloads", async () => /tls\.loaded[^]*tls\.loaded/.test(await log()));
    await machines.must("ssh root@lock1 systemctl stop distrilock");
    match(await machines.must("ssh root@lock1 cat /var/log/distrilock/audit.jsonl"), /server\.stop/);
    equal(await machines.must("ssh root@lock1 systemctl show -P Result distrilock"), "success\n");
  },
);
