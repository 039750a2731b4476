// Checks the files in deploy/ against the daemon's flags, metrics and permissions. External validators also
// run if they are installed.
import type { StatefulSet } from "kubernetes-types/apps/v1";
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { parse, parseAllDocuments } from "yaml";
import { readConfig } from "../../server/config/config.ts";
import { configOptions, PEER_PORT } from "../../server/config/options.ts";
import { metricName, METRICS } from "../../server/observe/metrics.ts";
import { startDaemon, temporaryDirectory } from "../support/daemon.ts";
import { runTool } from "../support/tools.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));
const UNIT = `${ROOT}deploy/systemd/distrilock.service`;

function read(path: string): string {
  return Deno.readTextFileSync(ROOT + path);
}

function yaml<T>(path: string): T {
  return parse(read(path), { strict: true, uniqueKeys: true, merge: true }) as T;
}

/** Returns the metric names in an expression, without histogram suffixes. */
function metricsIn(expression: string): string[] {
  const names = expression.match(/\b(?:distrilock|process)_\w+/g) ?? [];
  return names.map((name) => name.replace(/_(?:bucket|sum|count)$/, ""));
}

const KNOWN = new Set(METRICS.map(metricName));

interface Rules {
  readonly groups: readonly {
    readonly rules: readonly {
      readonly alert: string;
      readonly expr: string;
      readonly labels: { readonly severity: string };
      readonly annotations: { readonly summary: string };
    }[];
  }[];
}

interface Panel {
  readonly id: number;
  readonly title: string;
  readonly gridPos: { readonly x: number; readonly y: number; readonly w: number; readonly h: number };
  readonly targets?: readonly { readonly expr: string }[];
}

interface Dashboard {
  readonly uid: string;
  readonly panels: readonly Panel[];
  readonly templating: { readonly list: readonly { readonly definition?: string }[] };
}

interface Compose {
  readonly services: Readonly<
    Record<
      string,
      {
        image: string;
        command?: string[];
        environment?: Record<string, string>;
        depends_on?: string[];
        volumes?: string[];
        stop_grace_period?: string;
      }
    >
  >;
}

Deno.test("every alert uses existing metrics, has a severity and is documented", () => {
  const rules = yaml<Rules>("deploy/prometheus/alerts.yml").groups.flatMap((group) => group.rules);
  const names = rules.map(({ alert }) => alert);
  equal(new Set(names).size, names.length);
  for (const { alert, expr, labels: { severity }, annotations: { summary } } of rules) {
    ok(alert === "DistrilockDown" || metricsIn(expr).length > 0, alert);
    deepEqual(metricsIn(expr).filter((name) => !KNOWN.has(name)), [], alert);
    ok(["page", "ticket"].includes(severity), alert);
    ok(summary.length > 0, alert);
  }
  const described = [...read("docs/reference/alerts.md").matchAll(/^## (Distrilock\w+)$/gm)].map((
    [, name],
  ) => name);
  deepEqual(described, names);
});

Deno.test("promtool accepts the alert rules, the configuration and the /metrics output", async () => {
  for (const path of ["deploy/prometheus/alerts.yml", "deploy/prometheus/prometheus.yml"]) {
    const kind = path.endsWith("alerts.yml") ? "rules" : "config";
    const checked = await runTool("promtool", ["check", kind, ROOT + path]);
    equal(checked?.code ?? 0, 0, checked?.text);
  }
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  const metrics = await (await fetch(`http://127.0.0.1:${daemon.httpPort}/metrics`)).text();
  const linted = await runTool("promtool", ["check", "metrics"], metrics);
  deepEqual([linted?.code ?? 0, linted?.text ?? ""], [0, ""]);
});

Deno.test("the dashboard shows exactly the existing metrics, in panels that do not overlap", () => {
  const { panels, templating } = JSON.parse(read("deploy/grafana/dashboard.json")) as Dashboard;
  const expressions = panels.flatMap(({ targets = [] }) => targets.map(({ expr }) => expr));
  const used = [...expressions, ...templating.list.map(({ definition = "" }) => definition)].flatMap(
    metricsIn,
  );
  deepEqual(used.filter((name) => !KNOWN.has(name)), []);
  deepEqual([...KNOWN].filter((name) => !used.includes(name)), []);
  equal(new Set(panels.map(({ id }) => id)).size, panels.length);
  const taken = new Map<string, string>();
  for (const { title, gridPos: { x, y, w, h } } of panels) {
    ok(x + w <= 24, title);
    for (let column = x; column < x + w; column++) {
      for (let line = y; line < y + h; line++) {
        equal(
          taken.get(`${column} ${line}`),
          undefined,
          `${title} overlaps ${taken.get(`${column} ${line}`)}`,
        );
        taken.set(`${column} ${line}`, title);
      }
    }
  }
});

