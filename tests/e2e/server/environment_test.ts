// Mistakes in a server's environment and options, as containers and secret stores produce them.
import { deepEqual, equal, match, ok, throws } from "node:assert/strict";
import { globSync } from "node:fs";
import { readConfig } from "../../../server/config/config.ts";
import { checkEnvironment } from "../../../server/config/environment.ts";
import { runCommand, startCommand } from "../../support/daemon/command.ts";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";

type Environment = Record<string, string>;

const ROOT = new URL("../../../", import.meta.url);
const SECRET = "hunter2hunter2";
const DATABASE = `postgres://app:${SECRET}@127.0.0.1:1/app`;
/** No host has this address (RFC 5737), so a server that is wrongly accepted cannot listen on it. */
const PUBLIC = ["--address=192.0.2.1:0", "--insecure"];

/** Resolves to the error of a command, or to "ready" if it has started a server. */
async function outcomeOf(environment: Environment, args: string[] = [], command = "serve"): Promise<string> {
  using home = temporaryDirectory();
  await using server = startCommand("", [command, "--address=127.0.0.1:0", "--http-address=off", ...args], {
    environment: { XDG_STATE_HOME: home.path, ...environment },
    before: ["env", "-C", home.path],
  });
  let hasExited = false;
  void server.status.then(() => hasExited = true);
  await eventually("an outcome", () => hasExited || server.errors.includes("server.ready"), 30_000);
  ok(!server.errors.includes(SECRET), server.errors);
  if (!hasExited) return "ready";
  deepEqual([...Deno.readDirSync(home.path)], [], "a refused server creates nothing");
  equal((await server.status).code, 64, server.errors);
  return server.errors;
}

function check(environment: Environment, args: string[] = []): void {
  const variables: Environment = { HOME: "/home/app", ...environment };
  checkEnvironment(readConfig(args, (name) => variables[name], () => "{}"), variables);
}

Deno.test("[smoke:cli] [I-25] a server that was meant to use a database does not start on a directory", async () => {
  const [empty, misnamed, ignored, repair] = await Promise.all([
    outcomeOf({ DISTRILOCK_POSTGRES: "" }),
    outcomeOf({ DISTRILOCK_POSTGRES_URL: DATABASE }),
    outcomeOf({ DATABASE_URL: DATABASE }, PUBLIC),
    outcomeOf({ DISTRILOCK_POSTGRES: "" }, [], "repair"),
  ]);
  match(empty, /DISTRILOCK_POSTGRES is empty/);
  match(misnamed, /Unknown environment variable DISTRILOCK_POSTGRES_URL\. Rename it to DISTRILOCK_POSTGRES,/);
  match(ignored, /DATABASE_URL names a database.* pass --directory/);
  match(repair, /DISTRILOCK_POSTGRES is empty/);
  equal(await outcomeOf({ DATABASE_URL: DATABASE, DISTRILOCK_PORT: "tcp://10.0.0.1:13123" }), "ready");
});

Deno.test("[I-25] an empty, unknown or ignored variable is refused", () => {
  for (const name of ["POSTGRES", "ETCD", "ETCD_MANAGED", "DIRECTORY", "CONFIG"]) {
    throws(() => check({ [`DISTRILOCK_${name}`]: "" }), new RegExp(`DISTRILOCK_${name} is empty`));
  }
  throws(() => check({ DISTRILOCK_POSTGRES: "" }, ["--directory=/data"]), /is empty/);
  throws(() => check({ DISTRILOCK_ETCD_PREFIX: "" }, ["--etcd=http://127.0.0.1:1"]), /is empty/);
  for (
    const name of ["DISTRILOCK_DB", "distrilock_postgres", "DISTRI_LOCK_POSTGRES", "DISTRILOCK_POSTGRES_PORT"]
  ) {
    throws(() => check({ [name]: "5432" }), new RegExp(`Unknown environment variable ${name}\\.`));
  }
  for (const environment of [{ DATABASE_URL: "" }, { PGHOST: "db" }, { POSTGRES_URL: DATABASE }]) {
    throws(() => check(environment, PUBLIC), /names a database/);
    throws(() => check(environment, ["--http-address=:80", "--insecure"]), /names a database/);
  }
});

Deno.test("[I-25] an option of a store that is not selected is refused on a public listener", () => {
  const variables = { ETCD_PREFIX: "distrilock/", ETCD_CA: "/ca.pem", POSTGRES_LOSSLESS_FAILOVER: "false" };
  for (const [name, value] of Object.entries(variables)) {
    const environment = { [`DISTRILOCK_${name}`]: value };
    const store = name.split("_")[0];
    throws(() => check(environment, PUBLIC), new RegExp(`DISTRILOCK_${name} .* set DISTRILOCK_${store}\\.`));
    check(environment);
    check(environment, [...PUBLIC, "--directory=/data"]);
  }
  throws(() => check({}, [...PUBLIC, "--etcd-prefix=prod/"]), /--etcd-prefix applies only to etcd/);
  check({ DISTRILOCK_ETCD_PREFIX: "" }, PUBLIC);
});

Deno.test("[I-25] a password in a variable is pointed to the variable for its file", () => {
  for (const name of ["DISTRILOCK_POSTGRES_PASSWORD", "DISTRILOCK_ETCD_PASSWORD"]) {
    throws(() => check({ [name]: SECRET }), new RegExp(`Set ${name}_FILE to the path of a file`));
  }
});

