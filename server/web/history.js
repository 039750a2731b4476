/**
 * The History view: a timeline, the most contended locks, and the entries as a table. The URL holds the whole
 * query. The view loads when the query changes and does not poll, so nothing moves while you read.
 *
 * @module
 */
/** @import { HistoryEntry, HistoryPage, NameRanking, TopPage } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
/** @import { RouteChange } from "./route.js" */
/** @import { TimeRange } from "./timeline.js" */
import { ApiError } from "./api.js";
import { bindCopyButton, byId, element, setText } from "./element.js";
import { dateAndTime, elapsed, isFailure, outcomeText, waitText } from "./history_text.js";
import { escapeName } from "./pattern.js";
import { currentRoute, fragmentOf } from "./route.js";
import { Timeline } from "./timeline.js";
import { clockTime, formatCount, locationOf, nameOf, plural } from "./format.js";

/** @type {Readonly<Record<string, number>>} */
const RANGES_MS = { "5m": 300_000, "1h": 3_600_000, "6h": 21_600_000, "24h": 86_400_000, "7d": 604_800_000 };
const HOUR_MS = 3_600_000;
const DEFAULT_RANGE = "24h";
const ENTRIES_MAX = 1_000;
const TOP_NAMES_MAX = 10;
const ROWS_PER_PAGE = 50;
/** The space beside the first and the last entry, as a fraction of the timeline. */
const MARGIN_FRACTION = 0.03;

export class HistoryView {
  #api;
  #timeline = new Timeline((range) => this.#navigate(routeOf(range)));
  #name = byId("history-name", HTMLInputElement);
  #token = byId("history-token", HTMLInputElement);
  #client = byId("history-client", HTMLInputElement);
  #last = byId("history-last", HTMLSelectElement);
  #from = byId("history-from", HTMLInputElement);
  #to = byId("history-to", HTMLInputElement);
  #notable = byId("history-notable", HTMLInputElement);
  #results = byId("history-results", HTMLElement);
  #more = byId("entry-more", HTMLElement);
  /** The range of the timeline. @type {TimeRange} */
  #range = { from: 0, to: 0 };
  /** The entries that are not in the table yet, latest first. @type {HistoryEntry[]} */
  #unlisted = [];
  /** Counts the loads, so that a slow response cannot replace a later one. */
  #loads = 0;

