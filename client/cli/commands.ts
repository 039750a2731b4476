/**
 * The commands of the client in one table, from which their parsing, their help, their completion and the
 * check of `docs/reference/cli.md` are derived. To add a command, add a row here and the function that it names.
 *
 * @module
 */
import { VALUE_BYTES_MAX } from "../protocol/limits.ts";
import type { Command, OptionSpec } from "./command.ts";
import { acquire, release, renew } from "./acquire.ts";
import { lead, lock, once } from "./lock.ts";
import { OUTPUT_OPTION } from "./output.ts";
import {
  breakLock,
  drain,
  explain,
  kick,
  ls,
  sessions,
  status,
  value,
  verify,
  watch,
  who,
} from "./requests.ts";

/** The options for reaching a daemon. */
export const SERVER_OPTIONS: readonly OptionSpec[] = [
  {
    name: "server",
    value: "URL,…",
    help:
      "the daemons, tried in this order: distrilock://host:port, ws:// or wss:// (DISTRILOCK_SERVER, or distrilock://127.0.0.1:13123)",
  },
  {
    name: "access-key-file",
    value: "PATH",
    isPath: true,
    help: "file with the access key that says who you are (DISTRILOCK_ACCESS_KEY_FILE, or none)",
  },
  {
    name: "ca-file",
    value: "PATH",
    isPath: true,
    help:
      "PEM file of the authorities to trust for distrilocks:// (DISTRILOCK_CA_FILE, or those of the runtime)",
  },
  {
    name: "connect-timeout",
    value: "TIME",
    help: "how long to try to reach a daemon (2s; mcp 10s, locks and verify 60s, once 1h)",
  },
];

const ASK_OPTIONS = [OUTPUT_OPTION, ...SERVER_OPTIONS];

const WAIT_OPTIONS: readonly OptionSpec[] = [
  { name: "no-wait", short: "n", help: "do not wait: end at once when the lock is not free" },
  {
    name: "wait",
    short: "w",
    value: "TIME",
    help: "longest wait for the lock: seconds, or 500ms, 30s, 5m, 2h (for ever)",
  },
];

const TOKEN_OPTION: OptionSpec = { name: "token", value: "N", help: "the fencing token of the lock" };

const SLOT_OPTION: OptionSpec = {
  name: "slot",
  value: "N",
  help: "the slot whose token it is, since two slots can have the same (any)",
};
const WHY_OPTION: OptionSpec = {
  name: "reason",
  value: "TEXT",
  help: "why: for the client and the daemon's audit log",
};

const MODE_OPTION: OptionSpec = {
  name: "mode",
  short: "m",
  value: "MODE",
  choices: ["NL", "CR", "CW", "PR", "PW", "EX", "shared", "update", "exclusive"],
  help: "NL CR CW PR PW EX, or shared (PR), update (PW), exclusive (EX)",
};

const TREE_OPTION: OptionSpec = {
  name: "tree",
  help: "take NAME as a path, and lock everything below it too",
};

const CHOICE_OPTIONS: readonly OptionSpec[] = [
  { name: "any", value: "N", help: "take N of the names, whichever are free first" },
  { name: "slots", value: "N", help: "let N hold the name at once (64 at most), each in a slot of its own" },
  { name: "take", value: "N", help: "take N of the --slots, all or none (1)" },
];

const LABEL_OPTION: OptionSpec = {
  name: "label",
  value: "KEY=VALUE",
  repeats: true,
  help: "a word for people and their tools, shown wherever the lock is; at most 8",
};

const KEY_FILE_OPTION: OptionSpec = {
  name: "key-file",
  value: "PATH",
  isPath: true,
  help: "the file with the key that acquire wrote (DISTRILOCK_KEY)",
};

