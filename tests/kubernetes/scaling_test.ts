import { equal, match } from "node:assert/strict";
import { Installation } from "./installation.ts";

Deno.test("managed etcd grows and shrinks, but never by a rollback", async () => {
  await using installation = new Installation();
  await installation.start();
  await installation.install("managed etcd", "--set antiAffinity.enabled=false");
  await installation.startProbe();
  const members = async () => {
    const { health } = JSON.parse(await installation.must("admin status -o json"));
    return health.etcdMembers.length;
  };

  await installation.must(installation.guide("Add or remove replicas"));
  equal(await members(), 5);
  const { code, output, errors } = await installation.run(installation.guide("Upgrade and roll back", 1));
  equal(code, 1);
  match(output + errors, /Cannot go to 3 replicas: etcd has 5 members/);
  equal(await installation.field("statefulset/distrilock", ".spec.replicas"), "5");
  await installation.must(`revision=2\n${installation.guide("Upgrade and roll back", 2)}`);

  await installation.must(installation.guide("Add or remove replicas", 1));
  await installation.untilHealthy();
  equal(await members(), 3);
  await installation.checkProbe();
});
