import { equal } from "node:assert/strict";
import { Installation } from "./installation.ts";

Deno.test("the commands that init prints replace a key and the CA, and refuse no client", async () => {
  await using installation = new Installation();
  await installation.start();
  await installation.createDatabase();
  // Like Argo CD, this renders the chart without access to the cluster.
  await installation.must(`${installation.guide("Deploy with Argo CD")}
    helm template distrilock $chart -f secrets/kubernetes/values.json --set image.repository=$image \\
      --set postgres.existingSecret=locks-db-app --set postgres.passwordKey= | kubectl apply -f -`);
  await installation.untilHealthy();
  await installation.startProbe();
  const read = (key: string) => installation.secret("client-app", key);
  const [oldKey, oldCa] = [await read("access-key"), await read("ca.crt")];

  const steps = [
    "--new-key app --replace-ca trust",
    "--replace-ca switch",
    "--revoke-old-keys app --replace-ca retire",
  ];
  for (const options of steps) {
    const output = await installation.must(`distrilock init secrets ${options}`);
    for (const command of output.match(/(?<=^ {2})\S.*/gm)!) {
      await installation.must(`${command}\n${installation.newPodScript()}`);
    }
    await installation.checkProbe();
  }
  await installation.expectRevoked(oldKey);
  equal((await read("ca.crt")).includes(oldCa), false);
});
