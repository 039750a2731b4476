// `distrilock init`, and the files that it writes. setups_test.ts runs the install scripts.
import { deepEqual, doesNotMatch, equal, match, notEqual, ok, rejects } from "node:assert/strict";
import { X509Certificate } from "node:crypto";
import { existsSync, globSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { connect } from "../../../client/mod.ts";
import { accessKeyDigest, allows, parseAccessKeys } from "../../../server/auth/access_keys.ts";
import { commandArgv, runCommand, startProcess } from "../../support/daemon/command.ts";
import { startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";
import { hasTool, runTool } from "../../support/tools.ts";

const CLIENT = new URL("../../../client/", import.meta.url);

async function init(path: string, ...options: string[]): Promise<string> {
  const { code, output, errors } = await runCommand("", ["init", path, ...options]);
  equal(code, 0, errors);
  return output;
}

/** Returns the content of every file by its relative path. */
function filesIn(path: string): Record<string, string> {
  const names = globSync("**", { cwd: path }).filter((name) => Deno.statSync(`${path}/${name}`).isFile);
  return Object.fromEntries(names.map((name) => [name, Deno.readTextFileSync(`${path}/${name}`)]));
}

/** Returns what the key in a client's config file may do with the lock `name`. */
function permissionsOf(path: string, client: string, name: string): string[] {
  const { accessKey } = JSON.parse(Deno.readTextFileSync(`${path}/clients/${client}.json`));
  const entries = parseAccessKeys(Deno.readTextFileSync(`${path}/access-keys`));
  const entry = entries.find(({ digest }) => digest?.equals(accessKeyDigest(accessKey)));
  equal(entry?.subject, client);
  const permissions = ["read", "acquire", "break", "admin"] as const;
  return permissions.filter((permission) => allows(entry.rules, permission, name));
}

/** Starts the server `localhost` on free ports. */
async function serve(path: string) {
  const flags = [
    `--access-keys=${path}/access-keys`,
    `--tls-cert=${path}/servers/localhost/cert.pem`,
    `--tls-key=${path}/servers/localhost/key.pem`,
  ];
  const daemon = await startDaemonProcess({ directory: `${path}/locks`, flags, permissions: ["-A"] });
  return Object.assign(daemon, { tlsUrl: `distrilocks://localhost:${new URL(daemon.url).port}` });
}

Deno.test("[smoke:init] init writes private files, and gives a server only its own secrets", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/secrets`;
  const steps = await init(path, "--servers=a,10.0.0.2,fd00::3", "--clients=app", "--aliases=locks.example");
  ok(steps.includes(`ssh root@a sh <${path}/servers/a/install.sh`), steps);
  for (const file of globSync(`${path}/**`)) equal(Deno.statSync(file).mode! & 0o077, 0, file);
  const files = filesIn(path);
  const { servers, accessKey } = JSON.parse(files["clients/app.json"]!);
  deepEqual(servers, ["distrilocks://a", "distrilocks://10.0.0.2", "distrilocks://[fd00::3]"]);
  const certificate = new X509Certificate(files["servers/10.0.0.2/cert.pem"]!);
  match(certificate.subjectAltName!, /^IP Address:10.0.0.2, DNS:locks.example,/);
  const installer = files["servers/a/install.sh"]!;
  ok(!installer.includes(JSON.parse(files["clients/admin.json"]!).accessKey), "a server has no admin key");
  const secrets = [files["servers/a/key.pem"], files["servers/10.0.0.2/key.pem"], files["ca.key"], accessKey];
  deepEqual(secrets.map((secret) => installer.includes(secret)), [
    true,
    false,
    false,
    false,
  ]);
});

Deno.test("[smoke:init] init lets clients read and acquire, or what --allow says, and only admin do more", async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await init(path, "--servers=a", "--clients=app,worker");
  await init(path, "--clients=billing", "--allow=acquire:invoice/*", "--allow=read:report/*");
  deepEqual(permissionsOf(path, "admin", "any"), ["read", "acquire", "break", "admin"]);
  deepEqual(permissionsOf(path, "app", "any"), ["read", "acquire"]);
  deepEqual(permissionsOf(path, "worker", "any"), ["read", "acquire"]);
  deepEqual(permissionsOf(path, "billing", "any"), []);
  deepEqual(permissionsOf(path, "billing", "invoice/1"), ["acquire"]);
  deepEqual(permissionsOf(path, "billing", "report/1"), ["read"]);
  const entries = parseAccessKeys(Deno.readTextFileSync(`${path}/access-keys`));
  deepEqual(entries.map(({ subject }) => subject), ["admin", "status", "app", "worker", "billing"]);
});

Deno.test("init configures every server to require access keys and TLS", async () => {
  using directory = temporaryDirectory();
  await init(directory.path, "--servers=a");
  const installer = Deno.readTextFileSync(`${directory.path}/servers/a/install.sh`);
  match(installer, /^DISTRILOCK_ACCESS_KEYS=\/etc\/distrilock\/access-keys$/m);
  match(installer, /^DISTRILOCK_TLS_CERT=\/etc\/distrilock\/cert.pem$/m);
  match(installer, /^DISTRILOCK_TLS_KEY=\/etc\/distrilock\/key.pem$/m);
});

Deno.test("[smoke:init] init reissues every certificate when --aliases change, and remembers them", async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await init(path, "--servers=a,b,c", "--aliases=old.example");
  await init(path, "--aliases=new.example");
  const files = filesIn(path);
  for (const server of ["a", "b", "c"]) {
    const pem = files[`servers/${server}/cert.pem`]!;
    const certificate = new X509Certificate(pem);
    equal(certificate.checkHost("new.example"), "new.example");
    equal(certificate.checkHost("old.example"), undefined);
    ok(files[`servers/${server}/install.sh`]!.includes(pem.trim()), "the installer has the new certificate");
  }
  const withoutOptions = await init(path);
  match(withoutOptions, /is up to date/);
});

Deno.test("init keeps every key when it renews certificates and replaces a server", async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await init(path, "--servers=a,b,c", "--clients=app");
  const before = filesIn(path);
  match(await init(path), /is up to date/);
  deepEqual(filesIn(path), before);
  await init(path, "--renew", "--servers=a,b,d");
  const after = filesIn(path);
  for (const name of ["ca.key", "ca.pem", "access-keys", "servers/a/key.pem"]) {
    equal(after[name], before[name], name);
  }
  notEqual(after["servers/a/cert.pem"], before["servers/a/cert.pem"]);
  equal(after["clients/app.json"], before["clients/app.json"]!.replace("distrilocks://c", "distrilocks://d"));
  match(after["servers/d/install.sh"]!, /^DISTRILOCK_ETCD_MANAGED=a,b,d$/m);
  equal(after["servers/c/install.sh"], undefined);
  match(await init(path, "--new-key=app"), /still work.* --revoke-old-keys app/);
});

function clientOf(path: string, name: string): { accessKey: string; ca: string } {
  return JSON.parse(Deno.readTextFileSync(`${path}/clients/${name}.json`));
}

/** Creates the clients `api` and `worker`, both with the subject `api`, as sharing leases requires. */
async function initWithSharedSubject(path: string): Promise<void> {
  await init(path, "--servers=localhost", "--clients=api,worker");
  const file = `${path}/access-keys`;
  Deno.writeTextFileSync(file, Deno.readTextFileSync(file).replace(/^worker /m, "api "));
}

for (const [revoked, other] of [["worker", "api"], ["api", "worker"]] as const) {
  Deno.test(`init revokes only the old keys of ${revoked}, which shares a subject with ${other}`, async () => {
    using directory = temporaryDirectory();
    const { path } = directory;
    await initWithSharedSubject(path);
    const [leaked, othersOld] = [clientOf(path, revoked), clientOf(path, other)];
    await init(path, "--new-key=api,worker");
    const intermediate = clientOf(path, revoked);
    await init(path, `--new-key=${revoked}`);
    await using daemon = await serve(path);
    const tryKey = ({ accessKey, ca }: typeof leaked) =>
      connect(daemon.tlsUrl, { accessKey, ca }).then(
        (client) => client.close().then(() => "works"),
        (error) => error.code,
      );
    equal(await tryKey(leaked), "works");

    const output = await init(path, `--revoke-old-keys=${revoked}`);
    await eventually("the keys are reloaded", () => daemon.log.some(({ part }) => part === "access-keys"));
    const clients = [leaked, intermediate, clientOf(path, revoked), othersOld, clientOf(path, other)];
    const results = await Promise.all(clients.map(tryKey));
    deepEqual(results, ["UNAUTHENTICATED", "UNAUTHENTICATED", "works", "works", "works"]);
    match(output, /revoked keys work until you have updated every server/);
  });
}

Deno.test("init refuses a revocation that would revoke nothing, or another client's current key", async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await initWithSharedSubject(path);
  const refuses = async (names: string, message: RegExp) => {
    const before = filesIn(path);
    const { code, errors } = await runCommand("", ["init", path, `--revoke-old-keys=${names}`]);
    match(errors, message);
    equal(code, 64);
    deepEqual(filesIn(path), before);
  };
  await refuses("worker", /"worker" has no old keys/);
  Deno.copyFileSync(`${path}/clients/worker.json`, `${path}/clients/copy.json`);
  await init(path, "--new-key=worker");
  await refuses("worker", /client "copy" still uses one/);
  await init(path, "--new-key=copy");
  await refuses("copy,api", /"api" has no old keys/);
  await init(path, "--revoke-old-keys=copy");
  await refuses("worker", /"worker" has no old keys/);
});

Deno.test("init revokes the key of a client whose file was deleted and created again", async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await init(path, "--servers=a", "--clients=app");
  const lost = accessKeyDigest(clientOf(path, "app").accessKey).toString("hex");
  Deno.removeSync(`${path}/clients/app.json`);
  await init(path, "--clients=app");
  await init(path, "--revoke-old-keys=app");
  equal(filesIn(path)["access-keys"]!.includes(lost), false);
  doesNotMatch(await init(path, "--new-key=app", "--revoke-old-keys=app"), /run init with/);
});

Deno.test("a revocation reports the keys of the client's subject that init cannot attribute", async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await initWithSharedSubject(path);
  const revoke = async () =>
    (await runCommand("", ["init", path, "--new-key=api", "--revoke-old-keys=api"])).errors;
  doesNotMatch(await revoke(), /still valid/);
  const forgotten = accessKeyDigest(clientOf(path, "api").accessKey).toString("hex");
  await init(path, "--new-key=api");
  Deno.removeSync(`${path}/issued-keys.json`);
  match(await revoke(), new RegExp(`still valid: sha256:${forgotten}\\. `));
});

