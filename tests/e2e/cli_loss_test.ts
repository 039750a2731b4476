// The command of `distrilock lock` and all that it started is gone before its lock is somebody else's. Both
// ends write down the time of one clock: the family its last beat, the daemon its next grant.
import { equal, match, ok } from "node:assert/strict";
import { allProcesses, type ProcessRow, send } from "../../client/cli/child.ts";
import { type Client, connect } from "../../client/mod.ts";
import { testAccessKey, writeAccessKeys } from "../support/access_keys.ts";
import { BeatingFamily } from "../support/beating_family.ts";
import { type Command, commandWords, startCommand } from "../support/command.ts";
import { type DaemonProcess, startDaemonProcess, temporaryDirectory } from "../support/daemon.ts";
import { eventually, within } from "../support/eventually.ts";
import { Relay } from "../support/relay.ts";

/** A lock that is lost may take its whole grace, and a kill. */
const LOSS_MS = 30_000;

interface Loss {
  readonly daemon: DaemonProcess;
  readonly relay: Relay;
  readonly command: Command;
  readonly family: BeatingFamily;
  /** A client of the daemon that waits for the lock. */
  readonly heir: Client;
  /** Kills the daemon, and starts another one in its place. */
  readonly restart: () => Promise<void>;
}

/**
 * How the lock ends that is not renewed. A daemon with a slow heartbeat does not find out that the peer is
 * gone, so only the ttl counts.
 */
const KINDS = {
  grace: { options: ["--grace", "3s", "--kill-after", "1s"], heartbeat: "500ms" },
  ttl: { options: ["--grace", "0", "--ttl", "2s", "--kill-after", "700ms"], heartbeat: "60s" },
} as const;

interface LossOptions {
  /** Default: `lock`. */
  readonly verb?: string;
  readonly options: readonly string[];
  readonly heartbeat?: string;
  /** See {@link BeatingFamily}. Default true. */
  readonly isStubborn?: boolean;
  /** See {@link BeatingFamily}. */
  readonly isHidden?: boolean;
  /** More words for the daemon. */
  readonly flags?: readonly string[];
  /** The heir is at another daemon of the same directory. Default: at the same. */
  readonly isElsewhere?: boolean;
  /** The program with which the guard looks for the family takes 0.1 s more, as on a machine that is busy. */
  readonly isBusy?: boolean;
  /** The family runs under another lock within the first. */
  readonly isNested?: boolean;
}

function loss(
  name: string,
  { verb, options, heartbeat = "500ms", flags = [], isElsewhere, isBusy, isNested, ...kind }: LossOptions,
  play: (stage: Loss) => Promise<number | void>,
): void {
  Deno.test(name, async () => {
    using directory = temporaryDirectory();
    await using stack = new AsyncDisposableStack();
    const start = (...more: string[]) => {
      return startDaemonProcess(`${directory.path}/locks`, ["--heartbeat", heartbeat, ...flags, ...more]);
    };
    const daemon = stack.use(await start());
    const heirs = isElsewhere ? stack.use(await start()) : daemon;
    const relay = stack.use(await Relay.open(daemon.tcpPort));
    const family = new BeatingFamily(directory.path, { isStubborn: true, ...kind });
    const through = `distrilock://127.0.0.1:${relay.port}`;
    const inner = ["lock", "inner", "--grace", "60s", "--kill-after", "20s", "--"];
    const words = [
      verb ?? "lock",
      "job",
      ...options,
      "--",
      ...isNested ? commandWords(inner) : [],
      ...family.command,
    ];
    const environment = isBusy ? { PATH: slowPath(directory.path) } : {};
    const command = stack.use(startCommand(through, words, { environment }));
    await eventually("the family lives", () => family.isBorn && family.isLeft);
    const heir = stack.use(await connect(heirs.url, { name: "heir" }));
    const restart = async () => {
      await daemon[Symbol.asyncDispose]();
      stack.use(await start("--address", `127.0.0.1:${daemon.tcpPort}`));
    };
    const inheritedMs = await play({ daemon, relay, command, family, heir, restart });
    const { lastBeatMs } = family;
    if (inheritedMs !== undefined) {
      ok(
        lastBeatMs < inheritedMs,
        `the family lived until ${lastBeatMs}, the lock was the heir's from ${inheritedMs}`,
      );
    }
    // One that is only stopped does not beat either.
    await eventually("no process of the family is left", () => !family.isLeft);
    equal(family.lastBeatMs, lastBeatMs);
  });
}

