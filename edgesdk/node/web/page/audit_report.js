// Shows how the node's counts compare with a tally.

import { element } from "/common.js";
import { address } from "/recordings.js";

/** @typedef {{share: number, low: number, high: number}} Share */
/**
 * @typedef {object} AuditReport A response of /tallies/ID/comparison.
 * @property {string} camera
 * @property {Record<string, string | number>[]} rows
 * @property {Share | null} counted
 * @property {Share | null} correct
 * @property {[number, number][]} not_analysed
 * @property {string[]} not_analysed_lines
 * @property {{kind: string, at_ms: number, line: string, direction: string, label: string, reason: string}[]} mistakes
 * @property {string[]} notes
 */

const COLUMNS = { line: "Line", direction: "Direction", true: "True", matched: "Matched", missed: "Missed", extra: "Extra", not_analysed: "Not analysed", other_class: "Other class" };
export const RECOUNT_HINT = "To judge a line by video from before it was drawn, download the tally, and run edgesdk counts --compare FILE --recompute.";
const LEAD_MS = 3000; // a link's video begins this long before the crossing
/** @type {Record<string, string>} */
const TONES = { missed: "bad", extra: "warn" };

/** @param {AuditReport["rows"]} rows */
function tableOf(rows) {
  const table = element("table");
  table.createTHead().insertRow().append(...Object.values(COLUMNS).map((title) => element("th", "", title)));
  const body = table.createTBody();
  for (const row of rows) body.insertRow().append(...Object.keys(COLUMNS).map((key) => element("td", "", row[key])));
  const scroller = element("div", "scroll");
  scroller.append(table);
  return scroller;
}

/**
 * @param {Share | null} share
 * @param {string} what
 */
function shareText(share, what) {
  if (share === null) return "";
  const [value, low, high] = [share.share, share.low, share.high].map((part) => Math.round(100 * part));
  return `${value} % ${what}. With this many, the share lies between ${low} and ${high} % (95 % confidence).`;
}

/**
 * Returns the elements of a report on a camera of a node.
 * @param {AuditReport} report
 * @param {string} node
 * @param {import("/node_time.js").NodeTime} time
 */
export function reportElements(report, node, time) {
  const texts = [
    shareText(report.counted, "of the true crossings were counted"),
    shareText(report.correct, "of the counts were true crossings"),
    ...report.not_analysed.map(([from, to]) => `Not analysed, and not judged: ${time.text(from)} to ${time.text(to)}.`),
    report.not_analysed.length ? `That concerns ${report.not_analysed_lines.join(", ")}. ${RECOUNT_HINT}` : "",
    ...report.notes.map((note) => `${note[0].toUpperCase()}${note.slice(1)}.`),
  ];
  const mistakes = element("ul", "steps");
  for (const { kind, at_ms: at, line, direction, label, reason } of report.mistakes) {
    const href = address("/past", { node, camera: report.camera, at: at - LEAD_MS });
    const text = element("span");
    text.append(Object.assign(element("a", "", `${time.text(at)}: ${label} ${direction} at ${line}`), { href, target: "_blank" }), reason && ` – ${reason}`);
    mistakes.appendChild(element("li")).append(element("span", `pill ${TONES[kind] ?? ""}`, kind), text);
  }
  return [tableOf(report.rows), ...texts.filter(Boolean).map((text) => element("p", "", text)), mistakes];
}
