/**
 * Selects the tests that a change needs besides the default tier of `.ci/run`.
 *
 * @module
 */
import { execFileSync, spawnSync } from "node:child_process";
import { posix } from "node:path";
import { ALL_FILES, isEndToEnd, ROOT, sourceOf } from "./files.ts";

/** The start of each path that belongs to an area, and of each test file that a change there runs. */
interface Area {
  readonly paths: readonly string[];
  readonly suites: readonly string[];
}

const inFolder = (folder: string, names: string): string[] => names.split(" ").map((name) => folder + name);
const cli = (names: string) => inFolder("tests/e2e/cli/", names);
const server = (names: string) => inFolder("tests/e2e/server/", names);
const cluster = (names: string) => inFolder("tests/e2e/cluster/", names);
const deploy = (names: string) => inFolder("tests/e2e/deploy/", names);
const load = (names: string) => inFolder("tests/e2e/load/", names);
const clients = (names: string) => inFolder("tests/clients/", names);

/** The suites that run every client library. */
const ALL_LIBRARIES = [
  ...clients("counter early_release failed_work jobs secrets settings stores tracing"),
  ...load("client_"),
];
const PACKAGES = clients("typescript/runtimes/");
const SERVER = [...server(""), ...cluster("chaos leases limits two_daemons")];

