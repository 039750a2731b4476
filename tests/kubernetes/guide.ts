/**
 * Follows the Kubernetes guide from the installation to a restore, while an application holds a lock.
 *
 * @module
 */
import { equal, match, notEqual, ok } from "node:assert/strict";
import { isIPv6 } from "node:net";
import { parse } from "yaml";
import { codeBlocks } from "../support/document_code.ts";
import { sectionOf } from "../support/guides.ts";
import { clientPod, GUIDE, IMAGE, Installation, RESTRICTED, type Store } from "./installation.ts";

export async function followGuide(test: Deno.TestContext, store: Store): Promise<void> {
  await using installation = new Installation();
  await installation.start();
  if (store === "PostgreSQL") await installation.createDatabase();
  await installation.install(store);
  await installation.must(installation.newPodScript());
  const claims = await installation.must("kubectl get pvc -o name | wc -l");
  equal(Number(claims), store === "PostgreSQL" ? 0 : 3);
  await installation.startProbe();

  // The web UI's recipe uses a fixed port, and the tests of both stores run at once.
  const recipes = store === "PostgreSQL" ? [openWebUi, connectFromOutside] : [];
  for (const step of [lookAtLocks, freeStuckLock, runJobOnce, ...recipes, replacePods, replaceCredentials]) {
    await test.step(step.name, async () => {
      await step(installation, store);
      await installation.checkProbe();
    });
  }
  await test.step(restore.name, () => restore(installation, store));
}

async function lookAtLocks(installation: Installation): Promise<void> {
  await installation.untilHealthy();
  match(await installation.must(installation.guide("Look at locks")), /healthy[^]*probe\/held/);
  const breaking = await installation.run(
    "kubectl exec service/distrilock -- distrilock break probe/held -y --reason test",
  );
  match(breaking.errors, /lacks the break permission/);
}

async function freeStuckLock(installation: Installation): Promise<void> {
  const pod = clientPod("stuck", ["distrilock", "lock", "deploy", "--", "sleep", "3600"]);
  await installation.must("kubectl create -f -", JSON.stringify(pod));
  await installation.until("admin who deploy | grep stuck");
  match(await installation.must(installation.guide("Free a stuck lock", 1)), /stuck/);
  await installation.must("admin lock deploy --wait 10s -- true");
  await installation.until("kubectl logs stuck | grep 'its node is gone'");
}

async function runJobOnce(installation: Installation): Promise<void> {
  const cronJob = parse(codeBlocks(sectionOf(GUIDE, "Run a job once"), "yaml")[0]!.text);
  const [container] = cronJob.spec.jobTemplate.spec.template.spec.containers;
  Object.assign(container, { image: IMAGE, securityContext: RESTRICTED });
  container.command.splice(-1, 1, "echo", "ran");
  const output = await installation.must(
    `kubectl create -f - >&2
    for job in one two; do kubectl create job $job --from=cronjob/nightly >&2; done
    kubectl wait --for=condition=complete job/one job/two --timeout=5m >&2
    kubectl logs job/one; kubectl logs job/two`,
    JSON.stringify(cronJob),
  );
  equal(output, "ran\n");
  match(await installation.must("admin jobs"), /nightly +ok/);
}

async function openWebUi(installation: Installation): Promise<void> {
  const script = installation.guide("Open the web UI").replace(/^kubectl port-forward/m, "exec $&");
  await using forwarding = installation.spawn(script);
  Deno.writeTextFileSync(`${installation.directory}/ca.pem`, await installation.secret("tls", "ca.crt"));
  const curl = "curl -fsS --noproxy localhost --cacert ca.pem https://localhost:13124";
  await installation.until(`${curl}/ | grep '<title>'`);
  const [accessKey] = forwarding.output.split("\n");
  match(await installation.must(`${curl}/v1/names -H 'Authorization: Bearer ${accessKey}'`), /probe\/held/);
}

