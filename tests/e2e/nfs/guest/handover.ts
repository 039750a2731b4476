/**
 * What one daemon leaves for the next, with the default NFS lease time.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { mountOf, program, run } from "./fixture.ts";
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

Deno.test("a daemon leaves no NFS delegation whose recall would block other hosts during a partition", async () => {
  await using hosts = await TwoHosts.start();
  const { directory } = hosts;
  const exported = `${Deno.env.get("NFS_SRV")}${directory}`;
  await run("touch", `${exported}/job.lck`, `${exported}/other`);
  // Kept open, or the host would return its delegation after a while.
  using _other = await Deno.open(`${mountOf("a")}${directory}/other`);
  deepEqual(delegatedFiles(), ["other"], "only the test's own file is delegated");

  const client = await hosts.connect("b");
  const lock = await client.acquire("job");
  await hosts.stop("a", "SIGTERM");
  ok(await lock.verify());
  const { code, text } = await program("host-b", "doctor", "--directory", mountOf("b") + directory);
  equal(code, 0, text);
  deepEqual(delegatedFiles(), ["other"]);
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
