/**
 * The Kubernetes guide, in a namespace of its own in the cluster that `kubectl` reaches. See
 * `docs/internals/testing.md#on-kubernetes` for what the cluster needs.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import postgres from "postgres";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import { commandArgv, startProcess } from "../support/daemon/command.ts";
import { temporaryDirectory } from "../support/daemon/daemon.ts";
import { eventually } from "../support/eventually.ts";
import { commandsOf } from "../support/guides.ts";
import type { ProbeEvent } from "./probe.ts";

const CHART = fileURLToPath(new URL("../../deploy/helm/distrilock", import.meta.url));
const REPOSITORY = Deno.env.get("TEST_IMAGE") ?? "registry.example.com/distrilock";
export const IMAGE = `${REPOSITORY}:${SOFTWARE_VERSION}`;
export const GUIDE = "deployment/kubernetes";
/** Longer than a rollout of five pods, and than the kubelet takes to update a Secret. */
export const TIMEOUT_MS = 300_000;

/** What the restricted profile requires of a container. */
export const RESTRICTED = {
  runAsNonRoot: true,
  allowPrivilegeEscalation: false,
  capabilities: { drop: ["ALL"] },
  seccompProfile: { type: "RuntimeDefault" },
};

export type Store = "PostgreSQL" | "managed etcd";

/** Returns the manifest of a pod that is connected as the guide says. */
export function clientPod(name: string, command: readonly string[]) {
  const volumeMounts: object[] = [{ name: "locks", mountPath: "/etc/distrilock" }];
  const volumes: object[] = [{ name: "locks", secret: { secretName: "distrilock-client-app" } }];
  const containers = [{ name, image: IMAGE, command, securityContext: RESTRICTED, volumeMounts }] as const;
  return {
    apiVersion: "v1",
    kind: "Pod",
    metadata: { name },
    spec: { restartPolicy: "Never", containers, volumes },
  };
}

