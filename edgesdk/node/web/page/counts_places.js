// The places on the page Counts: their occupancy now, their peaks, and a form to set the figure.

import { svg } from "/chart.js";
import { element, readJson } from "/common.js";
import { drawCounts } from "/counts_chart.js";
import { Poller } from "/shared/polling.js";

/**
 * @typedef {import("/counts_chart.js").Figures & {peak: number | null}} PlaceFigures
 * @typedef {object} Status An item in a response of /past/places.
 * @property {string} name
 * @property {string} node
 * @property {"doors" | "zones"} kind
 * @property {number | null} occupancy
 * @property {number | null} visitors_today
 * @property {number | null} peak_today
 * @property {string[]} problems
 * @property {string | null} since
 * @property {boolean} is_corrected
 * @property {string | null} last_reset
 * @property {number | null} removed
 * @typedef {Status & {today: PlaceFigures, total: PlaceFigures, periods: PlaceFigures[]}} Place
 */

const POLL_MS = 2000;

const container = /** @type {HTMLElement} */ (document.getElementById("places"));
const template = /** @type {HTMLTemplateElement} */ (document.getElementById("place"));
/** @type {Map<string, HTMLElement>} Cards are kept, so that a refresh does not interrupt typing. */
const cards = new Map();

const keyOf = (/** @type {Status} */ place) => `${place.node}/${place.name}`;
const addressOf = (/** @type {string} */ node) => `/past/places?${new URLSearchParams({ node })}`;
const part = (/** @type {HTMLElement} */ card, /** @type {string} */ selector) => /** @type {HTMLElement} */ (card.querySelector(selector));
const timeText = (/** @type {string} */ time) => time.slice(0, 16).replace("T", " ");

/** @param {number | null} count */
export const countText = (count) => (count === null ? "–" : count.toLocaleString("en"));

/**
 * @param {string} number
 * @param {string} caption
 */
export function figure(number, caption) {
  const box = element("div");
  box.append(element("b", "", number), element("span", "", caption));
  return box;
}

/** @param {Status} status */
function showStatus(status) {
  const card = cards.get(keyOf(status));
  if (card === undefined) return;

  const method = [status.kind === "doors" ? "An estimate: in minus out" : "An estimate from its zones"];
  if (status.since) method[0] += ` since ${status.is_corrected ? "it was set by hand at " : ""}${timeText(status.since)}`;
  if (status.last_reset) method.push(`The last reset, at ${timeText(status.last_reset)}, removed ${status.removed}`);
  part(card, ".occupancy b").textContent = countText(status.occupancy);
  part(card, ".visitors b").textContent = countText(status.visitors_today);
  part(card, ".visitors").hidden = status.kind !== "doors" && status.visitors_today === null;
  part(card, ".peak b").textContent = countText(status.peak_today);
  part(card, ".method").textContent = `${method.join(". ")}.`;
  part(card, ".unreliable").textContent = status.problems.map((problem) => `Incomplete: ${problem}`).join("\n");
  part(card, "form").hidden = status.kind !== "doors";
}

/** @param {Place} place */
function addCard(place) {
  const card = /** @type {HTMLElement} */ (template.content.children[0].cloneNode(true));
  const input = /** @type {HTMLInputElement} */ (part(card, "input"));
  card.dataset.node = place.node;
  part(card, "h2").prepend(`${place.name} `);
  part(card, ".reading").before(svg("svg", { role: "img", tabindex: 0, "aria-label": "Peak occupancy" }));
  part(card, "form").addEventListener("submit", async (event) => {
    event.preventDefault();
    const body = JSON.stringify({ place: place.name, occupancy: input.valueAsNumber });
    try {
      const statuses = await readJson(addressOf(place.node), { method: "POST", headers: { "Content-Type": "application/json" }, body });
      statuses.forEach(showStatus);
      input.value = "";
      part(card, "output").textContent = "";
    } catch (error) {
      part(card, "output").textContent = /** @type {Error} */ (error).message;
    }
  });
  container.append(card);
  cards.set(keyOf(place), card);
}

/**
 * Adds and removes cards, and shows the occupancy of a new report.
 * @param {Place[]} places
 */
export function showPlaces(places) {
  for (const [key, card] of cards) {
    if (places.some((place) => keyOf(place) === key)) continue;
    card.remove();
    cards.delete(key);
  }
  for (const place of places) {
    if (!cards.has(keyOf(place))) addCard(place);
    showStatus(place);
  }
}

/**
 * Shows the totals and the chart of a place that has a card.
 * @param {Place} place
 * @param {{labels: string[], starts: string[], names: string[], isToday: boolean, query: URLSearchParams}} periods
 * @param {(figures: PlaceFigures) => string} marksText
 */
export function drawPlace(place, { labels, starts, names, isToday, query }, marksText) {
  const card = /** @type {HTMLElement} */ (cards.get(keyOf(place)));
  const totals = [".occupancy", ".visitors", ".peak"].map((selector) => part(card, selector));
  if (!isToday && (place.kind === "doors" || place.total.in !== null)) totals.push(figure(countText(place.total.in), "visitors this period"));
  if (!isToday) totals.push(figure(countText(place.total.peak), "peak this period"));
  part(card, ".outputs").replaceChildren(...totals);
  part(card, "a").setAttribute("href", `/past/counts.csv?${new URLSearchParams({ ...Object.fromEntries(query), place: place.name })}`);

  const reading = part(card, ".reading");
  const peaks = place.periods.map((figures) => ({ ...figures, in: figures.peak, out: null }));
  const bars = { key: keyOf(place), kind: "place", periods: peaks, previous: peaks.map((figures) => ({ ...figures, in: null })) };
  drawCounts(/** @type {SVGElement} */ (card.querySelector("svg")), bars, { labels, starts }, (index) => {
    if (index === null) {
      reading.textContent = "The bars show the peak occupancy.";
      return;
    }
    const figures = place.periods[index];
    const texts = [figures.peak === null ? "" : `peak ${figures.peak}`, figures.in === null ? "" : `${figures.in} in, ${figures.out} out`, marksText(figures)];
    reading.textContent = `${names[index]}: ${texts.filter(Boolean).join("; ") || "before the first stored result"}.`;
  });
}

// The whole report asks every node, so only the places' own nodes are asked this often.
async function poll() {
  for (const node of new Set([...cards.values()].map((card) => card.dataset.node ?? ""))) {
    try {
      (await readJson(addressOf(node))).forEach(showStatus);
    } catch (error) {
      for (const card of cards.values()) {
        if (card.dataset.node !== node) continue;
        part(card, ".occupancy b").textContent = countText(null);
        part(card, ".unreliable").textContent = /** @type {Error} */ (error).message;
      }
    }
  }
  return POLL_MS;
}

new Poller(poll).refresh();
