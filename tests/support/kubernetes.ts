/**
 * A real kube-apiserver, and a stand-in for the kubelet that runs a pod's command on a test machine.
 *
 * @module
 */
import type { StatefulSet } from "kubernetes-types/apps/v1";
import { equal } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { createPrivateKey } from "../../server/net/certificates.ts";
import { startProcess } from "./daemon/command.ts";
import { temporaryDirectory } from "./daemon/daemon.ts";
import { NO_ETCD } from "./etcd/etcd_cluster.ts";
import { eventually } from "./eventually.ts";
import { imageVariable } from "./image.ts";
import type { Machines } from "./machines.ts";
import { freePorts } from "./ports.ts";
import { DIE_WITH_PARENT, runTool } from "./tools.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));
const START_MS = 120_000;
/** The user and group of the image. The chart sets neither. */
const IMAGE_USER = 13_123;

const tools = await Promise.all(
  ["kube-apiserver", "kubectl", "helm"].map((tool) => runTool(tool, ["--help"])),
);
export const HAS_KUBERNETES = NO_ETCD === undefined && !tools.includes(undefined);

/** An API server without controllers, whose default namespace enforces the restricted profile. */
export class ApiServer extends AsyncDisposableStack {
  readonly directory = this.use(temporaryDirectory()).path;

  async start(): Promise<void> {
    const { directory } = this;
    const [port, etcdPort, peerPort] = freePorts(3);
    const etcd = `http://127.0.0.1:${etcdPort}`;
    const token = crypto.randomUUID();
    Deno.writeTextFileSync(`${directory}/tokens`, `${token},admin,1,system:masters\n`);
    Deno.writeTextFileSync(`${directory}/accounts.key`, createPrivateKey());
    this.use(startProcess([
      ...DIE_WITH_PARENT,
      "etcd",
      `--data-dir=${directory}/etcd`,
      `--listen-client-urls=${etcd}`,
      `--advertise-client-urls=${etcd}`,
      `--listen-peer-urls=http://127.0.0.1:${peerPort}`,
    ]));
    this.use(startProcess([
      ...DIE_WITH_PARENT,
      "kube-apiserver",
      `--etcd-servers=${etcd}`,
      `--cert-dir=${directory}`,
      `--secure-port=${port}`,
      "--bind-address=127.0.0.1",
      "--advertise-address=192.0.2.1",
      "--service-cluster-ip-range=10.96.0.0/24",
      `--token-auth-file=${directory}/tokens`,
      "--service-account-issuer=https://test.invalid",
      `--service-account-key-file=${directory}/accounts.key`,
      `--service-account-signing-key-file=${directory}/accounts.key`,
    ]));
    await this.must(
      `kubectl config set-cluster test --server https://127.0.0.1:${port} --insecure-skip-tls-verify
      kubectl config set-credentials test --token ${token}
      kubectl config set-context test --cluster test --user test
      kubectl config use-context test`,
    );
    const isReady = async () =>
      (await this.run("kubectl get --raw /readyz; kubectl get namespace default")).code === 0;
    await eventually("the API server is ready", isReady, START_MS);
    await this.must(`kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
      kubectl create serviceaccount default`);
  }

  /** Runs a script in the repository, with `kubectl` and `helm` set up for this server. */
  async run(script: string, input = ""): Promise<{ code: number; output: string; errors: string }> {
    const environment = { HOME: this.directory, KUBECONFIG: `${this.directory}/config` };
    await using shell = startProcess(["sh", "-ec", `cd "$0"\n${script}`, ROOT], { environment });
    await shell.feed(input);
    const { code } = await shell.status;
    return { code, output: shell.output, errors: shell.errors };
  }

  /** Like `run`, but requires success and returns the output. */
  async must(script: string, input = ""): Promise<string> {
    const { code, output, errors } = await this.run(script, input);
    equal(code, 0, `${script}\n${output}${errors}`);
    return output;
  }

  async statefulSet(name: string): Promise<StatefulSet> {
    return JSON.parse(await this.must(`kubectl get statefulset ${name} -o json`));
  }

  /** Returns the decoded files of a Secret. */
  async secret(name: string): Promise<Record<string, string>> {
    const { data } = JSON.parse(await this.must(`kubectl get secret ${name} -o json`));
    return Object.fromEntries(Object.entries<string>(data).map(([file, content]) => [file, atob(content)]));
  }
}

