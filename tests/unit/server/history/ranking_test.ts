// How `top` groups names.
import { deepEqual, equal } from "node:assert/strict";
import { groupOf, Ranking } from "../../../../server/history/ranking.ts";

Deno.test("[P-132] ids in a name are replaced, and words with a digit are not", () => {
  const groups = {
    "tenant/0b9f3c1e-7a52-4c1d-9e0f-3a6b5c4d2e1f/invoice/4200": "tenant/*/invoice/*",
    "customer:cus_NffrFeUfNV2Hib": "customer:cus_*",
    "report-2027-01-03": "report-*",
    "job_01ARZ3NDEKTSV4RRFFQ69G5FAV": "job_*",
    "user1234": "user*",
    "k8s/s3-sync/oauth2": "k8s/s3-sync/oauth2",
  };
  for (const [name, group] of Object.entries(groups)) equal(groupOf(name), group);
});

Deno.test("[P-132] a prefix with very many different words becomes one group", () => {
  const ranking = new Ranking("*");
  const add = (name: string) =>
    ranking.add({ name, waited: 0, longestWait: 0, grants: 1, notGranted: 0, losses: 0, longestHold: 0 });
  for (let length = 1; length <= 60; length++) add(`app:user/${"x".repeat(length)}/cart`);
  add("app:deploy/eu-1");
  const rows = ranking.rows().map(({ name, grants }) => [name, grants]);
  deepEqual(rows, [["app:user/*", 60], ["app:deploy/eu-1", 1]]);
});
