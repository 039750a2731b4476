/**
 * The table of scheduled jobs, and the headline for those that have failed or are overdue.
 *
 * @module
 */
/** @import { Job, JobRun } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
/** @import { Identity } from "./identity.js" */
import { ApiError } from "./api.js";
import { byId, element, replaceAll, setText } from "./element.js";
import { dateAndTime } from "./history_text.js";
import { escapeName } from "./pattern.js";
import { linkTo } from "./route.js";
import { duration, formatCount, plural, shortDuration, shortName } from "./format.js";

const STATUS_ORDER = ["failed", "postdated", "overdue", "running", "paused", "pending", "ok"];
/**
 * The statuses that need attention, with their text in the headline.
 *
 * @type {Partial<Record<Job["status"], string>>}
 */
const ALERT_TEXTS = {
  failed: "failed",
  postdated: "is postdated",
  overdue: "is overdue",
};
const POSTDATED_TEXT = "The record is dated in the future. Correct the server's clock, or remove the job.";
const HEADLINE_JOBS_MAX = 3;
/** Outcomes differ in shape as well as in color. */
const SYMBOLS = { succeeded: "✓", failed: "×", interrupted: "–", "timed-out": "…", died: "!", running: "•" };

export class JobPanel {
  #api;
  #identity;
  #onChange;
  /** Most urgent first, unless one is expanded. Undefined until loaded. @type {readonly Job[] | undefined} */
  #jobs;
  #error = "";
  /** Why the last pause or resume failed. */
  #controlError = "";
  #drawn = "";
  /** The names of the jobs whose runs are listed. @type {Set<string>} */
  #expanded = new Set();
  /** For each job that was expanded, whether the key may pause and resume it. @type {Map<string, boolean>} */
  #mayControl = new Map();
  #section = byId("jobs", HTMLElement);
  #headline = byId("job-alerts", HTMLElement);

  /** @param {{ readonly api: Api, readonly identity: Identity, readonly onChange: () => void }} options */
  constructor({ api, identity, onChange }) {
    this.#api = api;
    this.#identity = identity;
    this.#onChange = onChange;
  }

  /** Whether the last poll has failed. */
  get isOutdated() {
    return this.#error !== "";
  }

  reset() {
    this.#jobs = undefined;
    this.#error = "";
    this.#controlError = "";
    this.#mayControl.clear();
  }

  /**
   * Lists a job's runs.
   *
   * @param {string} name
   */
  expand(name) {
    this.#expanded.add(name);
    this.#refresh();
  }

