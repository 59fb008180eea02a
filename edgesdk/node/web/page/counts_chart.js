// Draws one line's or zone's counts as bars, and marks the periods that are unknown or in doubt.

import { svg } from "/chart.js";

/**
 * @typedef {object} Figures The counts of one period, in a response of /past/counts.
 * @property {number | null} in
 * @property {number | null} out
 * @property {Record<string, [number, number]>} classes
 * @property {string[]} marks
 * @property {number} missing_seconds
 * @property {number} [missing_since_reset_seconds] Only a place has it.
 * @property {number} unreliable_seconds
 * @property {number} [unknown_condition]
 */

const MARGIN = { left: 38, top: 10, bottom: 20 };
const LABEL_WIDTH_PX = 60;
const BAR_SHARE = 0.8;
const MIN_SLOTS = 7; // a few periods do not fill the width

/** @type {Map<string, string>} The start of each chart's chosen period, which outlasts a refresh. */
const chosenStarts = new Map();

export function forgetChoices() {
  chosenStarts.clear();
}

/**
 * Returns a round, even number for the top of the axis.
 * @param {number} highest
 */
function axisTop(highest) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(highest, 2) / 2));
  return 2 * magnitude * Math.ceil(Math.max(highest, 2) / 2 / magnitude);
}

/**
 * Draws the chart at the present size of its element.
 * @param {SVGElement} target
 * @param {{key: string, kind: string, periods: Figures[], previous: Figures[]}} counter
 * @param {{labels: string[], starts: string[]}} axis One of each per period.
 * @param {(index: number | null) => void} onChoice Receives the period under the pointer or the keys, or null for none.
 */
export function drawCounts(target, counter, { labels, starts }, onChoice) {
  const { width, height } = target.getBoundingClientRect();
  const { periods, previous } = counter;
  const highest = Math.max(...periods.flatMap((one) => [one.in ?? 0, one.out ?? 0]), ...previous.map((one) => one.in ?? 0));
  const top = axisTop(highest);
  const slotWidth = (width - MARGIN.left) / Math.max(periods.length, MIN_SLOTS);
  const barWidth = (slotWidth * BAR_SHARE) / (counter.kind === "line" ? 2 : 1);
  const xOf = (/** @type {number} */ index) => MARGIN.left + index * slotWidth;
  const yOf = (/** @type {number} */ count) => MARGIN.top + (height - MARGIN.top - MARGIN.bottom) * (1 - count / top);
  const box = (/** @type {number} */ x, /** @type {number} */ boxWidth, /** @type {number} */ count) =>
    `M${x},${yOf(0)}V${yOf(count)}h${boxWidth}V${yOf(0)}z`;

  // One path per kind of mark, because a year of many counters has tens of thousands.
  const paths = { missing: "", doubtful: "", in: "", out: "", previous: "" };
  for (const [index, figures] of periods.entries()) {
    const barX = xOf(index) + (slotWidth * (1 - BAR_SHARE)) / 2;
    if (figures.marks.length > 0) paths[figures.in === null ? "missing" : "doubtful"] += box(xOf(index), slotWidth, top);
    if (figures.in) paths.in += box(barX, barWidth, figures.in);
    if (figures.out) paths.out += box(barX + barWidth, barWidth, figures.out);
    const earlierCount = previous[index].in;
    if (earlierCount !== null) paths.previous += `M${barX},${yOf(earlierCount)}h${barWidth}`;
  }

  const parts = [];
  for (const count of [0, top / 2, top]) {
    parts.push(svg("line", { class: "grid", x1: MARGIN.left, x2: width, y1: yOf(count), y2: yOf(count) }));
    const text = count.toLocaleString("en", { notation: "compact" });
    parts.push(svg("text", { x: MARGIN.left - 6, y: yOf(count) + 4, "text-anchor": "end" }, text));
  }
  const labelStep = Math.ceil(LABEL_WIDTH_PX / slotWidth);
  for (let index = 0; index < labels.length && xOf(index + 0.5) < width - 16; index += labelStep) {
    parts.push(svg("text", { x: xOf(index + 0.5), y: height - 5, "text-anchor": "middle" }, labels[index]));
  }
  const highlight = svg("path", { class: "chosen" });
  parts.push(...Object.entries(paths).map(([name, d]) => svg("path", { class: name, d })), highlight);
  target.replaceChildren(...parts);

  let chosenIndex = periods.length;
  const choose = (/** @type {number} */ index) => {
    chosenIndex = Math.min(periods.length - 1, Math.max(0, index));
    highlight.setAttribute("d", box(xOf(chosenIndex), slotWidth, top));
    chosenStarts.set(counter.key, starts[chosenIndex]);
    onChoice(chosenIndex);
  };
  const keptIndex = starts.indexOf(chosenStarts.get(counter.key) ?? "");
  if (keptIndex >= 0) choose(keptIndex);
  else onChoice(null);

  const point = (/** @type {PointerEvent} */ event) => {
    choose(Math.floor((event.clientX - target.getBoundingClientRect().left - MARGIN.left) / slotWidth));
  };
  target.onpointerdown = point;
  target.onpointermove = point;
  target.onpointerleave = (event) => {
    if (event.pointerType !== "mouse" || target === document.activeElement) return; // a tap or a click keeps its bar
    chosenStarts.delete(counter.key);
    highlight.removeAttribute("d");
    onChoice(null);
  };
  target.onkeydown = (event) => {
    if (event.key === "ArrowLeft") choose(chosenIndex - 1);
    if (event.key === "ArrowRight") choose(chosenIndex + 1);
  };
}