/** A search path on which `grep` is slow. */
function slowPath(directory: string): string {
  const path = Deno.env.get("PATH")!;
  const script = `#!/bin/sh\nsleep 0.1\nPATH='${path}'\nexec grep "$@"\n`;
  Deno.writeTextFileSync(`${directory}/grep`, script, { mode: 0o755 });
  return `${directory}:${path}`;
}

/** Waits until the heir has the lock; gives the time from which it has it, in milliseconds since 1970. */
async function inherits({ heir }: Loss): Promise<number> {
  await within("the lock of the lost", heir.acquire("job"), LOSS_MS);
  const { held: [holder] } = await heir.who("job");
  equal(holder?.client?.name, "heir");
  return holder!.since;
}

async function codeOf({ command }: Loss): Promise<number> {
  return (await within("the end of the command", command.status, LOSS_MS)).code;
}

const BUSY = { ...KINDS.ttl, isBusy: true };
loss("[I-13] lock is stopped on a busy machine: a shell ends the family in time", BUSY, async (stage) => {
  stage.command.kill("SIGSTOP");
  const inheritedMs = await inherits(stage);
  stage.command.kill("SIGCONT");
  equal(await codeOf(stage), 76);
  return inheritedMs;
});

for (const [kind, options] of Object.entries(KINDS)) {
  loss(
    `[I-13] the network is cut: the family is gone before the heir is there (${kind})`,
    options,
    async (stage) => {
      stage.relay.mute();
      stage.relay.freeze();
      const inheritedMs = await inherits(stage);
      equal(await codeOf(stage), 76);
      match(stage.command.errors, /^distrilock: Cannot .*, ending the command$/m);
      return inheritedMs;
    },
  );

  loss(`[I-13] lock is stopped: a shell ends the family in time (${kind})`, options, async (stage) => {
    stage.command.kill("SIGSTOP");
    const inheritedMs = await inherits(stage);
    stage.command.kill("SIGCONT");
    equal(await codeOf(stage), 76);
    return inheritedMs;
  });

  loss(
    `[I-13] the daemon stands still: the family is gone before it goes on (${kind})`,
    options,
    async (stage) => {
      const inherited = inherits(stage);
      inherited.catch(() => {});
      stage.daemon.kill("SIGSTOP");
      equal(await codeOf(stage), 76);
      stage.daemon.kill("SIGCONT");
      return await inherited;
    },
  );
}

loss(
  "[I-13] the daemon loses its client, who does not know: the family is gone before the heir is there",
  KINDS.grace,
  async (stage) => {
    // The grace begins at once, while the client counts from its last sign of life.
    stage.relay.desert();
    const inheritedMs = await inherits(stage);
    equal(await codeOf(stage), 76);
    return inheritedMs;
  },
);

loss("[I-13] lock is killed: a shell ends the family in time", KINDS.grace, async (stage) => {
  stage.command.kill("SIGKILL");
  const inheritedMs = await inherits(stage);
  equal(await codeOf(stage), 137);
  match(
    stage.command.errors,
    /^distrilock: the process that kept the lock is gone, the command was ended\n$/,
  );
  return inheritedMs;
});

for (const killAfter of ["1s", "0"]) {
  const hidden = { options: ["--grace", "3s", "--kill-after", killAfter], isHidden: true };
  for (const fault of ["SIGKILL", "a cut"] as const) {
    const title =
      `[I-13] a family without its environment is ended after ${fault} (--kill-after ${killAfter})`;
    loss(title, hidden, async (stage) => {
      if (fault === "a cut") stage.relay.desert();
      else stage.command.kill(fault);
      return await inherits(stage);
    });
  }
}

for (const [end, code] of [["a cut", 76], ["SIGTERM", 143]] as const) {
  const options = { ...KINDS.grace, isStubborn: false };
  loss(`lock ends after ${end}, though the shell that guards it was stopped`, options, async (stage) => {
    const isGuard = ({ parent, program }: ProcessRow) => parent === stage.command.pid && program === "sh";
    const { pid } = allProcesses()!.find(isGuard)!;
    Deno.kill(pid, "SIGSTOP");
    if (end === "a cut") stage.relay.desert();
    else stage.command.kill(end);
    equal(await codeOf(stage).finally(() => send(pid, "SIGCONT")), code);
  });
}

