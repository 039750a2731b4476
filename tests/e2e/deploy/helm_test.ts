// Installs the Helm chart on a real kube-apiserver. There is no kubelet, so test machines stand in for pods.
import { deepEqual, equal, match, notEqual, ok } from "node:assert/strict";
import { X509Certificate } from "node:crypto";
import { SOFTWARE_VERSION } from "../../../client/protocol/version.ts";
import { type Config, readConfig } from "../../../server/config/config.ts";
import { parseAccessKeys } from "../../../server/auth/access_keys.ts";
import { runCommand } from "../../support/daemon/command.ts";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";
import { commandsOf } from "../../support/guides.ts";
import {
  ApiServer,
  HAS_KUBERNETES,
  mountScript,
  podEnvironment,
  SimulatedPod,
} from "../../support/kubernetes.ts";
import { holdCommand, Machines, NO_MACHINES } from "../../support/machines.ts";

const ignore = !HAS_KUBERNETES;
const CHART = "deploy/helm/distrilock";
const UPGRADE = `helm upgrade distrilock ${CHART} --set image.repository=registry.example.com/distrilock`;
const POD_HOSTS = [0, 1, 2].map((index) => `distrilock-${index}.distrilock-pods.default.svc`);
const GUIDE = commandsOf("deployment/kubernetes", "Kubernetes");
const INSTALL = GUIDE.find((block) => block.startsWith("helm install"))!.replace(/oci:\S+/, CHART);
const [BOOTSTRAP = "", CHECK = ""] = GUIDE.filter((block) => block.includes("kubectl"));

/** Stands in for the Prometheus Operator's definition, and accepts any fields. */
const SERVICE_MONITOR_CRD = `
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: servicemonitors.monitoring.coreos.com }
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: { kind: ServiceMonitor, plural: servicemonitors }
  versions:
    - name: v1
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }`;

/** Checks that the API server admits a StatefulSet's first pod, and returns that daemon's configuration. */
async function admit(api: ApiServer, name: string): Promise<Config> {
  const set = await api.statefulSet(name);
  const spec = set.spec!.template.spec!;
  spec.volumes!.push({ name: "data", persistentVolumeClaim: { claimName: "data" } });
  const pod = { apiVersion: "v1", kind: "Pod", metadata: { name }, spec };
  await api.must("kubectl create --dry-run=server --warnings-as-errors -f -", JSON.stringify(pod));
  for (const { secret } of spec.volumes!) {
    if (secret && !secret.optional) await api.secret(secret.secretName!);
  }
  const { image, args } = spec.containers[0]!;
  ok(image!.endsWith(`:${SOFTWARE_VERSION}`), image);
  const variables = podEnvironment(set, `${name}-0`, "10.1.2.3");
  const config = readConfig(args!.slice(1), (variable) => variables.get(variable), () => "");
  ok(spec.terminationGracePeriodSeconds! * 1_000 > config.limits.drainTimeoutMs + 10_000);
  return config;
}