export class Installation extends AsyncDisposableStack {
  readonly namespace = `distrilock-test-${crypto.randomUUID().slice(0, 8)}`;
  /** The scripts' working directory. */
  readonly directory = this.use(temporaryDirectory()).path;
  /** Also the name of this installation's schema in PostgreSQL. */
  get #schema(): string {
    return this.namespace.replaceAll("-", "_");
  }

  /** Creates the namespace, and makes it the default of all later scripts. */
  async start(): Promise<void> {
    const { namespace, directory } = this;
    const wrapper = `#!/bin/sh\nexec '${commandArgv([]).join("' '")}' "$@"\n`;
    Deno.writeTextFileSync(`${directory}/distrilock`, wrapper, { mode: 0o755 });
    await this.must(`kubectl config view --flatten --minify >kubeconfig
      kubectl --kubeconfig kubeconfig config set-context --current --namespace ${namespace}
      kubectl create namespace ${namespace}
      kubectl label namespace ${namespace} pod-security.kubernetes.io/enforce=restricted`);
    this.defer(async () => void await this.must(`kubectl delete namespace ${namespace}`));
  }

  /** Starts a script with the guide's variables. */
  spawn(script: string): ReturnType<typeof startProcess> {
    const prelude = `cd '${this.directory}'; PATH=$PWD:$PATH chart='${CHART}' image=${REPOSITORY}
      if [ -e kubeconfig ]; then export KUBECONFIG=$PWD/kubeconfig; fi
      ${commandsOf(GUIDE, "Free a stuck lock")[0]}`;
    return startProcess(["bash", "-ec", `${prelude}\n${script}`], { environment: Deno.env.toObject() });
  }

  async run(script: string, input = ""): Promise<{ code: number; output: string; errors: string }> {
    await using shell = this.spawn(script);
    await shell.feed(input);
    const { code } = await shell.status;
    return { code, output: shell.output, errors: shell.errors };
  }

  /** Like `run`, but requires success and returns the output. A failure shows the state of the pods. */
  async must(script: string, input = ""): Promise<string> {
    const { code, output, errors } = await this.run(script, input);
    equal(code, 0, code === 0 ? "" : `${script}\n${output}${errors}\n${await this.#describe()}`);
    return output;
  }

  async #describe(): Promise<string> {
    const { output } = await this.run(`set +e; kubectl get pods -o wide; kubectl get events | tail -n 20
      kubectl logs -l app.kubernetes.io/instance=distrilock --prefix --tail 40`);
    return output;
  }

  /** Returns a shell block of the guide, for this namespace. */
  guide(heading: string, index = 0): string {
    return commandsOf(GUIDE, heading)[index]!
      .replaceAll(".default.svc", `.${this.namespace}.svc`)
      .replaceAll(" default/", ` ${this.namespace}/`);
  }

  /** Creates a schema of its own in the database, and the Secret with its URL. */
  async createDatabase(): Promise<void> {
    await this.sql(`CREATE SCHEMA ${this.#schema}`);
    this.defer(() => this.sql(`DROP SCHEMA ${this.#schema} CASCADE`));
    const url = new URL(databaseUrl());
    url.searchParams.set("options", `-csearch_path=${this.#schema}`);
    await this.must(this.guide("Install with PostgreSQL").replace(/postgres:\S+/, () => `'${url}'`));
  }

  async sql(statement: string): Promise<void> {
    const database = postgres(databaseUrl(), { connection: { search_path: this.#schema }, onnotice() {} });
    await database.unsafe(statement).finally(() => database.end());
  }

  /** Runs the guide's installation, with more `flags` for Helm. */
  async install(store: Store, flags = ""): Promise<void> {
    const script = this.guide(`Install with ${store}`, store === "PostgreSQL" ? 1 : 0);
    await this.must(script.replace("$chart", `$chart ${flags}`));
  }

  /** Waits until every pod is ready and the servers report no problem. */
  async untilHealthy(): Promise<void> {
    const check = `kubectl rollout status statefulset distrilock --timeout 1m
      kubectl exec service/distrilock -- distrilock status --check`;
    await this.until(check);
  }

  /** Repeats a script until it succeeds. */
  async until(script: string): Promise<void> {
    const endMs = performance.now() + TIMEOUT_MS;
    while (performance.now() < endMs) {
      if ((await this.run(`trap 'sleep 2' ERR\n${script}`)).code === 0) return;
    }
    await this.must(script);
  }

  /** Returns the name of the active server's pod. */
  async activePod(): Promise<string> {
    const { health } = JSON.parse(
      await this.must("kubectl exec service/distrilock -- distrilock status -o json"),
    );
    return health.servers.find(({ role }: { role: string }) => role === "active").name;
  }

  /** Returns a field of a resource such as `pod/distrilock-0`. */
  field(resource: string, path: string): Promise<string> {
    return this.must(`kubectl get ${resource} -o 'jsonpath={${path}}'`);
  }

  async secret(name: string, key: string): Promise<string> {
    return atob(await this.field(`secret/distrilock-${name}`, `.data.${key.replace(".", "\\.")}`));
  }

  /** Returns a script that fails unless a pod that starts now can take a lock. */
  newPodScript(): string {
    const pod = clientPod("new", ["distrilock", "lock", "new", "--", "echo", "alone"]);
    return `echo '${JSON.stringify(pod)}' | kubectl create -f - &&
      until kubectl get pod new -o 'jsonpath={.status.phase}' | grep -qE 'Succeeded|Failed'; do
        command sleep 1
      done &&
      kubectl logs new | tee -a /dev/stderr | grep -qx alone && kubectl delete pod new`;
  }

  /** Fails unless every server has revoked a key. Only the active one checks keys, but all must agree. */
  async expectRevoked(accessKey: string): Promise<void> {
    await this.must("kubectl exec service/distrilock -- distrilock status --check");
    const list = "kubectl exec -i service/distrilock -- distrilock ls --access-key-file /dev/stdin";
    const { code, errors } = await this.run(list, accessKey);
    ok(code === 77 && errors.includes("the access key is unknown"), errors);
  }

  /** Starts `probe.ts` in the pod `probe`. */
  async startProbe(): Promise<void> {
    const folder = "/app/tests/kubernetes";
    const deno = ["deno", "run", "-A", "--cached-only", "--config", "/app/deno.json"];
    const pod = clientPod("probe", [...deno, `${folder}/probe.ts`]);
    pod.spec.volumes.push({ name: "probe", configMap: { name: "probe" } });
    pod.spec.containers[0].volumeMounts.push({ name: "probe", mountPath: folder });
    await this.must(
      `kubectl create configmap probe --from-file '${import.meta.dirname}/probe.ts'
      kubectl create -f -
      kubectl wait --for=condition=ready pod/probe --timeout=5m`,
      JSON.stringify(pod),
    );
    await this.checkProbe();
  }

  /** Waits for the probe's next round, and fails if it has ever seen a fault. Returns all its rounds. */
  async checkProbe(): Promise<{ readonly ms: number; readonly token: number }[]> {
    const read = async (): Promise<ProbeEvent[]> =>
      (await this.must("kubectl logs probe")).split("\n").filter(Boolean).map((line) =>
        line.startsWith("{") ? JSON.parse(line) : { event: "fault", message: line }
      );
    let events = await read();
    const { length } = events;
    await eventually("the probe takes a lock", async () => {
      deepEqual(events.filter(({ event }) => event === "fault"), []);
      events = await read();
      return events.length > length && events.every(({ event }) => event === "round");
    }, TIMEOUT_MS);
    return events.filter((event) => event.event === "round");
  }
}

function databaseUrl(): string {
  const url = Deno.env.get("TEST_POSTGRES_URL");
  ok(url, "Set TEST_POSTGRES_URL to a database that both this host and the pods can reach.");
  return url;
}
