// `distrilock doctor` and the daemon's startup checks, on the locally available file systems.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { existsSync } from "node:fs";
import { tmpdir } from "node:os";
import { fileURLToPath } from "node:url";
import { Libc } from "../../../ffi/libc.ts";
import type { Finding } from "../../../server/observe/checks/finding.ts";
import { connect } from "../../../client/mod.ts";
import {
  daemonPermissions,
  startDaemon,
  startDaemonProcess,
  temporaryDirectory,
} from "../../support/daemon/daemon.ts";

const MAIN = fileURLToPath(new URL("../../../server/main.ts", import.meta.url));
const SHARED_MEMORY = "/dev/shm";
const NOBODY = 65_534;
/** Only root can change the owner of a file, or run as another user. */
const IS_ROOT = Deno.uid() === 0;

interface Report {
  readonly directory: string;
  readonly verdict: string;
  readonly findings: readonly Finding[];
}

async function run(permissions: readonly string[], args: readonly string[], environment = {}) {
  const { code, stdout, stderr } = await new Deno.Command(Deno.execPath(), {
    args: ["run", "--no-prompt", "--quiet", ...permissions, MAIN, ...args],
    env: environment,
    stdin: "null",
  }).output();
  const decoder = new TextDecoder();
  return { code, stdout: decoder.decode(stdout), stderr: decoder.decode(stderr) };
}

function verdictOf({ findings }: Report, check: string): string | undefined {
  return findings.find((finding) => finding.check === check)?.verdict;
}

for (const parent of [tmpdir(), SHARED_MEMORY]) {
  const where = parent === SHARED_MEMORY ? "shared memory" : "the temporary directory";
  Deno.test(`doctor probes ${where}, also from a second process, and reports as text and JSON`, {
    ignore: !existsSync(parent),
  }, async () => {
    const directory = Deno.makeTempDirSync({ dir: parent, prefix: "distrilock-" });
    const json = await run(["-A"], ["doctor", "--directory", directory, "-o", "json"]);
    equal(json.code, 0, json.stderr + json.stdout);
    const report: Report = JSON.parse(json.stdout);
    equal(report.directory, directory);
    for (const check of ["file system", "writing", "locks", "two processes"]) {
      equal(verdictOf(report, check), "ok", `${check} of ${directory}`);
    }
    const table = await run(["-A"], ["doctor"], { DISTRILOCK_DIRECTORY: directory });
    equal(table.code, 0);
    match(table.stdout, /^ok {4}two processes {2}a lock held by one process blocks another$/m);
    deepEqual([...Deno.readDirSync(directory)], []);
    Deno.removeSync(directory);
  });
}

Deno.test("doctor reports that a missing directory will be created, and probes it", async () => {
  using parent = temporaryDirectory();
  const directory = `${parent.path}/new/locks`;
  const { code, stdout } = await run(["-A"], ["doctor", "--directory", directory, "-o", "json"]);
  const report: Report = JSON.parse(stdout);
  deepEqual([code, report.verdict, verdictOf(report, "locks")], [0, "ok", "ok"], stdout);
  equal(report.findings[0]?.text, `${directory} does not exist yet; the server will create it`);
  deepEqual([...Deno.readDirSync(parent.path)], []);
});

/** Returns doctor's finding for a directory, and runs the fix that a warning suggests. */
async function diagnoseAndFix(directory: string, check: string): Promise<Finding> {
  const examine = async () => {
    const { stdout } = await run(["-A"], ["doctor", "--directory", directory, "-o", "json"]);
    return (JSON.parse(stdout) as Report).findings.find((finding) => finding.check === check)!;
  };
  const found = await examine();
  const fixed = await new Deno.Command("sh", { args: ["-c", found.advice ?? "false"] }).output();
  ok(fixed.success, found.advice);
  equal((await examine()).verdict, "ok");
  return found;
}

