import { deepEqual } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import { startDaemon } from "../../../support/daemon/daemon.ts";

const hasIpv6 = Deno.networkInterfaces().some(({ address }) => address === "::1");

Deno.test(":PORT serves IPv4 and IPv6, and names each client by its own address", async () => {
  await using daemon = await startDaemon({ flags: ["--address=:0", "--http-address=:0", "--insecure"] });
  const hosts = hasIpv6 ? ["127.0.0.1", "::1"] : ["127.0.0.1"];
  for (const host of hosts) {
    const inUrl = host.includes(":") ? `[${host}]` : host;
    const response = await fetch(`http://${inUrl}:${daemon.httpPort}/v1/locks`, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify({ name: `from/${host}`, ttl: 60_000 }),
    });
    await response.body?.cancel();
    await using client = await connect(`distrilock://${inUrl}:${new URL(daemon.url).port}`);
    const { held } = await client.who(`from/${host}`);
    deepEqual(held.map(({ client }) => client?.host), [host]);
  }
});
