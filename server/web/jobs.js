/**
 * The table of scheduled jobs, and the headline for those that have failed or are overdue.
 *
 * @module
 */
/** @import { Job, JobRun } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
import { ApiError } from "./api.js";
import { byId, element, replaceAll, setText } from "./element.js";
import { duration, formatCount, plural, shortDuration } from "./words.js";

const STATUS_ORDER = ["failed", "overdue", "running", "ok"];
const HEADLINE_JOBS_MAX = 3;
/** Outcomes differ in shape as well as in color. */
const SYMBOLS = { succeeded: "✓", failed: "×", interrupted: "–", died: "!", running: "•" };

export class JobPanel {
  #api;
  /** Most urgent first. @type {readonly Job[]} */
  #jobs = [];
  #error = "";
  #drawn = "";
  /** The names of the jobs whose runs are listed. @type {Set<string>} */
  #expanded = new Set();
  #section = byId("jobs", HTMLElement);
  #headline = byId("job-trouble", HTMLElement);

  /** @param {Api} api */
  constructor(api) {
    this.#api = api;
  }

  reset() {
    this.#jobs = [];
    this.#error = "";
  }

  async poll() {
    try {
      const rank = (/** @type {Job} */ job) => STATUS_ORDER.indexOf(job.status);
      this.#jobs = (await this.#api.jobs()).sort((a, b) => rank(a) - rank(b));
      this.#error = "";
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      if (error.isAuthError) this.reset();
      else this.#error = `Not up to date. ${error.message}`;
    }
  }

  /**
   * @param {number} now
   * @returns {number} how many jobs have failed or are overdue
   */
  show(now) {
    const unhealthy = this.#jobs.filter(({ status }) => status === "failed" || status === "overdue");
    this.#section.hidden = this.#jobs.length === 0;
    this.#headline.hidden = unhealthy.length === 0;
    setText(byId("jobs-count", HTMLElement), formatCount(this.#jobs.length));
    setText(byId("jobs-error", HTMLElement), this.#error);
    const text = JSON.stringify(this.#jobs);
    if (text !== this.#drawn) {
      this.#drawn = text;
      replaceAll(byId("job-rows", HTMLElement), this.#jobs.flatMap((job) => this.#rows(job)));
      replaceAll(this.#headline, headlineOf(unhealthy));
    }
    for (
      const time of [this.#section, this.#headline].flatMap((part) => [...part.querySelectorAll("time")])
    ) {
      const ms = Number(time.dataset["at"]) - now;
      setText(
        time,
        ms > 0 && "due" in time.dataset
          ? `in ${shortDuration(ms)}`
          : `${shortDuration(Math.max(0, -ms))} ago`,
      );
    }
    return unhealthy.length;
  }

  /** @param {Job} job */
  #rows({ name, status, schedule, every = 0, tz, nextDue, lastSuccess, runs }) {
    const when = schedule ?? `every ${duration(every)}`;
    const lines = runs.map((run) => element("li", {}, runText(run)));
    const history = element(
      "td",
      { colspan: 6 },
      element("p", { class: "hint" }, `${when} (${tz})`),
      element("ol", {}, ...lines),
    );
    const details = element("tr", { class: "details" }, history);
    const button = element(
      "button",
      { type: "button", class: "link mono", "data-key": name, title: name },
      name,
    );
    const update = () => {
      details.hidden = !this.#expanded.has(name);
      button.setAttribute("aria-expanded", String(!details.hidden));
    };
    button.addEventListener("click", () => {
      if (!this.#expanded.delete(name)) this.#expanded.add(name);
      update();
    });
    update();
    const strip = runs.toReversed().map((run) =>
      element("span", { role: "img", "data-outcome": run.outcome, title: runText(run) }, SYMBOLS[run.outcome])
    );
    const row = element(
      "tr",
      {},
      element("th", { scope: "row" }, button),
      element("td", { class: "status" }, element("span", { class: "tag", "data-status": status }, status)),
      element("td", { class: "runs" }, ...strip),
      element("td", { class: "last" }, lastSuccess ? timeOf(lastSuccess.start) : "never"),
      element("td", { class: "next" }, timeOf(nextDue, true)),
      element("td", { class: "schedule mono hint", title: `${when} (${tz})` }, when),
    );
    return [row, details];
  }
}

/** @param {readonly Job[]} jobs */
function headlineOf(jobs) {
  const [first] = jobs;
  if (!first) return [];
  const title = jobs.length > 1
    ? `${plural(jobs.length, "job")} need attention`
    : `Job ${first.name} ${first.status === "failed" ? "failed" : "is overdue"}`;
  const lines = jobs.slice(0, HEADLINE_JOBS_MAX).map(({ name, status, nextDue, runs: [run] }) => {
    const what = status === "failed" && run
      ? [`: ${outcomeText(run)}, started `, timeOf(run.start)]
      : [run?.outcome === "running" ? ": still running, and due again " : ": was due ", timeOf(nextDue)];
    return element("li", {}, element("bdi", { class: "who" }, name), ...what);
  });
  const more = jobs.length - lines.length;
  if (more > 0) lines.push(element("li", { class: "hint" }, `${formatCount(more)} more in the table below.`));
  return [element("h2", {}, element("bdi", {}, title)), element("ul", { class: "culprit" }, ...lines)];
}

/** @param {number} at */
function timeOf(at, isDue = false) {
  return element("time", {
    class: "num",
    "data-at": at,
    "data-due": isDue,
    title: new Date(at).toLocaleString(),
  });
}

/** @param {JobRun} run */
function outcomeText({ outcome, exitCode, by, host = by }) {
  const code = outcome === "failed" && exitCode !== undefined ? ` with exit code ${exitCode}` : "";
  return `${outcome === "died" ? "holder died" : outcome}${code} on ${host}`;
}

/** @param {JobRun} run */
function runText(run) {
  const took = run.duration === undefined ? "" : ` after ${duration(run.duration)}`;
  return `${new Date(run.start).toLocaleString()}: ${outcomeText(run)}${took}`;
}
