/**
 * The entry point of an NFS worker. The first message is its setup, and every later message is a job.
 *
 * @module
 */
/// <reference lib="deno.worker" />
import { Libc } from "../../../../ffi/libc.ts";
import { SYSTEM_CLOCK } from "../../../runtime/clock.ts";
import { ClaimHost, notedCalls } from "./claim_host.ts";
import type { CallNote, Errand, WorkerReply, WorkerSetup } from "./calls.ts";

self.onmessage = ({ data }: MessageEvent<WorkerSetup>) => {
  const { libc: path, ...setup } = data;
  const notes: CallNote[] = [];
  const calls = notedCalls(Libc.open(path), notes);
  const host = new ClaimHost({ calls, ...setup, wallMs: SYSTEM_CLOCK.wallMs });
  self.onmessage = ({ data: { id, operation } }: MessageEvent<Errand>) => {
    const answer = host.perform(operation);
    self.postMessage({ id, answer, calls: notes.splice(0) } satisfies WorkerReply);
  };
};
