// Renders the Helm chart without access to a cluster, as Argo CD does.
import { equal, match, notDeepEqual } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { parseAllDocuments } from "yaml";
import { hasTool, runTool, type ToolRun } from "../../support/tools.ts";

const CHART = fileURLToPath(new URL("../../../deploy/helm/distrilock", import.meta.url));
const SUPPLIED = { tls: { existingSecret: "tls" }, accessKeys: { existingSecret: "keys" } };
const ignore = !hasTool("helm");

async function template(values: object): Promise<ToolRun> {
  const args = ["template", "locks", CHART, "--namespace=infra", "--values=-"];
  return (await runTool("helm", args, JSON.stringify(values)))!;
}

async function resources(values: object) {
  const { code, text } = await template(values);
  equal(code, 0, text);
  return parseAllDocuments(text).map((document) => document.toJS());
}

Deno.test("rendering the chart again never replaces its credentials", { ignore }, async () => {
  for (const values of [{}, { tls: SUPPLIED.tls }, { accessKeys: SUPPLIED.accessKeys }]) {
    const { code, text } = await template(values);
    equal(code, 1);
    match(text, /accessKeys.existingSecret/);
  }
  equal((await template(SUPPLIED)).text, (await template(SUPPLIED)).text);
});

Deno.test("a change of store changes the StatefulSet's immutable selector", { ignore }, async () => {
  const selector = async (values: object) =>
    (await resources({ ...SUPPLIED, ...values })).find(({ kind }) => kind === "StatefulSet").spec.selector;
  const managed = await selector({});
  notDeepEqual(await selector({ replicas: 1 }), managed);
  notDeepEqual(await selector({ externalEtcd: { endpoints: ["https://etcd1:2379"] } }), managed);
});

Deno.test("[smoke:helm] every resource is in the namespace of the pods' DNS names", { ignore }, async () => {
  for (const { kind, metadata } of await resources({ preview: true, serviceMonitor: { enabled: true } })) {
    equal(metadata.namespace, "infra", kind);
  }
});

Deno.test("the chart accepts pod labels, and a parent chart's condition", { ignore }, async () => {
  const all = await resources({ ...SUPPLIED, enabled: true, podLabels: { team: "platform" } });
  equal(all.find(({ kind }) => kind === "StatefulSet").spec.template.metadata.labels.team, "platform");
});

Deno.test("the chart refuses malformed rules, which would keep pods from starting", { ignore }, async () => {
  for (const app of ["read:* write:a", "read:*, acquire:*", "acquire:a/*/b", "read,admin:a/*"]) {
    match((await template({ ...SUPPLIED, clients: { app } })).text, /clients.app/, app);
  }
  for (const app of ["read,admin:*", "read:* acquire:a/* !acquire:a/b", "acquire:Q3\\ report"]) {
    await resources({ ...SUPPLIED, clients: { app } });
  }
});