/** Returns the daemon configuration from the systemd unit and its settings file. */
function configured(settings: string, ...more: readonly string[]) {
  const [, environment = ""] = /^Environment=(.*)$/m.exec(read("deploy/systemd/distrilock.service")) ?? [];
  const lines = [...environment.split(" "), ...read(settings).split("\n"), ...more];
  const variables = new Map(
    lines.filter((line) => /^\w+=/.test(line)).map((line) => line.split("=") as [string, string]),
  );
  const config = readConfig([], (name) => variables.get(name), () => "");
  const known = [...variables.keys()].filter((name) => name.startsWith("DISTRILOCK_"));
  deepEqual(known.filter((name) => !configOptions().some((option) => variableOf(option.name) === name)), []);
  return config;
}

function variableOf(option: string): string {
  return `DISTRILOCK_${option.toUpperCase().replaceAll("-", "_")}`;
}

Deno.test("the systemd unit uses valid settings, and its stop timeout exceeds the drain timeout", () => {
  const { tlsCert, etcd, auditLog, limits } = configured("deploy/systemd/several-hosts.env");
  deepEqual([tlsCert, etcd, auditLog], [
    "/etc/distrilock/cert.pem",
    null,
    "/var/log/distrilock/audit.jsonl",
  ]);
  const members = ["DISTRILOCK_ETCD_MANAGED=a,b,c", "DISTRILOCK_ETCD_SELF=b"];
  const three = configured("deploy/systemd/three-daemons.env", ...members);
  deepEqual([three.etcd, three.bootstrap], [["https://b:2379", "https://a:2379", "https://c:2379"], true]);
  const [, seconds] = /^TimeoutStopSec=(\d+)s$/m.exec(read("deploy/systemd/distrilock.service")) ?? [];
  ok(Number(seconds) * 1_000 > limits.drainTimeoutMs + 15_000);
});

