/**
 * The configuration: each option from each of its sources, what is refused, and what is warned of.
 *
 * @module
 */
import { deepEqual, doesNotThrow, equal, match, ok, throws } from "node:assert/strict";
import { UsageError } from "../../../client/cli/command.ts";
import { completeLimits, DEFAULT_LIMITS, LIMIT_NAMES } from "../../../server/runtime/limits.ts";
import { type Config, listeningWarnings, managedCluster, readConfig } from "../../../server/config/config.ts";
import { configOptions } from "../../../server/config/options.ts";

/** Where the configuration of a test comes from. */
interface Sources {
  readonly argv?: readonly string[];
  readonly env?: Readonly<Record<string, string>>;
  /** What `--config` reads; given as such, or as the object that it is the JSON of. */
  readonly file?: unknown;
}

/** Reads the configuration from these sources alone. */
function read({ argv = [], env = {}, file }: Sources): Config {
  const args = file === undefined ? argv : ["--config", "daemon.json", ...argv];
  return readConfig(args, (name) => env[name], (path) => {
    equal(path, "daemon.json");
    return typeof file === "string" ? file : JSON.stringify(file);
  });
}

const DEFAULTS: Config = {
  fitsConnectionsToMemory: true,
  address: { host: "127.0.0.1", port: 13_123 },
  httpAddress: { host: "127.0.0.1", port: 13_124 },
  directory: "./locks",
  serverName: null,
  apiKey: null,
  logLevel: "info",
  auditLog: null,
  metricClasses: null,
  libc: null,
  accessKeys: null,
  tlsCert: null,
  tlsKey: null,
  allowOrigin: [],
  insecure: false,
  keepFiles: false,
  sole: false,
  force: false,
  etcd: null,
  etcdManaged: null,
  etcdSelf: null,
  etcdData: null,
  bootstrap: false,
  etcdPrefix: "distrilock/",
  etcdCa: null,
  etcdCert: null,
  etcdKey: null,
  etcdUser: null,
  etcdPasswordFile: null,
  limits: DEFAULT_LIMITS,
};

Deno.test("readConfig takes times as the commands of the client do", () => {
  for (
    const [text, ms] of [["30", 30_000], ["30s", 30_000], ["1.5m", 90_000], ["500ms", 500], [
      "2h",
      7_200_000,
    ]] as const
  ) {
    equal(read({ argv: ["--drain-timeout", text] }).limits.drainTimeoutMs, ms, text);
  }
  equal(read({ file: { drainTimeout: 30 } }).limits.drainTimeoutMs, 30_000);
});

Deno.test("readConfig gives the documented defaults, and reads no file then", () => {
  deepEqual(read({}), DEFAULTS);
});

/**
 * Each option once, as the flag, as the environment variable and as the key of the file, with what it
 * changes.
 */
