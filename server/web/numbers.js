/**
 * Lock statistics with sparklines for the last ten minutes.
 *
 * @module
 */
/** @import { DaemonStatistics } from "./api.js" */
import { byId, element, setText, svgElement } from "./element.js";
import { formatCount, shortDuration } from "./format.js";

const WIDTH = 120;
const HEIGHT = 28;
/** Keeps the stroke from being clipped at the chart's edges. */
const MARGIN = 2;
const MINUTE_MS = 60_000;

/** @typedef {{ readonly held: number, readonly waiting: number }} Counts */

export class Numbers {
  #held = new NumberRow("held", "Locks held");
  #waiting = new NumberRow("waiting", "Waiting");
  #grants = new NumberRow("grants", "Grants/min");

  constructor() {
    byId("numbers", HTMLElement).append(this.#held.element, this.#waiting.element, this.#grants.element);
  }

  /**
   * @param {Counts | undefined} counts
   * @param {DaemonStatistics | undefined} statistics Undefined without the monitor permission.
   */
  show(counts, statistics) {
    const samples = statistics ? [...statistics.samples, statistics.current] : [];
    const step = statistics?.step ?? MINUTE_MS;
    const perMinute = samples.map((_, index) => {
      const minute = samples.slice(Math.max(0, index + 1 - Math.round(MINUTE_MS / step)), index + 1);
      return minute.reduce((sum, { grants }) => sum + grants, 0);
    });
    if (statistics?.samples.length) {
      setText(byId("numbers-title", HTMLElement), `Last ${shortDuration(statistics.samples.length * step)}`);
    }
    this.#held.show(counts?.held, samples.map(({ locks }) => locks));
    this.#waiting.show(counts?.waiting, samples.map(({ waiters }) => waiters));
    this.#grants.show(perMinute.at(-1), perMinute);
  }
}

/** One number with its chart. */
class NumberRow {
  element;
  #value = element("dd", { class: "num" });
  #area = svgElement("path", { class: "area" });
  #line = svgElement("path", { class: "curve" });

  /**
   * @param {string} field
   * @param {string} label
   */
  constructor(field, label) {
    const chart = svgElement(
      "svg",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      this.#area,
      this.#line,
    );
    this.element = element(
      "div",
      { "data-field": field },
      element("dt", {}, label),
      this.#value,
      element("dd", { class: "chart", "aria-hidden": "true" }, chart),
    );
  }

  /**
   * @param {number | undefined} value
   * @param {readonly number[]} values the last ten minutes
   */
  show(value, values) {
    setText(this.#value, value === undefined ? "–" : formatCount(value));
    const line = curve(values);
    this.#line.setAttribute("d", line);
    this.#area.setAttribute("d", line === "" ? "" : `${line}V${HEIGHT}H0Z`);
  }
}

/**
 * Returns the SVG path for a sparkline, or "" for fewer than two values.
 *
 * @param {readonly number[]} values
 */
function curve(values) {
  if (values.length < 2) return "";
  const max = Math.max(1, ...values);
  const points = values.map((value, index) => {
    const x = WIDTH * index / (values.length - 1);
    const y = HEIGHT - MARGIN - (HEIGHT - 2 * MARGIN) * value / max;
    return `${x.toFixed(1)} ${y.toFixed(1)}`;
  });
  return `M${points.join("L")}`;
}
