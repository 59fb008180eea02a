// The page Counts: totals and charts of every line and zone, for the days that the URL names.
// Its days= is a number of days up to today, which moves on at midnight.
//
// Times are shown as the node writes them, in the site's time zone and not in the browser's.

import { svg } from "/chart.js";
import { element, showNavigation } from "/common.js";
import { drawCounts, forgetChoices } from "/counts_chart.js";
import { showHeat } from "/counts_heat.js";
import { showPeriods } from "/counts_periods.js";
import { countText, drawPlace, figure, showPlaces } from "/counts_places.js";
import { showTable } from "/counts_table.js";
import { valuesText, valueTables } from "/counts_values.js";
import { address, checkBeforeDownload, isInvalidRequest, pollJson } from "/recordings.js";
import { Poller } from "/shared/polling.js";
import { keepingPlace } from "/shared/user_work.js";

/** @typedef {import("/counts_chart.js").Figures & import("/counts_values.js").Values} Figures */

/**
 * @typedef {object} Counter
 * @property {string} node Empty for a shared camera.
 * @property {string} camera
 * @property {string} title
 * @property {string} name
 * @property {string} app
 * @property {boolean} is_among_apps
 * @property {"line" | "zone" | "events"} kind
 * @property {Figures} today
 * @property {Figures} total
 * @property {Figures} previous_total
 * @property {Figures[]} periods
 * @property {Figures[]} previous
 * @property {string} [since] When the camera was set up, if that is after some of these periods.
 */

/**
 * @typedef {object} Report A response of /past/counts.
 * @property {string} time_zone
 * @property {string} today
 * @property {string} from
 * @property {string} to
 * @property {"quarter" | "hour" | "day"} step
 * @property {string} speed_unit
 * @property {[string, string][]} periods
 * @property {Counter[]} counters
 * @property {import("/counts_places.js").Place[]} places
 * @property {boolean} complete
 * @property {Record<string, string>} absent
 * @property {string[]} notes
 */

const REFRESH_MS = 10000;
const LONG_REFRESH_MS = 120000;
const LONG_REPORT_PERIODS = 48;
const PENDING_REFRESH_MS = 500;
const PENDING_GROWTH = 1.25;
// Each refresh sends a request to every node.
const REFRESH_PER_NODE_MS = 400;
const PENDING_REFRESH_PER_NODE_MS = 250;
const DAY_MS = 86400000;
const WEEK_MS = 7 * DAY_MS;
const MAX_DAYS = 1900;
const MAX_MISSING_SHARE = 0.05; // of a period that is compared, so that a restart does not exclude a day
const COUNTED = { line: "in", zone: "entered", events: "reported" };
const FIELD_NAMES = ["from", "start", "to", "end", "step", "camera", "app"];
/** @type {Record<string, number>} */
const MAX_DAYS_BY_STEP = { quarter: 14, hour: 62, day: MAX_DAYS };
const [DAY_START, DAY_END] = ["00:00", "24:00"];

const byId = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const form = /** @type {HTMLFormElement} */ (byId("range"));
const field = (/** @type {string} */ name) => /** @type {HTMLSelectElement} */ (form.elements.namedItem(name));
const dayButtons = [...form.querySelectorAll("[data-days]")];
const dayFormat = new Intl.DateTimeFormat("en", { month: "short", day: "numeric", timeZone: "UTC" });
const longDayFormat = new Intl.DateTimeFormat("en", { dateStyle: "full", timeZone: "UTC" });

let query = new URLSearchParams(location.search);
/** @type {Report | null} */
let report = null;
let shownQuery = ""; // that of the report
let siteToday = new Date().toISOString().slice(0, 10); // a guess, until the node has answered
let pendingRefreshes = 0;
/** @type {Set<string>} */
const knownNodes = new Set();
const poller = new Poller(refresh);

const isStudy = () => document.body.classList.contains("study");
const dateOf = (/** @type {string} */ time) => new Date(time.slice(0, 10));
const clockOf = (/** @type {string} */ time) => time.slice(11, 16);
const isWholeToday = (/** @type {Report} */ shown) => shown.from === shown.today && !["from", "to"].some((name) => clockOf(query.get(name) ?? ""));

