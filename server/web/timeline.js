/**
 * Draws history entries as a timeline with one lane per client, or an overview on the same axis. Positions
 * are percentages, so the drawing fits any width.
 *
 * @module
 */
/** @import { HistoryCoverage, HistoryEntry, HistoryOverview } from "../../client/protocol/messages.ts" */
import { byId, element, setText } from "./element.js";
import { dateAndTime, entryText, isFailure, isLimitChange, isLoss } from "./history_text.js";
import { isStandby, nameAndHostOf, plural } from "./format.js";
import { Overview } from "./overview.js";

/** @typedef {{ readonly from: number, readonly to: number }} TimeRange Unix milliseconds. */

const LANES_MAX = 20;
/** A client's simultaneous requests are stacked up to this height. */
const ROWS_PER_LANE_MAX = 4;
const TICK_SPACING_PX = 90;
const DAY_MS = 86_400_000;
const TICK_STEPS_MS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1_800, 3_600, 10_800, 21_600, 43_200]
  .map((seconds) => seconds * 1_000);
/** A shorter drag is a click. */
const DRAG_PX_MIN = 6;

export class Timeline {
  #root = byId("timeline", HTMLElement);
  #lanes = byId("timeline-lanes", HTMLElement);
  /** Lies behind all tracks, and has the ticks, the outages, the gaps and the selection. */
  #backdrop = byId("timeline-backdrop", HTMLElement);
  #caption = byId("timeline-caption", HTMLElement);
  #selection = element("div", { class: "selection", hidden: true });
  #overview;
  #hasSeveralNames = false;
  /** @type {TimeRange} */
  #range = { from: 0, to: 1 };