Deno.test("init replaces the CA only in order, and gives a returning server a new key", async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  const step = async (name: string) => (await runCommand("", ["init", path, "--replace-ca", name])).code;
  await init(path, "--servers=a,b,c");
  await init(path, "--servers=a,b,d");
  const before = filesIn(path);
  const codes = [];
  for (const name of ["retire", "switch", "trust", "trust", "retire", "switch", "trust", "retire"]) {
    codes.push(await step(name));
  }
  deepEqual(codes, [64, 64, 0, 0, 64, 0, 64, 0]);
  await init(path, "--servers=a,b,c");
  const after = filesIn(path);
  for (const name of ["ca.key", "servers/a/key.pem", "servers/c/key.pem"]) {
    notEqual(after[name], before[name], name);
  }
  equal(after["ca.pem"]!.includes(before["ca.pem"]!), false);
  equal(JSON.parse(after["clients/admin.json"]!).ca, after["ca.pem"]);
  equal(after["next-ca.key"], undefined);
});

Deno.test("init changes nothing when it refuses its input", async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await init(path, "--servers=a", "--clients=app");
  Deno.copyFileSync(`${path}/servers/a/key.pem`, `${path}/ca.key`);
  const before = filesIn(path);
  const refusals: [string[], RegExp][] = [
    [[`${path}/new`], /requires --servers/],
    [[`${path}/new`, "--servers=a,b"], /Use 1, 3 or 5/],
    [[`${path}/new`, "--servers=a,b,A"], /listed twice/],
    [[`${path}/new`, "--servers=a:13123"], /without a port/],
    [[`${path}/new`, "--servers=../a"], /expected a host name/],
    [[`${path}/clients`, "--servers=a"], /not empty/],
    [[path, "--servers=a,b,c"], /Cannot change from a single server/],
    [[path, "--new-store"], /requires a change of store/],
    [[`${path}/new`, "--kubernetes=infra/locks"], /requires --replicas/],
    [[`${path}/new`, "--kubernetes=infra/locks", "--postgres=postgres://u@h/d"], /postgres.existingSecret/],
    [[path, "--clients=other,app"], /"app" already exists/],
    [[path, "--clients=../other"], /Invalid --clients/],
    [[path, "--clients=other", "--allow=write:*"], /unknown permission/],
    [[path, "--allow=read:*"], /requires --clients/],
    [[path, "--new-key=other"], /does not exist/],
    [[path, "--kubernetes=infra/locks"], /Cannot change --kubernetes/],
    [[path, "--renew"], /not the key of ca.pem/],
  ];
  for (const [args, message] of refusals) {
    const { code, errors } = await runCommand("", ["init", ...args]);
    match(errors, message);
    equal(code, 64);
  }
  deepEqual(filesIn(path), before);
  equal(existsSync(`${path}/new`), false);
});

