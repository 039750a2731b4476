/**
 * The History view: a timeline or an overview, the most contended locks, and the entries as a table. The URL
 * holds the whole query. The view loads when the query changes and does not poll, so nothing moves while you
 * read. It shows its age instead.
 *
 * @module
 */
/** @import { HistoryEntry, HistoryPage, NameRanking, TopPage } from "../../client/protocol/messages.ts" */
/** @import { HistoryOverview } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
/** @import { RouteChange } from "./route.js" */
/** @import { TimeRange } from "./timeline.js" */
import { ApiError } from "./api.js";
import { bindCopyButton, byId, element, setText } from "./element.js";
import {
  dateAndTime,
  elapsed,
  holdText,
  isFailure,
  isLimitChange,
  isLoss,
  outcomeText,
  periodEndText,
  timeSeenFrom,
  waitText,
} from "./history_text.js";
import { escapeName, escapePrefix, NamePattern } from "./pattern.js";
import { currentRoute, fragmentOf } from "./route.js";
import { Timeline } from "./timeline.js";
import { duration, formatCount, kindText, locationOf, nameOf, plural, sentence } from "./format.js";

/** @type {Readonly<Record<string, number>>} */
const RANGES_MS = { "5m": 300_000, "1h": 3_600_000, "6h": 21_600_000, "24h": 86_400_000, "7d": 604_800_000 };
const HOUR_MS = 3_600_000;
const DEFAULT_RANGE = "24h";
/** How many entries a timeline can show. */
const ENTRIES_MAX = 500;
/** The shortest interval of an overview, which therefore cannot divide such a range. */
const STEP_MS_MIN = 1_000;
const AGE_INTERVAL_MS = 1_000;
const COLUMN_PX_MIN = 7;
/** Enough to narrow a week to seconds. */
const FITTING_ROUNDS_MAX = 4;
/** The width below which the style sheet has its layout for phones. */
const PHONE = "(max-width: 48rem)";
const TOP_NAMES_MAX = 10;
const ROWS_PER_PAGE = 20;
/** The space beside the first and the last entry, as a fraction of the timeline. */
const MARGIN_FRACTION = 0.03;
/** A range up to this long asks who held a lock at that moment. */
const MOMENT_MS_MAX = 60_000;
/** How many holders of such a moment are named above the timeline. */
const HOLDERS_MAX = 3;
const NO_MINIMUM = { minWait: "", minHold: "" };
/** The elements that hold the results of a query. */
const RESULT_IDS = [
  "timeline-lanes",
  "overview",
  "timeline-caption",
  "timeline-outages",
  "top-rows",
  "entry-rows",
];

