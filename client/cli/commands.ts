/**
 * The table of client commands. It drives argument parsing, help, shell completion and the test of
 * `docs/reference/cli.md`. To add a command, add an entry here and implement its `run` function.
 *
 * @module
 */
import { VALUE_BYTES_MAX } from "../protocol/limits.ts";
import { breakLocks } from "./break.ts";
import type { Command, OptionSpec } from "./command.ts";
import { acquire, release, renew } from "./acquire.ts";
import { backup, restore, resumeGrants } from "./backup.ts";
import { history, top } from "./history.ts";
import { jobs } from "./jobs.ts";
import { limit } from "./limit.ts";
import { lead, lock } from "./lock.ts";
import { once } from "./once.ts";
import { OUTPUT_OPTION } from "./output.ts";
import { drain, explain, kick, ls, sessions, value, verify, watch, who } from "./requests.ts";
import { status } from "./status.ts";

/** Connection options shared by all commands that contact a daemon. */
export const SERVER_OPTIONS: readonly OptionSpec[] = [
  {
    name: "client-config",
    value: "PATH",
    isPath: true,
    help:
      "Read the servers, access key and CA from this file (default $DISTRILOCK_CLIENT_CONFIG, ~/.config/distrilock/client.json or /etc/distrilock/client.json)",
  },
  {
    name: "server",
    value: "ADDRESS,…",
    help:
      "Servers to try, in order: host, host:port, or a URL with distrilocks:// (TLS), ws:// or wss:// (default $DISTRILOCK_SERVER, or 127.0.0.1:13123)",
  },
  {
    name: "access-key-file",
    value: "PATH",
    isPath: true,
    help:
      "Authenticate with the access key in this file (default $DISTRILOCK_ACCESS_KEY_FILE, or the key in $DISTRILOCK_ACCESS_KEY)",
  },
  {
    name: "ca-file",
    value: "PATH",
    isPath: true,
    help:
      "CA certificates (PEM) to trust for distrilocks:// (default $DISTRILOCK_CA_FILE, the PEM in $DISTRILOCK_CA, or the runtime's CAs)",
  },
  {
    name: "connect-timeout",
    value: "TIME",
    help:
      "How long to keep trying to connect (default 2s for queries, 60s for locking commands and verify, 1h for once)",
  },
];

const PATTERN_HELP =
  "In a PATTERN, * matches any text, a backslash escapes *, / or itself, and a trailing / selects everything below it. Any other PATTERN is an exact name.";

const QUERY_OPTIONS = [OUTPUT_OPTION, ...SERVER_OPTIONS];

/** Returns `--no-wait` and `--wait`. `defaultWait` describes how long the command waits without them. */
function waitOptions(defaultWait = "unlimited"): readonly OptionSpec[] {
  return [
    { name: "no-wait", short: "n", help: "Fail immediately if the lock is unavailable" },
    {
      name: "wait",
      short: "w",
      value: "TIME",
      help:
        `Maximum time to wait for the lock, in seconds or with a unit: 500ms, 30s, 1h30m (default ${defaultWait})`,
    },
  ];
}

const TOKEN_OPTION: OptionSpec = { name: "token", value: "N", help: "The lock's fencing token" };

const SLOT_OPTION: OptionSpec = {
  name: "slot",
  value: "N",
  help: "Match only this semaphore slot",
};
const AUDIT_REASON_OPTION: OptionSpec = {
  name: "reason",
  value: "TEXT",
  help: "Explanation sent to the affected client and recorded in the audit log",
};

const MODE_OPTION: OptionSpec = {
  name: "mode",
  short: "m",
  value: "MODE",
  choices: ["NL", "CR", "CW", "PR", "PW", "EX", "shared", "update", "exclusive"],
  help: "Lock mode: shared (PR), update (PW), exclusive (EX), NL, CR or CW (default exclusive)",
};

