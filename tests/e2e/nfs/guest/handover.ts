/**
 * What one daemon leaves for the next, with the default NFS lease time.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { openDirectory } from "../../../../mod.ts";
import { cutNfs, mountOf, NFS_LEASE_MS, program, run } from "./fixture.ts";
import { TwoHosts } from "./two_hosts.ts";

const WEEK_MS = 7 * 86_400_000;

/** Lists the files that the server has delegated to any host. */
function delegatedFiles(): string[] {
  const clients = "/proc/fs/nfsd/clients";
  const states = [...Deno.readDirSync(clients)].map(({ name }) =>
    Deno.readTextFileSync(`${clients}/${name}/states`)
  );
  return [...states.join("").matchAll(/type: deleg.*filename: ".*\/(.*)"/g)].map(([, file]) => file!);
}

Deno.test("a dead host leaves no NFS delegation that delays the start of a daemon", async () => {
  await using hosts = new TwoHosts();
  const { directory } = hosts;
  await run("touch", `${Deno.env.get("NFS_SRV")}${directory}/job.lck`);
  await hosts.start("a");
  const client = await openDirectory(mountOf("a") + directory);
  const lease = await client.lease("job", { ttl: WEEK_MS });
  await client.close();
  const { code, text } = await program("host-a", "doctor", "--directory", mountOf("a") + directory);
  equal(code, 0, text);
  // Daemons only read this file, so they never recall its delegation.
  deepEqual(delegatedFiles().filter((file) => file !== "settings"), []);

  await using _fault = await cutNfs("a");
  const startMs = performance.now();
  await hosts.start("b");
  const other = await hosts.connect("b", { connectTimeout: 30_000 });
  equal((await other.who("job")).held[0]?.token, lease.token);
  ok(performance.now() - startMs < NFS_LEASE_MS / 2);
});

Deno.test("[I-20] a lease of a week keeps its time on a host whose clock is an hour ahead", async () => {
  await using hosts = new TwoHosts();
  await hosts.start("a", {
    LD_PRELOAD: "/usr/$LIB/faketime/libfaketimeMT.so.1",
    FAKETIME: "-1h",
    FAKETIME_DONT_FAKE_MONOTONIC: "1",
    NO_FAKE_STAT: "1",
  });
  await hosts.start("b");
  const client = await hosts.connect("a", { grace: 600_000 });
  equal(client.grace, 600_000, "the NFS lease does not limit the grace period");
  await client.lease("job", { ttl: WEEK_MS });
  const minutesAfterWeek = async () => {
    const { held: [holder] } = await client.who("job");
    return Math.round((holder!.expires! - Date.now() - WEEK_MS) / 60_000) + 0;
  };
  equal(await minutesAfterWeek(), -60, "libfaketime sets the clock back");
  await hosts.stop("a", "SIGKILL");
  equal(await minutesAfterWeek(), 0);
});