/** The options of `lock` and `once`. */
const RUN_OPTIONS: readonly OptionSpec[] = [
  ...WAIT_OPTIONS,
  { name: "exit-code", short: "E", value: "CODE", help: "exit code when the lock was not acquired (75)" },
  {
    name: "quiet",
    short: "q",
    help: "do not say who holds the lock after 2 s of waiting, nor that it was not acquired",
  },
  { name: "reason", value: "TEXT", help: "why, for those who wait (the first word of CMD)" },
  LABEL_OPTION,
  {
    name: "grace",
    value: "TIME",
    help:
      "how long the daemon keeps the lock when the connection is lost: to reconnect, or to end CMD; 0: not at all (30s, for once 10m, four times --kill-after, or --at-least, whichever is longest)",
  },
  {
    name: "ttl",
    value: "TIME",
    help: "end the lock this long after its last renewal; it is renewed while CMD runs (none)",
  },
  {
    name: "at-least",
    value: "TIME",
    help:
      "keep the name locked at least this long, also when CMD ends before: for short commands that cron starts on many hosts, whose clocks differ (not at all)",
  },
  { name: "max-hold", value: "TIME", help: "end CMD and the lock after this time (never)" },
  {
    name: "on-lost",
    value: "WHAT",
    choices: ["term", "kill", "ignore"],
    help: "what happens to CMD when the lock is lost: term, kill, or ignore (term)",
  },
  {
    name: "kill-after",
    value: "TIME",
    help:
      "how long CMD may clean up after the TERM of --on-lost; at most half of --grace, --ttl and --max-hold (5s)",
  },
  ...SERVER_OPTIONS,
];

