// The table of nodes on the page Cluster, and the series that its selection gives the charts.

import { element } from "/common.js";
import { keepingPlace } from "/shared/user_work.js";

/**
 * @typedef {object} SiteNode One of "site.nodes" of /cluster/activity.
 * @property {string} node
 * @property {string} state
 * @property {string} version
 * @property {string} device
 * @property {number | null} load
 * @property {number} cameras
 * @property {number | null} free_bytes
 * @property {number} offloaded
 * @property {number | null} last_seen
 */

/** @typedef {"throughput" | "latency_ms" | "dropped" | "executed"} SeriesName */
/** @typedef {{node: string} & Record<SeriesName, (number | null)[]>} Activity */

/** More lines than this in one chart cannot be told apart. */
const MAX_CHARTED_NODES = 4;

/** @type {Record<string, string>} */
const TONES = { online: "good", problem: "bad", offline: "bad", "not answering": "warn" };
const FACT_COLUMNS = 6;
const number = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const time = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "short" });
const body = /** @type {HTMLElement} */ (document.querySelector("#nodes tbody"));

/** @param {SiteNode} node */
function factCells(node) {
  if (node.state !== "online" && node.state !== "problem") {
    const text = node.last_seen === null ? "" : `last seen ${time.format(1000 * node.last_seen)}`;
    return [Object.assign(element("td", "last-seen", text), { colSpan: FACT_COLUMNS })];
  }
  return [
    element("td", "number", node.load === null ? "–" : `${Math.round(100 * node.load)} %`),
    element("td", "number", String(node.cameras)),
    element("td", "number", node.free_bytes === null ? "–" : `${number.format(node.free_bytes / 1e9)} GB`),
    element("td", "number", node.offloaded ? `${number.format(node.offloaded)}/s` : "–"),
    element("td", "", node.version || "–"),
    element("td", "", node.device || "–"),
  ];
}

/**
 * @param {SiteNode[]} nodes
 * @param {string} selected The node whose charts are shown; empty for the site.
 * @param {(node: string) => void} select
 */
export function showNodes(nodes, selected, select) {
  const rows = nodes.map((node) => {
    const button = Object.assign(element("button", "", node.node), { type: "button" });
    button.setAttribute("aria-pressed", String(node.node === selected));
    const name = element("td");
    name.append(button);
    const state = element("td");
    state.append(element("span", `pill ${TONES[node.state] ?? ""}`, node.state));

    const row = element("tr");
    row.dataset.key = node.node;
    row.append(name, state, ...factCells(node));
    row.addEventListener("click", () => select(node.node === selected ? "" : node.node));
    return row;
  });
  keepingPlace(body, () => body.replaceChildren(...rows));
}

/**
 * Returns the sum of one series over all nodes, or for the latency its mean over all frames.
 * @param {Activity[]} nodes
 * @param {SeriesName} name
 */
function siteSeries(nodes, name) {
  const length = Math.max(...nodes.map((node) => node[name].length));
  const isMean = name === "latency_ms";
  return Array.from({ length }, (_, index) => {
    let sum = 0;
    let weights = 0;
    for (const node of nodes) {
      const value = node[name].at(index - length) ?? null; // all series end now
      if (value === null) continue;
      const weight = isMean ? (node.throughput.at(index - length) ?? 0) : 1;
      sum += weight * value;
      weights += weight;
    }
    if (weights === 0) return null;
    return isMean ? sum / weights : sum;
  });
}

/**
 * Returns what the chart of one series shows: the selected node, each of a few, or the whole site.
 * @param {Activity[]} nodes
 * @param {string} selected
 * @param {SeriesName} name
 */
export function chartedNodes(nodes, selected, name) {
  if (selected) return [nodes.find(({ node }) => node === selected) ?? { node: selected, [name]: [] }];
  return nodes.length > MAX_CHARTED_NODES ? [{ node: "all nodes", [name]: siteSeries(nodes, name) }] : nodes;
}