/** Not every cluster has load balancers, so this connects to the node port that a balancer would use. */
async function connectFromOutside(installation: Installation): Promise<void> {
  const [expose = "", connect = ""] = [0, 1].map((index) =>
    installation.guide("Connect from outside the cluster", index)
  );
  const node = await installation.field("pod/distrilock-0", ".status.hostIP");
  await installation.must(expose.replace("locks.example.com", node));
  const port = await installation.field("service/distrilock", ".spec.ports[0].nodePort");
  const script = connect.replace("locks.example.com", `${isIPv6(node) ? `[${node}]` : node}:${port}`);
  await installation.until(`${script} | grep -x alone`);
  // `helm --wait` would wait for the balancer.
  await installation.must("helm upgrade distrilock $chart --reuse-values --set service.type=ClusterIP");
}

async function replacePods(installation: Installation): Promise<void> {
  await installation.must(`kubectl delete pod ${await installation.activePod()}`);
  await installation.untilHealthy();

  const evict = (name: string) =>
    installation.run(
      `kubectl create --raw /api/v1/namespaces/${installation.namespace}/pods/${name}/eviction -f -`,
      JSON.stringify({ apiVersion: "policy/v1", kind: "Eviction", metadata: { name } }),
    );
  const active = await installation.activePod();
  equal((await evict(active)).errors, "");
  const other = active === "distrilock-0" ? "distrilock-1" : "distrilock-0";
  match((await evict(other)).errors, /disruption budget/);
  // Like `kubectl drain` on the next node, evict the other pod as soon as the budget allows it.
  await installation.must(
    `kubectl wait --for=jsonpath={.status.disruptionsAllowed}=1 pdb/distrilock --timeout=5m`,
  );
  equal((await evict(other)).errors, "");
  await installation.untilHealthy();
}

/** Upgrades, replaces a key, and rolls back to the revision from before both. */
async function replaceCredentials(installation: Installation, store: Store): Promise<void> {
  const { revision } = JSON.parse(await installation.must("helm get metadata distrilock -o json"));
  const podId = () => installation.field("pod/distrilock-0", ".metadata.uid");
  const firstId = await podId();
  await installation.must(`${installation.guide("Upgrade and roll back")} --set podAnnotations.release=next`);
  notEqual(await podId(), firstId, "Helm has waited for the last pod");

  const read = (key: string) => installation.secret("client-app", key);
  const [oldKey, oldCa] = [await read("access-key"), await read("ca.crt")];
  // Replacing the CA is hardest with etcd, and replacing a key where no pod restarts.
  const replacesCa = store === "managed etcd";
  const rotation = installation.guide("Replace credentials")
    .replace("rotation.ca=false", `rotation.ca=${replacesCa}`).replace("|| break", "");
  await installation.must(
    `sleep() { ${installation.newPodScript()} || exit; command sleep "$@"; }\n${rotation}`,
  );
  await installation.expectRevoked(oldKey);

  await installation.must(`${installation.guide("Upgrade and roll back", 1)} ${revision}`);
  await installation.untilHealthy();
  await installation.expectRevoked(oldKey);
  equal((await read("ca.crt")).includes(oldCa), !replacesCa);
  await installation.must(installation.newPodScript());
}

async function restore(installation: Installation, store: Store): Promise<void> {
  const spec = { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } };
  const claim = {
    apiVersion: "v1",
    kind: "PersistentVolumeClaim",
    metadata: { name: "locks-backups" },
    spec,
  };
  await installation.must("kubectl create -f -", JSON.stringify(claim));
  await installation.must(installation.guide("Back up"));
  const { token } = (await installation.checkProbe()).at(-1)!;
  const accessKey = await installation.secret("client-app", "access-key");

  await installation.must(`kubectl delete pod probe\n${installation.guide("Restore a backup")}`);
  if (store === "PostgreSQL") await installation.sql("DROP TABLE distrilock");
  await installation.install(store, "-f values.yaml");
  equal(await installation.secret("client-app", "access-key"), accessKey);
  equal((await installation.must("admin jobs")).includes("nightly"), false);

  const [file] = /locks-\w+\.backup/.exec(
    await installation.must(installation.guide("Restore a backup", 1)),
  )!;
  match(await installation.must(`file=${file}\n${installation.guide("Restore a backup", 2)}`), /Restored/);
  match(await installation.must("admin jobs"), /nightly +ok/);
  const next = await installation.must(
    "admin resume-grants; admin lock probe/round -- printenv DISTRILOCK_TOKEN",
  );
  ok(Number(next) > token, `token ${next} exceeds ${token}`);
}