Deno.test("doctor warns about a world-accessible directory and suggests a working fix", async () => {
  using parent = temporaryDirectory();
  const directory = `${parent.path}/it's`;
  Deno.mkdirSync(directory);
  Deno.chmodSync(directory, 0o755);
  {
    await using daemon = await startDaemonProcess({ directory });
    const warning = daemon.log.find(({ event }) => event === "directory.exposed");
    match(String(warning?.advice), /^chmod -R o-rwx /);
  }
  equal((await diagnoseAndFix(directory, "access")).verdict, "warn");
});

Deno.test("doctor suggests no recursive fix for a public directory such as /tmp", async () => {
  using directory = temporaryDirectory();
  Deno.chmodSync(directory.path, 0o1777);
  const { stdout } = await run(["-A"], ["doctor", "--directory", directory.path, "-o", "json"]);
  const { advice } = (JSON.parse(stdout) as Report).findings.find(({ check }) => check === "access")!;
  equal(advice, `use a dedicated directory: --directory '${directory.path}'/distrilock`);
});

Deno.test("a directory created in a public one such as /tmp denies group access", async () => {
  using parent = temporaryDirectory();
  Deno.chmodSync(parent.path, 0o1777);
  await using daemon = await startDaemonProcess({ directory: `${parent.path}/locks` });
  await using client = await connect(daemon.url);
  await client.acquire("job");
  for (const file of ["", "job.lck"]) equal(Deno.statSync(`${parent.path}/locks/${file}`).mode! & 0o077, 0);
});

Deno.test("doctor never suggests joining root's group", {
  ignore: !IS_ROOT,
}, async () => {
  using directory = temporaryDirectory();
  Deno.writeTextFileSync(`${directory.path}/job.lck`, "");
  Deno.chmodSync(`${directory.path}/job.lck`, 0o660);
  Deno.chownSync(directory.path, NOBODY, 0);
  Deno.chmodSync(directory.path, 0o770);
  const advice = (await findingsAsNobody(directory.path)).find(({ check }) => check === "owners")?.advice;
  equal(advice, `chown -R ${NOBODY} '${directory.path}'/`);
});

Deno.test("doctor suggests group membership or chown for inaccessible files", {
  ignore: !IS_ROOT,
}, async () => {
  using directory = temporaryDirectory();
  const [file, others] = [`${directory.path}/job.lck`, `${directory.path}/others`];
  Deno.writeTextFileSync(file, "");
  Deno.mkdirSync(others, { mode: 0o700 });
  for (const path of [file, others]) Deno.chownSync(path, NOBODY, NOBODY);
  Deno.chownSync(directory.path, 0, NOBODY);
  Deno.chmodSync(directory.path, 0o2770);
  Deno.chmodSync(file, 0o660);
  const runWithoutCapabilities = async (...cliArgs: string[]) => {
    const args = ["--bounding-set=-all", Deno.execPath(), "run", "-A", "--quiet", MAIN, ...cliArgs];
    const { stdout, stderr } = await new Deno.Command("setpriv", { args, stdin: "null" }).output();
    return new TextDecoder().decode(stdout) + new TextDecoder().decode(stderr);
  };
  match(await runWithoutCapabilities("doctor", "--directory", directory.path), /usermod -aG 65534 USER/);
  const managed = ["--etcd-managed", "127.0.0.1", "--etcd-bootstrap", "--etcd-data", others];
  for (const flags of [managed, ["--audit-log", `${others}/audit`, "--directory", directory.path]]) {
    match(
      await runWithoutCapabilities("serve", "--address=127.0.0.1:0", "--http-address=off", ...flags),
      /run chown\.\n/,
    );
  }
});