const EACH: readonly [
  flag: string,
  text: string,
  variable: string,
  key: string,
  json: unknown,
  Partial<Config>,
][] = [
  ["--address", "127.0.0.2:1", "ADDRESS", "address", "127.0.0.2:1", {
    address: { host: "127.0.0.2", port: 1 },
  }],
  ["--http-address", "off", "HTTP_ADDRESS", "httpAddress", "off", { httpAddress: null }],
  ["--directory", "/var/lib/l", "DIRECTORY", "directory", "/var/lib/l", { directory: "/var/lib/l" }],
  ["--server-name", "zwölf 1", "SERVER_NAME", "serverName", "zwölf 1", { serverName: "zwölf 1" }],
  ["--log-level", "debug", "LOG_LEVEL", "logLevel", "debug", { logLevel: "debug" }],
  ["--audit-log", "-", "AUDIT_LOG", "auditLog", "-", { auditLog: "-" }],
  ["--metric-classes", "a/=b", "METRIC_CLASSES", "metricClasses", "a/=b", {
    metricClasses: [{ prefix: "a/", className: "b" }],
  }],
  ["--libc", "/lib/libc.so.6", "LIBC", "libc", "/lib/libc.so.6", { libc: "/lib/libc.so.6" }],
  ["--insecure", "true", "INSECURE", "insecure", true, { insecure: true }],
  ["--access-keys", "/etc/t", "ACCESS_KEYS", "accessKeys", "/etc/t", { accessKeys: "/etc/t" }],
  [
    "--allow-origin",
    "https://a.example,http://b.example:1",
    "ALLOW_ORIGIN",
    "allowOrigin",
    "https://a.example,http://b.example:1",
    { allowOrigin: ["https://a.example", "http://b.example:1"] },
  ],
  [
    "--connections-per-address-max",
    "7",
    "CONNECTIONS_PER_ADDRESS_MAX",
    "connectionsPerAddressMax",
    7,
    limits({ connectionsPerAddressMax: 7 }),
  ],
  ["--sole", "true", "SOLE", "sole", true, { sole: true }],
  ["--keep-files", "true", "KEEP_FILES", "keepFiles", true, { keepFiles: true }],
  [
    "--connections-max",
    "7000",
    "CONNECTIONS_MAX",
    "connectionsMax",
    7_000,
    limits({ connectionsMax: 7_000 }),
  ],
  [
    "--locks-per-session-max",
    "7",
    "LOCKS_PER_SESSION_MAX",
    "locksPerSessionMax",
    7,
    limits({ locksPerSessionMax: 7 }),
  ],
  [
    "--waiters-per-session-max",
    "7",
    "WAITERS_PER_SESSION_MAX",
    "waitersPerSessionMax",
    7,
    limits({ waitersPerSessionMax: 7 }),
  ],
  [
    "--queue-length-max",
    "77777",
    "QUEUE_LENGTH_MAX",
    "queueLengthMax",
    77_777,
    limits({ queueLengthMax: 77_777 }),
  ],
  ["--heartbeat", "0ms", "HEARTBEAT", "heartbeat", "0ms", limits({ heartbeatMs: 0 })],
  ["--grace-max", "1d", "GRACE_MAX", "graceMax", "1d", limits({ graceMsMax: 86_400_000 })],
  ["--api-key", "s e c", "API_KEY", "apiKey", "s e c", { apiKey: "s e c" }],
  ["--http-locks-max", "7", "HTTP_LOCKS_MAX", "httpLocksMax", 7, limits({ httpLocksMax: 7 })],
  ["--drain-timeout", "0ms", "DRAIN_TIMEOUT", "drainTimeout", "0ms", limits({ drainTimeoutMs: 0 })],
  ["--etcd", "http://a:1, http://b:2/", "ETCD", "etcd", "http://a:1,http://b:2", {
    etcd: ["http://a:1", "http://b:2"],
  }],
  ["--etcd-prefix", "locks/", "ETCD_PREFIX", "etcdPrefix", "locks/", { etcdPrefix: "locks/" }],
  ["--etcd-ca", "ca.pem", "ETCD_CA", "etcdCa", "ca.pem", { etcdCa: "ca.pem" }],
  ["--etcd-lease", "3s", "ETCD_LEASE", "etcdLease", "3s", limits({ etcdLeaseMs: 3_000 })],
];

function limits(changed: Partial<Config["limits"]>): Partial<Config> {
  return {
    limits: completeLimits({ ...DEFAULT_LIMITS, ...changed }),
    fitsConnectionsToMemory: !("connectionsMax" in changed),
  };
}

Deno.test("readConfig reads every option from its flag, its variable and its key", async (t) => {
  for (const [flag, text, variable, key, json, changed] of EACH) {
    const wanted = { ...DEFAULTS, ...changed };
    await t.step(flag, () => {
      deepEqual(read({ argv: [`${flag}=${text}`] }), wanted);
      if (typeof json === "boolean") deepEqual(read({ argv: [flag] }), wanted);
      else deepEqual(read({ argv: [flag, text] }), wanted);
    });
    await t.step(
      `DISTRILOCK_${variable}`,
      () => deepEqual(read({ env: { [`DISTRILOCK_${variable}`]: text } }), wanted),
    );
    await t.step(key, () => deepEqual(read({ file: { [key]: json } }), wanted));
  }
});

Deno.test("readConfig knows a flag for every limit", () => {
  const changed = EACH.flatMap(([, , , , , { limits = DEFAULT_LIMITS }]) =>
    LIMIT_NAMES.filter((limit) => limits[limit] !== DEFAULT_LIMITS[limit])
  );
  deepEqual(changed.toSorted(), LIMIT_NAMES.toSorted());
});

