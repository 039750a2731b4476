// The fair queue, and the runtime behaviour that makes it necessary.
import { equal, ok } from "node:assert/strict";
import { BatchClock } from "../../../../server/runtime/clock.ts";
import { WORK_BUDGET_MS } from "../../../../server/runtime/deadlines.ts";
import { IoPoll } from "../../../../server/runtime/io_poll.ts";
import { Scheduler } from "../../../../server/runtime/scheduler.ts";

Deno.test("[P-86] busy connections alternate, with a poll whenever the budget is used up", async () => {
  let [nowMs, trace] = [0, ""];
  const scheduler = new Scheduler(new BatchClock({ now: () => nowMs, wallMs: () => 0 }), () => {
    if (!trace.endsWith("|")) trace += "|";
    return new Promise((resolve) => setTimeout(resolve, 0));
  });
  await Promise.all([..."abc"].map(async (name) => {
    await undefined;
    for (let count = 0; count < 3; count++) {
      await scheduler.run(() => {
        nowMs += WORK_BUDGET_MS / 2;
        trace += name;
      });
    }
  }));
  equal(trace, "ab|ca|bc|ab|c");
});

/** Returns how many writes a busy loop makes before a byte that is waiting on another socket is noticed. */
async function writesUntilNoticed(pause: () => Promise<void> | void): Promise<number> {
  using listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  using sender = await Deno.connect({ port: listener.addr.port });
  using receiver = await listener.accept();
  let [writes, isNoticed] = [0, false];
  void receiver.read(new Uint8Array(1)).then(() => isNoticed = true);
  for (; !isNoticed; writes++) {
    await sender.write(new Uint8Array(1));
    await pause();
  }
  return writes;
}

Deno.test("[P-86] IoPoll makes the runtime poll its sockets, which a busy loop prevents", async () => {
  const poll = new IoPoll();
  await poll.open();
  ok(await writesUntilNoticed(() => poll.next()) <= 3);
  await poll.close();
  ok(await writesUntilNoticed(() => {}) > 50, "The runtime now yields by itself: IoPoll can be removed.");
});