Deno.test(
  "a daemon that cannot open a lock file suggests chown at startup, and serves other names",
  {
    ignore: !IS_ROOT,
  },
  async () => {
    using directory = temporaryDirectory();
    Deno.writeTextFileSync(`${directory.path}/job.lck`, "", { mode: 0o600 });
    Deno.chownSync(`${directory.path}/job.lck`, NOBODY, NOBODY);
    await using daemon = await startDaemonProcess({
      directory: directory.path,
      through: [
        "setpriv",
        "--bounding-set=-all",
      ],
    });
    match(
      String(daemon.log.find(({ event }) => event === "directory.permission_denied")?.advice),
      /^chown -R 0:0 /,
    );
    await using client = await connect(daemon.url);
    await rejects(client.acquire("job"), {
      code: "STORE_UNAVAILABLE",
      message: /Run "distrilock doctor" on the server/,
    });
    await client.acquire("other");
  },
);

/**
 * Script that prints doctor's findings. Root loads it, because other users may be unable to read the sources.
 */
const AS_NOBODY = `
  import { Libc } from "${new URL("../../../ffi/libc.ts", import.meta.url)}";
  import { checkDirectory } from "${new URL("../../../server/observe/checks/directory.ts", import.meta.url)}";
  const calls = Libc.open();
  process.setgid(${NOBODY});
  process.setuid(${NOBODY});
  const rest = { limits: { connectionsMax: 1 }, wallMs: Date.now(), rival: () => ({ result: "refused" }) };
  console.log(JSON.stringify(checkDirectory({ calls, directory: Deno.args[0], ...rest })));`;

async function findingsAsNobody(directory: string): Promise<Finding[]> {
  const args = ["eval", AS_NOBODY, directory];
  const { stdout } = await new Deno.Command(Deno.execPath(), { args, stderr: "inherit" }).output();
  const found = JSON.parse(new TextDecoder().decode(stdout)) as Finding[];
  return found.filter(({ check, verdict }) =>
    verdict === "fail" || (verdict === "warn" && ["access", "owners"].includes(check))
  );
}

for (const mode of [0o700, 0o755, 0o777]) {
  for (const isUsed of [false, true]) {
    const what = `root's directory of mode ${mode.toString(8)}${isUsed ? ", in which root has locked" : ""}`;
    Deno.test(`another user can serve ${what}, when all advice is followed`, {
      ignore: !IS_ROOT,
    }, async () => {
      using directory = temporaryDirectory();
      Deno.chmodSync(directory.path, mode);
      if (isUsed) {
        await using daemon = await startDaemon({ directory: directory.path });
        await using client = await connect(daemon.url);
        await client.acquire("job");
      }
      const commands = new Set<string>();
      for (const { advice } of await findingsAsNobody(directory.path)) {
        const [command] = /\bch(?:own|grp|mod) [^;]*/.exec(advice ?? "") ?? [];
        ok(command, advice);
        commands.add(command.replace("USER", String(NOBODY)).replaceAll("DIRECTORY", directory.path));
      }
      equal(commands.size, 1, [...commands].join("\n"));
      ok((await new Deno.Command("sh", { args: ["-c", ...commands] }).output()).success);
      const left = await findingsAsNobody(directory.path);
      deepEqual(left.map(({ check }) => check), mode === 0o755 ? ["access"] : []);
    });
  }
}

Deno.test("root creates files for the directory's owner and detects files that the owner cannot access", {
  ignore: !IS_ROOT,
}, async () => {
  using home = temporaryDirectory();
  Deno.chownSync(home.path, NOBODY, NOBODY);
  const path = `${home.path}/new/locks/`;
  {
    await using daemon = await startDaemonProcess({ directory: path });
    await using client = await connect(daemon.url);
    await client.acquire("job");
    for (const file of ["..", "", "job.lck", ".distrilock", ".distrilock/journal", ".distrilock/tokens"]) {
      const { uid, gid, mode } = Deno.statSync(`${path}/${file}`);
      deepEqual([uid, gid, (mode ?? 0) & 0o077], [NOBODY, NOBODY, 0], file);
    }
  }
  Deno.writeTextFileSync(`${path}/old.lck`, "", { mode: 0o600 });
  using link = temporaryDirectory();
  Deno.symlinkSync(path, `${link.path}/locks`);
  Deno.writeTextFileSync(`${link.path}/of-root`, "");
  Deno.symlinkSync(`${link.path}/of-root`, `${path}/bait`);
  const { verdict, text } = await diagnoseAndFix(`${link.path}/locks`, "owners");
  equal(
    Deno.statSync(`${link.path}/of-root`).uid,
    0,
    "the suggested chown does not follow symlinks out of the directory",
  );
  deepEqual([verdict, text.includes("old.lck")], ["warn", true]);
  equal(Deno.statSync(`${path}/old.lck`).uid, NOBODY);
  for (const file of [".distrilock", ".distrilock/journal"]) {
    Deno.chownSync(`${path}/${file}`, 0, 0);
    equal((await diagnoseAndFix(path, "owners")).verdict, "fail", file);
  }
});