Deno.test("readConfig takes the flag before the environment before the file", () => {
  const file = { serverName: "file", directory: "file", logLevel: "warn" };
  const env = { DISTRILOCK_SERVER_NAME: "env", DISTRILOCK_DIRECTORY: "env" };
  const { serverName, directory, logLevel } = read({ argv: ["--server-name", "flag"], env, file });
  deepEqual({ serverName, directory, logLevel }, { serverName: "flag", directory: "env", logLevel: "warn" });
});

Deno.test("readConfig lets a switch be turned off again, and the last of equal flags win", () => {
  equal(read({ argv: ["--insecure=false"], env: { DISTRILOCK_INSECURE: "true" } }).insecure, false);
  equal(read({ argv: ["--directory", "a", "--directory", "b"] }).directory, "b");
});

Deno.test("readConfig takes an empty variable for an absent one", () => {
  deepEqual(read({ env: { DISTRILOCK_ADDRESS: "", DISTRILOCK_INSECURE: "" } }), DEFAULTS);
});

Deno.test("readConfig finds the file by DISTRILOCK_CONFIG too", () => {
  const config = readConfig(
    [],
    (name) => name === "DISTRILOCK_CONFIG" ? "/etc/d.json" : undefined,
    (path) => {
      equal(path, "/etc/d.json");
      return '{"directory":"/x"}';
    },
  );
  equal(config.directory, "/x");
});

const ADDRESSES: readonly [text: string, host: string, port: number][] = [
  ["[::1]:13123", "::1", 13_123],
  ["localhost:0", "localhost", 0],
  ["127.255.255.254:65535", "127.255.255.254", 65_535],
  ["[fe80::1%eth0]:1", "fe80::1%eth0", 1],
  ["0.0.0.0:1", "0.0.0.0", 1],
  ["lock-1.example_x.org:1", "lock-1.example_x.org", 1],
];

Deno.test("readConfig reads addresses of all kinds", async (t) => {
  for (const [text, host, port] of ADDRESSES) {
    await t.step(
      text,
      () => deepEqual(read({ argv: ["--insecure", "--address", text] }).address, { host, port }),
    );
  }
});

Deno.test("readConfig lets both interfaces ask for any free port", () => {
  const { address, httpAddress } = read({ argv: ["--address=127.0.0.1:0", "--http-address=127.0.0.1:0"] });
  deepEqual([address?.port, httpAddress?.port], [0, 0]);
});

Deno.test("readConfig reads a list as an array of the file, and from several flags", () => {
  const etcd = ["http://a:1", "http://b:1"];
  deepEqual(read({ file: { etcd } }).etcd, etcd);
  deepEqual(read({ argv: etcd.flatMap((url) => ["--etcd", url]) }).etcd, etcd);
  deepEqual(read({ file: { allowOrigin: [] } }).allowOrigin, []);
});

Deno.test("readConfig joins the origins of repeated flags; of other flags the last counts", () => {
  const argv = [
    "--allow-origin",
    "https://a.example",
    "--allow-origin=null",
    "--log-level=warn",
    "--log-level=error",
  ];
  const { allowOrigin, logLevel } = read({ argv });
  deepEqual([allowOrigin, logLevel], [["https://a.example", "null"], "error"]);
});

Deno.test("readConfig reads the files of TLS", () => {
  const { tlsCert, tlsKey } = read({ argv: ["--tls-cert", "c.pem"], env: { DISTRILOCK_TLS_KEY: "k.pem" } });
  deepEqual([tlsCert, tlsKey], ["c.pem", "k.pem"]);
});

Deno.test("listeningWarnings says what strangers could do on the network, and nothing about loopback", () => {
  const beyond = ["--address", "10.0.0.1:1"];
  const tls = ["--tls-cert", "c", "--tls-key", "k"];
  const said = (...argv: string[]) => listeningWarnings(read({ argv })).join();
  match(said(...beyond, "--insecure"), /anybody who reaches it can lock/);
  match(said(...beyond, "--access-keys", "t"), /can be read on the network/);
  equal(said(...beyond, "--access-keys", "t", ...tls), "");
  match(said(...beyond, "--insecure", ...tls), /anybody/);
  equal(said("--access-keys", "t"), "");
  equal(said("--insecure"), "");
});

