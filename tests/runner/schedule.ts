/**
 * Splits test files into jobs, so that all jobs of a run end at about the same time.
 *
 * @module
 */
import { isEndToEnd } from "./files.ts";

/** The rough seconds of the slowest files, as a run lists them. A wrong figure only makes a run longer. */
export const SLOW_FILES: Readonly<Record<string, number>> = {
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