/** Tests that run what a page shows. Most read the page through one of these modules. */
const READS_DOCS =
  /[/"}]docs\/\S*(?:\.md|\$\{)|README|\/(?:guides?|document_code|snippets)\.ts|"\.\/project\.ts"/;

/** A path belongs to the first area that matches. */
export const AREAS: Readonly<Record<string, Area>> = {
  "agents": { paths: ["agents/"], suites: cli("agents") },
  "Python": { paths: ["client/python/"], suites: [...clients("python celery"), ...ALL_LIBRARIES] },
  "Go": { paths: ["client/go/"], suites: [...clients("go"), ...ALL_LIBRARIES] },
  "Java": { paths: ["client/java/"], suites: [...clients("java"), ...ALL_LIBRARIES] },
  "CLI": {
    paths: ["client/cli/"],
    suites: [...cli(""), ...load("cli_"), ...clients("secrets settings stores")],
  },
  "TypeScript": {
    paths: ["client/typescript/", "client/mod.ts", "examples/"],
    suites: [
      ...clients("typescript"),
      ...ALL_LIBRARIES,
      ...cli("loss once"),
      ...server("tls failure_scenarios"),
      "tests/unit/client/",
    ],
  },
  "web UI": { paths: ["server/web/"], suites: ["tests/e2e/web/", "tests/unit/server/web/"] },
  "PostgreSQL": {
    paths: ["server/store/postgres/", "server/cluster/postgres.ts"],
    suites: [...cluster("postgres/"), ...server("tls_failures")],
  },
  "etcd": {
    paths: [
      "server/store/etcd/",
      "server/cluster/etcd",
      "server/cluster/managed/",
      "server/cli/cluster.ts",
      "server/config/managed_cluster.ts",
    ],
    suites: [...cluster("etcd/"), ...server("tls_failures")],
  },
  "failover": {
    paths: ["server/store/kv/"],
    suites: [
      ...cluster("chaos postgres/"),
      ...inFolder(
        "tests/e2e/cluster/etcd/",
        "failover frozen large_journal outage partition store_suite validity",
      ),
      ...inFolder("tests/unit/server/", "cluster/ store/"),
    ],
  },
  "system calls": {
    paths: ["ffi/"],
    suites: ["tests/e2e/nfs/", ...server(""), ...cli("doctor"), "tests/unit/server/store/"],
  },
  "NFS": { paths: ["server/store/directory/nfs/"], suites: ["tests/e2e/nfs/"] },
  "cluster": {
    paths: ["server/cluster/"],
    suites: [
      ...cluster("chaos copied descriptors differences leases next_release original refusal two_daemons"),
      ...cluster("etcd/failover etcd/partition postgres/failover"),
      ...server("tls_failures"),
      "tests/unit/server/cluster/",
    ],
  },
  "store": {
    paths: ["server/store/", "server/backup/"],
    suites: [
      ...SERVER,
      ...cluster("next_release etcd/large_journal etcd/store_suite postgres/store_suite"),
      ...inFolder("tests/e2e/nfs/", "handover outages"),
      ...cli("backup recovery repair"),
      "tests/unit/server/store/",
    ],
  },
  "lock table": {
    paths: ["server/lock/", "server/session/"],
    suites: [
      ...SERVER,
      ...cli("acquire nesting wait_cycle"),
      "tests/unit/server/lock/",
      "tests/conformance/",
    ],
  },
  "protocols": {
    paths: ["server/api/", "server/net/", "server/auth/"],
    suites: [
      ...SERVER,
      ...cluster("original refusal"),
      ...load("original tls_"),
      ...cli("access_key"),
      "tests/conformance/",
    ],
  },
  "jobs": { paths: ["server/jobs/"], suites: [...cli("once job_year"), ...clients("jobs")] },
  "history": {
    paths: ["server/history/"],
    suites: [
      ...cli("history"),
      ...cluster("next_release postgres/compatibility postgres/history postgres/failover_history"),
      "tests/e2e/web/",
    ],
  },
  "monitoring": {
    paths: ["server/observe/"],
    suites: [
      ...server("audit observability secrets tracing"),
      ...cli("doctor"),
      ...deploy("alerts deploy"),
      "tests/unit/server/observe/",
      ...cluster("etcd/health etcd/host_monitor postgres/managed postgres/serve"),
    ],
  },
  "configuration": {
    paths: ["server/config/", "server/cli/"],
    suites: [
      ...cli("access_key default_ doctor home_paths repair terminal typed_input"),
      ...server("containers environment local_directory secrets"),
      ...deploy("deploy helm init install_script setups systemd_notify variables"),
    ],
  },
  "deployment": { paths: ["deploy/", ".github/"], suites: [...deploy(""), "tests/e2e/lint/"] },
  "packaging": {
    paths: ["tools/", "package.json"],
    suites: [
      ...PACKAGES,
      ...deploy("compile platforms/ release set_release"),
      ...cli("node"),
      ...clients("python_server"),
    ],
  },
  "documentation": {
    paths: ["docs/", "README.md", "client/README.md"],
    suites: ALL_FILES.filter((file) => isEndToEnd(file) && READS_DOCS.test(sourceOf(file))),
  },
  "default tier": {
    paths: ["CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "tests/sim/", "tests/tidy/"],
    suites: [],
  },
};

export function isCommit(name: string): boolean {
  return spawnSync("git", ["rev-parse", "--verify", `${name}^{commit}`], { cwd: ROOT }).status === 0;
}

/** Returns the files that differ from a commit, including those that git does not track yet. */
export function changedSince(commit: string): string[] {
  const git = (...args: string[]) => execFileSync("git", args, { cwd: ROOT }).toString().split("\0");
  const changed = git("diff", "-z", "--name-only", "--no-renames", commit, "--");
  return [...changed, ...git("ls-files", "-z", "--others", "--exclude-standard")].filter((path) =>
    path !== ""
  );
}

/** Returns the test files for some changed paths, and for each selection its reason. */
export function selectForChange(paths: readonly string[]): { files: string[]; reasons: string[] } {
  const prefixes = new Set<string>();
  const reasons = new Map<string, string>();
  for (const path of paths) {
    if (/^tests\/.*_test\.ts$/.test(path)) {
      prefixes.add(path);
      continue;
    }
    const [name, { suites }] = Object.entries(AREAS).find(([, area]) => startsWithAny(path, area.paths)) ??
      ["everything", { suites: [""] }];
    for (const suite of suites) prefixes.add(suite);
    if (!reasons.has(name)) reasons.set(name, `${name}, because of ${path}`);
  }
  // Nearly every test imports the client.
  const modules = new Set(paths.filter((path) => path !== "client/mod.ts"));
  const isSelected = (file: string) =>
    startsWithAny(file, [...prefixes]) || importsOf(file).some((path) => modules.has(path));
  return {
    files: ALL_FILES.filter(isSelected),
    reasons: [...reasons.values()],
  };
}

function importsOf(file: string): string[] {
  return [...sourceOf(file).matchAll(/from "(\.[^"]+)"/g)].map(([, path]) => posix.join(file, "..", path!));
}

function startsWithAny(path: string, prefixes: readonly string[]): boolean {
  return prefixes.some((prefix) => path.startsWith(prefix));
}