Deno.test("systemd accepts the unit and rates its exposure as low", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/distrilock.service`;
  // systemd also verifies that the executable exists.
  Deno.writeTextFileSync(
    path,
    Deno.readTextFileSync(UNIT).replaceAll("/usr/local/bin/distrilock", Deno.execPath()),
  );
  const verified = await runTool("systemd-analyze", ["verify", "--man=no", path]);
  deepEqual([verified?.code ?? 0, verified?.text ?? ""], [0, ""]);
  const judged = await runTool("systemd-analyze", [
    "security",
    "--offline=true",
    "--threshold=20",
    "--no-pager",
    path,
  ]);
  equal(judged?.code ?? 0, 0, judged?.text);
});

Deno.test("the Compose files reference existing services, volumes, images and flags", () => {
  for (const path of ["deploy/compose/single.yml", "deploy/compose/cluster.yml"]) {
    const { services } = yaml<Compose>(path);
    for (
      const [name, { image, command = [], depends_on = [], volumes = [], stop_grace_period }] of Object
        .entries(services)
    ) {
      match(image, /:v?\d+\.\d+\.\d+$/, `${name} of ${path} has an exact version`);
      deepEqual(depends_on.filter((other) => !(other in services)), []);
      for (const volume of volumes.filter((each) => each.startsWith("."))) {
        ok(Deno.statSync(`${ROOT}deploy/compose/${volume.split(":")[0]}`).isFile, volume);
      }
      if (!image.startsWith("distrilock:")) continue;
      equal(stop_grace_period, "45s");
      // The etcd store has its own tests, so check only the other flags.
      const flags = command.slice(1).filter((word, index, all) =>
        word !== "--etcd" && all[index - 1] !== "--etcd"
      );
      const { address, insecure } = readConfig(flags, () => undefined, () => "");
      deepEqual([command[0], address, insecure], ["serve", { host: "0.0.0.0", port: 13_123 }, true]);
    }
  }
  deepEqual(Object.keys(yaml<Compose>("deploy/compose/cluster.yml").services).length, 8);
  ok(yaml("deploy/compose/prometheus.yml") && yaml("deploy/grafana/provisioning/datasource.yml"));
  ok(yaml("deploy/grafana/provisioning/dashboards.yml"));
});

Deno.test("every etcd member in the Compose cluster compacts its history", () => {
  const { services } = yaml<Compose>("deploy/compose/cluster.yml");
  for (const name of ["etcd1", "etcd2", "etcd3"]) {
    const environment = services[name]?.environment ?? {};
    equal(environment.ETCD_AUTO_COMPACTION_MODE, "periodic", name);
    equal(environment.ETCD_AUTO_COMPACTION_RETENTION, "1m", name);
  }
});

const MANIFESTS = ["deploy/kubernetes/one.yaml", "deploy/kubernetes/three.yaml"];

/** The documents of a manifest. */
function manifest(path: string): { readonly apiVersion: string; readonly kind: string }[] {
  return parseAllDocuments(read(path), { strict: true, uniqueKeys: true }).map((document) => {
    deepEqual(document.errors, []);
    return document.toJS();
  });
}

Deno.test("the manifests match the Kubernetes types", async () => {
  using directory = temporaryDirectory();
  // The type checker finds missing and unknown fields.
  const files = MANIFESTS.map((path, index) => {
    const lines = manifest(path).map((document) => {
      const { apiVersion, kind } = document;
      const module = apiVersion.includes("/") ? apiVersion : `core/${apiVersion}`;
      return `(${JSON.stringify(document)}) satisfies import("kubernetes-types/${module}").${kind};\n`;
    });
    ok(lines.length > 1, path);
    const file = `${directory.path}/manifest_${index}.ts`;
    Deno.writeTextFileSync(file, `export {};\n${lines.join("")}`);
    return file;
  });
  const args = ["check", "--quiet", "--config", `${ROOT}deno.json`, ...files];
  const checked = await runTool(Deno.execPath(), args);
  equal(checked?.code, 0, checked?.text);
});

Deno.test("pods use valid flags and probe routes, and allow time for a drain", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon(directory.path);
  const [, image] = /^# {3}docker build .* -t (\S+) \.$/m.exec(read("deploy/docker/Dockerfile")) ?? [];
  for (const path of MANIFESTS) {
    const [set] = manifest(path).filter(({ kind }) => kind === "StatefulSet") as StatefulSet[];
    const { replicas = 0, serviceName, template } = set?.spec ?? {};
    const [container] = template?.spec?.containers ?? [];
    const [command, ...flags] = container?.args ?? [];
    deepEqual([command, container?.image], ["serve", image]);

    const pods = Array.from({ length: replicas }, (_, index) => `${set?.metadata?.name}-${index}`);
    for (const pod of pods) {
      const words = flags.map((flag) => flag.replace("$(POD)", pod));
      const { address, httpAddress, insecure, etcdManaged, limits } = readConfig(
        words,
        () => undefined,
        () => "",
      );
      const ports = container?.ports?.map(({ containerPort }) => containerPort);
      const peerPorts = etcdManaged ? [PEER_PORT] : [];
      deepEqual([address?.port, httpAddress?.port, ...peerPorts, insecure], [...ports ?? [], false]);
      if (etcdManaged) {
        deepEqual(
          etcdManaged.map(({ host }) => host),
          pods.map((name) => `${name}.${serviceName}`),
        );
      } else equal(replicas, 1, "a directory is for one pod");
      ok((template?.spec?.terminationGracePeriodSeconds ?? 0) * 1_000 > limits.drainTimeoutMs + 10_000);

      for (const probe of [container?.startupProbe, container?.livenessProbe, container?.readinessProbe]) {
        const { path, port } = probe?.httpGet ?? {};
        equal(port, httpAddress?.port);
        const response = await fetch(`http://127.0.0.1:${daemon.httpPort}${path}`);
        equal(response.status, 200, await response.text());
      }
    }
  }
});

Deno.test("the container uses the same runtime as CI, runs unprivileged and has a health check", () => {
  const text = read("deploy/docker/Dockerfile");
  const [, version = ""] = /^readonly DENO=deno@(\S+)$/m.exec(read(".ci/run")) ?? [];
  match(text, new RegExp(`^FROM denoland/deno:debian-${version.replaceAll(".", "\\.")}$`, "m"));
  match(text, /^USER 13123:13123$/m);
  match(text, /^STOPSIGNAL SIGTERM$/m);
  match(text, /^ENV HEALTH_URL=http:.*\/livez\nHEALTHCHECK .*\n {2}CMD \["deno", "eval", /m);
  const copied = [...text.matchAll(/^COPY (?!--from=)(.+) \S+$/gm)].flatMap(([, from = ""]) =>
    from.split(" ")
  );
  const sent = read("deploy/docker/Dockerfile.dockerignore").split("\n").filter((line) =>
    line.startsWith("!")
  );
  deepEqual(copied.sort(), sent.map((line) => line.slice(1)).sort());
  for (const path of copied) ok(Deno.statSync(ROOT + path));
});
