/**
 * A real kube-apiserver, without nodes. `tests/kubernetes/` covers what needs running pods.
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
import { freePorts } from "./ports.ts";
import { DIE_WITH_PARENT, runTool } from "./tools.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));
const START_MS = 120_000;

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

  /** Returns the variables of one of a StatefulSet's pods. */
  async podEnvironment(set: StatefulSet, podName: string, podIp: string): Promise<Map<string, string>> {
    const fields: Record<string, string> = { "metadata.name": podName, "status.podIP": podIp };
    const variables = new Map([["XDG_STATE_HOME", imageVariable("XDG_STATE_HOME") ?? ""]]);
    for (const { name, value, valueFrom } of set.spec!.template.spec!.containers[0]!.env!) {
      const { fieldRef, secretKeyRef } = valueFrom ?? {};
      if (fieldRef) variables.set(name, fields[fieldRef.fieldPath]!);
      else if (secretKeyRef) variables.set(name, (await this.secret(secretKeyRef.name!))[secretKeyRef.key]!);
      else variables.set(name, value!.replace(/\$\((\w+)\)/g, (text, other) => variables.get(other) ?? text));
    }
    return variables;
  }
}