Deno.test("configOptions has every flag, with its default", () => {
  const options = configOptions();
  for (const flag of [...EACH.map(([flag]) => flag), "--tls-cert", "--tls-key", "--config"]) {
    equal(options.filter(({ name }) => `--${name}` === flag).length, 1, flag);
  }
  const lines = options.map(({ name, value, help }) => `--${name} ${value ?? ""} ${help}`).join("\n");
  match(lines, /^--drain-timeout TIME .*\(default 30s\)$/m);
  match(lines, /^--http-locks-max N .*\(default 10000\)$/m);
  match(lines, /^--insecure {2}\S.*authentication$/m);
});

type Refused = readonly [name: string, sources: Sources, message: string];

const WRONG_ADDRESS = "want HOST:PORT, [IPV6]:PORT or off";
const WRONG_COUNT = "want an integer from 1 to 2147483647";
const WRONG_DURATION = "want a time like 30, 500ms, 30s, 5m or 2h, from 0ms to 2147483647ms";

const WRONG_URLS = "want http://HOST:PORT or https://HOST:PORT, several separated by commas and all alike";
const WRONG_PREFIX = "want 1 to 100 of A–Z a–z 0–9 . _ - /, with / at the end";
const WANTS_KEY = "Cannot use --etcd-cert alone: want --etcd-cert and --etcd-key";
const WANTS_PASSWORD = "Cannot use --etcd-user alone: want --etcd-user and --etcd-password-file";

const WRONG_ADDRESSES = [
  "13123",
  ":13123",
  "127.0.0.1",
  "127.0.0.1:",
  "127.0.0.1:65536",
  "127.0.0.1:-1",
  "127.0.0.1:1x",
]
  .concat(
    "::1:13123",
    "[::1]",
    "[::g]:1",
    "[127.0.0.1]:1",
    "127.0.0.256:1",
    "1.2.3:1",
    "a b:1",
    "-a:1",
    "a/b:1",
    "OFF",
  );
const COUNTS = ["0", "-1", "1.5", "1e3", "many", "", " 7", "2147483648", "0x10", "9".repeat(400)];
const DURATIONS = ["s", "-1s", "1,5s", "1 s", "1S", "25d", "1w", ""];