/** The commands, in the order of the help. */
export const COMMANDS: readonly Command[] = [
  {
    name: "lock",
    operands: "NAME… [OPTION…] -- CMD [ARG…]",
    summary: "run a command while holding a lock",
    about:
      `Waits for the lock, runs CMD without a shell while holding it, and ends with CMD's exit code (128+n when signal n ended it). Input, output and signals are CMD's. The lock is released as soon as CMD ends. Several names are locked all or none.

CMD finds its lock in DISTRILOCK_NAME, _TOKEN, _MODE, _SESSION, _SLOT if it has one, and _EXPIRES (milliseconds since 1970) if it expires. Several names are sorted, their tokens in the same order, with a space between.

When the lock is lost, or will soon be uncertain, CMD and all that it started is ended: before another client gets the lock, where that can be foreseen. The exit code is 76 then.`,
    options: [MODE_OPTION, TREE_OPTION, ...CHOICE_OPTIONS, ...RUN_OPTIONS],
    examples: [
      [
        "distrilock lock deploy -- make deploy",
        "one host at a time; each runs it: for once a night see once",
      ],
      [
        "distrilock lock rotate -n -E 0 --at-least 1m -- /usr/local/bin/rotate",
        "in cron: one host runs it, those that start within a minute do nothing",
      ],
      ['distrilock lock deploy -w 5m --reason "$USER: release 7" -- make deploy', "wait for five minutes"],
      [
        "distrilock lock report -m shared -- sh -c 'psql -v token=$DISTRILOCK_TOKEN -f report.sql'",
        "readers together, with the fencing token",
      ],
      ["distrilock lock site/assets --tree -- make assets", "nothing below site/assets is built meanwhile"],
      [
        "distrilock lock api --slots 5 -- ./import.sh",
        "five at once; DISTRILOCK_SLOT tells which of them it is",
      ],
    ],
    run: lock,
  },
  {
    name: "once",
    operands: "NAME --every TIME [OPTION…] -- CMD [ARG…]",
    summary: "run a command unless it was done on any host within a time",
    about:
      `Runs CMD under a lock, as lock does, unless it was done on any host within --every; then it ends with 0, and says so at a terminal only. While CMD runs on another host it waits, and runs CMD if that one fails. CMD is done when it ends with 0.

The daemon remembers when it was done, also after a restart. Use the NAME for nothing else.`,
    options: [
      {
        name: "every",
        value: "TIME",
        help: "the time from one run to the next, 24h for a daily one",
      },
      ...RUN_OPTIONS,
    ],
    examples: [
      [
        "17 3 * * *  /usr/local/bin/distrilock once nightly --every 24h -- /usr/local/bin/backup",
        "in the crontab of every host",
      ],
    ],
    run: once,
  },
  {
    name: "lead",
    operands: "NAME [OPTION…] -- CMD [ARG…]",
    summary: "run a command on one host, and on another when that fails",
    about:
      `Start it on several hosts: one of them leads and runs CMD, the others wait for their turn. When leadership is lost, CMD is ended as by lock, and starts again when this host leads again. When CMD ends by itself, another host may lead.

A signal that ends CMD ends lead, with CMD's exit code. So does a CMD that cannot be run.`,
    options: [
      {
        name: "value",
        value: "TEXT",
        help: "what others read of this leader, for example its address (nothing)",
      },
      LABEL_OPTION,
      {
        name: "grace",
        value: "TIME",
        help: "how long nobody else can lead when the connection is lost (30s, or four times --kill-after)",
      },
      {
        name: "kill-after",
        value: "TIME",
        help: "how long CMD may clean up after the TERM; at most half of --grace (5s)",
      },
      ...SERVER_OPTIONS,
    ],
    examples: [
      [
        "distrilock lead scheduler --value http://$HOSTNAME:8080 -- /usr/local/bin/scheduler",
        "the same service on three hosts",
      ],
      ["distrilock who scheduler", "who leads, and where?"],
    ],
    run: lead,
  },
  {
    name: "acquire",
    operands: "NAME… --ttl TIME [OPTION…]",
    summary: "lock, and leave the release to a later command",
    about:
      `For the steps of a CI job, and for service managers; where one command can do all the work, use lock. Waits for the lock and ends with 0 while it is held: until release, or until --ttl is over, if renew does not come before.

Whoever has the key can renew and release the lock, at the same daemons and with an access key of the same subject. It is written to --key-file, or else printed, as lines for a shell: DISTRILOCK_KEY, DISTRILOCK_NAME, and DISTRILOCK_TOKEN with the fencing token.`,
    options: [
      { name: "ttl", value: "TIME", help: "end the lock this long after acquire or the last renew" },
      {
        name: "key-file",
        value: "PATH",
        isPath: true,
        help:
          "file for the key, which only its owner may read; one whose lock has ended is replaced (standard output)",
      },
      MODE_OPTION,
      TREE_OPTION,
      ...CHOICE_OPTIONS,
      ...RUN_OPTIONS.filter(({ name }) => ["no-wait", "wait", "exit-code", "quiet", "label"].includes(name)),
      { name: "reason", value: "TEXT", help: "why, for those who wait (distrilock acquire)" },
      ...SERVER_OPTIONS,
    ],
    examples: [
      ["distrilock acquire deploy --ttl 10m -w 30m --key-file deploy.key", "the first step"],
      ["distrilock release --key-file deploy.key", "the last step, also after a failure"],
    ],
    run: acquire,
  },
  {
    name: "renew",
    operands: "",
    summary: "keep what acquire locked for another --ttl",
    about:
      "The lock lives for the --ttl of its acquire again, from now on. Exit code 76 when it has ended before.",
    options: [KEY_FILE_OPTION, ...SERVER_OPTIONS],
    examples: [["distrilock renew --key-file deploy.key", "before a long step"]],
    run: renew,
  },
  {
    name: "release",
    operands: "",
    summary: "release what acquire locked",
    about:
      "Releases the lock and removes the --key-file. Exit code 76 when the lock had ended before: the work was not guarded to the end. A key that the daemons do not know stays in its file: its lock may be elsewhere. Without a key in the --key-file, acquire did not get the lock, and there is nothing to do.",
    options: [KEY_FILE_OPTION, ...SERVER_OPTIONS],
    examples: [["distrilock release --key-file deploy.key", "the last step, also after a failure"]],
    run: release,
  },
  {
    name: "ls",
    operands: "[PREFIX]",
    summary: "list the names that are held or waited for",
    about: "Lists the names that sessions of the daemon hold or wait for, those that begin with PREFIX.",
    options: ASK_OPTIONS,
    examples: [
      ["distrilock ls invoice/", "everything below invoice/"],
      ["distrilock ls -o jsonl | jq -r 'select(.waitingCount > 0).name'", "names with a queue"],
    ],
    run: ls,
  },
  {
    name: "who",
    operands: "NAME",
    summary: "show who holds and who waits for a name",
    about:
      "Shows who holds a lock and who waits for it, since when and why. Of other daemons of the same directory, and of other programs, it shows the holder as far as they say who they are.",
    options: ASK_OPTIONS,
    examples: [
      ["distrilock who deploy", "who is it?"],
      ["distrilock who deploy -o json | jq .held[].token", "the token for break"],
    ],
    run: who,
  },
  {
    name: "explain",
    operands: "NAME",
    summary: "show who waits for whom, and why",
    about:
      "Shows why a lock is not granted: who holds it, who waits for it (in their order) and whom each one waits for (←), then the same of the names that its holders wait for. With -o jsonl there is a line for each name.",
    options: ASK_OPTIONS,
    examples: [["distrilock explain invoice/42", "why does it take so long?"]],
    run: explain,
  },
  {
    name: "watch",
    operands: "[PREFIX]",
    summary: "print what happens to names, as it happens",
    about:
      "Prints the events of the names that begin with PREFIX, until it is interrupted: waiting, granted, converted, released, lost, broken, gave-up. After resync some events are missing, because they came faster than they were read: use ls. It has no end, so -o json is not possible.",
    options: ASK_OPTIONS,
    examples: [
      ["distrilock watch invoice/", "follow the invoices"],
      ["distrilock watch -o jsonl >>/var/log/locks.jsonl", "keep a log, with the time of each event"],
    ],
    run: watch,
  },
  {
    name: "value",
    operands: "NAME [TEXT]",
    summary: "print or set the value of a name",
    about:
      `Without TEXT: prints the value that the last holder left on NAME. Exit code 1 when there is none, 76 when it is invalid because its writer died before it released the lock; it is printed all the same. Does not wait for the lock.

With TEXT: locks NAME in the mode PW, sets the value to TEXT (at most ${VALUE_BYTES_MAX} bytes; '' removes it) and releases NAME. Exit code 75 when NAME does not become free in time.`,
    options: [...WAIT_OPTIONS, ...ASK_OPTIONS],
    examples: [
      ["distrilock value import", "how far did the last one come?"],
      ["distrilock value import 'page 7'", "leave a note for the next one"],
    ],
    run: value,
  },
  {
    name: "verify",
    operands: "[NAME --token N]",
    summary: "check whether a lock is still held",
    about:
      `Asks the daemon whether NAME is held with the fencing token N; exit code 0 when it is, 76 when not. Without words it asks about the locks of the distrilock lock that it runs under: a check before a step that cannot be undone.

The answer may be out of date when it arrives: what you write to should check the token.`,
    options: [TOKEN_OPTION, SLOT_OPTION, ...SERVER_OPTIONS],
    examples: [
      ["distrilock verify && rm -rf /srv/old", "in a script that distrilock lock runs"],
      ["distrilock verify deploy --token 1805", "is it still that one?"],
    ],
    run: verify,
  },
  {
    name: "sessions",
    operands: "",
    summary: "list the sessions of the daemon",
    about:
      "Lists the sessions of the daemon: this command's, those that are connected, and those that are detached, which lost their connection and can be resumed until they expire.",
    options: ASK_OPTIONS,
    examples: [[
      "distrilock sessions -o jsonl | jq -r 'select(.locks > 10).client.host'",
      "hosts with many locks",
    ]],
    run: sessions,
  },
  {
    name: "status",
    operands: "",
    summary: "show version, uptime and counts of the daemon",
    about:
      "Shows the version and uptime of the daemon, what its locks guarantee, and how many there are; with -o wide also its limits.",
    options: ASK_OPTIONS,
    examples: [["distrilock status -o json | jq .counts.waiters", "how many wait?"]],
    run: status,
  },
  {
    name: "break",
    operands: "NAME --token N --reason TEXT",
    summary: "end a lock of another client",
    about:
      "Ends the locks of NAME that have this fencing token, and tells their holders. For a holder that is gone for good (who says: not connected), or has to give way. Take the token from who: if the lock has passed to another holder meanwhile, nothing happens, and the exit code is 76. With -o json it prints whose locks they were.",
    options: [TOKEN_OPTION, SLOT_OPTION, WHY_OPTION, ...ASK_OPTIONS],
    examples: [["distrilock break deploy --token 1805 --reason 'app3 burnt down'", "see who deploy"]],
    run: breakLock,
  },
  {
    name: "kick",
    operands: "SESSION --reason TEXT",
    summary: "end a session of another client",
    about:
      "Ends a session, with its locks and waits, and tells its client. Take SESSION from sessions. If there is no such session the exit code is 76.",
    options: [WHY_OPTION, ...ASK_OPTIONS],
    examples: [["distrilock kick hq2v7m1x --reason 'hangs since noon'", "see sessions"]],
    run: kick,
  },
  {
    name: "drain",
    operands: "",
    summary: "make the daemon leave service",
    about:
      "Makes the daemon leave service as SIGTERM does: it takes no new sessions and grants no new locks, holders keep theirs until they release them or its --drain-timeout is over, then its process ends. Does not wait for that; with -o json it prints the milliseconds that are left in closesIn.",
    options: ASK_OPTIONS,
    examples: [["distrilock drain --server distrilock://app3", "before app3 is switched off"]],
    run: drain,
  },
];
