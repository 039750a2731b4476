/**
 * The entry point of an NFS worker. The first message is its setup, and every later message is a job.
 *
 * @module
 */
/// <reference lib="deno.worker" />
import { Libc } from "../../../../ffi/libc.ts";
import { SYSTEM_CLOCK } from "../../../runtime/clock.ts";
import { instrumentCalls, WorkerHost } from "./worker_host.ts";
import { type ContentsCall, serveContents } from "./contents_thread.ts";
import { serveJobFiles } from "./job_thread.ts";
import type { CallSample, Job, WorkerReply, WorkerSetup } from "./worker_pool.ts";

self.onmessage = ({ data }: MessageEvent<WorkerSetup | ContentsCall | { readonly jobFolder: string }>) => {
  if ("write" in data) {
    void serveContents(data).then((reply) => self.postMessage(reply));
    return;
  }
  if ("jobFolder" in data) {
    self.onmessage = serveJobFiles(data.jobFolder, (reply) => self.postMessage(reply));
    return;
  }
  const { libc: path, ...setup } = data;
  const samples: CallSample[] = [];
  const calls = instrumentCalls(Libc.open(path), samples);
  const host = new WorkerHost({ calls, ...setup, wallMs: SYSTEM_CLOCK.wallMs });
  self.onmessage = ({ data: { id, operation } }: MessageEvent<Job>) => {
    const result = host.perform(operation);
    self.postMessage({ id, result, calls: samples.splice(0) } satisfies WorkerReply);
  };
};
