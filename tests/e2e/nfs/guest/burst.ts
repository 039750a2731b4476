/**
 * Load on a slow network, where each new plain name takes several calls to the file server.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import { TwoHosts } from "./two_hosts.ts";

const TASKS = 64;
const DURATION_MS = 20_000;

Deno.test("64 tasks on new plain names cause no takeover", async () => {
  await using hosts = await TwoHosts.start();
  const client = await hosts.connect("a");
  const endMs = performance.now() + DURATION_MS;
  let names = 0;
  const task = async () => {
    while (performance.now() < endMs) await client.request(`order-${names++}`, () => {});
  };
  await Promise.all(Array.from({ length: TASKS }, task));
  console.log(`${names} new plain names in ${DURATION_MS / 1_000} s`);
  equal(hosts.terms, 1);
});