Deno.test("root detects files that the directory's group cannot access", {
  ignore: !IS_ROOT,
}, async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  Deno.chownSync(path, 0, NOBODY);
  Deno.chmodSync(path, 0o2770);
  await (await startDaemon({ directory: path }))[Symbol.asyncDispose]();
  Deno.writeTextFileSync(`${path}/old.lck`, "", { mode: 0o600 });
  match(
    (await diagnoseAndFix(path, "owners")).text,
    /^the server's user or group cannot open some files, such as old\.lck \(1 in total\)/,
  );
  deepEqual(await findingsAsNobody(path), []);
});

Deno.test("root detects entries that chmod made inaccessible to the directory's owner or group", {
  ignore: !IS_ROOT,
}, async () => {
  const restrictions = [
    [".", 0o660],
    [".distrilock", 0o660],
    [".distrilock", 0o550],
    [".distrilock/tokens", 0o440],
  ] as const;
  for (const [uid, open] of [[NOBODY, 0o700], [0, 0o2770]] as const) {
    using directory = temporaryDirectory();
    const { path } = directory;
    Deno.chownSync(path, uid, NOBODY);
    Deno.chmodSync(path, open);
    await (await startDaemon({ directory: path }))[Symbol.asyncDispose]();
    for (const [file, mode] of restrictions) {
      Deno.chmodSync(`${path}/${file}`, mode & open);
      equal((await diagnoseAndFix(path, "owners")).verdict, "fail", file);
    }
    deepEqual(await findingsAsNobody(path), []);
  }
});

Deno.test("doctor detects a directory, symlink or FIFO in place of a lock file", async () => {
  using directory = temporaryDirectory();
  const args = ["-c", "mkdir a.lck && ln -s nowhere b.lck && mkfifo c.lck && touch d.lck"];
  await new Deno.Command("sh", { args, cwd: directory.path }).output();
  const { stdout } = await run(["-A"], ["doctor", "--directory", directory.path]);
  match(stdout, /not regular files, .*: [abc]\.lck \(3 in total\)/);
});

for (const folder of [".distrilock", ".distrilock/terms"]) {
  Deno.test(`a daemon refuses a directory whose ${folder} is a link, and leaves its target alone`, async () => {
    using directory = temporaryDirectory();
    using target = temporaryDirectory();
    Deno.mkdirSync(`${directory.path}/${folder}`, { recursive: true });
    Deno.removeSync(`${directory.path}/${folder}`);
    Deno.symlinkSync(target.path, `${directory.path}/${folder}`);
    await rejects(async () => {
      await using _daemon = await startDaemon({ directory: directory.path });
    }, new RegExp(`${folder} is a symbolic link`));
    deepEqual([...Deno.readDirSync(target.path)], []);
  });
}

