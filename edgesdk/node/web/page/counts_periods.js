// The table of the page Counts with one row per period, and columns for one camera's lines, zones and movements.

import { element } from "/common.js";
import { countText } from "/counts_places.js";
import { keepingPlace } from "/shared/user_work.js";

/** @typedef {import("/counts.js").Counter} Counter */
/** @typedef {import("/counts.js").Figures} Figures */
/** @typedef {{counter: Counter, title: string, count: (figures: Figures) => number}} Column */

const section = /** @type {HTMLElement} */ (document.getElementById("periods"));
const scroller = /** @type {HTMLElement} */ (section.querySelector(".scroll"));
const [cameraSelect, classSelect] = section.querySelectorAll("select");

/** @type {{counters: Counter[], names: string[], marksText: (figures: Figures) => string}} */
let shown = { counters: [], names: [], marksText: () => "" };

const sum = (/** @type {number[]} */ counts) => counts.reduce((total, count) => total + count, 0);

/**
 * Returns the values of the selected class, or of all.
 * @template T
 * @param {Record<string, T> | undefined} byClass
 */
const ofClass = (byClass) => Object.entries(byClass ?? {}).flatMap(([label, value]) => (!classSelect.selectedIndex || label === classSelect.value ? [value] : []));

/**
 * @param {Counter} counter
 * @returns {Column[]}
 */
function columnsOf(counter) {
  const words = { line: ["in", "out"], zone: ["entered"], events: ["reported"] }[counter.kind];
  return words.map((word, direction) => ({ counter, title: `${counter.name} ${word}`, count: (figures) => sum(ofClass(figures.classes).map((pair) => pair[direction])) }));
}

/**
 * @param {Counter} counter
 * @returns {Column[]}
 */
function movementsTo(counter) {
  const origins = new Set(Object.values(counter.total.origins ?? {}).flatMap(Object.keys));
  return [...origins].filter(Boolean).map((origin) => ({
    counter,
    title: `${origin} → ${counter.name}`,
    count: (figures) => sum(ofClass(figures.origins).flatMap((byLine) => (Object.hasOwn(byLine, origin) ? byLine[origin] : []))),
  }));
}

/**
 * @param {string} name
 * @param {Column[]} columns
 * @param {(counter: Counter) => Figures} figuresOf
 */
function rowOf(name, columns, figuresOf) {
  const row = element("tr");
  const doubts = new Set();
  row.append(Object.assign(element("th", "", name), { scope: "row" }));
  for (const { counter, count } of columns) {
    const figures = figuresOf(counter);
    const isDoubtful = figures.in !== null && figures.marks.length > 0;
    row.append(element("td", isDoubtful ? "doubtful" : "", countText(figures.in === null ? null : count(figures))));
    doubts.add(shown.marksText(figures));
  }
  row.append(element("td", "quiet", [...doubts].filter(Boolean).join("; ")));
  return row;
}

/**
 * Keeps the selected option, if it is still offered.
 * @param {HTMLSelectElement} select
 * @param {[string, string][]} options Text and value.
 */
function offer(select, options) {
  if (String(options) === String([...select.options].map(({ text, value }) => [text, value]))) return; // it may be open
  const selected = select.value;
  select.replaceChildren(...options.map(([text, value]) => new Option(text, value)));
  select.selectedIndex = Math.max(0, options.findIndex(([, value]) => value === selected));
}

function draw() {
  section.hidden = shown.counters.length === 0;
  const titles = [...new Set(shown.counters.map(({ title }) => title))];
  offer(cameraSelect, titles.map((title) => [title, title]));
  cameraSelect.hidden = titles.length < 2;
  const counters = shown.counters.filter(({ title }) => title === cameraSelect.value);
  const labels = [...new Set(counters.flatMap(({ total }) => Object.keys(total.classes)))].sort();
  offer(classSelect, [["All classes", ""], ...labels.map((label) => /** @type {[string, string]} */ ([label || "unknown", label]))]);

  const movements = counters.flatMap(movementsTo).sort((a, b) => a.title.localeCompare(b.title));
  const columns = [...counters.flatMap(columnsOf), ...movements];
  const table = Object.assign(element("table"), { ariaLabel: "Counts by period" });
  table.createTHead().insertRow().append(...["Period", ...columns.map(({ title }) => title), "* Incomplete"].map((title) => element("th", "", title)));
  table.createTBody().append(...shown.names.map((name, index) => rowOf(name, columns, (counter) => counter.periods[index])));
  table.createTFoot().append(rowOf("Total", columns, (counter) => counter.total));
  keepingPlace(scroller, () => scroller.replaceChildren(table));
}

/**
 * @param {Counter[]} counters
 * @param {string[]} names One for each period.
 * @param {(figures: Figures) => string} marksText
 */
export function showPeriods(counters, names, marksText) {
  shown = { counters, names, marksText };
  draw();
}

section.addEventListener("change", draw);