  /** @param {(range: TimeRange) => void} onSelect Called when the user has selected a range. */
  constructor(onSelect) {
    this.#overview = new Overview({ onSelect, position: this.#position.bind(this) });
    this.#root.addEventListener("pointerdown", (start) => this.#drag(start, onSelect));
    this.#root.addEventListener(
      "pointermove",
      ({ clientX }) => this.#overview.pointAt(this.#timeAt(clientX)),
    );
  }

  /**
   * @param {HistoryOverview} overview
   * @param {TimeRange} range
   */
  showOverview(overview, range) {
    this.#drawBackdrop(overview, range);
    this.#backdrop.append(this.#overview.cursor);
    this.#lanes.hidden = true;
    this.#overview.show(overview);
  }

  /**
   * @param {readonly HistoryEntry[]} entries In the order of their requests.
   * @param {HistoryCoverage} coverage
   * @param {TimeRange} range
   */
  show(entries, coverage, range) {
    this.#drawBackdrop(coverage, range);
    this.#overview.hide();
    this.#lanes.hidden = false;
    this.#hasSeveralNames = entries.some(({ name }) => name !== entries[0]?.name);
    const changes = entries.filter(isLimitChange);
    const lanes = [...Map.groupBy(entries.filter((entry) => !isLimitChange(entry)), nameAndHostOf)];
    const shown = new Set(lanes.toSorted(([, a], [, b]) => weightOf(b) - weightOf(a)).slice(0, LANES_MAX));
    this.#lanes.replaceChildren(
      ...changes.length === 0 ? [] : [this.#limitLane(changes)],
      ...lanes.filter((lane) => shown.has(lane)).map((lane) => this.#lane(...lane)),
    );
    const omitted = lanes.length > shown.size
      ? ` Not drawn: ${plural(lanes.length - shown.size, "quieter client")}.`
      : "";
    setText(this.#caption, `Point at a bar for details, or drag to zoom in.${omitted}`);
  }

  /**
   * @param {HistoryCoverage} coverage
   * @param {TimeRange} range
   */
  #drawBackdrop({ periods, gaps }, range) {
    this.#range = range;
    const outages = periods.slice(1).map((next, index) =>
      this.#position(element("div", { class: "outage" }), periods[index]?.to ?? next.from, next.from)
    );
    const gapBands = gaps.filter(({ from, to }) => to >= range.from && from <= range.to)
      .map(({ from, to }) => this.#position(element("div", { class: "gap" }), from, to));
    this.#backdrop.replaceChildren(...gapBands, ...this.#ticks(), ...outages, this.#selection);
  }

  /**
   * @param {string} client
   * @param {readonly HistoryEntry[]} entries
   */
  #lane(client, entries) {
    /** @type {{ readonly element: HTMLElement, busyUntil: number }[]} */
    const rows = [];
    for (const entry of entries) {
      let row = rows.find(({ busyUntil }) => busyUntil <= entry.requested) ?? rows[ROWS_PER_LANE_MAX - 1];
      if (!row) rows.push(row = { element: element("div", { class: "track" }), busyUntil: 0 });
      row.busyUntil = entry.ended ?? Infinity;
      row.element.append(...this.#bars(entry));
    }
    const tracks = element("div", {}, ...rows.map((row) => row.element));
    return element("div", { class: "lane" }, element("bdi", {}, client), tracks);
  }

  /** @param {readonly HistoryEntry[]} changes */
  #limitLane(changes) {
    const marks = changes.map((entry) => {
      const mark = element("span", { class: "mark limit" });
      mark.addEventListener("pointerenter", () => this.#describe(entry));
      return this.#position(mark, entry.requested, entry.requested);
    });
    const track = element("div", { class: "track" }, ...marks);
    return element("div", { class: "lane" }, element("span", { class: "hint" }, "Limits"), track);
  }

  /** @param {HistoryEntry} entry */
  #describe(entry) {
    setText(this.#caption, `${entry.name}: ${entryText(entry)}`);
  }

  /** @param {HistoryEntry} entry */
  #bars(entry) {
    const { name, requested, granted, waited, held = 0 } = entry;
    const { from, to } = this.#range;
    const waitEnd = requested + waited;
    const end = waitEnd + held;
    const label = [this.#hasSeveralNames && name, entry.reason ?? entry.kind].filter(Boolean).join(": ");
    const bars = [];
    if ((waited > 0 || granted === undefined) && waitEnd >= from) {
      const kind = isStandby(entry) ? "standby" : "wait";
      bars.push(this.#position(element("span", { class: `bar ${kind}` }), requested, waitEnd));
    }
    if (granted !== undefined && granted <= to) {
      bars.push(
        this.#position(element("span", { class: "bar hold" }, element("span", {}, label)), granted, end),
      );
    }
    if (isFailure(entry) && end <= to) {
      const kind = isLoss(entry) ? "lost" : "failed";
      bars.push(this.#position(element("span", { class: `mark ${kind}` }), end, end));
    }
    for (const bar of bars) bar.addEventListener("pointerenter", () => this.#describe(entry));
    return bars;
  }

  #ticks() {
    const { from, to } = this.#range;
    const stepMsMin = (to - from) * TICK_SPACING_PX / Math.max(this.#backdrop.clientWidth, TICK_SPACING_PX);
    const stepMs = TICK_STEPS_MS.find((ms) => ms >= stepMsMin) ?? Math.ceil(stepMsMin / DAY_MS) * DAY_MS;
    const zoneMs = new Date(from).getTimezoneOffset() * 60_000;
    const ticks = [];
    for (let time = Math.ceil((from - zoneMs) / stepMs) * stepMs + zoneMs; time < to; time += stepMs) {
      const label = element("span", {}, tickLabel(time, stepMs));
      ticks.push(this.#position(element("div", { class: "tick" }, label), time, time));
    }
    return ticks;
  }

  /**
   * @param {PointerEvent} start
   * @param {(range: TimeRange) => void} onSelect
   */
  #drag(start, onSelect) {
    if (start.button !== 0) return;
    const rangeUpTo = (/** @type {PointerEvent} */ { clientX }) => ({
      from: this.#timeAt(Math.min(start.clientX, clientX)),
      to: this.#timeAt(Math.max(start.clientX, clientX)),
    });
    const dragging = new AbortController();
    const { signal } = dragging;
    signal.addEventListener("abort", () => this.#selection.hidden = true);
    addEventListener("pointermove", (event) => {
      const range = rangeUpTo(event);
      this.#position(this.#selection, range.from, range.to).hidden = false;
    }, { signal });
    addEventListener("pointercancel", () => dragging.abort(), { signal });
    addEventListener("pointerup", (event) => {
      dragging.abort();
      const range = rangeUpTo(event);
      if (Math.abs(event.clientX - start.clientX) < DRAG_PX_MIN) {
        this.#overview.pointAt(range.from);
        this.#overview.zoomIn();
      } else if (range.from < range.to) onSelect(range);
    }, { signal });
  }

  /** @param {number} x Relative to the viewport. */
  #timeAt(x) {
    const { left, width } = this.#backdrop.getBoundingClientRect();
    const { from, to } = this.#range;
    return Math.round(from + (to - from) * clamp((x - left) / width));
  }

  /**
   * Places an element between two times, clipped to the range.
   *
   * @param {HTMLElement} node
   * @param {number} start
   * @param {number} end
   */
  #position(node, start, end) {
    const { from, to } = this.#range;
    const percent = (/** @type {number} */ time) => 100 * clamp((time - from) / Math.max(1, to - from));
    node.style.left = `${percent(start)}%`;
    if (end > start) node.style.width = `${percent(end) - percent(start)}%`;
    return node;
  }
}

/**
 * Rates how much a lane matters: losses first, then other failures, then the time that it covers.
 *
 * @param {readonly HistoryEntry[]} entries
 */
function weightOf(entries) {
  const coveredMs = entries.reduce((sum, { waited, held = 0 }) => sum + waited + held, 0);
  const severity = Number(entries.some(isLoss)) + Number(entries.some(isFailure));
  return severity + coveredMs / (coveredMs + DAY_MS);
}

/**
 * @param {number} time
 * @param {number} stepMs
 */
function tickLabel(time, stepMs) {
  const [date = "", clock = ""] = dateAndTime(time).split(" ");
  if (stepMs >= DAY_MS || clock === "00:00:00") return date.slice("YYYY-".length);
  return stepMs < 60_000 ? clock : clock.slice(0, "HH:MM".length);
}

/** @param {number} fraction */
function clamp(fraction) {
  return Math.min(1, Math.max(0, fraction));
}