Deno.test("the chart installs and upgrades under the restricted profile", { ignore }, async (test) => {
  await using api = new ApiServer();
  await api.start();
  await api.must(`helm lint --strict ${CHART}\n${INSTALL}`);
  const credentials = () =>
    Promise.all(
      ["ca", "tls", "client-app", "client-admin"].map((name) => api.secret(`distrilock-${name}`)),
    );
  const subjects = async () =>
    parseAccessKeys((await api.secret("distrilock-access-keys"))["access-keys"]!).map(({ subject }) =>
      subject
    );

  await test.step("three replicas form a cluster, and clients get every pod's address", async () => {
    deepEqual((await admit(api, "distrilock")).etcdManaged?.map(({ host }) => host), POD_HOSTS);
    const { servers } = JSON.parse((await api.secret("distrilock-client-app"))["client.json"]!);
    deepEqual(servers, POD_HOSTS.map((host) => `distrilocks://${host}`));
    equal(await api.must("kubectl get service distrilock -o jsonpath={.spec.sessionAffinity}"), "None");
    equal(await api.must("kubectl get pdb distrilock -o jsonpath={.spec.maxUnavailable}"), "1");
  });

  await test.step("adding and removing clients keeps the other credentials, and restarts no pod", async () => {
    const before = await credentials();
    await api.must(
      "kubectl create -f -; kubectl wait --for condition=established crd --all",
      SERVICE_MONITOR_CRD,
    );
    await api.must(`${UPGRADE} --set 'clients.billing=read:*' --set serviceMonitor.enabled=true`);
    deepEqual(await subjects(), ["admin", "app", "billing", "prometheus", "status"]);
    const monitor = JSON.parse(await api.must("kubectl get servicemonitor distrilock -o json"));
    const { authorization, tlsConfig } = monitor.spec.endpoints[0];
    for (const { name, key } of [authorization.credentials, tlsConfig.ca.secret]) {
      ok(
        (await api.secret(name))[key],
      );
    }
    await api.must(`${UPGRADE} --set serviceMonitor.enabled=true`);
    deepEqual(await subjects(), ["admin", "app", "prometheus", "status"]);
    deepEqual(await credentials(), before);
    equal((await api.statefulSet("distrilock")).metadata?.generation, 1);
  });

  await test.step("invalid values and a change of store are refused", async () => {
    const refusals = {
      "replicas=1": /Cannot change the store from managed-etcd to directory/,
      "replicas=2": /Two replicas/,
      "replicaCount=3": /replicaCount/,
      "clients.app=everything": /clients.app/,
      "tls.existingSecret=missing": /Cannot read ca.crt from the Secret missing/,
    };
    for (const [value, message] of Object.entries(refusals)) {
      match(
        (await api.run(`${UPGRADE} --set ${value}`)).errors,
        message,
      );
    }
  });
});

Deno.test("the chart accepts other stores and supplied credentials", { ignore }, async (test) => {
  await using api = new ApiServer();
  await api.start();
  // This release provides the Secrets.
  await api.must(INSTALL);

  await test.step("one replica uses a directory, and its clients trust a supplied CA", async () => {
    await api.must(`helm install one ${CHART} --set replicas=1,tls.existingSecret=distrilock-tls`);
    equal((await admit(api, "one-distrilock")).etcd, null);
    const { ca } = JSON.parse((await api.secret("one-distrilock-client-app"))["client.json"]!);
    equal(ca, (await api.secret("distrilock-tls"))["ca.crt"]);
  });

  await test.step("an external etcd with supplied credentials generates no Secret", async () => {
    const values = {
      replicas: 2,
      externalEtcd: { endpoints: ["https://etcd1:2379"], existingSecret: "distrilock-tls" },
      tls: { existingSecret: "distrilock-tls" },
      accessKeys: { existingSecret: "distrilock-access-keys" },
      extraArgs: ["--log-level=warn"],
      extraEnv: [{ name: "DISTRILOCK_ETCD_PREFIX", value: "other/" }],
      image: { pullSecrets: [{ name: "registry" }] },
      storage: { className: "fast" },
      nodeSelector: { disk: "ssd" },
      tolerations: [{ operator: "Exists" }],
      podAnnotations: { team: "platform" },
    };
    await api.must(`helm install own ${CHART} -f -`, JSON.stringify(values));
    const { etcd, peerAddress, logLevel, etcdPrefix } = await admit(api, "own-distrilock");
    deepEqual([etcd, peerAddress?.host, logLevel, etcdPrefix], [
      ["https://etcd1:2379"],
      "10.1.2.3",
      "warn",
      "other/",
    ]);
    equal(await api.must("kubectl get secrets -l app.kubernetes.io/instance=own -o name"), "");
  });

  await test.step("five replicas get their Secrets from init, and all optional resources are valid", async () => {
    const secrets = `${api.directory}/secrets`;
    equal((await runCommand("", ["init", secrets, "--kubernetes=default/five", "--replicas=5"])).code, 0);
    const values = {
      serviceAccount: { create: true },
      networkPolicy: { enabled: true, clients: [{ namespaceSelector: {} }] },
      backup: { enabled: true, existingClaim: "backups" },
      topologySpreadConstraints: [{ maxSkew: 1, topologyKey: "zone", whenUnsatisfiable: "DoNotSchedule" }],
      extraVolumes: [{ name: "audit", emptyDir: {} }],
      extraVolumeMounts: [{ name: "audit", mountPath: "/audit" }],
    };
    await api.must(
      `kubectl apply --server-side -f ${secrets}/kubernetes/secrets.json
      helm install five ${CHART} -f ${secrets}/kubernetes/values.json -f -
      kubectl create job backup --from cronjob/five-distrilock-backup --warnings-as-errors`,
      JSON.stringify(values),
    );
    const { etcdManaged, bootstrap } = await admit(api, "five-distrilock");
    const certificate = new X509Certificate((await api.secret("five-distrilock-tls"))["tls.crt"]!);
    deepEqual([etcdManaged?.filter(({ host }) => certificate.checkHost(host)).length, bootstrap], [5, false]);
    ok((await api.secret("five-distrilock-client-status"))["client.json"]);
  });
});