/** Waits until the command itself has been ended, while the rest of its family goes on. */
async function orphaned({ command }: Loss): Promise<void> {
  const isCommand = ({ parent, program }: ProcessRow) => parent === command.pid && program === "bash";
  await eventually("the parent has ended", () => !allProcesses()?.some(isCommand));
}

const SLOW_END = { options: ["--grace", "6s", "--kill-after", "3s"], isHidden: true };
loss("[I-13] lock is killed after its TERM has made orphans: a shell ends them", SLOW_END, async (stage) => {
  stage.relay.desert();
  await orphaned(stage);
  stage.command.kill("SIGKILL");
  return await inherits(stage);
});

const LEADER = { ...SLOW_END, verb: "lead", flags: ["--drain-timeout", "4s"], isElsewhere: true };
loss(
  "[I-13] lead is told to end while it ends a family: it leads until that is gone",
  LEADER,
  async (stage) => {
    await drain(stage.daemon);
    await orphaned(stage);
    stage.command.kill("SIGTERM");
    const inheritedMs = await inherits(stage);
    equal(await codeOf(stage), 143);
    return inheritedMs;
  },
);

const NESTED = { ...KINDS.grace, isNested: true };
loss(
  "[I-13] lock is killed: what runs under another lock within it is ended in time, too",
  NESTED,
  async (stage) => {
    stage.command.kill("SIGKILL");
    return await inherits(stage);
  },
);

/** Stops the process that loads it, when that has started its first guard. */
const PAUSE = `
const { prototype } = require("node:child_process").ChildProcess;
const { unref } = prototype;
prototype.unref = function () {
  prototype.unref = unref;
  require("node:fs").writeSync(1, "stopped\\n");
  process.kill(process.pid, "SIGSTOP");
  this.unref();
};`;

for (const verb of ["lock", "lead"]) {
  Deno.test(`[I-13] ${verb} starts no command under a lock that it has lost since the grant`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path, ["--heartbeat", KINDS.grace.heartbeat]);
    Deno.writeTextFileSync(`${directory.path}/pause.cjs`, PAUSE);
    const environment = { NODE_OPTIONS: `--require ${directory.path}/pause.cjs` };
    // The attempt to start it shows, however soon a real command would be killed.
    const words = [verb, "job", ...KINDS.grace.options, "--", "/nowhere"];
    await using command = startCommand(daemon.url, words, { environment });
    await eventually("it is stopped", () => command.output === "stopped\n");
    await using heir = await connect(daemon.url);
    const lock = await within("the lock of the lost", heir.acquire("job"), LOSS_MS);
    command.kill("SIGCONT");
    await eventually("it has decided", () => command.errors.includes("/nowhere"));
    match(command.errors, /Cannot be sure of the lock any longer: \/nowhere is not started/);
    await lock.release();
    // A leader tries it in its next term.
    equal((await within("the end", command.status, LOSS_MS)).code, verb === "lock" ? 76 : 127);
  });
}

/** Lets the clock of the process that loads it jump, at its first acquire and at its first renewal. */
const JUMPS = `
const { prototype } = require("node:net").Socket;
const [write, now] = [prototype.write, performance.now.bind(performance)];
const jumps = new Map([["acquire", 21_000], ["renew", 40_000]]);
let aheadMs = 0;
performance.now = () => now() + aheadMs;
prototype.write = function (frame, ...rest) {
  const op = /"op":"(\\w+)"/.exec(Buffer.from(frame).toString())?.[1];
  aheadMs += jumps.get(op) ?? 0;
  jumps.delete(op);
  return write.call(this, frame, ...rest);
};`;