/** @param {number} seconds */
function durationText(seconds) {
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Number((seconds / 86400).toFixed(1))} days`;
}

/**
 * Returns why figures are unknown or in doubt; empty if they are not.
 * @param {Figures} figures
 */
function marksText(figures) {
  const sinceReset = figures.missing_since_reset_seconds ?? 0;
  let gap = figures.missing_seconds ? `not analysed for ${durationText(figures.missing_seconds)}` : "after an earlier gap";
  if (sinceReset > figures.missing_seconds) gap = `not analysed for ${durationText(sinceReset)} since the reset`;

  /** @type {Record<string, string>} */
  const texts = {
    "partly analysed": gap,
    unreliable: `unreliable for ${durationText(figures.unreliable_seconds)}`,
    "condition unknown": `${figures.unknown_condition} not counted because the condition was unknown`,
    "node off": "counts are on a node that is off",
    pending: "still being read",
  };
  return figures.marks.map((mark) => texts[mark] ?? mark).join(", ");
}

/**
 * @param {Counter} counter
 * @param {Figures} figures
 */
function figuresText(counter, figures) {
  const directions = (/** @type {(number | null)[]} */ [inward, outward]) =>
    counter.kind === "line" ? `${countText(inward)} in, ${countText(outward)} out` : `${countText(inward)} ${COUNTED[counter.kind]}`;
  const classes = Object.entries(figures.classes);
  const details = classes.length > 1 || counter.kind === "events" ? classes.map(([name, counts]) => `${name || "unknown"}: ${directions(counts)}`) : [];
  const notes = [...details, marksText(figures)].filter(Boolean).join("; ");
  if (figures.in === null) return notes || "before the first stored result";
  return directions([figures.in, figures.out]) + (notes && ` (${notes})`);
}

/**
 * @param {Report} shown
 * @param {number} index
 */
function periodText(shown, index) {
  const [start, end] = shown.periods[index];
  const hours = shown.step !== "day" ? `, ${clockOf(start)}–${clockOf(end)}` : "";
  return `${longDayFormat.format(dateOf(start))}${hours}`;
}

/**
 * Removes the marks of the periods before the first result, since they lack nothing.
 * @param {Report} shown
 */
function unmarkBeforeSetUp(shown) {
  const ofCounters = shown.counters.flatMap((one) => (one.since ? [one.total, one.previous_total, ...one.periods, ...one.previous] : []));
  for (const figures of [...ofCounters, ...shown.places.flatMap((place) => place.periods)]) {
    if (figures.missing_seconds === 0) figures.marks = figures.marks.filter((mark) => mark !== "not analysed");
  }
}

/**
 * Returns the change on a week earlier, over the hours or days that were analysed in both weeks; nothing if there are none.
 * @param {Counter} counter
 * @param {Report} shown
 */
function weeklyChange(counter, shown) {
  let count = 0;
  let earlierCount = 0;
  let comparedPeriods = 0;
  for (const [index, [start, end]] of shown.periods.entries()) {
    const elapsedSeconds = (Math.min(Date.parse(end), Date.now()) - Date.parse(start)) / 1000;
    const isAnalysed = (/** @type {Figures} */ figures) =>
      figures.marks.length === 0 || figures.missing_seconds <= MAX_MISSING_SHARE * elapsedSeconds;
    const current = counter.periods[index];
    const earlier = counter.previous[index];
    if (Date.parse(start) - WEEK_MS < Date.parse(counter.since ?? "")) continue; // the earlier one is not whole
    if (current.in === null || earlier.in === null || !isAnalysed(current) || !isAnalysed(earlier)) continue;

    count += current.in;
    earlierCount += earlier.in;
    comparedPeriods += 1;
  }
  if (earlierCount === 0) return [];

  const percent = Math.round((100 * (count - earlierCount)) / earlierCount);
  const extent = comparedPeriods < shown.periods.length ? `, in ${comparedPeriods} of ${shown.periods.length} ${shown.step}s` : "";
  return [figure(`${percent > 0 ? "+" : ""}${percent} %`.replace("-", "−"), `on a week earlier${extent}`)];
}

/**
 * @param {Counter} counter
 * @param {Report} shown
 */
function totalsOf(counter, shown) {
  const totals = element("div", "outputs");
  /** @type {[Figures, string][]} */
  const groups = isStudy() ? [] : [[counter.today, "today"]];
  if (!isWholeToday(shown) || isStudy()) groups.push([counter.total, "this period"]);
  for (const [figures, caption] of groups) {
    totals.append(figure(countText(figures.in), `${COUNTED[counter.kind]} ${caption}`));
    if (counter.kind === "line") totals.append(figure(countText(figures.out), `out ${caption}`));
  }
  totals.append(...weeklyChange(counter, shown));
  return totals;
}

/**
 * Returns a counter's card, and the function that draws its chart once the card is on the page.
 * @param {Counter} counter
 * @param {Report} shown
 * @param {{labels: string[], starts: string[]}} axis
 * @returns {[HTMLElement, () => void]}
 */
function cardOf(counter, shown, axis) {
  const heading = element("h2", "", `${counter.title}: ${counter.name} `);
  heading.append(element("span", "", counter.is_among_apps ? `${counter.kind} of ${counter.app}` : counter.kind));
  const doubts = marksText(counter.total);
  const since = counter.since && Date.parse(counter.since) > Date.parse(shown.periods[0][0]) ? counter.since : "";
  const beginning = since && ` Counted since ${longDayFormat.format(dateOf(since))}, ${clockOf(since)}.`;
  const comparison = (/** @type {Figures} */ figures, /** @type {Figures} */ earlier) =>
    `${figuresText(counter, figures)}. A week earlier: ${figuresText(counter, earlier)}.`;
  const summary = `${isWholeToday(shown) ? "Today" : "This period"}: ${comparison(counter.total, counter.previous_total)}${beginning}`;
  const reading = element("p", "reading quiet", summary);
  const chart = svg("svg", { role: "img", tabindex: 0, "aria-label": summary });

  const showPeriod = (/** @type {number | null} */ index) => {
    reading.textContent = index === null ? summary : `${periodText(shown, index)}: ${comparison(counter.periods[index], counter.previous[index])}${valuesText(counter.periods[index], shown.speed_unit)}`;
  };
  const key = JSON.stringify([counter.node, counter.camera, counter.name, counter.kind]);
  const card = element("article", "counter");
  card.dataset.key = key;
  card.append(heading, totalsOf(counter, shown), element("p", "unreliable", doubts && `${doubts[0].toUpperCase()}${doubts.slice(1)}.`), chart, reading);
  card.append(...valueTables(counter.name, counter.total, shown.speed_unit, counter.kind === "line"));
  return [card, () => drawCounts(chart, { ...counter, key }, axis, showPeriod)];
}

function showCounters() {
  if (report === null) return;
  const shown = report;
  const labels = shown.periods.map(([start]) => {
    const isClock = shown.step !== "day" && shown.from === shown.to;
    return isClock ? clockOf(start) : dayFormat.format(dateOf(start));
  });
  const axis = { labels, starts: shown.periods.map(([start]) => start) };
  for (const place of shown.places) {
    const names = labels.map((_, index) => periodText(shown, index));
    drawPlace(place, { ...axis, names, isToday: isWholeToday(shown), query: nodeQuery() }, marksText);
  }

  const cards = shown.counters.map((counter) => cardOf(counter, shown, axis));
  keepingPlace(byId("counters"), () => {
    byId("counters").replaceChildren(...cards.map(([card]) => card));
    for (const [, drawChart] of cards) drawChart();
  });
  showTable(shown.counters.map(({ title, name, app, is_among_apps: isAmongApps, kind, node, total }, index) => ({
    values: [`${title}: ${name}${isAmongApps ? ` (${app})` : ""}`, total.in, kind === "line" ? total.out : null, node || "shared", marksText(total) || null],
    card: cards[index][0],
  })));
  const rowNames = shown.periods.map(([start, end]) => {
    const day = dayFormat.format(dateOf(start));
    if (shown.step === "day" && clockOf(start) === DAY_START && clockOf(end) === DAY_START) return day;
    return `${shown.from === shown.to ? "" : day} ${clockOf(start)}–${clockOf(end)}`.trim();
  });
  showPeriods(shown.counters, rowNames, marksText);

  byId("key").hidden = cards.length === 0;
  byId("empty").hidden = cards.length + shown.places.length > 0 || !shown.complete;
  byId("zone").textContent = `Time zone: ${shown.time_zone}`;
}

/** @param {{camera: string, title: string, node: string}[]} counters */
function offerCameras(counters) {
  const cameras = field("camera");
  for (const { camera, title } of counters) {
    // An option selects the cameras of that name on all nodes.
    const hasNamesake = new Set(counters.filter((one) => one.camera === camera).map((one) => one.node)).size > 1;
    const option = [...cameras.options].find(({ value }) => value === camera) ?? cameras.appendChild(new Option("", camera));
    const label = hasNamesake ? `${camera} (all nodes)` : title;
    if (option.text !== label) option.text = label;
  }
}

/** @param {{app: string, is_among_apps: boolean}[]} counters */
function offerApps(counters) {
  const apps = field("app");
  const names = counters.filter((one) => one.is_among_apps).map((one) => one.app);
  for (const name of [...names, query.get("app") ?? ""]) {
    if (![...apps.options].some(({ value }) => value === name)) apps.append(new Option(name, name));
  }
  /** @type {HTMLElement} */ (apps.parentElement).hidden = apps.options.length === 1;
}

// A report of one camera or application does not name the others.
async function offerAllChoices() {
  const { counters } = await pollJson("/past/counts?step=day");
  offerCameras(counters);
  offerApps(counters);
  return Infinity;
}

/** @param {Report} shown */
function showFilters(shown) {
  offerCameras(shown.counters);
  offerApps(shown.counters);
  const selectedCamera = query.get("camera") ?? "";
  byId("audit").setAttribute("href", address("/audit", { camera: selectedCamera }));
  const start = clockOf(shown.periods[0][0]);
  // Today's last period is the one that has begun, unless an end was asked for.
  const isOpenEnded = shown.to === shown.today && (query.has("to") || !isStudy());
  const lastEnd = isOpenEnded ? clockOf(query.get("to") ?? "") : clockOf(shown.periods[shown.periods.length - 1][1]);
  const end = lastEnd && lastEnd !== DAY_START ? lastEnd : DAY_END;
  /** @type {Record<string, string>} */
  const values = { from: shown.from, start, to: shown.to, end, step: shown.step, camera: selectedCamera, app: query.get("app") ?? "" };
  for (const name of FIELD_NAMES) {
    if (field(name) !== document.activeElement) field(name).value = values[name];
  }

  const dayCount = (dateOf(shown.to).getTime() - dateOf(shown.from).getTime()) / DAY_MS + 1;
  for (const button of dayButtons) {
    const isShown = shown.to === shown.today && start === DAY_START && end === DAY_END && Number(button.getAttribute("data-days")) === dayCount;
    button.setAttribute("aria-pressed", String(isShown));
  }
}

/** @param {string[]} notes */
function showNotes(notes) {
  byId("notes").replaceChildren(...notes.map((note) => element("p", "advice", note)));
}

/**
 * Returns one note for all nodes that did not answer, or none.
 * @param {Report["absent"]} absent
 */
function absentNotes(absent) {
  const nodes = Object.keys(absent);
  if (nodes.length <= 1) return nodes.map((node) => `Counts that only node ${node} has are missing: ${absent[node]}`);

  const groups = [...new Set(Object.values(absent))].map((reason) => {
    const names = nodes.filter((node) => absent[node] === reason);
    return `${names.length > 1 ? "For each of" : "For"} ${names.join(", ")}: ${reason}.`;
  });
  return [`Counts that only these ${nodes.length} nodes have are missing. ${groups.join(" ")}`];
}

/** @param {Report} shown */
function refreshPauseMs(shown) {
  const usualMs = Math.max(REFRESH_MS, REFRESH_PER_NODE_MS * knownNodes.size);
  if (shown.complete) return shown.periods.length > LONG_REPORT_PERIODS && shown.from !== shown.to ? LONG_REFRESH_MS : usualMs;

  const firstMs = Math.max(PENDING_REFRESH_MS, PENDING_REFRESH_PER_NODE_MS * knownNodes.size);
  return Math.min(usualMs, firstMs * PENDING_GROWTH ** pendingRefreshes);
}

// Returns the page's parameters, with a first day in place of days.
function nodeQuery() {
  const { days, ...others } = Object.fromEntries(query);
  const daysBack = Math.min(Number(days), MAX_DAYS) - 1;
  if (!(daysBack > 0)) return new URLSearchParams(others);
  const from = new Date(dateOf(siteToday).getTime() - daysBack * DAY_MS).toISOString().slice(0, 10);
  return new URLSearchParams({ from, ...others });
}

// Old figures must not pass for those of another period or camera.
function dropReport() {
  report = null;
  byId("counters").replaceChildren();
  showPlaces([]);
  showTable([]);
  showPeriods([], [], marksText);
  showNotes([]);
  for (const id of ["csv", "key", "empty"]) byId(id).hidden = true;
}

/** @param {Report} response */
function showReport(response) {
  unmarkBeforeSetUp(response);
  report = response;
  shownQuery = String(query);
  byId("csv").setAttribute("href", `/past/counts.csv?${nodeQuery()}`);
  byId("csv").hidden = false;
  showFilters(response);
  showPlaces(response.places);
  showCounters();
  const [from, to] = [response.periods[0][0], response.periods[response.periods.length - 1][1]].map(Date.parse);
  showHeat({ from, to, camera: query.get("camera") ?? "", text: [...new Set([query.get("from") ?? response.from, query.get("to") ?? response.to])].join(" to ").replaceAll("T", " ") });
  const pending = response.complete ? [] : ["Stored results are being read. The charts fill in gradually."];
  showNotes([...pending, ...absentNotes(response.absent), ...response.notes]);
  byId("counters").removeAttribute("aria-busy");
}

/** @param {() => boolean} isCurrent */
async function refresh(isCurrent) {
  const asked = String(nodeQuery());
  /** @type {Report} */
  let response;
  try {
    response = await pollJson(`/past/counts?${asked}`);
  } catch (error) {
    if (!isCurrent()) return 0;
    if (shownQuery !== String(query) || isInvalidRequest(error)) dropReport();
    byId("counters").removeAttribute("aria-busy");
    if (!isInvalidRequest(error)) throw error;
    showNotes([/** @type {Error} */ (error).message]);
    return REFRESH_MS; // a day in the future becomes valid
  }
  if (!isCurrent()) return 0;
  siteToday = response.today;
  if (asked !== String(nodeQuery())) return 0; // another day has begun

  showReport(response);
  for (const { node } of response.counters) knownNodes.add(node);
  const pauseMs = refreshPauseMs(response);
  pendingRefreshes = response.complete ? 0 : pendingRefreshes + 1;
  return pauseMs;
}

/** @param {Record<string, string>} values Parameters to set; an empty one is removed. */
function change(values) {
  const entries = Object.entries({ ...Object.fromEntries(query), ...values });
  query = new URLSearchParams(entries.filter(([, value]) => value));
  history.replaceState(null, "", `${location.pathname}?${query}`.replace(/\?$/, ""));
  byId("csv").setAttribute("href", `/past/counts.csv?${nodeQuery()}`);
  pendingRefreshes = 0;
  forgetChoices();
  poller.refresh();
}

/**
 * Returns the chosen step, or nothing if that many days need another.
 * @param {number} dayCount
 */
function keptStep(dayCount) {
  const step = query.get("step") ?? "";
  return dayCount <= MAX_DAYS_BY_STEP[step] && (step !== "day" || dayCount > 1) ? step : "";
}

for (const button of dayButtons) {
  button.addEventListener("click", () => {
    const days = button.getAttribute("data-days") ?? "";
    change({ days: days === "1" ? "" : days, from: "", to: "", step: keptStep(Number(days)) });
  });
}
form.addEventListener("change", (event) => {
  const { name, value, validity } = /** @type {HTMLInputElement} */ (event.target);
  if (!["from", "start", "to", "end"].includes(name)) {
    change({ [name]: value });
  } else if (validity.valid) { // not while a year is being typed
    const [from, start, to, end] = ["from", "start", "to", "end"].map(field);
    if (from.value && to.value && from.value > to.value) from.value = to.value = value;
    if (from.value === to.value && start.value >= end.value) {
      if (name === "end") start.value = DAY_START;
      else end.value = DAY_END;
    }
    const dayCount = (Date.parse(to.value) - Date.parse(from.value)) / DAY_MS + 1 || 1;
    const timeOf = (/** @type {string} */ day, /** @type {string} */ clock) => (!day || [DAY_START, DAY_END].includes(clock) ? day : `${day}T${clock}`);
    change({ days: "", from: timeOf(from.value, start.value), to: timeOf(to.value, end.value), step: keptStep(dayCount) });
  }
});
const quarters = Array.from({ length: 97 }, (_, index) => `${String(Math.floor(index / 4)).padStart(2, "0")}:${String((index % 4) * 15).padStart(2, "0")}`);
field("start").append(...quarters.slice(0, -1).map((clock) => new Option(clock)));
field("end").append(...quarters.slice(1).map((clock) => new Option(clock, clock, clock === DAY_END, clock === DAY_END)));
form.addEventListener("submit", (event) => event.preventDefault());
addEventListener("resize", showCounters);

checkBeforeDownload(byId("csv"), (/** @type {string} */ message) => showNotes([message]));

showNavigation().then(() => isStudy() && showCounters());
const linkedCamera = query.get("camera");
if (linkedCamera) field("camera").add(new Option(linkedCamera, linkedCamera));
if (linkedCamera || query.get("app")) new Poller(offerAllChoices).refresh();
change({});