/** What is refused, with the whole message. */
const REFUSED: readonly Refused[] = [
  ...refused("--etcd", [
    "h:2379",
    "ftp://h",
    "http://h/path",
    "http://u@h",
    "http://a,https://b",
    "http://a,",
  ], WRONG_URLS),
  ...refused("--etcd-prefix", ["a", "", "a b/", "ä/", `${"a".repeat(100)}/`], WRONG_PREFIX),
  ["certificate without key", { argv: ["--etcd-cert", "c", "--etcd", "https://h"] }, WANTS_KEY],
  ["user without password", { argv: ["--etcd-user", "u", "--etcd", "http://h"] }, WANTS_PASSWORD],
  ...[["--sole"], ["--directory", "d"], ["--keep-files"], ["--force"]].map((option) =>
    [
      `${option[0]} with etcd`,
      { argv: [...option, "--etcd", "http://h"] },
      `Cannot use ${option[0]} with --etcd: it is for a directory`,
    ] as const
  ),
  [
    "certificate without etcd",
    { argv: ["--etcd-cert", "c", "--etcd-key", "k"] },
    "Cannot use --etcd-cert without --etcd",
  ],
  ...refused("--address", WRONG_ADDRESSES, WRONG_ADDRESS),
  ...refused("--connections-max", COUNTS, WRONG_COUNT),
  ...refused("--drain-timeout", DURATIONS, WRONG_DURATION),
  [
    "level",
    { argv: ["--log-level", "loud"] },
    'Cannot use --log-level "loud": want one of debug, info, warn, error',
  ],
  ["empty path", { argv: ["--directory="] }, 'Cannot use --directory "": want a path'],
  ["path with NUL", { argv: ["--libc", "a\0"] }, 'Cannot use --libc "a\\u0000": want a path'],
  [
    "name with line end",
    { argv: ["--server-name", "a\n"] },
    'Cannot use --server-name "a\\n": want 1 to 256 bytes without control characters',
  ],
  [
    "name of 257 bytes",
    { argv: ["--server-name", `a${"ö".repeat(128)}`] },
    `Cannot use --server-name "a${"ö".repeat(128)}": want 1 to 256 bytes without control characters`,
  ],
  [
    "class with capitals",
    { argv: ["--metric-classes", "a=B"] },
    'Cannot use --metric-classes "a=B": want PREFIX=CLASS,… with no prefix twice and at most 50 classes, of a-z, 0-9, - and _',
  ],
  ["switch", { argv: ["--insecure=yes"] }, 'Cannot use --insecure "yes": want one of true, false'],
  ["no value at the end", { argv: ["--address"] }, "Cannot use --address without a value: want HOST:PORT"],
  [
    "no value before a flag",
    { argv: ["--directory", "--insecure"] },
    "Cannot use --directory without a value: want PATH",
  ],
  ["no value of --config", { argv: ["--config"] }, "Cannot use --config without a value: want PATH"],
  [
    "unknown flag",
    { argv: ["--adress", "off"] },
    "Cannot use --adress: serve has no such option; did you mean --address?",
  ],
  [
    "camelCase flag",
    { argv: ["--keepFiles"] },
    "Cannot use --keepFiles: serve has no such option; did you mean --keep-files?",
  ],
  ["short flag", { argv: ["-v"] }, "Cannot use -v: serve has no such option"],
  [
    "option of another command, in front of it",
    { argv: ["--server", "distrilock://a", "ls"] },
    "Cannot use --server: serve has no such option; " +
    "want the command in front of it, as in distrilock ls --server …",
  ],
  [
    "inherited flag",
    { argv: ["--constructor"] },
    "Cannot use --constructor: serve has no such option",
  ],
  ["positional", { argv: ["off"] }, 'Cannot use "off": serve takes options only'],
  ["terminator", { argv: ["--"] }, "Cannot use --: serve runs no command"],
  [
    "variable",
    { env: { DISTRILOCK_CONNECTIONS_MAX: "x" } },
    `Cannot use DISTRILOCK_CONNECTIONS_MAX "x": ${WRONG_COUNT}`,
  ],
  [
    "unknown key",
    { file: { keep_files: true } },
    'Cannot use "keep_files" in the file "daemon.json" of --config: no such key',
  ],
  [
    "config in the file",
    { file: { config: "x" } },
    'Cannot use "config" in the file "daemon.json" of --config: no such key',
  ],
  [
    "inherited key",
    { file: '{"__proto__": 1}' },
    'Cannot use "__proto__" in the file "daemon.json" of --config: no such key',
  ],
  [
    "count as a string",
    { file: { connectionsMax: "7" } },
    `Cannot use "connectionsMax" in the file "daemon.json" of --config "7": ${WRONG_COUNT}`,
  ],
  [
    "null in the file",
    { file: { insecure: null } },
    'Cannot use "insecure" in the file "daemon.json" of --config null: want true or false',
  ],
  [
    "array for what is no list",
    { file: { directory: ["a"] } },
    'Cannot use "directory" in the file "daemon.json" of --config ["a"]: want a path',
  ],
  [
    "array of other things",
    { file: { allowOrigin: [1] } },
    'Cannot use "allowOrigin" in the file "daemon.json" of --config [1]: want origins like https://app.example or http://localhost:8080, with commas between them',
  ],
  ["list as file", { file: [] }, 'Cannot use the file "daemon.json" of --config: want one JSON object'],
  [
    "limits that contradict each other",
    { argv: ["--queue-length-max", "5"] },
    "Cannot set --queue-length-max to 5: want at least --waiters-per-session-max, which is 10000",
  ],
  [
    "both addresses off",
    { argv: ["--address", "off", "--http-address", "off"] },
    "Cannot listen: --address and --http-address are both off, want at least one",
  ],
  [
    "one port twice",
    { argv: ["--http-address", "127.0.0.1:13123"] },
    "Cannot listen on --http-address: want another port than --address, which is 13123",
  ],
];