Deno.test("[P-84] a server loads changed keys and certificates without a signal, and ignores invalid ones", async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await init(path, "--servers=localhost");
  await using daemon = await serve(path);
  const connectAs = (name: string) => {
    const { accessKey, ca } = JSON.parse(Deno.readTextFileSync(`${path}/clients/${name}.json`));
    return connect(daemon.tlsUrl, { accessKey, ca });
  };
  const logged = (event: string, part: string) =>
    eventually(
      `${event} for ${part}`,
      () => daemon.log.some((line) => line.event === event && line.part === part),
    );
  await using admin = await connectAs("admin");
  const lock = await admin.acquire("invoice/1");

  await init(path, "--renew", "--clients=billing", "--allow=acquire:invoice/*");
  await logged("server.reloaded", "tls");
  await logged("server.reloaded", "access-keys");
  Deno.writeTextFileSync(`${path}/access-keys`, "damaged\n");
  await logged("server.reload_failed", "access-keys");
  await using billing = await connectAs("billing");
  equal(await billing.tryAcquire("invoice/1"), null);
  await rejects(billing.acquire("other"), { code: "DENIED" });
  equal(lock.signal.aborted, false);
});

/** Programs that take a lock with default options. */
const PROGRAMS = {
  "the CLI": commandArgv(["lock", "outer", "--connect-timeout=10s", "--", ...commandArgv(["who", "outer"])]),
  "TypeScript": [
    Deno.execPath(),
    "eval",
    `import { connect } from "${CLIENT}mod.ts";
    await using client = await connect();
    await client.acquire("job");`,
  ],
  "Python": ["python3", "-c", "import distrilock\nwith distrilock.lock('job'): pass"],
};

