/**
 * Machines of a test's own. Each has an address, a file system that begins as that of this machine and ends
 * with the test, its own processes and, where it shall run services, its own systemd. The test is their
 * administrator: its shell reaches them by `ssh` and `scp`.
 *
 * Made of namespaces(7), an overlay and a control group each; needs root.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { eventually } from "./eventually.ts";
import { NetSpaces, NO_SPACES } from "./net_spaces.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));
const SYSTEMD = "/usr/lib/systemd/systemd";
/** Longest start that ends, in milliseconds. */
const START_MS = 60_000;

/** Why there can be no such machines here, or undefined. Said aloud, once. */
export const NO_MACHINES: string | undefined = NO_SPACES ?? missingSystemd();

function missingSystemd(): string | undefined {
  try {
    Deno.statSync(SYSTEMD);
    return undefined;
  } catch (error) {
    if (!(error instanceof Deno.errors.NotFound)) throw error;
    console.error("skipped: tests on machines of their own: systemd is not installed");
    return "systemd is not installed";
  }
}

/**
 * Gives a machine a control group, in which systemd keeps its services, and has it run until the end of the
 * input: until the test ends, however it ends. The words are those of {@link BOOT}.
 */
const CARRY = `cd "$2"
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
 * Makes a machine, and becomes its first process. $0: a directory for its files; $1: its name; $2: where its
 * runtime is; $3: where the packages of that are; $4: what that process is.
 *
 * The project and its runtime are in /opt, since services see no homes. It cannot change settings of the
 * kernel, which all share.
 */
const BOOT = `set -e
mkdir files work root
mount -t overlay overlay -o lowerdir=/,upperdir=files,workdir=work root
mkdir root/opt/project root/opt/packages root/old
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
pivot_root . old
umount -l old
touch run/booted
exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin $4`;

/** What the administrator's shell finds in its PATH. */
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
to=/proc/$(cat "$MACHINES/\${host#root@}/pid")/root\${to#*:}
while [ $# -gt 1 ]; do
  cp $recursive "$1" "$to" || exit
  shift
done
`,
  // What \`deno task compile\` makes has a test of its own, and takes minutes. This is the same program.
  npx: `#!/bin/sh
[ "$*" = "-y deno@${Deno.version.deno} task compile" ] || exit 1
mkdir -p dist
cat >dist/distrilock <<'END'
#!/bin/sh
[ -e /opt/project ] || exec "${Deno.execPath()}" run --quiet -A "${ROOT}server/main.ts" "$@"
DENO_DIR=/opt/packages exec /opt/deno run --no-prompt --cached-only --quiet -A /opt/project/server/main.ts "$@"
END
chmod +x dist/distrilock
`,
};

/** Some machines, and their administrator. */
export class Machines implements AsyncDisposable {
  readonly #directory: string;
  readonly #spaces: NetSpaces;
  /** What carries the machines, by their names. */
  readonly #carriers = new Map<string, Deno.ChildProcess>();

  /**
   * Starts machines, which know each other by these names; those of `services` have a systemd. The directory
   * is for their files, and for the administrator's.
   */
  constructor(directory: string, services: readonly string[], others: readonly string[] = []) {
    this.#directory = directory;
    const names = [...services, ...others];
    this.#spaces = new NetSpaces(names.length);
    const hosts = names.map((name, index) => `${this.#spaces.all[index]?.host} ${name}\n`);
    Deno.writeTextFileSync(`${directory}/hosts`, `127.0.0.1 localhost\n${hosts.join("")}`);
    for (const place of ["tools", "project"]) Deno.mkdirSync(`${directory}/${place}`);
    for (const [name, text] of Object.entries(TOOLS)) {
      Deno.writeTextFileSync(`${directory}/tools/${name}`, text, { mode: 0o755 });
    }
    Deno.symlinkSync(`${ROOT}deploy`, `${directory}/project/deploy`);
    for (const [index, name] of names.entries()) {
      const place = `${directory}/${name}`;
      Deno.mkdirSync(place);
      const first = services.includes(name) ? `${SYSTEMD} --unit=basic.target` : "sleep infinity";
      const [program = "", ...through] = this.#spaces.all[index]?.through ?? [];
      const words = [BOOT, place, name, Deno.execPath(), packagesDirectory(), first];
      const args = [...through, "sh", "-c", CARRY, "carry", ...words];
      const options = { args, stdin: "piped", stdout: "null", stderr: "null" } as const;
      this.#carriers.set(name, new Deno.Command(program, options).spawn());
    }
  }

  /** Waits until a machine can be worked on. */
  async up(name: string): Promise<void> {
    const isUp =
      'test -e /run/booted && { [ "$(cat /proc/1/comm)" = sleep ] || systemctl -q is-active basic.target; }';
    await eventually(
      `${name} is up`,
      async () => (await this.run(`ssh root@${name} '${isUp}'`)).code === 0,
      START_MS,
    );
  }

  /** Runs a script in the administrator's shell, in a copy of this project. */
  async run(
    script: string,
  ): Promise<{ readonly code: number; readonly output: string; readonly errors: string }> {
    const { code, stdout, stderr } = await new Deno.Command("sh", {
      args: ["-c", script],
      cwd: `${this.#directory}/project`,
      env: { MACHINES: this.#directory, PATH: `${this.#directory}/tools:${Deno.env.get("PATH")}` },
      stdin: "null",
    }).output();
    const [output = "", errors = ""] = [stdout, stderr].map((bytes) => new TextDecoder().decode(bytes));
    return { code, output, errors };
  }

  /** The same, where nothing may fail. Gives what was printed. */
  async must(script: string): Promise<string> {
    const { code, output, errors } = await this.run(`set -e\n${script}`);
    equal(code, 0, `${script}\n${output}${errors}`);
    return output;
  }

  /** Cuts the power of a machine. */
  async crash(name: string): Promise<void> {
    const carrier = this.#carriers.get(name);
    this.#carriers.delete(name);
    await carrier?.stdin.close();
    await carrier?.status;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.#carriers.keys()].map((name) => this.crash(name)));
    this.#spaces[Symbol.dispose]();
  }
}

/** Where the runtime keeps packages (`DENO_DIR`). */
function packagesDirectory(): string {
  const { stdout } = new Deno.Command(Deno.execPath(), { args: ["info", "--json"] }).outputSync();
  return (JSON.parse(new TextDecoder().decode(stdout)) as { denoDir: string }).denoDir;
}
