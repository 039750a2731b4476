/**
 * The health of the servers and of their database. It fills `#health`, and `#health-problems` in the summary.
 *
 * @module
 */
/** @import { EtcdMemberHealth, Health, ServerHealth } from "../../client/protocol/messages.ts" */
/** @import { PostgresHealth } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
import { ApiError } from "./api.js";
import { byId, element, replaceAll } from "./element.js";
import { formatCount, plural } from "./format.js";

export class HealthPanel {
  #api;
  /** @type {Health | undefined} */
  #health;
  #error = "";
  #drawn = "";
  #section = byId("health", HTMLElement);
  #headline = byId("health-problems", HTMLElement);

  /** @param {Api} api */
  constructor(api) {
    this.#api = api;
  }

  /** Whether the last poll has failed. */
  get isOutdated() {
    return this.#error !== "";
  }

  reset() {
    this.#error = "";
    this.#health = undefined;
    this.#drawn = "";
    this.#section.replaceChildren();
    this.#headline.replaceChildren();
  }

  async poll() {
    try {
      this.#health = await this.#api.health();
      this.#error = "";
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      this.#error = `Not up to date. ${error.message}`;
    }
  }

  /** @returns {boolean} whether anything needs attention */
  show() {
    const health = this.#health;
    const findings = health ? [...health.problems, ...health.warnings] : [];
    this.#section.hidden = !health;
    this.#headline.hidden = findings.length === 0;
    const text = JSON.stringify([health, this.#error]);
    if (health && text !== this.#drawn) {
      this.#drawn = text;
      replaceAll(this.#section, sectionOf(health, this.#error));
      this.#headline.classList.toggle("urgent", health.state === "degraded");
      replaceAll(this.#headline, [
        element("h2", {}, health.state === "degraded" ? verdictOf(health) : "The server needs attention"),
        element("ul", { class: "culprit" }, ...findings.map((finding) => element("li", {}, finding))),
      ]);
    }
    return findings.length > 0;
  }
}

/** @param {Health} health */
function verdictOf({ state, failuresTolerated }) {
  const verdict = state === "degraded" ? "Degraded" : "Healthy";
  if (failuresTolerated === undefined) return verdict;
  if (failuresTolerated === 0) return `${verdict}: the next failure can stop the cluster`;
  return `${verdict}: the cluster tolerates ${plural(failuresTolerated, "more failure")}`;
}

/**
 * @param {Health} health
 * @param {string} error
 */
function sectionOf(health, error) {
  const status = element("p", { class: error ? "error" : "hint" }, error || verdictOf(health));
  return [
    element("div", { class: "head" }, element("h2", {}, "Health"), status),
    tableOf("Server", "Certificate", health.servers.map((server) => rowOf(server, certificateOf(server)))),
    tableOf("etcd member", "Database", health.etcdMembers.map((member) => rowOf(member, databaseOf(member)))),
    tableOf("PostgreSQL server", "A failover", health.postgres ? [postgresRowOf(health.postgres)] : []),
  ];
}

/**
 * @param {string} kind
 * @param {string} detail The heading of the last column.
 * @param {readonly HTMLElement[]} rows
 */
function tableOf(kind, detail, rows) {
  if (rows.length === 0) return null;
  const headings = [kind, "Role", "Version", detail].map((text) => element("th", { scope: "col" }, text));
  const head = element("thead", {}, element("tr", {}, ...headings));
  return element("table", { class: "rows", "aria-label": `${kind}s` }, head, element("tbody", {}, ...rows));
}

/**
 * @param {Pick<ServerHealth, "name" | "version" | "error"> & { role: string }} member
 * @param {string} detail
 */
function rowOf({ name, role, version = "–", error }, detail) {
  const status = role === "down" || error ? "failed" : "ok";
  return element(
    "tr",
    {},
    element("td", { title: name }, name),
    element("td", {}, element("span", { class: "tag", "data-status": status, title: error ?? "" }, role)),
    element("td", {}, version),
    element("td", {}, detail),
  );
}

/** @param {PostgresHealth} primary */
function postgresRowOf({ name, version, lossless, failoverMax }) {
  const limited = failoverMax === undefined ? "ends locks" : `keeps locks up to ${failoverMax / 1000} s`;
  return rowOf({ name, role: "primary", version }, lossless ? "keeps locks" : limited);
}

/** @param {ServerHealth} server */
function certificateOf({ certificateExpires }) {
  if (certificateExpires === undefined) return "–";
  return `until ${new Date(certificateExpires).toISOString().split("T")[0]}`;
}

/** @param {EtcdMemberHealth} member */
function databaseOf({ dbBytes, quotaBytes }) {
  const sizes = [dbBytes, quotaBytes].filter((bytes) => bytes !== undefined);
  return sizes.map((bytes) => `${formatCount(Math.ceil(bytes / 2 ** 20))} MB`).join(" of ") || "–";
}
