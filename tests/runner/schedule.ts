/**
 * Splits test files into jobs, so that all jobs of a run end at about the same time.
 *
 * @module
 */
import { isEndToEnd } from "./files.ts";

/** The rough seconds of the slowest files, as a run lists them. A wrong figure only makes a run longer. */
const SLOW_FILES: Readonly<Record<string, number>> = {
  "tests/clients/go_test.ts": 240,
  "tests/clients/java_library_test.ts": 410,
  "tests/clients/java_test.ts": 300,
  "tests/clients/python_module_test.ts": 200,
  "tests/clients/typescript_test.ts": 220,
  "tests/e2e/cli/agents_test.ts": 250,
  "tests/e2e/cli/loss_test.ts": 230,
  "tests/e2e/cluster/chaos_test.ts": 320,
  "tests/e2e/cluster/etcd/dns_test.ts": 190,
  "tests/e2e/cluster/etcd/managed_test.ts": 210,
  "tests/e2e/cluster/etcd/runbook_members_test.ts": 490,
  "tests/e2e/cluster/etcd/three_hosts_test.ts": 290,
  "tests/e2e/cluster/postgres/chaos_test.ts": 80,
  "tests/e2e/cluster/postgres/one_service_test.ts": 230,
  "tests/e2e/cluster/postgres/survivor_test.ts": 210,
  "tests/e2e/deploy/compile_test.ts": 80,
  "tests/e2e/deploy/frozen_examples_test.ts": 120,
  "tests/e2e/deploy/image_test.ts": 360,
  "tests/e2e/deploy/platforms/emulated_test.ts": 410,
  "tests/e2e/deploy/setups_test.ts": 200,
  "tests/e2e/nfs/locks_test.ts": 310,
  "tests/e2e/web/page_test.ts": 240,
  "tests/unit/server/cluster/cluster_test.ts": 30,
  "tests/unit/server/cluster/standby_test.ts": 27,
  "tests/unit/server/cluster/slow_host_test.ts": 19,
  "tests/unit/server/cluster/early_release_test.ts": 18,
  "tests/unit/server/cluster/restore_test.ts": 16,
  "tests/unit/server/cluster/stall_test.ts": 14,
  "tests/unit/server/store/recovery_test.ts": 19,
  "tests/unit/server/store/kv_lineage_test.ts": 18,
  "tests/unit/server/jobs/schedule_test.ts": 11,
  "tests/conformance/native_sessions_test.ts": 20,
  "tests/conformance/path_locks_test.ts": 18,
  "tests/conformance/jobs_test.ts": 16,
  "tests/conformance/native_input_test.ts": 15,
  "tests/conformance/history_test.ts": 15,
  "tests/conformance/backup_test.ts": 12,
  "tests/tidy/tidy_test.ts": 11,
};

function secondsOf(file: string): number {
  return SLOW_FILES[file] ?? (file.startsWith("tests/conformance/") ? 3 : 1);
}

/** Returns a job for each end-to-end file, slowest first, and then at most `sharedCount` for all others. */
export function splitIntoJobs(files: readonly string[], sharedCount: number): string[][] {
  const sorted = files.toSorted((a, b) => secondsOf(b) - secondsOf(a));
  const shared = Array.from({ length: sharedCount }, () => ({ files: [] as string[], seconds: 0 }));
  for (const file of sorted.filter((file) => !isEndToEnd(file))) {
    const shortest = shared.reduce((a, b) => b.seconds < a.seconds ? b : a);
    shortest.files.push(file);
    shortest.seconds += secondsOf(file);
  }
  const jobs = [...sorted.filter(isEndToEnd).map((file) => [file]), ...shared.map(({ files }) => files)];
  return jobs.filter((files) => files.length > 0);
}