Deno.test("readConfig refuses what it cannot use, and says what it wants", async (t) => {
  for (const [name, sources, message] of REFUSED) {
    await t.step(name, () => {
      throws(() => read(sources), (error) => {
        ok(error instanceof UsageError, String(error));
        equal(error.message, message);
        return true;
      });
    });
  }
});

Deno.test("readConfig names the file that cannot be read, with the cause", () => {
  const missing = new Error("No such file");
  const readMissing = () => {
    throw missing;
  };
  throws(() => readConfig(["--config", "/a"], () => undefined, readMissing), {
    name: "UsageError",
    message: 'Cannot read the file "/a" of --config: No such file',
    cause: missing,
  });
  throws(() => read({ file: "{" }), /^UsageError: Cannot read the file "daemon.json" of --config: .*JSON/);
});

Deno.test("readConfig refuses to listen beyond loopback, unless told to", async (t) => {
  const beyond = [
    "0.0.0.0:1",
    "[::]:1",
    "10.0.0.1:1",
    "128.0.0.1:1",
    "[::ffff:127.0.0.1]:1",
    "lock.example.org:1",
  ];
  for (const text of beyond) {
    for (const flag of ["--address", "--http-address"]) {
      await t.step(`${flag} ${text}`, () => {
        throws(() => read({ argv: [flag, text] }), (error) => {
          ok(error instanceof UsageError);
          match(
            error.message,
            new RegExp(
              `^Cannot listen on ${flag} ".*anybody who reaches it could lock; want .* or --insecure$`,
            ),
          );
          return true;
        });
        doesNotThrow(() => read({ argv: [flag, text, "--insecure"] }));
        doesNotThrow(() => read({ argv: [flag, text, "--access-keys", "tokens"] }));
      });
    }
  }
  for (const text of ["127.9.9.9:1", "[::1]:1", "localhost:1", "off"]) {
    await t.step(text, () => doesNotThrow(() => read({ argv: ["--address", text] })));
  }
});

Deno.test("readConfig refuses half of TLS, and origins that no browser sends", async (t) => {
  const wanted = "want origins like https://app.example or http://localhost:8080, with commas between them";
  const cases: [string[], string][] = [
    [["--tls-cert", "c.pem"], "Cannot use --tls-cert alone: want --tls-cert and --tls-key"],
    [["--tls-key", "k.pem"], "Cannot use --tls-key alone: want --tls-cert and --tls-key"],
    ...[
      "app.example",
      "https://app.example/",
      "https://app.example:443",
      "https://App.example",
      "https://app.example/page",
      "ftp://app.example",
      "*",
      "https://*.example",
      "https://a.example,",
    ].map((origin): [string[], string] => [
      ["--allow-origin", origin],
      `Cannot use --allow-origin ${JSON.stringify(origin)}: ${wanted}`,
    ]),
  ];
  for (const [argv, message] of cases) {
    await t.step(argv.join(" "), () => throws(() => read({ argv }), new UsageError(message)));
  }
});

/** Every text, given to the flag. */
function refused(flag: string, texts: readonly string[], want: string): Refused[] {
  return texts.map((text) => {
    const shown = JSON.stringify(text);
    return [
      `${flag} ${shown.slice(0, 20)}`,
      { argv: [`${flag}=${text}`] },
      `Cannot use ${flag} ${shown}: ${want}`,
    ];
  });
}

const HOSTS = ["--etcd-managed", "10.0.0.1,10.0.0.2,10.0.0.3"];
const SELF = ["--etcd-self", "10.0.0.2"];
const TLS = ["--etcd-ca", "ca.pem", "--etcd-cert", "cert.pem", "--etcd-key", "key.pem"];

Deno.test("readConfig of a managed cluster has its members as --etcd would, ours first", () => {
  const config = read({ argv: [...HOSTS, ...SELF, "--insecure"] });
  deepEqual(config.etcd, ["http://10.0.0.2:2379", "http://10.0.0.1:2379", "http://10.0.0.3:2379"]);
  deepEqual(managedCluster(config), {
    hosts: ["10.0.0.1", "10.0.0.2", "10.0.0.3"].map((host) => ({ host, port: 2379 })),
    self: { host: "10.0.0.2", port: 2379 },
    directory: "./etcd",
    bootstrap: false,
    tls: undefined,
  });
});