for (const start of ["lock --grace 1m", "lock --grace 10m --ttl 1m", "lead --grace 1m"]) {
  Deno.test(`${start} does not blame the server for a pause of its own`, async () => {
    using directory = temporaryDirectory();
    await using daemon = await startDaemonProcess(directory.path);
    Deno.writeTextFileSync(`${directory.path}/jumps.cjs`, JUMPS);
    const environment = { NODE_OPTIONS: `--require ${directory.path}/jumps.cjs` };
    const words = [...start.split(" "), "job", "--kill-after", "25s", "--", "/nowhere"];
    await using command = startCommand(daemon.url, words, { environment });
    const { code } = await within("the end", command.status);
    // The answer to a ping may come just in time for the start. A leader tries again in its next term.
    const isLeftOut = words[0] === "lock" && command.errors.includes("/nowhere is not started");
    equal(code, isLeftOut ? 76 : 127, command.errors);
  });
}

Deno.test("lock says why it ends its command when the daemon that is left refuses the access key", async () => {
  using directory = temporaryDirectory();
  await using stack = new AsyncDisposableStack();
  const start = async (subject: string) => {
    const keys = `${directory.path}/keys-of-${subject}`;
    writeAccessKeys(keys, { [subject]: "acquire:*" });
    return stack.use(await startDaemonProcess(directory.path, ["--access-keys", keys]));
  };
  const [first, second] = [await start("alice"), await start("bob")];
  const keyFile = `${directory.path}/key`;
  Deno.writeTextFileSync(keyFile, testAccessKey("alice"));
  const words = ["lock", "job", "--access-key-file", keyFile, "--grace", "6s", "--kill-after", "1s"];
  const command = startCommand(`${first.url},${second.url}`, [
    ...words,
    "--",
    "sh",
    "-c",
    "echo begun; exec cat",
  ]);
  stack.use(command);
  await eventually("it runs", () => command.output === "begun\n");
  first.kill("SIGKILL");
  equal((await within("the end of the command", command.status, LOSS_MS)).code, 76);
  match(
    command.errors,
    /^distrilock: Cannot be sure of the lock .*: no such access key.*, ending the command$/m,
  );
});

Deno.test("lock goes on at another daemon, though its command has removed the file of the access key", async () => {
  using directory = temporaryDirectory();
  const [keys, keyFile] = [`${directory.path}/keys`, `${directory.path}/key`];
  writeAccessKeys(keys, { alice: "acquire:*" });
  Deno.writeTextFileSync(keyFile, testAccessKey("alice"));
  await using first = await startDaemonProcess(directory.path, ["--access-keys", keys]);
  await using second = await startDaemonProcess(directory.path, ["--access-keys", keys]);
  const script = `rm ${keyFile}; echo begun; exec cat`;
  const words = ["lock", "job", "--access-key-file", keyFile, "--", "sh", "-c", script];
  await using command = startCommand(`${first.url},${second.url}`, words);
  await eventually("it runs", () => command.output === "begun\n");
  first.kill("SIGKILL");
  await eventually("it is back", () => command.errors.includes("with the lock"));
  await command.feed("");
  equal((await within("the end of the command", command.status)).code, 0, command.errors);
});

Deno.test("lock ends with its command when the daemon is gone, at once when it is told to", async () => {
  using directory = temporaryDirectory();
  const daemon = await startDaemonProcess(directory.path);
  const end = `${directory.path}/end`;
  const script = `trap '' TERM; echo begun; until [ -e ${end} ]; do sleep 0.05; done`;
  await using command = startCommand(daemon.url, ["lock", "job", "--grace", "1h", "--", "sh", "-c", script]);
  await eventually("it runs", () => command.output === "begun\n");
  await daemon[Symbol.asyncDispose]();
  await eventually("it knows", () => command.errors.includes("lost the connection"));
  Deno.writeTextFileSync(end, "");
  // The command ignores a signal that comes before. One that comes after the last word would end the process.
  let killedMs = -Infinity;
  await eventually("the signal comes while it releases", () => {
    if (command.errors.includes("Cannot release job: no daemon answers")) return true;
    if (performance.now() - killedMs < 500) return false;
    command.kill("SIGTERM");
    killedMs = performance.now();
    return false;
  });
  equal((await within("the end", command.status)).code, 0);
});

loss("[I-13] the longest hold is over: the family is gone before", {
  options: ["--max-hold", "3s", "--kill-after", "700ms"],
}, async (stage) => {
  const inheritedMs = await inherits(stage);
  equal(await codeOf(stage), 76);
  return inheritedMs;
});