  /** @param {Api} api */
  constructor(api) {
    this.#api = api;
    byId("history-form", HTMLFormElement).addEventListener("submit", (event) => {
      event.preventDefault();
      this.#submit();
    });
    for (const input of [this.#last, this.#notable]) input.addEventListener("change", () => this.#submit());
    for (const input of [this.#from, this.#to]) input.addEventListener("input", () => this.#last.value = "");
    byId("history-zoom-out", HTMLElement).addEventListener("click", () => this.#zoomOut());
    this.#results.addEventListener(
      "click",
      ({ target }) => target instanceof HTMLAnchorElement && scrollTo(0, 0),
    );
    this.#more.addEventListener("click", () => this.#listMore());
    // Copy absolute times, so that the link shows the same period whenever it is opened.
    bindCopyButton(
      byId("history-link", HTMLElement),
      () => new URL(fragmentOf(routeOf(this.#range)), location.href).href,
    );
  }

  /** Hides the results, after the access key has changed. */
  reset() {
    this.#loads++;
    this.#results.hidden = true;
    byId("recent", HTMLElement).hidden = true;
  }

  /** Mentions the last hour's failures in the summary, which otherwise shows only the present. */
  async loadRecent() {
    const line = byId("recent", HTMLElement);
    try {
      const query = { since: this.#now() - HOUR_MS, notable: "true", granted: "true", limit: ENTRIES_MAX };
      const { entries, periods, more } = await this.#api.history(query);
      const lossCount = entries.filter(isFailure).length;
      const parts = [
        lossCount > 0 && `${more ? "at least " : ""}${plural(lossCount, "lock")} lost or interrupted`,
        periods.some(({ state }) => state === "crashed") && "a server crashed",
      ].filter(Boolean);
      setText(byId("recent-text", HTMLElement), `In the last hour: ${parts.join(", and ")}.`);
      line.hidden = parts.length === 0;
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      line.hidden = true;
    }
  }

  /** Loads and shows what the URL selects. */
  async load() {
    const load = ++this.#loads;
    const { range, isRelative, name, token, notable } = this.#readRoute();
    const query = { name, since: range.from, until: isRelative ? "" : range.to };
    this.#results.setAttribute("aria-busy", "true");
    try {
      const [page, top] = await Promise.all([
        this.#loadEntries({ ...query, token, client: this.#client.value }, notable),
        this.#api.top({ ...query, limit: TOP_NAMES_MAX }),
      ]);
      if (load === this.#loads) this.#show(page, top, isRelative ? fitRange(range, page) : range);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      if (load !== this.#loads) return;
      this.#results.hidden = true;
      showNotes([error.message]);
    }
  }

  /** Reads the query from the URL, and fills in the form. */
  #readRoute() {
    const route = currentRoute();
    const [from, to] = [Date.parse(route.get("from") ?? ""), Date.parse(route.get("to") ?? "")];
    const isRelative = Number.isNaN(from + to);
    const last = Object.keys(RANGES_MS).find((key) => key === route.get("last")) ?? DEFAULT_RANGE;
    const range = isRelative ? { from: this.#now() - (RANGES_MS[last] ?? 0), to: this.#now() } : { from, to };
    const [name, token, notable] = [route.get("name") ?? "", route.get("token") ?? "", route.has("notable")];
    this.#name.value = name;
    this.#token.value = token;
    this.#client.value = route.get("client") ?? "";
    this.#notable.checked = notable;
    this.#last.value = isRelative ? last : "";
    this.#from.value = dateAndTime(range.from);
    this.#to.value = dateAndTime(range.to);
    return { range, isRelative, name, token, notable };
  }

  #submit() {
    const filters = {
      name: this.#name.value,
      token: this.#token.value.trim(),
      client: this.#client.value.trim(),
      notable: this.#notable.checked ? 1 : "",
    };
    if (this.#last.value !== "") {
      return this.#navigate({ ...filters, last: this.#last.value, from: "", to: "" });
    }
    // The inputs have whole seconds, and the range includes all of the last one.
    const range = { from: Date.parse(this.#from.value), to: Date.parse(this.#to.value) + 999 };
    if (range.from < range.to) this.#navigate({ ...filters, ...routeOf(range) });
    else showNotes(["Enter a start and an end, with the start first."]);
  }

  #zoomOut() {
    const { from, to } = this.#range;
    this.#navigate(
      routeOf({ from: Math.max(0, from - (to - from)), to: Math.min(this.#now(), to + (to - from)) }),
    );
  }

  /** @param {RouteChange} change */
  #navigate(change) {
    const fragment = fragmentOf(change);
    if (fragment === location.hash) this.load();
    else location.hash = fragment;
  }

  /**
   * Loads the latest entries. If there are too many, adds the notable ones from the time before them.
   *
   * @param {RouteChange} query
   * @param {boolean} notable
   * @returns {Promise<HistoryPage>}
   */
  async #loadEntries(query, notable) {
    const page = await this.#api.history({ ...query, limit: ENTRIES_MAX, notable: String(notable) });
    if (!page.more) return page;
    if (notable) return withGap(page, "There are too many entries to show. Zoom in, or enter a name.");
    const start = page.entries[0]?.requested ?? 0;
    const earlier = await this.#loadEntries(query, true);
    const { gaps } = withGap(
      { ...page, gaps: earlier.gaps },
      "Only slow and failed requests are shown. Zoom in to see all.",
    );
    return {
      ...page,
      gaps,
      entries: [...earlier.entries.filter(({ requested }) => requested < start), ...page.entries],
    };
  }

  /**
   * @param {HistoryPage} page
   * @param {TopPage} top
   * @param {TimeRange} range
   */
  #show({ entries, periods, gaps }, top, range) {
    this.#range = range;
    this.#results.hidden = entries.length === 0;
    this.#results.removeAttribute("aria-busy");
    const distinctGaps = new Map([...gaps, ...top.gaps].map((gap) => [`${gap.from} ${gap.message}`, gap]));
    const notes = [...distinctGaps.values()].map(({ from, to, message }) =>
      `Incomplete ${from === 0 ? "before" : `from ${dateAndTime(from)} to`} ${dateAndTime(to)}: ${message}`
    );
    if (this.#token.value !== "" && entries.length > 0) {
      notes.unshift("Each name has its own tokens. Click a name below to see who held it before and after.");
    }
    // The ranking covers all clients and tokens, so it would contradict the other results.
    byId("top-card", HTMLElement).hidden = this.#token.value + this.#client.value !== "";
    showNotes(
      entries.length === 0
        ? ["No holds or waits match. Use * in the name to match any text.", ...notes]
        : notes,
    );
    const { timeZone } = Intl.DateTimeFormat().resolvedOptions();
    setText(
      byId("timeline-range", HTMLElement),
      `${dateAndTime(range.from)} to ${dateAndTime(range.to)}, ${timeZone}`,
    );
    const visible = periods.filter(({ from, to }) => to >= range.from && from <= range.to);
    this.#timeline.show(entries, visible, range);
    byId("timeline-outages", HTMLElement).replaceChildren(...outageItems(visible));
    byId("top-rows", HTMLElement).replaceChildren();
    appendRows("top-rows", top.names.map(topRow));
    this.#unlisted = entries.toReversed();
    setText(byId("entry-count", HTMLElement), formatCount(entries.length));
    byId("entry-rows", HTMLElement).replaceChildren();
    this.#listMore();
  }

  #listMore() {
    appendRows("entry-rows", this.#unlisted.splice(0, ROWS_PER_PAGE).map(entryRow));
    this.#more.hidden = this.#unlisted.length === 0;
  }

  #now() {
    return Math.round(this.#api.clock.at(Date.now()));
  }
}

/** @param {TimeRange} range */
function routeOf({ from, to }) {
  return { last: "", from: new Date(from).toISOString(), to: new Date(to).toISOString() };
}

/**
 * Notes that a page lacks entries before its first one.
 *
 * @param {HistoryPage} page
 * @param {string} message
 */
function withGap(page, message) {
  return { ...page, gaps: [...page.gaps, { from: 0, to: page.entries[0]?.requested ?? 0, message }] };
}

/**
 * Narrows a range such as "the last day" to the part that has entries.
 *
 * @param {TimeRange} range
 * @param {HistoryPage} page
 */
function fitRange(range, { entries, periods }) {
  if (!entries[0]) return range;
  const from = Math.max(range.from, entries[0].requested);
  const to = Math.max(...entries.map(({ requested, waited, held = 0 }) => requested + waited + held));
  const marginMs = Math.ceil(Math.max(100, (to - from) * MARGIN_FRACTION));
  return { from: Math.max(from - marginMs, Math.min(from, periods[0]?.from ?? 0)), to: to + marginMs };
}

/**
 * Appends rows to a table body, and labels their cells for phones, which show no table heading.
 *
 * @param {string} id
 * @param {readonly HTMLTableRowElement[]} rows
 */
function appendRows(id, rows) {
  const body = byId(id, HTMLElement);
  const headings = body.closest("table")?.rows[0]?.cells;
  for (const cell of rows.flatMap(({ cells }) => [...cells])) {
    cell.dataset["label"] = cell.textContent ? headings?.[cell.cellIndex]?.textContent : "";
  }
  body.append(...rows);
}

/** @param {readonly string[]} notes */
function showNotes(notes) {
  byId("history-notes", HTMLElement).replaceChildren(...notes.map((note) => element("p", {}, note)));
}

/** @param {HistoryPage["periods"]} periods */
function outageItems(periods) {
  return periods.flatMap(({ server, to, state }, index) => {
    const next = periods[index + 1];
    if (!next) return [];
    const end = state === "crashed" ? "crashed shortly after" : "stopped serving at";
    const before = state === "unknown" ? "" : `Server ${server} ${end} ${dateAndTime(to)}. `;
    return [
      element("li", {}, `${before}Server ${next.server} started serving at ${dateAndTime(next.from)}.`),
    ];
  });
}

/**
 * @param {string} text
 * @param {string} pattern What the link selects.
 */
function nameCell(text, pattern) {
  return element(
    "th",
    { scope: "row" },
    element("a", { class: "mono", href: fragmentOf({ name: pattern, token: "" }) }, text),
  );
}

/** @param {NameRanking} row */
function topRow({ name, waited, longestWait, grants, failed, losses, longestHold }) {
  const cell = (/** @type {string} */ text, isBad = false) => element("td", { class: isBad && "bad" }, text);
  return element(
    "tr",
    {},
    nameCell(name, name),
    cell(elapsed(waited)),
    cell(elapsed(longestWait)),
    cell(formatCount(grants)),
    cell(formatCount(failed)),
    cell(formatCount(losses), losses > 0),
    cell(elapsed(longestHold)),
  );
}

/** @param {HistoryEntry} entry */
function entryRow(entry) {
  const { name, mode, slot, token, requested, held, ended, reason } = entry;
  const hint = (/** @type {string | undefined} */ text) => element("bdi", { class: "hint" }, text);
  const [date, time] = dateAndTime(requested).split(" ");
  const kind = [mode !== "EX" && mode, slot !== undefined && `slot ${slot}`, entry.tree && "tree"].filter(
    Boolean,
  );
  return element(
    "tr",
    {},
    element("td", { class: "time" }, time, hint(date)),
    nameCell(name, escapeName(name)),
    element("td", {}, element("bdi", { class: "who" }, nameOf(entry)), hint(locationOf(entry))),
    element("td", {}, reason),
    element("td", {}, waitText(entry)),
    element(
      "td",
      { class: "time" },
      ...held === undefined ? [] : [[elapsed(held), ...kind].join(", "), hint(`token ${token}`)],
    ),
    element(
      "td",
      { class: isFailure(entry) && "bad" },
      outcomeText(entry),
      hint(ended === undefined ? "" : clockTime(ended)),
    ),
  );
}