const TREE_OPTION: OptionSpec = {
  name: "tree",
  help: "Treat NAME as a path. Above and below it, only other --tree locks conflict",
};

const CHOICE_OPTIONS: readonly OptionSpec[] = [
  { name: "any", value: "N", help: "Acquire whichever N of the names are available first" },
  { name: "slots", value: "N", help: "Use NAME as a semaphore with N slots (at most 10000)" },
  { name: "take", value: "N", help: "Acquire N semaphore slots atomically (default 1)" },
];

const QUEUE_OPTIONS: readonly OptionSpec[] = [
  {
    name: "priority",
    value: "N",
    help: "Pass waiters with a lower priority, from -1000 to 1000 (default 0)",
  },
  {
    name: "supersede",
    help:
      "Cancel your earlier waiters for the same names that also use --supersede, so that only the last to arrive runs",
  },
];

const REENTRANT_OPTION: OptionSpec = {
  name: "reentrant",
  help: "If an enclosing distrilock command holds the lock, run CMD under that lock instead of failing",
};

const LABEL_OPTION: OptionSpec = {
  name: "label",
  value: "KEY=VALUE",
  repeats: true,
  help: "Attach a metadata label; can be used up to 8 times",
};

const ATTEMPT_OPTION: OptionSpec = {
  name: "attempt",
  value: "N",
  help: "Start attempt N, which revokes earlier attempts, and print the new token that later commands need",
};

/** The options that select a lease. */
const KEY_OPTIONS: readonly OptionSpec[] = [
  {
    name: "key-file",
    value: "PATH",
    isPath: true,
    help: "Read the lease key, name and token from this file, written by acquire",
  },
  { name: "key", value: "KEY", help: "The lease key, if there is no --key-file (default $DISTRILOCK_KEY)" },
  {
    name: "token",
    value: "N",
    help:
      "Fail unless the lock has this fencing token; required after --attempt, and to release by a key that you chose",
  },
];

const SCHEDULE_OPTIONS: readonly OptionSpec[] = [
  {
    name: "schedule",
    value: "CRON",
    repeats: true,
    help: 'When the job is due: "0 3 * * *", @daily, or six fields with seconds first; repeatable',
  },
  {
    name: "every",
    value: "TIME",
    help: "Use fixed periods instead: 1h starts on the hour, 1d at midnight, 7d on Monday",
  },
  {
    name: "tz",
    value: "ZONE",
    help: "Time zone of the periods, such as Europe/Berlin (default: $CRON_TZ, the job's, or this host's)",
  },
];

/** The options of `lock` and `once`. */
const RUN_OPTIONS: readonly OptionSpec[] = [
  {
    name: "exit-code",
    short: "E",
    value: "CODE",
    help: "Exit code if the lock is not acquired (default 75)",
  },
  {
    name: "quiet",
    short: "q",
    help: "Suppress messages about waiting and about a busy lock",
  },
  {
    name: "reason",
    value: "TEXT",
    help: "Description shown to other clients (default CMD without its arguments)",
  },
  LABEL_OPTION,
  {
    name: "grace",
    value: "TIME",
    help:
      "How long the server keeps the lock after it last heard from this command; 0 releases it at a disconnect (default the server's --default-grace, normally 30s; raised to up to 10m for once, and to cover 4 times --kill-after)",
  },
  {
    name: "ttl",
    value: "TIME",
    help: "Expire the lock this long after its last renewal; renewal is automatic while CMD runs",
  },
  {
    name: "at-least",
    value: "TIME",
    help:
      "Hold the lock at least this long, even if CMD exits sooner, so that clock skew between hosts cannot make a short cron job run twice",
  },
  { name: "max-hold", value: "TIME", help: "Terminate CMD and release the lock within this time" },
  {
    name: "on-lost",
    value: "ACTION",
    choices: ["term", "kill", "ignore"],
    help: "What to do with CMD if the lock is lost: term, kill or ignore (default term)",
  },
  {
    name: "kill-after",
    value: "TIME",
    help:
      "Delay between SIGTERM and SIGKILL if the lock is lost; at most half of --grace, --ttl and --max-hold (default 3s)",
  },
  ...SERVER_OPTIONS,
];