Deno.test("readConfig of a managed cluster with certificates speaks TLS everywhere", () => {
  const config = read({ argv: [...HOSTS, ...SELF, ...TLS, "--bootstrap", "--etcd-data", "/d"] });
  deepEqual(config.etcd?.[0], "https://10.0.0.2:2379");
  const { tls, directory, bootstrap } = managedCluster(config) ?? {};
  deepEqual({ tls, directory, bootstrap }, {
    tls: { ca: "ca.pem", cert: "cert.pem", key: "key.pem" },
    directory: "/d",
    bootstrap: true,
  });
});

Deno.test("readConfig takes hosts in all their forms; one alone is ours", () => {
  const members = (text: string) => read({ argv: ["--etcd-managed", text, "--insecure"] }).etcd;
  deepEqual(members("127.0.0.1"), ["http://127.0.0.1:2379"]);
  deepEqual(members("db1.example:7000"), ["http://db1.example:7000"]);
  deepEqual(members("::1"), ["http://[::1]:2379"]);
  deepEqual(members("[fe80::1]:7000"), ["http://[fe80::1]:7000"]);
});

const ONE_OF = "want one of 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379";
const ALONE = "Cannot use --etcd-ca or --etcd-cert alone: members want --etcd-ca, --etcd-cert and --etcd-key";

const NO_MEMBERS: readonly (readonly [argv: readonly string[], message: string])[] = [
  ...["", "a b", "10.0.0.1,", "10.0.0.1,10.0.0.1:2379", "10.0.0.1:0", "10.0.0.1:65535", "http://a"].map(
    (text) =>
      [
        [`--etcd-managed=${text}`],
        `Cannot use --etcd-managed ${
          JSON.stringify(text)
        }: want HOST or HOST:PORT, several separated by commas and none twice`,
      ] as const,
  ),
  [
    HOSTS,
    "Cannot use --etcd-managed without --etcd-self: want which of 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 this host is",
  ],
  [[...HOSTS, "--etcd-self", "10.0.0.4"], `Cannot use --etcd-self "10.0.0.4:2379": ${ONE_OF}`],
  [[...HOSTS, ...SELF, "--etcd", "http://a:1"], "Cannot use --etcd and --etcd-managed: want one of both"],
  [SELF, "Cannot use --etcd-self without --etcd-managed"],
  [["--bootstrap"], "Cannot use --bootstrap without --etcd-managed"],
  [["--etcd-data", "d"], "Cannot use --etcd-data without --etcd-managed"],
  [[...HOSTS, ...SELF, "--etcd-ca", "ca.pem"], ALONE],
  [[...HOSTS, ...SELF, ...TLS.slice(2)], ALONE],
  [
    [...HOSTS, ...SELF],
    'Cannot run a member of etcd on "10.0.0.2": anybody who reaches it could lock; want --etcd-ca, --etcd-cert and --etcd-key, or --insecure',
  ],
  // Access keys protect the ports of the daemon, not those of its member.
  [
    [...HOSTS, ...SELF, "--access-keys", "t"],
    'Cannot run a member of etcd on "10.0.0.2": anybody who reaches it could lock; want --etcd-ca, --etcd-cert and --etcd-key, or --insecure',
  ],
];

Deno.test("readConfig refuses what makes no member of etcd, and says what it wants", async (t) => {
  for (const [argv, message] of NO_MEMBERS) {
    await t.step(argv.join(" "), () => {
      throws(() => read({ argv: [...argv] }), (error) => {
        ok(error instanceof UsageError, String(error));
        equal(error.message, message);
        return true;
      });
    });
  }
});

Deno.test("a member on loopback needs no certificate; beyond it there is a warning without one", () => {
  doesNotThrow(() => read({ argv: ["--etcd-managed", "127.0.0.1,127.0.0.2", "--etcd-self", "127.0.0.2"] }));
  deepEqual(listeningWarnings(read({ argv: [...HOSTS, ...SELF, "--insecure"] })), [
    "anybody who reaches the member of etcd can lock, whatever the access keys: there is no --etcd-cert",
  ]);
  deepEqual(listeningWarnings(read({ argv: [...HOSTS, ...SELF, ...TLS] })), []);
});
