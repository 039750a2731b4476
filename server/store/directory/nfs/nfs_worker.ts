/**
 * The entry point of an NFS worker. The first message is the path of libc, and every later one is a call.
 *
 * @module
 */
/// <reference lib="deno.worker" />
import { Libc } from "../../../../ffi/libc.ts";
import { NfsCalls } from "./calls.ts";

self.onmessage = ({ data: path }: MessageEvent<string>) => {
  const calls = new NfsCalls(Libc.open(path));
  self.onmessage = ({ data: [method, ...args] }: MessageEvent<[keyof NfsCalls, ...unknown[]]>) => {
    self.postMessage(Reflect.apply(calls[method], calls, args));
  };
};