for (
  const [damage, reason] of [
    ["true", undefined],
    ["rm tokens", undefined],
    ["truncate -s 0 tokens", undefined],
    ["truncate -s 10 tokens", /the file is corrupt/],
    ["seq 1000 > tokens", /the file is corrupt/],
    ["rm tokens && mkdir tokens", /Is a directory/],
    ["rm journal && mkdir journal", /Is a directory/],
    ["echo > settings", /settings is damaged/],
    ["cd .. && mv .distrilock other && touch .distrilock", /Not a directory/],
  ] as const
) {
  Deno.test(`doctor fails if and only if a daemon does not start, after: ${damage}`, async () => {
    using directory = temporaryDirectory();
    const { path } = directory;
    const serve = async () => await (await startDaemon({ directory: path }))[Symbol.asyncDispose]();
    await serve();
    ok(new Deno.Command("sh", { args: ["-c", damage], cwd: `${path}/.distrilock` }).outputSync().success);
    const { code, stdout } = await run(["-A"], ["doctor", "--directory", path]);
    equal(code, reason ? 1 : 0, stdout);
    if (reason) match(stdout, reason);
    await (reason ? rejects(serve) : serve());
  });
}

Deno.test("doctor leaves the token limit unchanged and passes while a daemon without lock files runs", async () => {
  await using daemon = await startDaemonProcess({ flags: ["--no-lock-files"] });
  const read = () => Deno.readTextFileSync(`${daemon.directory}/.distrilock/tokens`);
  const before = read();
  equal((await run(["-A"], ["doctor", "--directory", daemon.directory, "--no-lock-files"])).code, 0);
  equal(read(), before);
});

Deno.test("doctor runs with the daemon's permissions and reports what it cannot check", async () => {
  using directory = temporaryDirectory();
  const { code, stdout } = await run(daemonPermissions(directory.path), [
    "doctor",
    "--directory",
    directory.path,
    "--output=json",
  ]);
  equal(code, 0);
  const report: Report = JSON.parse(stdout);
  equal(verdictOf(report, "locks"), "ok");
  deepEqual(report.findings.filter(({ verdict }) => verdict === "skip").map(({ text }) => text), [
    "not checked: no permission to start another process (--allow-run)",
  ]);
});

Deno.test("doctor exits with 1 for an unusable store and 64 for a usage error", async () => {
  const proc = await run(["-A"], ["doctor", "--directory", "/proc", "-o", "json"]);
  equal(proc.code, 1);
  equal((JSON.parse(proc.stdout) as Report).verdict, "fail");
  equal(verdictOf(JSON.parse(proc.stdout), "file system"), "fail");
  equal((await run(["-A"], ["doctor", "--directory", "/proc/no/such"])).code, 1);
  const unknown = await run(["-A"], ["doctor", "-o", "yaml"]);
  deepEqual([unknown.code, unknown.stdout], [64, ""]);
  match((await run(["-A"], ["doctor", "--help"])).stdout, /^Usage: distrilock doctor/);
});

Deno.test("a daemon refuses an unsupported directory and reports why", async () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  // A tiny open file limit is the only fault that any user can inject.
  const args = [
    "-c",
    'ulimit -n 90; exec "$0" "$@"',
    Deno.execPath(),
    "run",
    "--no-prompt",
    "--quiet",
    `--allow-ffi=${libc.path}`,
    "--allow-net=127.0.0.1",
    `--allow-read=${directory.path}`,
    `--allow-write=${directory.path}`,
    MAIN,
    "--address=127.0.0.1:0",
    "--http-address=off",
    `--directory=${directory.path}`,
  ];
  const { code, stderr } = await new Deno.Command("sh", { args, stdin: "null" }).output();
  const errors = new TextDecoder().decode(stderr);
  equal(code, 69, errors);
  ok(
    errors.startsWith(`distrilock: Cannot serve ${directory.path}: open files: a limit of 90 is too low`),
    errors,
  );
  match(errors, /--force/);
});

Deno.test("any system error at startup is reported in one line", async () => {
  const directory = `/tmp/${"x".repeat(300)}`;
  const args = ["run", "-A", "--quiet", MAIN, "--address=127.0.0.1:0", `--directory=${directory}`];
  const { code, stderr } = await new Deno.Command(Deno.execPath(), { args, stdin: "null" }).output();
  const errors = new TextDecoder().decode(stderr);
  equal(code, 69, errors);
  match(errors, /^distrilock: Cannot create the directory .*: File name too long .*\n$/);
});
