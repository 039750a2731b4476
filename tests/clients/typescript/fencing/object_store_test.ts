import { equal, rejects } from "node:assert/strict";
import { fencedGet, fencedPut } from "../../../../examples/fencing/object_store.ts";
import { StaleTokenError } from "../../../../examples/fencing/stale_token_error.ts";
import { FENCING_CASES } from "../../../support/fencing/fencing_cases.ts";
import { guideSnippets, runSnippet } from "../../../support/fencing/guide.ts";
import { LOST_UPDATE_CASES } from "../../../support/fencing/lost_update_cases.ts";
import { ObjectServer } from "../../../support/fencing/object_server.ts";

/** Returns an object's value, if it has one. */
async function read(url: string): Promise<string | undefined> {
  const response = await fetch(url);
  const text = await response.text();
  return response.ok ? JSON.parse(text).value : undefined;
}

for (const { title, run } of FENCING_CASES) {
  Deno.test(`[I-3] fencedPut to an object store: ${title}`, async () => {
    await using server = new ObjectServer();
    const url = server.url("reports/today");
    await run(() =>
      Promise.resolve({
        write: (value, token) => fencedPut(url, { value, token }),
        read: () => read(url),
      })
    );
  });
}

for (const isNew of [true, false]) {
  const state = isNew ? "does not exist" : "exists";
  Deno.test(`[I-3] fencedPut of an object that ${state} fails if a newer holder writes between its read and write`, async () => {
    await using server = new ObjectServer();
    const url = server.url("reports/today");
    if (!isNew) await fencedPut(url, { value: "before", token: 1 });
    duringNextPut(server, () => fencedPut(url, { value: "new", token: 3 }));
    await rejects(fencedPut(url, { value: "late", token: 2 }), StaleTokenError);
    equal(await read(url), "new");
  });
}

Deno.test("[I-3] fencedPut succeeds if an older holder writes between its read and write", async () => {
  await using server = new ObjectServer();
  const url = server.url("reports/today");
  duringNextPut(server, () => fencedPut(url, { value: "old", token: 1 }));
  await fencedPut(url, { value: "new", token: 2 });
  equal(await read(url), "new");
  equal((await (await fetch(url)).json()).token, 2);
});

Deno.test("fencedPut fails on a store error or persistent contention", async () => {
  const respondingWith = (get: number, put: number) => ({ method }: Request) =>
    Promise.resolve(
      new Response('{"token":1}', { status: method === "GET" ? get : put, headers: { etag: '"1"' } }),
    );
  const put = (fetch: (request: Request) => Promise<Response>) =>
    fencedPut("http://store.example/a", { value: "x", token: 1, fetch });
  await rejects(put(respondingWith(403, 200)), /the store returned HTTP 403/);
  await rejects(put(respondingWith(200, 500)), /the store returned HTTP 500/);
  await rejects(put(respondingWith(404, 412)), /gave up after 20 conflicts/);
  await put(respondingWith(404, 201));
});

for (const { title, initial, run } of LOST_UPDATE_CASES) {
  Deno.test(`[I-3] the guide's S3 recipe ${title}`, async () => {
    await using server = new ObjectServer();
    const url = server.url("invoices/42");
    if (initial !== undefined) await fencedPut(url, { value: initial, token: 0 });
    const [snippet] = guideSnippets("S3", "ts");
    await run({
      update: (lock, recalculate) =>
        runSnippet(snippet!, { fencedGet, fencedPut, signingFetch: fetch, url, lock, recalculate }),
      read: () => read(url),
    });
  });
}

/** Runs `action` while the next PUT is in flight, before the store checks that PUT's condition. */
function duringNextPut(server: ObjectServer, action: () => Promise<unknown>): void {
  server.beforePut = async () => {
    server.beforePut = () => Promise.resolve();
    await action();
  };
}

for (const initial of ["700", undefined]) {
  const state = initial === undefined ? "a missing object" : "an existing object";

  Deno.test(`[I-3] fencedGet of ${state} rejects the old holder's write in flight`, async () => {
    await using server = new ObjectServer();
    const url = server.url("invoices/42");
    if (initial !== undefined) await fencedPut(url, { value: initial, token: 1 });
    duringNextPut(server, () => fencedGet(url, { token: 2 }));
    await rejects(fencedPut(url, { value: "701", token: 1 }), StaleTokenError);
    equal(await read(url), initial);
  });

  Deno.test(`[I-3] fencedGet of ${state} returns a write that arrives during the claim`, async () => {
    await using server = new ObjectServer();
    const url = server.url("invoices/42");
    if (initial !== undefined) await fencedPut(url, { value: initial, token: 1 });
    duringNextPut(server, () => fencedPut(url, { value: "701", token: 1 }));
    equal(await fencedGet(url, { token: 2 }), "701");
    equal(await read(url), "701");
  });
}

Deno.test("[I-3] fencedPut rejects a write in flight after a newer holder rewrote the same value", async () => {
  await using server = new ObjectServer();
  const url = server.url("invoices/42");
  await fencedPut(url, { value: "700", token: 1 });
  duringNextPut(server, () => fencedPut(url, { value: "700", token: 2 }));
  await rejects(fencedPut(url, { value: "701", token: 1 }), StaleTokenError);
  equal(await read(url), "700");
});

Deno.test("fencedGet does not overwrite an object in another format", async () => {
  await using server = new ObjectServer();
  const url = server.url("invoices/42");
  for (const body of ["plain text", "null", '{"total":700}', '{"token":"secret"}']) {
    await (await fetch(url, { method: "PUT", body })).body?.cancel();
    await rejects(fencedGet(url, { token: 1 }), /expected a JSON object with a numeric token/);
    equal(await (await fetch(url)).text(), body);
  }
});