/** The commands, in the order that `--help` lists them within each group. */
export const COMMANDS: readonly Command[] = [
  {
    name: "lock",
    group: "locking",
    operands: "NAME… [OPTION…] -- CMD [ARG…]",
    summary: "Run a command while holding a lock",
    description:
      `Waits for the lock, runs CMD without a shell, and releases the lock when CMD exits. Multiple names are acquired atomically. Standard streams, signals and the exit code (128+n for signal n) are passed through.

CMD receives DISTRILOCK_NAME, DISTRILOCK_TOKEN, DISTRILOCK_MODE and DISTRILOCK_SESSION, plus DISTRILOCK_SLOT and DISTRILOCK_EXPIRES (Unix time in milliseconds) where they apply. Multiple names are sorted and tab-separated, with their space-separated tokens in the same order.

If the lock is lost or about to expire, CMD and its subprocesses are terminated and the exit code is 76. On expiry, they are terminated before another client can acquire the lock.`,
    options: [
      MODE_OPTION,
      TREE_OPTION,
      ...CHOICE_OPTIONS,
      ...QUEUE_OPTIONS,
      REENTRANT_OPTION,
      ...waitOptions(),
      ...RUN_OPTIONS,
    ],
    examples: [
      [
        "distrilock lock deploy -- make deploy",
        "Deploy from one host at a time",
      ],
      [
        "distrilock lock rotate -n -E 0 --at-least 1m -- /usr/local/bin/rotate",
        "In cron: run on one host, and skip on hosts that start within a minute",
      ],
      ['distrilock lock deploy -w 5m --reason "$USER: release 7" -- make deploy', "Wait up to five minutes"],
      [
        "distrilock lock report -m shared -- sh -c 'psql -v token=$DISTRILOCK_TOKEN -f report.sql'",
        "Take a shared lock and pass its fencing token to the database",
      ],
      [
        "distrilock lock site/assets --tree -- make assets",
        "Also exclude --tree locks on site or site/assets/css",
      ],
      [
        "distrilock lock api --slots 5 -- ./import.sh",
        "Allow five concurrent imports, each with its own DISTRILOCK_SLOT",
      ],
    ],
    run: lock,
  },
  {
    name: "once",
    group: "jobs",
    operands: "NAME [OPTION…] -- CMD [ARG…]",
    summary: "Run a scheduled job once per period across all hosts",
    description:
      `Runs CMD under a lock unless it has already succeeded (exited with 0) on any host in the current period, which lasts from one scheduled time to the next. Requires --schedule or --every. Cron or a timer still has to start this command.

If the job has succeeded, is paused or is not due yet, exits with 0 and prints a message only on a terminal. If the period has no attempts left, exits with 1. If another host is running CMD, waits for that run until the period ends, and takes over if it fails. A run that fails or dies halfway is repeated up to --attempts times, so make CMD idempotent. Use "jobs" to see the recorded runs.

CMD receives DISTRILOCK_DUE (the start of the period, in ISO 8601), DISTRILOCK_ATTEMPT and DISTRILOCK_LAST_SUCCESS (the due time of the last successful run).`,
    options: [
      ...SCHEDULE_OPTIONS,
      {
        name: "attempts",
        value: "N",
        help: "Most runs per period on all hosts together; 1 means at most once (default 3)",
      },
      {
        name: "start-next",
        help: "If the job is new, wait for its next scheduled time instead of catching up",
      },
      {
        name: "capture",
        help: "When CMD fails, store the last 2 KB of its stderr on the server, for all who may read the job",
      },
      { name: "no-capture", help: "Keep CMD's output on this host (the default)" },
      {
        ...OUTPUT_OPTION,
        choices: ["json", "jsonl"],
        help: "If the job is skipped, print why as json or jsonl",
      },
      { name: "force", help: "Run CMD even if it has succeeded, has no attempts left or is paused" },
      ...waitOptions("until the period ends, or unlimited with --force"),
      ...RUN_OPTIONS.filter(({ name }) => name !== "at-least"),
    ],
    examples: [
      [
        '0 3 * * *  distrilock once nightly --schedule "0 3 * * *" -- /usr/local/bin/backup',
        "For one backup per night, add to every host's crontab, below a PATH line",
      ],
      ["distrilock once sync --every 1h --force -- ./sync.sh", "Run an hourly job again by hand"],
    ],
    run: once,
  },
  {
    name: "jobs",
    group: "jobs",
    operands: "[PATTERN]",
    summary: "Show the status and recent runs of scheduled jobs",
    description:
      `Lists the jobs that "once" has run as ok, pending, running, failed, overdue, paused or postdated. With an exact name, also shows the last ten runs and the cause of the latest failure, or exits with 1 if there is no such job. --register, --pause, --resume and --remove take one literal name.

${PATTERN_HELP}`,
    options: [
      { name: "check", help: "Show only the jobs that need attention, and exit with 1 if there are any" },
      {
        name: "register",
        help: "Expect a new job on --schedule or --every, so that it is overdue if it never starts",
      },
      ...SCHEDULE_OPTIONS,
      { name: "pause", help: "Skip the job on every host, without alerts" },
      { name: "resume", help: "End the pause of the job" },
      { name: "remove", help: "Delete the record of the retired job" },
      ...QUERY_OPTIONS,
    ],
    examples: [
      ["distrilock jobs nightly", "Show where and when the job ran"],
      ["distrilock jobs --check", "In cron or a monitor: stay silent unless a job needs attention"],
    ],
    run: jobs,
  },
  {
    name: "lead",
    group: "jobs",
    operands: "NAME [OPTION…] -- CMD [ARG…]",
    summary: "Run a command on one elected host, with failover",
    description:
      `Start this on several hosts. One becomes the leader and runs CMD while the others stand by. If leadership is lost, CMD is terminated. If CMD exits, leadership passes to the next host. In both cases this host rejoins the queue and restarts CMD when it is re-elected.

Exits with CMD's exit code after SIGINT, SIGTERM or SIGQUIT, or if CMD cannot be started.`,
    options: [
      {
        name: "value",
        value: "TEXT",
        help: "Value to publish while leading, such as this host's address",
      },
      LABEL_OPTION,
      {
        name: "priority",
        value: "N",
        help:
          "Prefer this host to standbys with a lower priority, from -1000 to 1000; never deposes a leader (default 0)",
      },
      {
        name: "failover",
        value: "TIME",
        help:
          "Longest time until another host replaces a leader that has crashed, frozen or been cut off; a leader outlasts a server outage of about half this time (default 15s, or 4 times --kill-after if longer)",
      },
      {
        name: "kill-after",
        value: "TIME",
        help:
          "Delay between SIGTERM and SIGKILL if leadership is lost; at most a quarter of --failover (default 2s, and in proportion for another --failover)",
      },
      ...SERVER_OPTIONS,
    ],
    examples: [
      [
        "distrilock lead scheduler --value http://$HOSTNAME:8080 -- /usr/local/bin/scheduler",
        "Run on every host to keep one scheduler active",
      ],
      ["distrilock who scheduler", "Show the current leader"],
    ],
    run: lead,
  },
  {
    name: "acquire",
    group: "locking",
    operands: "NAME… --ttl TIME [OPTION…]",
    summary: "Acquire a lock and keep it after exiting",
    description:
      `Waits for the lock and exits with 0, leaving it held as a lease until you run "release" or the TTL expires. Use this to hold a lock across CI steps or service hooks. For a single command, prefer "lock".

Writes DISTRILOCK_KEY (the lease key), DISTRILOCK_NAME and DISTRILOCK_TOKEN (the fencing token) as shell assignments to --key-file or standard output. "renew" and "release" need the lease key, the same servers, and an access key for the same subject.`,
    options: [
      { name: "ttl", value: "TIME", help: "Expire the lock after this time unless it is renewed" },
      {
        name: "key-file",
        value: "PATH",
        isPath: true,
        help:
          "Write the lease key to this file (mode 0600) instead of standard output; replaces an existing file unless its lock is still held",
      },
      {
        name: "key",
        value: "KEY",
        help:
          "Use this lease key instead of a random one; if it already has the lock, extend that to at least --ttl",
      },
      {
        name: "only-new",
        help: "Fail as busy if --key already has the lock or waits for it, and extend nothing",
      },
      ATTEMPT_OPTION,
      MODE_OPTION,
      TREE_OPTION,
      ...CHOICE_OPTIONS,
      ...QUEUE_OPTIONS,
      ...waitOptions(),
      ...RUN_OPTIONS.filter(({ name }) => ["exit-code", "quiet", "label"].includes(name)),
      {
        name: "reason",
        value: "TEXT",
        help: 'Description shown to other clients (default "distrilock acquire")',
      },
      ...SERVER_OPTIONS,
    ],
    examples: [
      ["distrilock acquire deploy --ttl 10m -w 30m --key-file deploy.key", "First step of a CI job"],
      ["distrilock release --key-file deploy.key", "Last step, even if the job failed"],
    ],
    run: acquire,
  },
  {
    name: "renew",
    group: "locking",
    operands: "[NAME]",
    summary: "Renew a lock taken with acquire",
    description:
      "Restarts the TTL of a lease from acquire, a client library or the HTTP API. NAME is needed only if the key has several. Exits with 76 if the lock is no longer held.",
    options: [
      { name: "ttl", value: "TIME", help: "The new TTL (default: the current one)" },
      ATTEMPT_OPTION,
      ...KEY_OPTIONS,
      ...SERVER_OPTIONS,
    ],
    examples: [
      ["distrilock renew --key-file deploy.key", "Renew before a long CI step"],
      ["distrilock renew export/42 --attempt 2", "Take over from a job's first delivery"],
    ],
    run: renew,
  },
  {
    name: "release",
    group: "locking",
    operands: "[NAME]",
    summary: "Release a lock taken with acquire",
    description:
      "Releases the lock and deletes the key file. Exits with 76 if the lock was already lost, which means that some work may have run unprotected. The file is then kept, in case --server named the wrong servers. Does nothing if the file is missing or empty.",
    options: [...KEY_OPTIONS, ...SERVER_OPTIONS],
    examples: [["distrilock release --key-file deploy.key", "Last step of a CI job, even if the job failed"]],
    run: release,
  },
  {
    name: "ls",
    group: "inspection",
    operands: "[PATTERN]",
    summary: "List locks that have holders, waiters or a limit",
    description: `Lists the server's locks with their holders, waiters and limits.

${PATTERN_HELP}`,
    options: QUERY_OPTIONS,
    examples: [
      ["distrilock ls invoice/", "List locks under invoice/"],
      ["distrilock ls -o jsonl | jq -r 'select(.waitingCount > 0).name'", "List locks that have waiters"],
    ],
    run: ls,
  },
  {
    name: "who",
    group: "inspection",
    operands: "NAME",
    summary: "Show a lock's holders and waiters",
    description:
      "Shows who holds or is waiting for a lock, for how long, and why. Includes other programs that hold its lock file.",
    options: QUERY_OPTIONS,
    examples: [
      ["distrilock who deploy", "Show who is deploying"],
      ["distrilock who deploy -o json | jq .held[].token", "Get the holder's fencing token"],
    ],
    run: who,
  },
  {
    name: "explain",
    group: "inspection",
    operands: "NAME",
    summary: "Show what is blocking a lock",
    description:
      "Shows a lock's holders and queue, marking what blocks each waiter with ←. Then does the same for any locks that those holders are waiting for. For a free lock, shows its last holder. With -o jsonl, prints one line per lock.",
    options: QUERY_OPTIONS,
    examples: [["distrilock explain invoice/42", "Find out why a request is still waiting"]],
    run: explain,
  },
  {
    name: "history",
    group: "inspection",
    operands: "[PATTERN]",
    summary: "Show who held and waited for locks, and how that ended",
    description:
      `Lists holds and waits by the time of their request, with the server's restarts in between. BLOCKER is the client that was in the way when the request arrived. A message on standard error says if entries may be missing.

A TIME is a duration before now (2h), a local time (03:00, "yesterday 03:00" or "2027-01-31 03:00:15") or an ISO 8601 timestamp. With -o wide, times have milliseconds.

${PATTERN_HELP}`,
    options: [
      { name: "since", value: "TIME", help: "Start of the time range" },
      { name: "until", value: "TIME", help: "End of the time range" },
      {
        name: "at",
        value: "TIME",
        help: "Show only who was holding or waiting during this second, minute or day",
      },
      { name: "token", value: "N", help: "Show only the holder of this fencing token" },
      { name: "client", value: "TEXT", help: "Show only clients whose name@host contains this text" },
      { name: "min-wait", value: "DURATION", help: "Show only requests that waited at least this long" },
      { name: "min-hold", value: "DURATION", help: "Show only holds that lasted at least this long" },
      {
        name: "notable",
        help: "Show losses, then failed jobs and waits, then requests that took a second or longer",
      },
      {
        name: "overview",
        help: "Count holds, waits, failures and losses over time (default range: 24 hours)",
      },
      { name: "limit", value: "N", help: "Show at most N rows, up to 1,000 (default 50)" },
      ...QUERY_OPTIONS,
    ],
    examples: [
      ["distrilock history deploy --at 03:00", "Find out who held the lock last night"],
      ["distrilock history invoice/42 --token 1805", "Find out whose write the database rejected"],
      ["distrilock history 'order/*' --since 2h --notable", "Show what went wrong or was slow"],
    ],
    run: history,
  },
  {
    name: "top",
    group: "inspection",
    operands: "[PATTERN]",
    summary: "Rank locks by the time spent waiting for them",
    description:
      `Shows the most contended locks in the history. Names such as order/123 are grouped as order/*. Pass a group as PATTERN to rank its members. Times are written as for "history".

${PATTERN_HELP}`,
    options: [
      { name: "since", value: "TIME", help: "Start of the time range (default: 24 hours before its end)" },
      { name: "until", value: "TIME", help: "End of the time range" },
      { name: "limit", value: "N", help: "Show the first N names (default 20)" },
      {
        name: "sort",
        value: "COLUMN",
        help: "Sort by waited (default), longest-wait, grants, not-granted, losses or longest-hold",
      },
      ...QUERY_OPTIONS,
    ],
    examples: [
      ["distrilock top --since 1h", "Find the most contended locks"],
      ["distrilock top 'order/*'", "Find the most contended order"],
    ],
    run: top,
  },
  {
    name: "watch",
    group: "inspection",
    operands: "[PATTERN]",
    summary: "Stream lock events",
    description:
      `Prints events for locks that match PATTERN until interrupted: waiting, granted, converted, released, lost, broken and abandoned. A resync event means that a limit has changed, or that the reader fell behind and events were dropped; run ls for the current state. For JSON output, use -o jsonl.

${PATTERN_HELP}`,
    options: QUERY_OPTIONS,
    examples: [
      ["distrilock watch invoice/", "Watch locks under invoice/"],
      ["distrilock watch -o jsonl >>/var/log/locks.jsonl", "Log all events with timestamps"],
    ],
    run: watch,
  },
  {
    name: "value",
    group: "locking",
    operands: "NAME [TEXT]",
    summary: "Get or set the value stored with a lock",
    description:
      `Without TEXT, prints the stored value without waiting for the lock. Exits with 1 if there is no value. If the last writer died while holding the lock, or the store has lost data since, the value is invalid: it is still printed, but the exit code is 76.

With TEXT, acquires NAME in update (PW) mode, stores TEXT (up to ${VALUE_BYTES_MAX} bytes; '' deletes the value) and releases the lock. Exits with 75 if the lock is not acquired in time.`,
    options: [...waitOptions(), ...QUERY_OPTIONS],
    examples: [
      ["distrilock value import", "Read the last import's checkpoint"],
      ["distrilock value import 'page 7'", "Save a checkpoint"],
    ],
    run: value,
  },
  {
    name: "verify",
    group: "locking",
    operands: "[NAME --token N]",
    summary: "Check whether a lock is still held",
    description:
      `Exits with 0 if NAME is held with fencing token N, and with 76 if not. Without arguments, checks the locks of the enclosing "distrilock lock" command.

The lock can be lost right after the check. For full protection, have the resource you write to check the fencing token.`,
    options: [TOKEN_OPTION, SLOT_OPTION, ...SERVER_OPTIONS],
    examples: [
      ["distrilock verify && rm -rf /srv/old", "Under distrilock lock: check before an irreversible step"],
      ["distrilock verify deploy --token 1805", "Check a specific token"],
    ],
    run: verify,
  },
  {
    name: "sessions",
    group: "inspection",
    operands: "",
    summary: "List client sessions",
    description:
      "Lists the server's sessions, including this command's own. A detached session has lost its connection and can be resumed until its grace period expires.",
    options: QUERY_OPTIONS,
    examples: [[
      "distrilock sessions -o jsonl | jq -r 'select(.locks > 10).client.host'",
      "Find hosts with a session that holds more than 10 locks",
    ]],
    run: sessions,
  },
  {
    name: "status",
    group: "operation",
    operands: "",
    summary: "Show server status and cluster health",
    description:
      "Shows the server's version, uptime, guarantee level, usage counts and certificate expiry. With several servers, also shows each of them. With etcd, also shows its members and how many more failures the cluster tolerates. With PostgreSQL, also shows its primary. Add -o wide to include the limits.",
    options: [{ name: "check", help: "Exit with 1 if the server or cluster is degraded" }, ...QUERY_OPTIONS],
    examples: [
      ["distrilock status --check", "Check a cluster before restarting a server"],
      ["distrilock status -o json | jq .counts.waiters", "Count waiting requests"],
    ],
    run: status,
  },
  {
    name: "break",
    group: "unblocking",
    operands: "PATTERN --reason TEXT",
    summary: "Force-release other clients' locks",
    description:
      `Force-releases locks and notifies their holders. Use it when a holder is dead or stuck. Shows the held locks that match, asks for confirmation, and breaks each by its fencing token, so a lock that has changed hands since is left alone. Exits with 1 if nothing matches or you decline. With -o json, prints the former holders.

With --token, takes one literal name and does not ask. If that lock has changed hands, the exit code is 76.

${PATTERN_HELP}`,
    options: [
      { name: "yes", short: "y", help: "Do not ask for confirmation; required without a terminal" },
      { name: "dry-run", help: "Only show the locks that would be released" },
      TOKEN_OPTION,
      SLOT_OPTION,
      AUDIT_REASON_OPTION,
      ...QUERY_OPTIONS,
    ],
    examples: [
      ["distrilock break export/ --reason 'leaked by a bug'", "Free all locks under export/"],
      ["distrilock break deploy --token 1805 --reason 'app3 crashed'", "Free a dead host's lock"],
    ],
    run: breakLocks,
  },
  {
    name: "limit",
    group: "unblocking",
    operands: "NAME [N]",
    summary: "Lower or pause a semaphore without deploying its workers",
    description:
      `Lets at most N slots of the semaphore NAME be in use, whatever --slots its clients pass. With 0, pauses the semaphore. The limit applies at once, also to requests that are waiting, and stays until you clear it. It never raises the size, and never takes a slot from a holder. A request that takes all of its slots ignores the limit. NAME is a literal name, not a pattern.

Without N, shows the limit, or exits with 1 if there is none. "ls" shows all limits.`,
    options: [{ name: "clear", help: "Remove the limit" }, ...QUERY_OPTIONS],
    examples: [
      ["distrilock limit api 3", "Let only three workers call the API"],
      ["distrilock limit api 0", "Start no more calls"],
      ["distrilock limit api --clear", "Return to the size that the workers request"],
    ],
    run: limit,
  },
  {
    name: "kick",
    group: "unblocking",
    operands: "SESSION --reason TEXT",
    summary: "Terminate another client's session",
    description:
      'Terminates a session, releases its locks, cancels its pending requests and notifies the client. Get the session id from "distrilock sessions". Exits with 76 if the session does not exist.',
    options: [AUDIT_REASON_OPTION, ...QUERY_OPTIONS],
    examples: [["distrilock kick hq2v7m1x --reason 'stuck since noon'", "Remove a stuck client"]],
    run: kick,
  },
  {
    name: "drain",
    group: "operation",
    operands: "",
    summary: "Shut the server down gracefully",
    description:
      "Stops the server as SIGTERM does. Leases and locks with a grace period pass to another server, or survive a restart. Other holders have until the server's --drain-timeout to finish. This command returns immediately. With -o json, prints the remaining milliseconds as closesIn.",
    options: QUERY_OPTIONS,
    examples: [["distrilock drain --server distrilock://app3", "Drain app3 before powering it off"]],
    run: drain,
  },
  {
    name: "backup",
    group: "recovery",
    operands: "FILE",
    summary: "Save a running server's data to a file",
    description:
      "Saves the values, job records, limits and fencing token floor of any store. Held locks are listed but not saved. FILE is replaced only once the new backup is complete. Requires the admin permission.",
    options: QUERY_OPTIONS,
    examples: [["distrilock backup locks.backup", "Back up a server or a cluster"]],
    run: backup,
  },
  {
    name: "restore",
    group: "recovery",
    operands: "FILE",
    summary: "Load a backup into a new server",
    description:
      "Loads a backup into a running server with any kind of store, and raises its fencing tokens above the old server's. Stop the clients and the old server first. Nothing changes if FILE is damaged, or if the server already has values, jobs or locks. If a restore is interrupted, repeat it. Grants then pause for 60 s or more, and the values are marked invalid, because the backup may be outdated. Requires the admin permission.",
    options: [
      { name: "force", help: "Restore even if locks were held during the backup, and reserve their names" },
      {
        name: "up-to-date",
        help: "Nothing has changed since the backup: skip the pause, and keep the values valid",
      },
      { name: "tokens-above", value: "TOKEN", help: "Make all future fencing tokens exceed TOKEN" },
      ...QUERY_OPTIONS,
    ],
    examples: [["distrilock restore locks.backup --server distrilock://lock1", "Move to a new cluster"]],
    run: restore,
  },
  {
    name: "resume-grants",
    group: "recovery",
    operands: "",
    summary: "End the pause after a recovery",
    description:
      "After a power failure, a repair, a restore, a database failover or a loss of etcd's data, the server grants no locks until the holders of any missing locks have given up. This command ends that pause. Run it only if those holders have stopped. Requires the admin permission.",
    options: SERVER_OPTIONS,
    examples: [["distrilock resume-grants", "After stopping all clients"]],
    run: resumeGrants,
  },
];
