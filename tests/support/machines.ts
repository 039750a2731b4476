/**
 * Lightweight containers for deployment tests. Each has an IP address, a temporary overlay of the host's file
 * system, its own processes and optionally systemd. Test scripts reach them through `ssh` and `scp`.
 *
 * Built from namespaces(7), overlayfs and cgroups. Requires root.
 *
 * @module
 */
import { equal, ok } from "node:assert/strict";
import { existsSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import { eventually } from "./eventually.ts";
import { commandsOf } from "./guides.ts";
import { type NetNamespace, NetNamespaces, NO_NAMESPACES } from "./faults/net_namespaces.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));
const SYSTEMD = "/usr/lib/systemd/systemd";
const TARBALL = `distrilock-${SOFTWARE_VERSION}.tgz`;
/** Boot timeout. */
const START_MS = 60_000;

/** The reason to skip these tests, if any. Printed once. */
export const NO_MACHINES: string | undefined = NO_NAMESPACES ?? missingSystemd();

function missingSystemd(): string | undefined {
  try {
    Deno.statSync(SYSTEMD);
    return undefined;
  } catch (error) {
    if (!(error instanceof Deno.errors.NotFound)) throw error;
    console.error("skipped: deployment tests: systemd is not installed");
    return "systemd is not installed";
  }
}

/**
 * Creates a cgroup for the machine's systemd, and runs the machine until stdin closes, so it stops even if
 * the test crashes. Takes the same arguments as {@link BOOT}. Errors go to the file `errors`.
 */
const SUPERVISOR = `cd "$2"
exec 2>errors
mkdir groups
mount -t cgroup2 cgroup2 groups
group=groups/distrilock-test-$$
mkdir $group
sh -c 'echo $$ >"$0"/cgroup.procs; exec unshare --mount --uts --ipc --cgroup --pid --fork --kill-child "$@"' \\
  $group sh -c "$@" &
read -r end
kill -KILL $!
wait
until find $group -depth -type d -exec rmdir {} +; do :; done`;

/**
 * Sets up a machine and execs its init process. $0: state directory; $1: host name; $2: Deno's location; $3:
 * Deno's package cache; $4: init command.
 *
 * The project and Deno are under /opt because services cannot see home directories. Whatever the host has at
 * those paths is removed from the overlay, which leaves the host's files alone. The machine cannot change
 * settings of the shared kernel.
 */
const BOOT = `set -e
trap 'touch "$0/failed"' EXIT
mkdir files work root
mount -t overlay overlay -o lowerdir=/,upperdir=files,workdir=work root
[ ! -L root/opt ] || rm root/opt
rm -rf root/opt/project root/opt/packages root/opt/deno
mkdir -p root/opt/project root/opt/packages
touch root/opt/deno
mount --bind "${ROOT}" root/opt/project
mount --bind "$3" root/opt/packages
mount --bind "$2" root/opt/deno
hostname "$1"
echo "$1" >root/etc/hostname
cp ../hosts root/etc/hosts
: >root/etc/machine-id
read -r pid rest </proc/self/stat
echo $pid >pid
cd root
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
for directory in run tmp dev; do mount -t tmpfs tmpfs $directory; done
for device in null zero full random urandom tty; do
  touch dev/$device
  mount --bind /dev/$device dev/$device
done
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
for number in 0 1 2; do ln -s fd/$number dev/$number; done
mv dev/0 dev/stdin
mv dev/1 dev/stdout
mv dev/2 dev/stderr
mkdir run/old
pivot_root . run/old
umount -l run/old
touch run/booted
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin $4`;

/** Stub commands on the test shell's PATH. */
const TOOLS = {
  ssh: `#!/bin/sh
host=\${1#root@}
shift
exec nsenter --all --target "$(cat "$MACHINES/$host/pid")" \\
  env -i HOME=/root USER=root PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin sh -c "cd; $*"
`,
  scp: `#!/bin/sh
[ "$1" != -r ] || { recursive=-rL; shift; }
for to; do :; done
host=\${to%%:*}
path=\${to#*:}
to=/proc/$(cat "$MACHINES/\${host#root@}/pid")/root\${path:-/root}
while [ $# -gt 1 ]; do
  cp $recursive "$1" "$to" || exit
  shift
done
`,
  // Run from source, because `deno task compile` takes minutes and is tested separately.
  npx: `#!/bin/sh
if [ "$*" = "-y deno@${Deno.version.deno} task pack" ]; then
  [ ! -e dist/${TARBALL} ] || exit 0
  exec "${Deno.execPath()}" eval --quiet --config "${ROOT}deno.json" \\
    'await (await import("${ROOT}tests/support/packed.ts")).packed("server", "dist")'
fi
[ "$*" = "-y deno@${Deno.version.deno} task compile" ] || exit 1
mkdir -p dist
cat >dist/distrilock <<'END'
#!/bin/sh
[ -e /run/booted ] || exec "${Deno.execPath()}" run --quiet -A "${ROOT}server/main.ts" "$@"
DENO_DIR=/opt/packages exec /opt/deno run --no-prompt --cached-only --quiet -A /opt/project/server/main.ts "$@"
END
chmod +x dist/distrilock
`,
};

/** Returns a command that takes a lock, creates /tmp/begun, and runs until /tmp/end exists. */
export function holdCommand(name: string): string {
  return `distrilock lock ${name} -- sh -c "touch /tmp/begun; until [ -e /tmp/end ]; do sleep 0.1; done"`;
}

/** A set of machines and a shell to administer them. */
export class Machines implements AsyncDisposable {
  readonly spaces: NetNamespaces;
  readonly #directory: string;
  readonly #names: readonly string[];
  /** Supervisor processes by machine name. */
  readonly #supervisors = new Map<string, Deno.ChildProcess>();

  /** Starts machines that resolve each other by name. Those in `services` run systemd. */
  constructor(
    directory: string,
    services: readonly string[],
    others: readonly string[] = [],
    { isIpv6 = false } = {},
  ) {
    this.#directory = directory;
    const names = this.#names = [...services, ...others];
    this.spaces = new NetNamespaces(names.length, { isIpv6 });
    const hosts = names.map((name, index) => `${this.spaces.all[index]?.host} ${name}\n`);
    Deno.writeTextFileSync(`${directory}/hosts`, `127.0.0.1 localhost\n${hosts.join("")}`);
    for (const folder of ["tools", "project"]) Deno.mkdirSync(`${directory}/${folder}`);
    for (const [name, text] of Object.entries(TOOLS)) {
      Deno.writeTextFileSync(`${directory}/tools/${name}`, text, { mode: 0o755 });
    }
    Deno.symlinkSync(`${ROOT}deploy`, `${directory}/project/deploy`);
    for (const [index, name] of names.entries()) {
      const folder = `${directory}/${name}`;
      Deno.mkdirSync(folder);
      const first = services.includes(name) ? `${SYSTEMD} --unit=basic.target` : "sleep infinity";
      const [program = "", ...through] = this.spaces.all[index]?.through ?? [];
      const bootArgs = [BOOT, folder, name, Deno.execPath(), packagesDirectory(), first];
      const args = [...through, "sh", "-c", SUPERVISOR, "carry", ...bootArgs];
      const options = { args, stdin: "piped", stdout: "null" } as const;
      this.#supervisors.set(name, new Deno.Command(program, options).spawn());
    }
  }

  network(name: string): NetNamespace {
    return this.spaces.all[this.#names.indexOf(name)]!;
  }

  /** Waits for all machines, and puts the binary on the PATH of the administrator and of `hosts`. */
  async installBinary(hosts: readonly string[] = []): Promise<void> {
    for (const name of this.#names) await this.up(name);
    await this.must(commandsOf("installation", "Build the binary").join("\n"));
    for (const host of hosts) await this.must(`scp dist/distrilock root@${host}:/usr/local/bin/`);
  }

  /** Like {@link installBinary}, but installs the npm package on `hosts`, as the guides do. */
  async installPackage(hosts: readonly string[]): Promise<void> {
    await this.installBinary();
    const [install] = commandsOf("installation", "Install on a server");
    // The machines cannot reach a registry, so they get a cache that has the package's dependencies.
    await this.must(`npx -y deno@${Deno.version.deno} task pack
      npm install --global --prefix local --cache npm-cache ./dist/${TARBALL}
      printf 'offline=true\\ncache=/root/npm-cache\\nregistry=%s\\n' "$(npm config get registry)" >.npmrc
      for host in ${hosts.join(" ")}; do
        scp -r npm-cache .npmrc root@$host:
        ${install}
      done
      rm .npmrc`);
  }

  /** Waits until a machine has booted. Otherwise rejects with the errors of its boot. */
  async up(name: string): Promise<void> {
    const isUp =
      'test -e /run/booted && { [ "$(cat /proc/1/comm)" = sleep ] || systemctl -q is-active basic.target; }';
    const folder = `${this.#directory}/${name}`;
    try {
      await eventually(`${name} is up`, async () => {
        ok(!existsSync(`${folder}/failed`), "the boot script has failed");
        return (await this.run(`ssh root@${name} '${isUp}'`)).code === 0;
      }, START_MS);
    } catch (cause) {
      const errors = existsSync(`${folder}/errors`) ? Deno.readTextFileSync(`${folder}/errors`) : "";
      throw new Error(`${name} did not boot:\n${errors}`, { cause });
    }
  }

  /** Runs a script in the administrator's shell, in a copy of this project. */
  async run(
    script: string,
  ): Promise<{ readonly code: number; readonly output: string; readonly errors: string }> {
    const { code, stdout, stderr } = await new Deno.Command("unshare", {
      // The shell resolves the machines' names too.
      args: ["--mount", "sh", "-c", `mount --bind ../hosts /etc/hosts\n${script}`],
      cwd: `${this.#directory}/project`,
      env: {
        MACHINES: this.#directory,
        PATH: `${this.#directory}/tools:${this.#directory}/project/dist:${Deno.env.get("PATH")}`,
      },
      stdin: "null",
    }).output();
    const [output = "", errors = ""] = [stdout, stderr].map((bytes) => new TextDecoder().decode(bytes));
    return { code, output, errors };
  }

  /** Like `run`, but requires success and returns the output. */
  async must(script: string): Promise<string> {
    const { code, output, errors } = await this.run(`set -e\n${script}`);
    equal(code, 0, `${script}\n${output}${errors}`);
    return output;
  }

  /** Simulates a power failure. */
  async crash(name: string): Promise<void> {
    const supervisor = this.#supervisors.get(name);
    this.#supervisors.delete(name);
    await supervisor?.stdin.close();
    await supervisor?.status;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.#supervisors.keys()].map((name) => this.crash(name)));
    this.spaces[Symbol.dispose]();
  }
}

/** Where the runtime keeps packages (`DENO_DIR`). */
export function packagesDirectory(): string {
  const { stdout } = new Deno.Command(Deno.execPath(), { args: ["info", "--json"] }).outputSync();
  return (JSON.parse(new TextDecoder().decode(stdout)) as { denoDir: string }).denoDir;
}