for (const [language, argv] of Object.entries(PROGRAMS)) {
  Deno.test(
    `${language} needs only a client config file`,
    { ignore: language === "Python" && !hasTool("python3") },
    async () => {
      using directory = temporaryDirectory();
      const { path } = directory;
      await init(path, "--servers=localhost", "--clients=app");
      await using daemon = await serve(path);
      const { denoDir } = JSON.parse((await runTool(Deno.execPath(), ["info", "--json"]))!.text);
      const run = async (variables: Record<string, string>) => {
        const environment = { DENO_DIR: denoDir, PYTHONPATH: fileURLToPath(`${CLIENT}python`), ...variables };
        await using program = startProcess(argv, { environment });
        return (await program.status).success ? "ok" : program.errors;
      };
      const original = `${path}/clients/app.json`;
      const file = `${path}/.config/distrilock/client.json`;
      Deno.mkdirSync(`${path}/.config/distrilock`, { recursive: true });
      const config = { ...JSON.parse(Deno.readTextFileSync(original)), servers: [daemon.tlsUrl] };
      Deno.writeTextFileSync(file, JSON.stringify(config));

      equal(await run({ DISTRILOCK_CLIENT_CONFIG: file }), "ok");
      equal(await run({ HOME: path }), "ok");
      equal(await run({ DISTRILOCK_CLIENT_CONFIG: original, DISTRILOCK_SERVER: daemon.tlsUrl }), "ok");
      const otherServer = {
        HOME: path,
        DISTRILOCK_SERVER: daemon.tlsUrl,
        DISTRILOCK_CA_FILE: `${path}/ca.pem`,
      };
      match(await run(otherServer), /Authentication required/, "the default file's key is not sent");
      match(await run({ DISTRILOCK_CLIENT_CONFIG: `${path}/missing` }), /Cannot read the client config/);
      for (const text of ["s3cret", "null", '{"servers":[]}', '{"servers":["s3cret"],"accessKey":1}']) {
        Deno.writeTextFileSync(file, text);
        const errors = await run({ HOME: path });
        ok(errors.includes(`Invalid client config ${file}: expected`) && !errors.includes("s3cret"), errors);
      }
    },
  );
}