  async poll() {
    if (!this.#identity.may("read")) return;
    try {
      const rank = (/** @type {Job} */ job) => STATUS_ORDER.indexOf(job.status);
      const jobs = (await this.#api.jobs()).sort((a, b) => rank(a) - rank(b));
      // While buttons are shown, no row moves. A second click would otherwise pause another job.
      const shown = this.#expanded.size > 0 ? this.#jobs ?? [] : [];
      const places = new Map(shown.map(({ name }, place) => [name, place]));
      const placeOf = (/** @type {Job} */ { name }) => places.get(name) ?? places.size;
      this.#jobs = jobs.sort((a, b) => placeOf(a) - placeOf(b));
      for (const { name } of this.#jobs) {
        if (!this.#expanded.has(name) || this.#mayControl.has(name)) continue;
        this.#mayControl.set(name, await this.#api.allows("break", name));
      }
      // The outage is over, and the table shows whether a pause or resume took effect.
      if (this.isOutdated) this.#controlError = "";
      this.#error = "";
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      this.#error = `Not up to date. ${error.message}`;
    }
  }

  async #refresh() {
    await this.poll();
    this.#onChange();
  }

  /**
   * @param {"pause" | "resume"} action
   * @param {string} name
   */
  async #control(action, name) {
    try {
      await this.#api.controlJob(action, name);
      this.#controlError = "";
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      this.#controlError = `Could not ${action} ${name}. ${error.message}`;
    }
    await this.#refresh();
  }

  /**
   * @param {number} now
   * @returns {number} how many jobs need attention
   */
  show(now) {
    const jobs = this.#jobs ?? [];
    const unhealthy = jobs.filter(({ status }) => status in ALERT_TEXTS);
    byId("job-table", HTMLElement).hidden = jobs.length === 0;
    byId("jobs-empty", HTMLElement).hidden = jobs.length > 0;
    replaceAll(byId("jobs-empty", HTMLElement), this.#emptyText());
    this.#headline.hidden = unhealthy.length === 0;
    setText(byId("jobs-count", HTMLElement), this.#jobs ? formatCount(jobs.length) : "");
    setText(byId("jobs-error", HTMLElement), this.#controlError || this.#error);
    const text = JSON.stringify([jobs, [...this.#expanded], [...this.#mayControl]]);
    if (text !== this.#drawn) {
      this.#drawn = text;
      replaceAll(byId("job-rows", HTMLElement), jobs.flatMap((job) => this.#rows(job)));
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

  #emptyText() {
    if (!this.#jobs) return [this.#identity.placeholder("read")];
    if (!this.#identity.readsAll) return ["No jobs that you may read."];
    return ["No jobs yet. A job appears when ", element("code", {}, "distrilock once"), " first runs it."];
  }

  /** @param {Job} job */
  #controls({ name, status }) {
    const mayControl = this.#mayControl.get(name);
    if (mayControl === undefined) return null;
    if (!mayControl) {
      return element("p", { class: "hint" }, "Pausing and resuming require the break permission.");
    }
    const button = (/** @type {"pause" | "resume"} */ action, /** @type {string} */ label) => {
      const isDisabled = (action === "pause") === (status === "paused");
      const attributes = { type: "button", class: "quiet", "data-key": `${action}\n${name}` };
      const node = element("button", { ...attributes, "aria-disabled": String(isDisabled) }, label);
      node.addEventListener("click", () => node.ariaDisabled === "false" && this.#control(action, name));
      return node;
    };
    const hint = element(
      "span",
      { class: "hint" },
      "Every host skips a paused job. A run in progress continues. Resuming clears a failure's alert.",
    );
    return element("p", { class: "controls" }, button("pause", "Pause"), button("resume", "Resume"), hint);
  }

  /** @param {Job} job */
  #rows(job) {
    const { name, status, nextDue, lastSuccess, runs } = job;
    const when = scheduleText(job);
    const description = `${when} (${job.tz})`;
    const link = element("a", { href: linkTo("history", { name: escapeName(name) }) }, "History");
    const history = element(
      "td",
      { colspan: 6 },
      element("p", { class: "hint" }, `${description} `, link),
      element("div", {}, this.#controls(job), ...pauseNotice(job)),
      element("ol", {}, ...runs.map(runItem)),
    );
    const isExpanded = this.#expanded.has(name);
    const details = element("tr", { class: "details", hidden: !isExpanded }, history);
    const button = element(
      "button",
      {
        type: "button",
        class: "link mono",
        "data-key": name,
        title: name,
        "aria-expanded": String(isExpanded),
      },
      shortName(name),
    );
    button.addEventListener("click", () => {
      if (!this.#expanded.delete(name)) this.expand(name);
      this.#onChange();
    });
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
      element("td", { class: "next" }, nextDue === undefined ? "–" : timeOf(nextDue, true)),
      element("td", { class: "schedule mono hint", title: description }, when),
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
    : `Job ${shortName(first.name)} ${ALERT_TEXTS[first.status]}`;
  const lines = jobs.slice(0, HEADLINE_JOBS_MAX).map((job) =>
    element(
      "li",
      {},
      element("a", { class: "who", href: linkTo("jobs", { job: job.name }) }, shortName(job.name)),
      ...alertOf(job),
    )
  );
  const more = jobs.length - lines.length;
  if (more > 0) lines.push(element("li", { class: "hint" }, `${formatCount(more)} more under Jobs.`));
  return [element("h2", {}, element("bdi", {}, title)), element("ul", { class: "culprit" }, ...lines)];
}

/** @param {Job} job */
function alertOf({ status, nextDue = 0, runs: [run] }) {
  if (status === "postdated") return [`: ${POSTDATED_TEXT}`];
  if (status === "failed" && run) {
    const cause = run.error === undefined ? [] : [element("bdi", { class: "cause mono" }, causeLine(run))];
    return [`: ${outcomeText(run)}, started `, timeOf(run.start), ...cause];
  }
  return [run?.outcome === "running" ? ": still running, and due again " : ": was due ", timeOf(nextDue)];
}

/**
 * Returns the most telling line of a failure's cause: the last of a command, or the first of an exception.
 *
 * @param {JobRun} run
 */
function causeLine({ error = "", exitCode, outcome }) {
  const isException = exitCode === undefined && outcome !== "timed-out";
  return error.split("\n").at(isException ? 0 : -1) ?? "";
}

/** @param {Job} job */
function scheduleText({ schedule = "", every }) {
  return every === undefined ? schedule : `every ${duration(every)}`;
}

/** @param {Job} job */
function pauseNotice({ pausedAt, pausedBy }) {
  return pausedAt === undefined ? [] : [element("p", {}, "Paused ", timeOf(pausedAt), ` by ${pausedBy}`)];
}

/** @param {JobRun} run */
function runItem(run) {
  const cause = run.error === undefined ? [] : [element("pre", { class: "cause mono" }, run.error)];
  return element("li", {}, runText(run), ...cause);
}

/** @param {number} at */
function timeOf(at, isDue = false) {
  return element("time", {
    class: "num",
    "data-at": at,
    "data-due": isDue,
    title: dateAndTime(at),
  });
}

/** @param {JobRun} run */
function outcomeText({ outcome, exitCode, signal, errorType, by, host = by }) {
  const cause = signal ?? (exitCode === undefined ? errorType : `exit code ${exitCode}`);
  let code = outcome === "failed" && cause !== undefined ? ` with ${cause}` : "";
  if (outcome === "interrupted" && signal !== undefined) code = ` by ${signal}`;
  const what = outcome === "died" ? "holder died" : outcome.replace("-", " ");
  return `${what}${code} on ${host}`;
}

/** @param {JobRun} run */
function runText(run) {
  const took = run.duration === undefined ? "" : ` after ${duration(run.duration)}`;
  const attempt = run.attempt > 1 ? ` (attempt ${run.attempt})` : "";
  return `${dateAndTime(run.start)}: ${outcomeText(run)}${took}${attempt}`;
}
