// The sortable table with which the page Counts begins when there are many lines and zones.

import { element } from "/common.js";

/**
 * @typedef {object} Row
 * @property {(string | number | null)[]} values One per column; null is unknown.
 * @property {HTMLElement} card The card with its chart.
 */

const TABLE_FROM_ROWS = 5;

const overview = /** @type {HTMLElement} */ (document.getElementById("overview"));
const body = /** @type {HTMLElement} */ (overview.querySelector("tbody"));
const headings = [...overview.querySelectorAll("th")];
const collator = new Intl.Collator("en", { numeric: true });

/** @type {Row[]} */
let rows = [];
let sortColumn = 0;
let isDescending = false;

/**
 * Unknown values come last in both directions.
 * @param {Row} firstRow
 * @param {Row} secondRow
 */
function compare(firstRow, secondRow) {
  const first = firstRow.values[sortColumn];
  const second = secondRow.values[sortColumn];
  if (first === null || second === null) return Number(first === null) - Number(second === null);
  return (isDescending ? -1 : 1) * collator.compare(String(first), String(second));
}

/** @param {Row} row */
function rowElement({ values, card }) {
  const cells = values.map((value, column) => element("td", headings[column].className, value?.toLocaleString("en") ?? "–"));
  cells[0].replaceChildren(element("button", "", values[0]));
  const row = element("tr", values.at(-1) ? "incomplete" : "");
  row.append(...cells);
  row.addEventListener("click", () => {
    card.scrollIntoView({ block: "center" });
    card.querySelector("svg")?.focus({ preventScroll: true });
  });
  return row;
}

/** @param {Row[]} newRows */
export function showTable(newRows) {
  rows = newRows;
  overview.hidden = rows.length < TABLE_FROM_ROWS;
  for (const heading of headings) heading.removeAttribute("aria-sort");
  headings[sortColumn].setAttribute("aria-sort", isDescending ? "descending" : "ascending");

  const focusedIndex = [...body.children].findIndex((row) => row.contains(document.activeElement));
  body.replaceChildren(...(overview.hidden ? [] : [...rows].sort(compare).map(rowElement)));
  body.children[focusedIndex]?.querySelector("button")?.focus({ preventScroll: true });
}

for (const [column, heading] of headings.entries()) {
  heading.addEventListener("click", () => {
    isDescending = column === sortColumn ? !isDescending : heading.className === "number";
    sortColumn = column;
    showTable(rows);
  });
}