Deno.test("init sets up two servers on PostgreSQL, and can change the URL but not the store", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/secrets`;
  const url = "postgres://u:$ecret@db1,db2/locks?sslmode=require&connect_timeout=5";
  doesNotMatch(await init(path, "--servers=a,b", "--postgres", url), /bootstrap|\$ecret/);
  ok(
    filesIn(path)["servers/b/install.sh"]!.includes(
      `DISTRILOCK_POSTGRES='${url}'\nDISTRILOCK_PEER_ADDRESS=b\n`,
    ),
  );
  match(await init(path), /up to date/);
  const change = async (url: string) => (await runCommand("", ["init", path, "--postgres", url])).errors;
  equal(await change("postgres://u:new@db2,db3/locks"), "");
  match(await change("postgres://u@db4/locks"), /stop all servers before/);
  for (
    const option of [
      "--managed-etcd",
      "--etcd=http://e:1",
      "--postgres=postgres://u:a'b@h/d",
      "--postgres=postgres://h/d",
    ]
  ) {
    equal((await runCommand("", ["init", path, option])).code, 64, option);
  }
});

Deno.test("on Kubernetes, init has the servers restarted with a new key or CA before the clients get it", async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await init(path, "--kubernetes=infra/distrilock", "--replicas=2", "--clients=app");
  const commands = async (option: string) =>
    (await init(path, option)).replaceAll(`${path}/kubernetes/`, "").match(/(?<=^ {2})\S.*/gm);
  const servers = [
    "kubectl apply --server-side -f servers.json",
    "kubectl -n infra rollout restart statefulset distrilock",
    "kubectl -n infra rollout status statefulset distrilock",
  ];
  const clients = ["kubectl apply --server-side -f clients.json", "sleep 120"];
  deepEqual(await commands("--new-key=app"), [...servers, ...clients]);
  deepEqual(await commands("--revoke-old-keys=app"), servers);
  deepEqual(await commands("--replace-ca=trust"), [...servers, ...clients]);
  deepEqual(await commands("--replace-ca=switch"), servers);
  deepEqual(await commands("--replicas=3"), [...clients, "values.json"], "the certificate names the new pod");
  doesNotMatch(filesIn(path)["kubernetes/servers.json"]!, /client-/);
});
