// The rules of docs/internals/compatibility.md section 1, over real sockets against a real daemon.
import { deepEqual, match } from "node:assert/strict";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { startDaemon, startOnEtcd } from "../support/daemon/daemon.ts";
import { eventually } from "../support/eventually.ts";
import { sendOverTcp, testHostileInput } from "../support/faults/hostile_input.ts";
import { randomFrom } from "../support/random.ts";
import { LinePeer, testScenarios } from "./scenario.ts";
import { runsOf } from "../support/short_run.ts";
import { withLimit } from "../support/daemon/limits.ts";

testScenarios("text_lines.json");

Deno.test("[T-11] IS returns the fence of another daemon's lock once it is known", async () => {
  await using one = await startDaemon();
  await using two = await startDaemon({ directory: one.directory });
  using holder = new LinePeer(await Deno.connect({ port: one.tcpPort }));
  using other = new LinePeer(await Deno.connect({ port: two.tcpPort }));
  await holder.send(holder.encode("TRY a 60000 n"), "whole");
  const [, , fence] = (await holder.receive() ?? "").split(" ");
  await eventually("the other daemon knows the fence", async () => {
    await other.send(other.encode("IS a n"), "whole");
    const line = await other.receive() ?? "";
    match(line, /^LOCK n \d+$/);
    return line === `LOCK n ${fence}`;
  });
});

Deno.test("[T-17] an access key revoked after AUTH opens no session", async () => {
  await using daemon = await startDaemon({
    accessKeys: { alice: "read:*" },
    flags: [withLimit("refusalPauseMs", 5)],
  });
  using peer = new LinePeer(await Deno.connect({ port: daemon.tcpPort }));
  await peer.send(peer.encode(`AUTH ${testAccessKey("alice")} 1`), "whole");
  deepEqual(await peer.receive(), "OK 1 alice");
  await daemon.replaceAccessKeys({ bob: "read:*" });
  await peer.send(peer.encode("HELLO 1 2"), "whole");
  deepEqual((await peer.receive())?.split(" ", 3), ["ERR", "2", "UNAUTHENTICATED"]);
});

for (const store of ["a directory", "etcd"]) {
  Deno.test(`[T-2] no command overtakes a TRY or an IS of its lock (${store})`, async () => {
    await using daemon = await (store === "etcd" ? startOnEtcd() : startDaemon());
    using peer = new LinePeer(await Deno.connect({ port: daemon.tcpPort }));
    const commands = ["IS a 1", "TRY a 60000 2", "IS a 3", "OFF a 4", "TRY b 60000 5", "OFF b 6"];
    await peer.send(peer.encode(commands.join("\n")), "whole");
    const responses = [];
    for (const _ of commands) {
      const [word, nonce] = (await peer.receive())!.split(" ");
      responses[Number(nonce) - 1] = word;
    }
    deepEqual(responses, ["NO", "GIVE", "LOCK", "NO", "GIVE", "NO"]);
  });

  Deno.test(`[T-8] [T-15] an ON or TRY pipelined after a TRY for the same lock does not queue twice (${store})`, async () => {
    await using daemon = await (store === "etcd" ? startOnEtcd() : startDaemon());
    using one = new LinePeer(await Deno.connect({ port: daemon.tcpPort }));
    using two = new LinePeer(await Deno.connect({ port: daemon.tcpPort }));
    await one.send(one.encode("TRY a 60000 n1\nTRY a 60000 n2\nON a 60000 n3"), "whole");
    const lines = [await one.receive(), await one.receive(), await one.receive()];
    const fence = lines[0]?.split(" ")[2];
    deepEqual(lines, ["n1", "n2", "n3"].map((nonce) => `GIVE ${nonce} ${fence}`));
    await two.send(two.encode("TRY a 60000 n1\nON a 60000 n2\nIS a n3"), "whole");
    deepEqual([await two.receive(), await two.receive()], ["NO n1", `LOCK n3 ${fence}`]);
    await one.send(one.encode("OFF a n4"), "whole");
    match(await two.receive() ?? "", /^GIVE n2 \d+$/);
  });
}

/** Valid commands. Only the read-only IS refers to the lock `mine`. */
const LINES = [
  "TRY other/lock-1 60000 n1",
  "ON other/lock-1 60000 n2",
  "REFRESH other/lock-1 1 60000 n3",
  "OFF other/lock-1 n4",
  "IS mine n5",
  "STATS n6",
];

testHostileInput(
  "[T-3] a mutated text line gets a response, or one error line and a disconnect",
  async (daemon) => {
    const random = randomFrom(20_260_801);
    const pieces = [
      "",
      " ",
      "  ",
      "\t",
      "\r",
      "\n",
      "-1",
      "9007199254740992",
      "..",
      "/",
      "\u0000",
      "ü",
      "{",
      "ON",
      "mine",
    ];
    const mutate = (line: string) => {
      const at = random(line.length);
      return line.slice(0, at) + pieces[random(pieces.length)] + line.slice(at + random(4));
    };
    for (let round = 0; round < runsOf(200); round++) {
      const lines = Array.from({ length: 5 }, () => {
        const line = LINES[random(LINES.length)]!;
        return random(2) ? line : mutate(line);
      });
      const responses = await sendOverTcp(daemon, [
        new TextEncoder().encode(`STATS n0\n${lines.join("\n")}\n`),
      ]);
      match(responses, /^STATS n0 version /);
      match(
        responses,
        /^((GIVE|NO|LOCK|STATS|STATSEND) [^\n]*\n|ERR \S+ DEADLOCK [^\n]*\n)*(ERR \S+ BAD_REQUEST [^\n]*\n)?$/,
      );
    }
  },
);