/** Returns the variables of one of a StatefulSet's pods. */
export function podEnvironment(set: StatefulSet, podName: string, podIp: string): Map<string, string> {
  const fields: Record<string, string> = { "metadata.name": podName, "status.podIP": podIp };
  const variables = new Map([["XDG_STATE_HOME", imageVariable("XDG_STATE_HOME") ?? ""]]);
  for (const { name, value, valueFrom } of set.spec!.template.spec!.containers[0]!.env!) {
    const expanded = value?.replace(/\$\((\w+)\)/g, (text, other) => variables.get(other) ?? text);
    variables.set(name, expanded ?? fields[valueFrom!.fieldRef!.fieldPath]!);
  }
  return variables;
}

/** Returns a script that creates or updates a Secret's volume as the kubelet does, by swapping a link. */
export function mountScript(path: string, files: Record<string, string>, mode = 0o644, group = 0): string {
  const version = `..${crypto.randomUUID()}`;
  return [
    `set -e; mkdir -p ${path}/${version}; cd ${path}`,
    ...Object.entries(files).map(([file, text]) => `echo ${btoa(text)} | base64 -d >${version}/${file}`),
    `chgrp ${group} ${version}/*; chmod ${mode.toString(8)} ${version}/*`,
    `ln -s ${version} ..next; mv -T ..next ..data`,
    ...Object.keys(files).map((file) => `[ -L ${file} ] || ln -s ..data/${file} .`),
  ].join("\n");
}

/** A pod of a StatefulSet, on the machine `host`, which must have the `distrilock` command. */
export class SimulatedPod {
  constructor(readonly machines: Machines, readonly host: string, readonly set: StatefulSet) {}

  get #spec() {
    return this.set.spec!.template.spec!;
  }

  async mountSecrets(api: ApiServer): Promise<void> {
    const { containers, volumes, securityContext } = this.#spec;
    for (const { name, mountPath } of containers[0]!.volumeMounts!) {
      const secret = volumes!.find((volume) => volume.name === name)?.secret;
      if (!secret) continue;
      const files = await api.secret(secret.secretName!);
      await this.#asRoot(mountScript(mountPath, files, secret.defaultMode, securityContext!.fsGroup));
    }
  }

  /** Kills the pod's processes, if any, and starts it on an empty volume. It logs to /tmp/log. */
  async startEmpty(): Promise<void> {
    const { containers, securityContext } = this.#spec;
    const { runAsUser = IMAGE_USER, fsGroup } = securityContext!;
    const { mountPath } = containers[0]!.volumeMounts!.find(({ name }) => name === "data")!;
    await this.#asRoot(`setpriv --reuid=${runAsUser} --clear-groups kill -KILL -1
      rm -rf ${mountPath}; install -d -g ${fsGroup} -m 2775 ${mountPath}; mkdir -m 700 ${mountPath}/lost+found`);
    await this.exec(`distrilock ${containers[0]!.args!.join(" ")} >>/tmp/log 2>&1 &`);
  }

  /** Waits until all probes pass. */
  async ready(): Promise<void> {
    const { startupProbe, livenessProbe, readinessProbe } = this.#spec.containers[0]!;
    for (const probe of [startupProbe, livenessProbe, readinessProbe]) {
      const { scheme, port, path } = probe!.httpGet!;
      const request = `ssh root@${this.host} curl -kfs -m 5 ${scheme}://${this.host}:${port}${path}`;
      await eventually(request, async () => (await this.machines.run(request)).code === 0, START_MS);
    }
  }

  /** Like `kubectl exec`. Requires success, and returns the output. */
  exec(command: string): Promise<string> {
    const { runAsUser = IMAGE_USER, runAsGroup = IMAGE_USER, fsGroup } = this.#spec.securityContext!;
    const dockerfile = Deno.readTextFileSync(`${ROOT}deploy/docker/Dockerfile`);
    const workingDirectory = dockerfile.match(/(?<=^WORKDIR ).+/gm)!.at(-1);
    const variables = podEnvironment(
      this.set,
      this.host.split(".")[0]!,
      this.machines.network(this.host).host,
    );
    return this.#asRoot(
      `cd ${workingDirectory}; env ${[...variables].map((pair) => pair.join("=")).join(" ")} \
      setpriv --reuid=${runAsUser} --regid=${runAsGroup} --groups=${fsGroup} \
      --no-new-privs --bounding-set=-all --inh-caps=-all ${command}`,
    );
  }

  #asRoot(script: string): Promise<string> {
    return this.machines.must(`ssh root@${this.host} '${script}'`);
  }
}