/** Takes a daemon out of service for good: after a signal, its sessions would wait for the next one. */
async function drain({ url }: DaemonProcess): Promise<void> {
  await using client = await connect(url);
  await client.administrator.drain();
}

loss("[I-13] the daemon drains: the family is gone before the heir is there", {
  options: ["--grace", "3s", "--kill-after", "1s"],
  flags: ["--drain-timeout", "4s"],
  isElsewhere: true,
}, async (stage) => {
  await drain(stage.daemon);
  const inheritedMs = await inherits(stage);
  equal(await codeOf(stage), 76);
  match(stage.command.errors, /leaves service: the lock ends within 4s, and the command with it\n/);
  return inheritedMs;
});

loss("[I-13] the connection is cut while the daemon drains: the family is gone before the heir is there", {
  options: ["--grace", "20s", "--kill-after", "1s"],
  flags: ["--drain-timeout", "6s"],
  isElsewhere: true,
}, async (stage) => {
  await drain(stage.daemon);
  await eventually("it knows", () => stage.command.errors.includes("leaves service"));
  stage.relay.cut();
  const inheritedMs = await inherits(stage);
  equal(await codeOf(stage), 76);
  match(stage.command.errors, /came back[^]*its daemon leaves service, ending the command/);
  return inheritedMs;
});

loss("[I-18] a command goes on when a daemon that drains is killed, and the next one has its lock", {
  options: ["--grace", "20s", "--kill-after", "1s"],
  flags: ["--drain-timeout", "10s"],
  isStubborn: false,
}, async (stage) => {
  await drain(stage.daemon);
  await eventually("it knows", () => stage.command.errors.includes("leaves service"));
  const overMs = Date.now() + 10_000;
  await stage.restart();
  await eventually("the family outlives the drain", () => stage.family.lastBeatMs > overMs, LOSS_MS);
  stage.command.kill("SIGTERM");
  equal(await codeOf(stage), 143);
});

loss("a command that ends by itself while the daemon drains keeps its lock until then", {
  options: ["--grace", "20s", "--kill-after", "1s"],
  isStubborn: false,
}, async (stage) => {
  await drain(stage.daemon);
  await eventually("it knows", () => stage.command.errors.includes("leaves service"));
  stage.command.kill("SIGTERM");
  equal(await codeOf(stage), 143);
  // Nobody else is left, so the daemon is done.
  await within("the end of the daemon", stage.daemon.status);
});

for (const [what, isMuted] of [["is killed", false], ["dies without a word", true]] as const) {
  loss(`[I-13] the daemon ${what}: the family is gone before the heir at another one is there`, {
    options: ["--grace", "2s", "--kill-after", "700ms"],
    isElsewhere: true,
  }, async (stage) => {
    if (isMuted) {
      stage.relay.mute();
      stage.relay.freeze();
    }
    stage.daemon.kill("SIGKILL");
    const inheritedMs = await inherits(stage);
    equal(await codeOf(stage), 76);
    if (!isMuted) match(stage.command.errors, /lost the connection to .*, trying to come back\n/);
    match(stage.command.errors, /^distrilock: .*, ending the command$/m);
    return inheritedMs;
  });
}

loss("the lock is broken: it is somebody else's at once, and the family is ended at once", {
  options: ["--grace", "60s", "--kill-after", "1s"],
}, async (stage) => {
  const { held: [party] } = await stage.heir.who("job");
  await stage.heir.break("job", { token: party!.token!, reason: "needed" });
  await within("the lock of the lost", stage.heir.acquire("job"));
  equal(await codeOf(stage), 76);
  match(
    stage.command.errors,
    /^distrilock: Cannot keep job: an administrator broke it: needed, ending the command\n$/,
  );
});

loss("a connection that is lost and made anew costs the command nothing", {
  options: ["--grace", "20s", "--kill-after", "1s"],
  isStubborn: false,
}, async (stage) => {
  stage.relay.freeze();
  await eventually("it came back", () => stage.command.errors.includes("came back"), LOSS_MS);
  equal((await stage.heir.who("job")).heldCount, 1);
  stage.command.kill("SIGTERM");
  equal(await codeOf(stage), 143);
  equal((await stage.heir.who("job")).heldCount, 0);
});
