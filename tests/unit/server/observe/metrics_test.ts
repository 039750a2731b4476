import { equal } from "node:assert/strict";
import { Histogram } from "../../../../server/observe/counters.ts";
import { gauge, type Metric, type MetricSources, renderMetrics } from "../../../../server/observe/metrics.ts";

/** The test metrics do not use their sources. */
const NONE = {} as MetricSources;

Deno.test("renderMetrics escapes help and labels, and formats numbers for Prometheus", () => {
  const metrics: Metric[] = [
    {
      name: "odd",
      type: "counter",
      labels: ["text", "other"],
      help: 'a\\b\n"c"',
      read: () => [
        { labels: { text: 'a\\b\n"c"', other: "" }, value: 1e21 },
        { labels: { text: "é{}=," }, value: 0.1 },
      ],
    },
    gauge("high", "up", () => Infinity),
    gauge("low", "down", () => -Infinity),
    gauge("process_none", "no number", () => NaN),
    { name: "empty", type: "gauge", labels: ["x"], help: "none", read: () => [] },
  ];
  const expected = String.raw`# HELP distrilock_odd a\\b\n"c"
# TYPE distrilock_odd counter
distrilock_odd{text="a\\b\n\"c\"",other=""} 1e+21
distrilock_odd{text="é{}=,"} 0.1
# HELP distrilock_high up
# TYPE distrilock_high gauge
distrilock_high +Inf
# HELP distrilock_low down
# TYPE distrilock_low gauge
distrilock_low -Inf
# HELP process_none no number
# TYPE process_none gauge
process_none NaN
# HELP distrilock_empty none
# TYPE distrilock_empty gauge
`;
  equal(renderMetrics(NONE, metrics), expected);
});

Deno.test("renderMetrics writes buckets, sum and count, even for an empty histogram", () => {
  const distribution = new Histogram([0.1, 1]);
  for (const seconds of [0.05, 0.5, 7]) distribution.record(1, seconds);
  const read = () => [
    { labels: { mode: "EX" }, distribution, cell: 1 },
    { distribution, cell: 0 },
  ];
  const metrics: Metric[] = [{
    name: "wait_seconds",
    type: "histogram",
    labels: ["mode"],
    help: "waits",
    read,
  }];
  const expected = `# HELP distrilock_wait_seconds waits
# TYPE distrilock_wait_seconds histogram
distrilock_wait_seconds_bucket{mode="EX",le="0.1"} 1
distrilock_wait_seconds_bucket{mode="EX",le="1"} 2
distrilock_wait_seconds_bucket{mode="EX",le="+Inf"} 3
distrilock_wait_seconds_sum{mode="EX"} 7.55
distrilock_wait_seconds_count{mode="EX"} 3
distrilock_wait_seconds_bucket{le="0.1"} 0
distrilock_wait_seconds_bucket{le="1"} 0
distrilock_wait_seconds_bucket{le="+Inf"} 0
distrilock_wait_seconds_sum 0
distrilock_wait_seconds_count 0
`;
  equal(renderMetrics(NONE, metrics), expected);
});