/**
 * @typedef {object} Selection The query in the URL.
 * @property {TimeRange} range
 * @property {boolean} isRelative Whether the range is `last`, a key of {@link RANGES_MS}, up to now.
 * @property {string} last
 * @property {string} name
 * @property {string} token
 * @property {string} client
 * @property {boolean} notable
 * @property {string} sort The column by which the ranking is sorted.
 * @property {string} minWait In milliseconds, like `minHold`. The ranking's links set them.
 * @property {string} minHold
 */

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
  #sort = byId("top-sort", HTMLSelectElement);
  #results = byId("history-results", HTMLElement);
  #loaded = byId("history-loaded", HTMLElement);
  #more = byId("entry-more", HTMLElement);
  /** The range of the timeline. @type {TimeRange} */
  #range = { from: 0, to: 0 };
  /** The entries that are not in the table yet. @type {HistoryEntry[]} */
  #unlisted = [];
  /** The end of the selected range. */
  #untilMs = Infinity;
  /** When the results were requested, by the server's clock. */
  #loadedMs = 0;
  /** Counts the loads, so that a slow response cannot replace a later one. */
  #loads = 0;
  /** Whether the last load failed because the server was unavailable. */
  #needsRetry = false;

  /** @param {Api} api */
  constructor(api) {
    this.#api = api;
    byId("history-form", HTMLFormElement).addEventListener("submit", (event) => {
      event.preventDefault();
      this.#submit();
    });
    for (const input of [this.#last, this.#notable]) input.addEventListener("change", () => this.#submit());
    for (const input of [this.#from, this.#to]) input.addEventListener("input", () => this.#last.value = "");
    this.#sort.addEventListener("change", () => this.#navigate({ sort: this.#sort.value }));
    byId("history-zoom-out", HTMLElement).addEventListener("click", () => this.#zoomOut());
    this.#results.addEventListener(
      "click",
      ({ target }) => target instanceof HTMLAnchorElement && scrollTo(0, 0),
    );
    byId("history-refresh", HTMLElement).addEventListener("click", () => this.load());
    // The age has its own timer, because it matters most while the server cannot be polled.
    setInterval(() => this.#showAge(), AGE_INTERVAL_MS);
    this.#more.addEventListener("click", () => this.#listMore());
    // Copy absolute times, so that the link shows the same period whenever it is opened.
    bindCopyButton(
      byId("history-link", HTMLElement),
      () => new URL(fragmentOf(routeOf(this.#range)), location.href).href,
    );
  }

  /** Discards the results, after the access key has changed. */
  reset() {
    this.#loads++;
    this.#results.hidden = this.#loaded.hidden = true;
    this.#unlisted = [];
    for (const id of [...RESULT_IDS, "recent-text"]) byId(id, HTMLElement).replaceChildren();
    showNotes([]);
    byId("recent", HTMLElement).hidden = true;
  }

  /** Repeats a load that failed, and leaves the form as the user has edited it. */
  async poll() {
    if (this.#needsRetry) await this.#loadResults(this.#readRoute());
  }

  /** Mentions the last hour's failures in the summary, which otherwise shows only the present. */
  async loadRecent() {
    const line = byId("recent", HTMLElement);
    try {
      const query = { since: this.#now() - HOUR_MS, notable: "true", granted: "true", limit: ENTRIES_MAX };
      const { entries, periods, more } = await this.#api.history(query);
      const lossCount = entries.filter(isLoss).length;
      // The server returns losses first, so any other entry shows that none was left out.
      const isPartial = more && entries.every(isLoss);
      const parts = [
        lossCount > 0 && `${isPartial ? "at least " : ""}${plural(lossCount, "lock")} lost`,
        periods.some(({ cause }) => cause === "failover") && "the database failed over",
        periods.some(({ cause }) => cause === "outage") && "a server lost contact with its store",
        periods.some(({ state, cause }) => state === "crashed" && !cause) && "a server crashed",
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
    const selection = this.#readRoute();
    this.#fillForm(selection);
    await this.#loadResults(selection);
  }

  /**
   * @param {Selection} selection
   * @param {readonly string[]} [notes]
   * @returns {Promise<void>}
   */
  async #loadResults(selection, notes = []) {
    const load = ++this.#loads;
    const startMs = this.#now();
    this.#needsRetry = false;
    const { range, isRelative, name, token, client, notable, sort, minWait, minHold } = selection;
    const query = { name, since: range.from, until: isRelative ? "" : range.to };
    const entryQuery = { ...query, token, client, minWait, minHold, limit: ENTRIES_MAX };
    this.#results.setAttribute("aria-busy", "true");
    try {
      const [page, top] = await Promise.all([
        this.#api.history({ ...entryQuery, notable: String(notable) }),
        this.#api.top({ ...query, sort, limit: TOP_NAMES_MAX }),
      ]);
      const { exactName } = new NamePattern(name || "*");
      // People type a part of a name, as in the search for locks. For a fixed time, "free" is the answer.
      if (
        exactName && isRelative && page.entries.length === 0 && top.names.length === 0 && load === this.#loads
      ) {
        const note = "Nothing in this range has exactly that name. Showing the names that contain it.";
        return await this.#loadResults({ ...selection, name: `*${escapePrefix(exactName)}*` }, [note]);
      }
      const hasOverview = !isFiltered(selection) && needsOverview(page, range);
      const [fitted, notablePage] = await Promise.all([
        hasOverview ? this.#loadOverview(query, range, isRelative) : undefined,
        page.more && !notable ? this.#api.history({ ...entryQuery, notable: "true" }) : page,
      ]);
      const overview = fitted?.overview;
      if (load !== this.#loads) return;
      this.#loadedMs = startMs;
      this.#loaded.hidden = false;
      this.#showAge();
      // Failures and changes of limits must not drop out of view when there are too many entries.
      const leading = page.more || notable ? notablePage.entries.filter(isLeading) : [];
      const others = leading.length > 0 ? page.entries.filter((entry) => !isLeading(entry)) : page.entries;
      const listed = [...others, ...leading.toSorted((a, b) => severityOf(a) - severityOf(b))];
      const drawn = { ...page, entries: listed.toSorted((a, b) => a.requested - b.requested) };
      this.#showChart(drawn, overview, fitted?.range ?? (isRelative ? fitRange(range, drawn) : range));
      this.#showTables({ ...page, entries: listed }, top, selection, orderText(leading));
      // On a phone, the tables would be many times as long as the overview.
      const isCompact = overview !== undefined && matchMedia(PHONE).matches;
      byId("top-card", HTMLDetailsElement).open = !isCompact || sort !== "";
      byId("entry-card", HTMLDetailsElement).open = !isCompact || notable;
      showNotes(
        [...notes, ...minimumNotes(selection), ...notesOn(page, overview, selection)],
        [...page.gaps, ...top.gaps],
      );
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      if (load !== this.#loads) return;
      this.#results.hidden = this.#loaded.hidden = true;
      this.#needsRetry = error.status === 0 || (error.status >= 500 && error.code !== "UNSUPPORTED");
      showNotes([this.#needsRetry ? `${sentence(error.message)} Retrying.` : error.message]);
    }
  }

  /**
   * Loads the overview of a range. A range such as "the last day" is narrowed to the part that has entries.
   *
   * @param {{ name: string, since: number, until: number | string }} query
   * @param {TimeRange} range
   * @param {boolean} isRelative
   */
  async #loadOverview(query, range, isRelative) {
    const limit = Math.floor(document.body.clientWidth / COLUMN_PX_MIN);
    let overview = await this.#api.overview({ ...query, limit });
    // Each round has shorter buckets, which locate the entries more precisely.
    for (let round = 0; isRelative && round < FITTING_ROUNDS_MAX; round++) {
      const used = usedPartOf(overview, range);
      if (used.to - used.from > (range.to - range.from) / 2) break;
      range = used;
      overview = await this.#api.overview({ ...query, since: range.from, until: range.to, limit });
    }
    return { overview, range };
  }

  /** Reads the query from the URL. @returns {Selection} */
  #readRoute() {
    const route = currentRoute();
    const [from, to] = [Date.parse(route.get("from") ?? ""), Date.parse(route.get("to") ?? "")];
    const isRelative = Number.isNaN(from + to);
    const last = Object.keys(RANGES_MS).find((key) => key === route.get("last")) ?? DEFAULT_RANGE;
    const range = isRelative ? { from: this.#now() - (RANGES_MS[last] ?? 0), to: this.#now() } : { from, to };
    const text = (/** @type {string} */ key) => route.get(key) ?? "";
    const filters = { name: text("name"), token: text("token"), client: text("client") };
    const minimums = { minWait: text("minWait"), minHold: text("minHold") };
    return {
      range,
      isRelative,
      last,
      ...filters,
      ...minimums,
      notable: route.has("notable"),
      sort: text("sort"),
    };
  }

  /** @param {Selection} selection */
  #fillForm({ range, isRelative, last, name, token, client, notable, sort }) {
    this.#sort.value = sort || "waited";
    this.#name.value = name;
    this.#token.value = token;
    this.#client.value = client;
    this.#notable.checked = notable;
    this.#last.value = isRelative ? last : "";
    this.#from.value = dateAndTime(range.from);
    this.#to.value = dateAndTime(range.to);
  }

  #submit() {
    const filters = {
      name: this.#name.value,
      token: this.#token.value.trim(),
      client: this.#client.value.trim(),
      notable: this.#notable.checked ? 1 : "",
      ...NO_MINIMUM,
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
   * @param {HistoryPage} page
   * @param {HistoryOverview | undefined} overview
   * @param {TimeRange} range
   */
  #showChart({ entries, periods: allPeriods, gaps }, overview, range) {
    this.#range = range;
    this.#results.hidden = entries.length === 0;
    this.#results.removeAttribute("aria-busy");
    const { timeZone } = Intl.DateTimeFormat().resolvedOptions();
    setText(byId("timeline-kind", HTMLElement), overview ? "Overview" : "Timeline");
    setText(
      byId("timeline-range", HTMLElement),
      `${dateAndTime(range.from)} to ${dateAndTime(range.to)}, ${timeZone}`,
    );
    const periods = allPeriods.filter(({ from, to }) => to >= range.from && from <= range.to);
    if (overview) this.#timeline.showOverview(overview, range);
    else this.#timeline.show(entries, { periods, gaps }, range);
    byId("timeline-outages", HTMLElement).replaceChildren(...folded(outageTexts(periods), "server change"));
  }

  /**
   * @param {HistoryPage} page Its last entry is listed first.
   * @param {TopPage} top
   * @param {Selection} selection
   * @param {string} order See {@link orderText}.
   */
  #showTables({ entries, more }, top, selection, order) {
    byId("top-card", HTMLElement).hidden = isFiltered(selection);
    byId("top-rows", HTMLElement).replaceChildren();
    appendRows("top-rows", top.names.map(topRow));
    const column = this.#sort.selectedOptions[0]?.text.toLowerCase();
    const omitted = `Only the first ${top.names.length} names by ${column} are shown.`;
    setText(byId("top-more", HTMLElement), top.more ? omitted : "");
    const holders = new Set(holdersOfMoment(entries, selection));
    this.#unlisted = entries.toReversed().sort((a, b) => Number(holders.has(b)) - Number(holders.has(a)));
    this.#untilMs = selection.isRelative ? Infinity : selection.range.to;
    const count = `${formatCount(entries.length)}${more ? "+" : ""}`;
    setText(
      byId("entry-count", HTMLElement),
      [count, holders.size > 0 ? "holders first" : order].filter(Boolean).join(
        ", ",
      ),
    );
    byId("entry-rows", HTMLElement).replaceChildren();
    this.#listMore();
  }

  #showAge() {
    if (this.#loaded.hidden) return;
    const [time, ageMs] = [timeSeenFrom(this.#loadedMs, this.#now()), this.#now() - this.#loadedMs];
    setText(byId("history-age", HTMLElement), `As of ${time}, ${duration(Math.max(0, ageMs))} ago.`);
  }

  #listMore() {
    const entries = this.#unlisted.splice(0, ROWS_PER_PAGE);
    appendRows("entry-rows", entries.map((entry) => entryRow(entry, this.#untilMs, this.#loadedMs)));
    this.#more.hidden = this.#unlisted.length === 0;
  }

  #now() {
    return Math.round(this.#api.clock.at(Date.now()));
  }
}

/**
 * The ranking and the overview cover all entries of a name, so they would contradict these filters.
 *
 * @param {Selection} selection
 */
function isFiltered({ token, client, minWait, minHold }) {
  return token + client + minWait + minHold !== "";
}

/**
 * Describes the filters that the form does not show.
 *
 * @param {Selection} selection
 */
function minimumNotes({ minWait, minHold }) {
  return Object.entries({ waits: minWait, holds: minHold }).filter(([, ms]) => ms !== "").map(([noun, ms]) =>
    element(
      "span",
      {},
      `Only ${noun} of at least ${elapsed(Number(ms))} are shown. `,
      element("a", { href: fragmentOf(NO_MINIMUM) }, "Show all"),
    )
  );
}

/**
 * Returns the entries that held a lock at the selected moment, or none for a longer range.
 *
 * @param {readonly HistoryEntry[]} entries
 * @param {Selection} selection
 */
function holdersOfMoment(entries, { range: { from, to } }) {
  return to - from > MOMENT_MS_MAX ? [] : entries.filter(({ granted = Infinity }) => granted <= to);
}

/**
 * @param {HistoryPage} page
 * @param {HistoryOverview | undefined} overview
 * @param {Selection} selection
 */
function notesOn({ entries, more, gaps }, overview, selection) {
  if (entries.length === 0) return [emptyText(selection, gaps)];
  if (more && !overview) {
    return ["Only losses and the latest requests are shown. Narrow the query for others."];
  }
  if (selection.token !== "") {
    return ["Each name has its own tokens. Click a name below to see who held it before and after."];
  }
  const holders = holdersOfMoment(entries, selection);
  if (holders.length > HOLDERS_MAX) return [];
  return holders.map((entry) => holdText(entry, selection.range.from));
}

/**
 * Explains a result without entries. Only a complete and unfiltered result shows that a lock was free.
 *
 * @param {Selection} selection
 * @param {HistoryPage["gaps"]} gaps
 */
function emptyText(selection, gaps) {
  const { exactName } = new NamePattern(selection.name || "*");
  const isComplete = gaps.length === 0 && !isFiltered(selection) && !selection.notable;
  if (exactName !== undefined && isComplete && !selection.isRelative) {
    return `${exactName} was free at that time: no client held it.`;
  }
  return "No holds or waits match. Use * in the name to match any text.";
}

/**
 * Whether an entry is listed first if there are too many.
 *
 * @param {HistoryEntry} entry
 */
function isLeading(entry) {
  return isFailure(entry) || isLimitChange(entry);
}

/**
 * Says which entries are listed first, or returns "" for none.
 *
 * @param {readonly HistoryEntry[]} leading
 */
function orderText(leading) {
  const kinds = [leading.some(isLimitChange) && "limits", leading.some(isFailure) && "failures"];
  return leading.length === 0 ? "" : `${kinds.filter(Boolean).join(" and ")} first`;
}

/**
 * Rates a leading entry. The change of a limit is highest, because it can explain the failures. Then come a
 * loss, a job's failed run, and last a failed wait or an interrupted hold.
 *
 * @param {HistoryEntry} entry
 */
function severityOf(entry) {
  if (isLimitChange(entry)) return 3;
  if (isLoss(entry)) return 2;
  return entry.granted !== undefined && ["failed", "timed-out"].includes(entry.outcome) ? 1 : 0;
}

/** @param {TimeRange} range */
function routeOf({ from, to }) {
  return { last: "", from: new Date(from).toISOString(), to: new Date(to).toISOString() };
}

/**
 * Whether a range has too many entries for a timeline, and zooming in would help. It would not if most of the
 * entries are long holds from before the range.
 *
 * @param {HistoryPage} page
 * @param {TimeRange} range
 */
function needsOverview({ entries, more }, { from, to }) {
  const newCount = entries.filter(({ requested }) => requested >= from).length;
  return more && to - from > STEP_MS_MIN && newCount > entries.length / 2;
}

/**
 * Returns the part of a range in which an overview has entries or gaps, or all of it if there are none.
 *
 * @param {HistoryOverview} overview
 * @param {TimeRange} range
 */
function usedPartOf({ buckets, step, gaps }, range) {
  const used = buckets.filter(({ holds, waits, failures, losses }) => holds + waits + failures + losses > 0);
  const parts = [...used.map(({ from }) => ({ from, to: from + step })), ...gaps];
  if (parts.length === 0) return range;
  return {
    from: Math.max(range.from, Math.min(...parts.map(({ from }) => from))),
    to: Math.min(range.to, Math.max(...parts.map(({ to }) => to))),
  };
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

/**
 * @param {readonly (string | HTMLElement)[]} notes
 * @param {HistoryPage["gaps"]} gaps
 */
function showNotes(notes, gaps = []) {
  const distinctGaps = new Map(gaps.map((gap) => [`${gap.from} ${gap.message}`, gap]));
  const gapTexts = [...distinctGaps.values()].map(({ from, to, message }) =>
    `Incomplete ${from === 0 ? "before" : `from ${dateAndTime(from)} to`} ${dateAndTime(to)}: ${message}`
  );
  byId("history-notes", HTMLElement).replaceChildren(
    ...notes.map((note) => element("p", {}, note)),
    ...folded(gapTexts, "incomplete period"),
  );
}

/**
 * Renders texts as paragraphs, behind their count if there are several.
 *
 * @param {readonly string[]} texts
 * @param {string} noun
 */
function folded(texts, noun) {
  const paragraphs = texts.map((text) => element("p", {}, text));
  if (texts.length <= 1) return paragraphs;
  return [element("details", {}, element("summary", {}, plural(texts.length, noun)), ...paragraphs)];
}

/** @param {HistoryPage["periods"]} periods */
function outageTexts(periods) {
  return periods.flatMap((period, index) => {
    const next = periods[index + 1];
    if (!next) return [];
    const before = period.state === "unknown" ? "" : `${periodEndText(period)} `;
    return [`${before}Server ${next.server} started serving at ${dateAndTime(next.from)}.`];
  });
}

/**
 * @param {string} text
 * @param {string} pattern What the link selects.
 * @param {string | undefined} kind
 */
function nameCell(text, pattern, kind) {
  return element(
    "th",
    { scope: "row" },
    element("a", { class: "mono", href: fragmentOf({ name: pattern, token: "", ...NO_MINIMUM }) }, text),
    kind ? element("bdi", { class: "hint" }, kind) : null,
  );
}

/** @param {NameRanking} row */
function topRow({ name, kind, waited, longestWait, grants, notGranted, losses, longestHold }) {
  /**
   * @param {string} text
   * @param {RouteChange | false} filter Selects the entries behind the figure.
   */
  const cell = (text, filter = false, isBad = false) => {
    const href = filter && fragmentOf({ name, notable: "", ...filter });
    return element("td", {}, href ? element("a", { href, class: isBad && "bad" }, text) : text);
  };
  return element(
    "tr",
    {},
    nameCell(name, name, kind),
    cell(elapsed(waited)),
    cell(elapsed(longestWait), longestWait > 0 && { minWait: longestWait }),
    cell(formatCount(grants)),
    cell(formatCount(notGranted)),
    cell(formatCount(losses), losses > 0 && { notable: 1 }, true),
    cell(elapsed(longestHold), longestHold > 0 && { minHold: longestHold }),
  );
}

/**
 * @param {HistoryEntry} entry
 * @param {number} untilMs The end of the selected range.
 * @param {number} loadedMs
 */
function entryRow(entry, untilMs, loadedMs) {
  const { name, mode, slot, token, requested, granted = 0, held, ended, reason } = entry;
  const end = ended === undefined
    ? `as of ${timeSeenFrom(loadedMs, requested)}`
    : timeSeenFrom(ended, requested);
  const outcome = granted > untilMs
    ? ["waiting at that time", `granted ${timeSeenFrom(granted, requested)}, ${outcomeText(entry)} ${end}`]
    : [outcomeText(entry), end];
  const hint = (/** @type {string | undefined} */ text) => element("bdi", { class: "hint" }, text);
  const who = isLimitChange(entry) ? "operator" : nameOf(entry);
  const [date, time] = dateAndTime(requested).split(" ");
  const kind = [mode !== "EX" && mode, slot !== undefined && `slot ${slot}`, entry.tree && "tree"].filter(
    Boolean,
  );
  return element(
    "tr",
    {},
    element("td", { class: "time" }, time, hint(date)),
    nameCell(name, escapeName(name), kindText(entry)),
    element("td", {}, element("bdi", { class: "who" }, who), hint(locationOf(entry))),
    element("td", { class: "text" }, reason),
    element("td", { class: "text" }, waitText(entry)),
    element(
      "td",
      { class: "time" },
      ...held === undefined ? [] : [[elapsed(held), ...kind].join(", "), hint(`token ${token}`)],
    ),
    element("td", { class: isFailure(entry) ? "text bad" : "text" }, outcome[0], hint(outcome[1])),
  );
}
