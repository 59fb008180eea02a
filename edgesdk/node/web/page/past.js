// The recordings page: timelines, the viewer and SQL queries. ?node=&camera=&at= opens a frame.

import { showNavigation } from "/common.js";
import { Look } from "/look.js";
import { queryForm } from "/query.js";
import { HOUR, address, checkBeforeDownload, getJson, inputTime, localTime, missingText, showText } from "/recordings.js";
import { Timelines } from "/timeline.js";

const LOAD_DELAY_MS = 120; // while the user pans or zooms
const MAX_MISSING_NOTES = 4;
const REFRESH_MS = 15e3;
const NO_RECORDINGS = 'No recordings yet. A camera is recorded if it has a retention period, such as keep = "7d".';

const byId = (id) => document.getElementById(id);
const link = new URLSearchParams(location.search);

let node = link.get("node") ?? "";
let timer = 0;
let request = 0;
let followsNow = true;

const look = new Look(byId("look"), (source, ms) => timelines.setCursor(source.camera, ms));
const timelines = new Timelines(byId("timelines"), {
  changed() {
    followsNow = Math.abs(timelines.end - Date.now()) < 2000;
    showRange();
    request += 1;
    clearTimeout(timer);
    timer = setTimeout(load, LOAD_DELAY_MS);
  },
  aimed: () => look.release(),
  picked(source, ms, refusal) {
    if (refusal) {
      look.refuse(source, ms, refusal);
    } else {
      look.open(source, ms);
    }
    byId("look").querySelector(refusal ? ".advice" : ".transport").scrollIntoView({ block: "nearest" });
  },
});

function showRange() {
  const { start, end, span } = timelines;
  for (const button of document.querySelectorAll("[data-hours]")) {
    button.setAttribute("aria-pressed", String(button.dataset.hours * HOUR === span));
  }
  byId("later").disabled = end >= Date.now() - 2000;
  if (document.activeElement !== byId("date")) byId("date").value = inputTime(end - 1).slice(0, 10);
  const times = { dateStyle: "medium", timeStyle: "short" };
  byId("shown").textContent = `${localTime(start, times)} to ${localTime(end, times)}`;
}

async function load() {
  const mine = ++request;
  const { start, end } = timelines;
  clearTimeout(timer);
  try {
    const found = await getJson(address("/past/timeline", { from: String(start), to: end, node }));
    if (mine !== request) return;
    timelines.update(node, found, start);
    const empty = Object.keys(found.cameras).length ? "" : NO_RECORDINGS;
    const missing = Object.values(found.cameras).flatMap((row) => (row.missing ?? []).map((period) => missingText(period, row.title || period.camera)));
    showText(byId("note"), found.note || empty || missing.slice(-MAX_MISSING_NOTES).join(" ") || (found.complete ? "" : "Reading older results…"));
    timer = setTimeout(refresh, found.complete ? REFRESH_MS : 0);
  } catch (error) {
    if (mine === request) showText(byId("note"), error.message);
  }
}

function showNow(span = timelines.span) {
  timelines.show(Date.now() - span, span);
}

function refresh() {
  if (document.hidden) {
    timer = setTimeout(refresh, REFRESH_MS);
  } else if (followsNow) {
    showNow();
  } else {
    load();
  }
}

// Keeps the present at the right edge if it is visible, and otherwise the middle where it is.
function showHours(hours) {
  const span = hours * HOUR;
  const start = timelines.start + (timelines.span - span) / 2;
  if (followsNow || Math.max(timelines.end, start + span) >= Date.now()) {
    showNow(span);
  } else {
    timelines.show(start, span);
  }
}

function showDay(value) {
  const start = new Date(`${value}T00:00`);
  if (!(start.getTime() > 0)) return; // incomplete while it is being typed
  const end = new Date(start);
  end.setDate(end.getDate() + 1); // a day has 23 to 25 hours
  timelines.show(start.getTime(), end - start, true);
}

// An empty period lists the nodes that have a history, without searching it.
async function offerNodes() {
  const { node: own, nodes } = await getJson("/past/events?to=0");
  const select = byId("node");
  const choose = () => {
    node = select.value === own ? "" : select.value;
    look.close();
    byId("ask").hidden = byId("annotations").hidden = Boolean(node);
    history.replaceState(null, "", address("/past", { node }));
    load();
  };
  const offered = [...new Set([...nodes, node])].filter(Boolean); // a linked node may be offline
  select.replaceChildren(...offered.map((name) => new Option(name, name, false, name === (node || own))));
  select.hidden = !offered.some((name) => name !== own);
  select.addEventListener("change", choose);
  byId("ask").hidden = byId("annotations").hidden = Boolean(node) || !nodes.includes(own);
  if (!node && nodes.length && !nodes.includes(own)) choose();
}

for (const button of document.querySelectorAll("[data-hours]")) {
  button.addEventListener("click", () => showHours(Number(button.dataset.hours)));
}
byId("earlier").addEventListener("click", () => timelines.pan(-0.5));
byId("later").addEventListener("click", () => timelines.pan(0.5));
byId("zoom-in").addEventListener("click", () => timelines.zoom(0.5));
byId("zoom-out").addEventListener("click", () => timelines.zoom(2));
byId("now").addEventListener("click", () => showNow());
byId("date").addEventListener("change", () => showDay(byId("date").value));
checkBeforeDownload(byId("annotations").querySelector("a"), (message) => showText(byId("note"), message));
queryForm(byId("ask"));
showNavigation();
offerNodes().catch((error) => showText(byId("note"), error.message));

const linked = Number(link.get("at"));
if (linked > 0) timelines.show(linked - HOUR / 2, HOUR);
showRange();
await load();
if (linked > 0) timelines.pick(link.get("camera"), linked);