Deno.test("[I-25] variables that cannot change the store are harmless", () => {
  check({ DATABASE_URL: DATABASE }, [...PUBLIC, "--directory=/data"]);
  check({ DATABASE_URL: DATABASE, DISTRILOCK_DIRECTORY: "/data" }, PUBLIC);
  check({ DATABASE_URL: DATABASE, DISTRILOCK_POSTGRES: DATABASE, DISTRILOCK_ETCD: "" }, PUBLIC);
  check({ DISTRILOCK_DIRECTORY: "", DISTRILOCK_LOG_LEVEL: "" }, ["--directory=/data"]);
  for (const service of ["DISTRILOCK", "DISTRILOCK_POSTGRES"]) {
    check({
      [`${service}_SERVICE_HOST`]: "10.0.0.1",
      [`${service}_SERVICE_PORT`]: "5432",
      [`${service}_SERVICE_PORT_TCP_SQL`]: "5432",
      [`${service}_PORT`]: "tcp://10.0.0.1:5432",
      [`${service}_PORT_5432_TCP`]: "tcp://10.0.0.1:5432",
      [`${service}_PORT_5432_TCP_ADDR`]: "10.0.0.1",
      [`${service}_PORT_5432_TCP_PORT`]: "5432",
      [`${service}_PORT_5432_TCP_PROTO`]: "tcp",
    }, PUBLIC);
  }
});

Deno.test("[I-25] a server accepts every variable that the clients, the documentation or the templates name", () => {
  const files = globSync(["{client,agents,deploy}/**/*.{ts,py,go,java,yml,yaml}", "docs/**/*.md"], {
    cwd: ROOT,
  });
  const texts = files.map((file) => Deno.readTextFileSync(new URL(file, ROOT)));
  const names = new Set(texts.flatMap((text) => text.match(/\bDISTRILOCK_[A-Z_]*[A-Z]\b/g) ?? []));
  ok(names.has("DISTRILOCK_TOKEN"));
  const config = readConfig(["--directory=/data"], () => undefined, () => "");
  for (const name of names) checkEnvironment(config, { [name]: "x" });
});

Deno.test("[I-26] no startup error repeats a secret that stands where a path or an address belongs", async () => {
  const pem = `-----BEGIN PRIVATE KEY-----\n${SECRET}\n-----END PRIVATE KEY-----`;
  using directory = temporaryDirectory();
  const config = `${directory.path}/config.json`;
  Deno.writeTextFileSync(config, `{"apiKey": ${SECRET}}`);
  const etcd = { DISTRILOCK_ETCD: "http://127.0.0.1:1", DISTRILOCK_ETCD_USER: "root" };
  const cases: [Environment, RegExp][] = [
    [
      { DISTRILOCK_TLS_CERT: "/tls/cert.pem", DISTRILOCK_TLS_KEY: pem },
      /DISTRILOCK_TLS_KEY.* not its content/,
    ],
    [{ DISTRILOCK_TLS_CERT: "/tls/cert.pem", DISTRILOCK_TLS_KEY: pem.replaceAll("\n", "\\n") }, /TLS_KEY/],
    [{ DISTRILOCK_ACCESS_KEYS: `dlk_${SECRET}` }, /DISTRILOCK_ACCESS_KEYS/],
    [
      { DISTRILOCK_POSTGRES: "postgres://app@127.0.0.1:1/a", DISTRILOCK_POSTGRES_PASSWORD_FILE: SECRET },
      /PASSWORD_FILE/,
    ],
    [{ DISTRILOCK_POSTGRES: `postgres://app@127.0.0.1:1/a?sslrootcert=${SECRET}` }, /sslrootcert/],
    [{ ...etcd, DISTRILOCK_ETCD_PASSWORD_FILE: SECRET }, /ETCD_PASSWORD_FILE/],
    [{ DISTRILOCK_ETCD: `https://root:${SECRET}@127.0.0.1:1` }, /"https:\/\/root:\*\*\*@127.0.0.1:1"/],
    [{ DISTRILOCK_ETCD_MANAGED: `root:${SECRET}@127.0.0.1:1` }, /DISTRILOCK_ETCD_MANAGED/],
    [{ DISTRILOCK_ETCD: `host=db password=${SECRET}` }, /"host=db password=\*\*\*"/],
    [{ DISTRILOCK_LOG_LEVEL: `dlk_${SECRET}` }, /"dlk_\*\*\*"/],
    [{ DISTRILOCK_DIRECTORY: DATABASE }, /DISTRILOCK_DIRECTORY: expected a path/],
    [{ DISTRILOCK_CONFIG: `{"apiKey": "${SECRET}"}` }, /DISTRILOCK_CONFIG/],
    [{ DISTRILOCK_CONFIG: config }, /config\.json.* not valid JSON/],
    [{ DISTRILOCK_API_KEY: `${SECRET}\n` }, /DISTRILOCK_API_KEY/],
  ];
  for (const [environment, expected] of cases) match(await outcomeOf(environment), expected);
});

Deno.test("[I-26] no usage error repeats a secret that stands where an argument belongs", async () => {
  const commands = [
    ["doctor", DATABASE],
    ["serve", DATABASE],
    ["serve", `--address=dlk_${SECRET}`],
    ["status", `distrilock://app:${SECRET}@127.0.0.1:1`],
    ["status", `app:${SECRET}@127.0.0.1:1`],
    ["release", "x", `dlk_${SECRET}`],
    ["lock", "x", `--wait=host=db password="a ${SECRET}"`, "--", "true"],
    ["help", DATABASE],
    [DATABASE],
  ];
  const leaks = [];
  for (const args of commands) {
    const { errors } = await runCommand("127.0.0.1:1", args);
    match(errors, /--help/);
    if (errors.includes(SECRET)) leaks.push(errors);
  }
  deepEqual(leaks, []);
});