Deno.test("the chart's pods serve, load changed Secrets, and may lose one volume of three", {
  ignore: ignore || NO_MACHINES !== undefined,
}, async () => {
  await using api = new ApiServer();
  await api.start();
  await api.must(`${INSTALL}\nhelm install one ${CHART} --set replicas=1`);
  using directory = temporaryDirectory();
  const singleHost = "one-distrilock.default.svc";
  const hosts = [singleHost, ...POD_HOSTS, "app", "billing"];
  await using machines = new Machines(directory.path, [], hosts);
  await machines.installBinary(hosts);
  const set = await api.statefulSet("distrilock");
  const three = POD_HOSTS.map((host) => new SimulatedPod(machines, host, set));
  const single = new SimulatedPod(machines, singleHost, await api.statefulSet("one-distrilock"));
  for (const pod of [single, ...three]) {
    await pod.mountSecrets(api);
    await pod.startEmpty();
  }
  await three[0]!.exec(BOOTSTRAP.replace("kubectl exec distrilock-0 -- ", ""));
  for (const pod of [single, ...three]) await pod.ready();
  const mountClient = async (host: string, secret: string) =>
    await machines.must(`ssh root@${host} '${mountScript("/etc/distrilock", await api.secret(secret))}'`);

  await mountClient("app", "one-distrilock-client-app");
  equal(await machines.must("ssh root@app distrilock lock job -- echo alone"), "alone\n");
  equal(await single.exec("sed -n /warn/p /tmp/log"), "");
  await three[0]!.exec(CHECK.replace("kubectl exec distrilock-0 -- ", ""));

  await mountClient("app", "distrilock-client-app");
  const job = machines.run(`ssh root@app '${holdCommand("job")}'`);
  await eventually(
    "the job runs",
    async () => (await machines.run("ssh root@app test -e /tmp/begun")).code === 0,
    60_000,
  );
  const expectBusy = async () => {
    const { code, errors } = await machines.run("ssh root@billing distrilock lock job --wait 5s -- true");
    equal(code, 75, errors);
  };

  const before = await api.secret("distrilock-tls");
  await api.must(`kubectl delete secret distrilock-tls; ${UPGRADE} --set 'clients.billing=acquire:*'`);
  notEqual((await api.secret("distrilock-tls"))["tls.crt"], before["tls.crt"]);
  for (const pod of three) {
    await pod.mountSecrets(api);
    const reloads = async () => (await pod.exec("cat /tmp/log")).match(/"daemon.reloaded"/g)?.length;
    await eventually("the certificate and the keys are loaded", async () => await reloads() === 2);
  }
  await mountClient("billing", "distrilock-client-billing");
  await expectBusy();

  for (const pod of three) {
    await pod.startEmpty();
    await pod.ready();
    await expectBusy();
  }
  await machines.must("ssh root@app touch /tmp/end");
  const { code, errors } = await job;
  equal(code, 0, errors);
  await machines.must("ssh root@billing distrilock lock job -- true");
});
