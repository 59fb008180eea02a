// The movements, attributes, speeds and stays in a card of the page Counts.

import { element } from "/common.js";

/**
 * @typedef {object} Distribution
 * @property {number} count
 * @property {number} without_value
 * @property {number | null} median
 * @property {number | null} p85
 * @property {[number, number][]} histogram The lower limit and the count of each range.
 */

/**
 * @typedef {object} Values Each is by class.
 * @property {Record<string, Record<string, [number, number]>>} [origins]
 * @property {Record<string, Distribution>} [speeds]
 * @property {Record<string, Distribution>} [stays]
 * @property {Record<string, Record<string, Record<string, [number, number]>>>} [attributes] By name and value.
 */

/** @typedef {(value: number) => string} Format */

const className = (/** @type {string} */ label) => label || "unknown";
const numberText = (/** @type {number} */ count) => count.toLocaleString("en");

/** @type {Format} */
export function stayText(seconds) {
  if (seconds < 60) return `${seconds}\u00a0s`;
  const whole = Math.round(seconds);
  const parts = { h: Math.floor(whole / 3600), min: Math.floor(whole / 60) % 60, s: whole % 60 };
  return Object.entries(parts).filter(([, number]) => number).map(([unit, number]) => `${number}\u00a0${unit}`).join(" ");
}

/**
 * @param {Values} values
 * @param {string} speedUnit
 * @returns {[string, [string, Distribution][], Format]} What was measured, its distributions, and the format of a value.
 */
function distributionsOf(values, speedUnit) {
  const byClass = Object.entries(values.speeds ?? values.stays ?? {}).sort(([a], [b]) => a.localeCompare(b));
  return values.speeds ? ["Speeds", byClass, (speed) => `${speed}\u00a0${speedUnit}`] : ["Stays", byClass, stayText];
}

/**
 * @param {Distribution} distribution
 * @param {Format} format
 */
function percentilesText({ median, p85 }, format) {
  return median === null || p85 === null ? "no value" : `median ${format(median)}, 85th percentile ${format(p85)}`;
}

/**
 * Returns the sentences about one period; empty if it has no values.
 * @param {Values} values
 * @param {string} speedUnit
 */
export function valuesText(values, speedUnit) {
  const sentences = [];
  for (const [label, origins] of Object.entries(values.origins ?? {})) {
    const parts = Object.entries(origins).filter(([line]) => line).map(([line, [inward, outward]]) => `${numberText(inward + outward)} from ${line}`);
    if (parts.length) sentences.push(` Movements of ${className(label)}: ${parts.join(", ")}.`);
  }
  const attributes = attributeRows(values).map(([label, name, value, inward, outward]) => `${numberText(inward + outward)} ${label} with ${name} ${value}`);
  if (attributes.length) sentences.push(` Attributes: ${attributes.join(", ")}.`);
  const [noun, distributions, format] = distributionsOf(values, speedUnit);
  for (const [label, one] of distributions) {
    const lacking = one.count && one.without_value ? `; ${numberText(one.without_value)} without a value` : "";
    sentences.push(` ${noun} of ${className(label)}: ${percentilesText(one, format)}${lacking}.`);
  }
  return sentences.join("");
}

/**
 * @param {Values} values
 * @returns {[string, string, string, number, number][]} Class, attribute, value, in and out.
 */
function attributeRows(values) {
  /** @type {[string, string, string, number, number][]} */
  const rows = [];
  for (const [label, byName] of Object.entries(values.attributes ?? {})) {
    for (const [name, byValue] of Object.entries(byName)) {
      for (const [value, counts] of Object.entries(byValue)) {
        if (counts.some(Boolean)) rows.push([className(label), name, value || "(unsure)", ...counts]);
      }
    }
  }
  return rows;
}

/**
 * @param {string} caption
 * @param {string[]} headings Three of texts, and then those of numbers.
 * @param {(string | number)[][]} rows
 */
function countTable(caption, headings, rows) {
  const row = (/** @type {string} */ tag, /** @type {(string | number)[]} */ values) => {
    const cells = element("tr");
    cells.append(...values.slice(0, headings.length).map((value, column) => element(tag, column > 2 ? "number" : "", value.toLocaleString("en"))));
    return cells;
  };
  const table = element("table");
  table.append(element("caption", "", caption), row("th", headings), ...rows.map((values) => row("td", values)));
  return table;
}

/**
 * @param {string} name The line that was crossed.
 * @param {NonNullable<Values["origins"]>} origins
 */
function movementTable(name, origins) {
  const rows = [];
  for (const [label, byLine] of Object.entries(origins)) {
    for (const [line, counts] of Object.entries(byLine)) {
      if (counts.some(Boolean)) rows.push([line || "no origin", name, className(label), ...counts]);
    }
  }
  return countTable("Movements", ["From", "To", "Class", "In", "Out"], rows);
}

/**
 * @param {string} title
 * @param {Distribution} distribution
 * @param {Format} format
 */
function histogramTable(title, distribution, format) {
  const { count, without_value: lacking, histogram } = distribution;
  const caption = element("caption", "", title);
  caption.append(element("span", "quiet", `${percentilesText(distribution, format)}; ${numberText(count)} measured, ${numberText(lacking)} without a value`));
  const table = element("table", "histogram");
  table.append(caption);

  const highest = Math.max(...histogram.map(([, objects]) => objects));
  for (const [start, objects] of histogram.slice(histogram.findIndex(([, objects]) => objects))) {
    const bar = element("i");
    bar.style.width = `${(100 * objects) / highest}%`;
    const cells = [element("th", "", `from ${format(start)}`), element("td", "number", numberText(objects)), element("td", "share")];
    cells[2].append(bar);
    table.appendChild(element("tr")).append(...cells);
  }
  return table;
}

/**
 * Returns the tables of a counter's total; none if it has no values.
 * @param {string} name
 * @param {Values} total
 * @param {string} speedUnit
 * @param {boolean} hasDirections
 */
export function valueTables(name, total, speedUnit, hasDirections) {
  const area = element("div", "values");
  if (total.origins) area.append(movementTable(name, total.origins));
  if (total.attributes) area.append(countTable("Attributes", ["Class", "Attribute", "Value", ...(hasDirections ? ["In", "Out"] : ["Count"])], attributeRows(total)));
  const [noun, distributions, format] = distributionsOf(total, speedUnit);
  for (const [label, one] of distributions) area.append(histogramTable(`${noun} of ${className(label)}`, one, format));
  return area.childElementCount ? [area] : [];
}
