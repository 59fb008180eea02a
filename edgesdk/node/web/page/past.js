// The recordings page: timelines, the viewer and SQL queries. ?node=&camera=&at= opens a frame.
// The address follows the viewer and the range (span, end, paused), so that a reload returns there.

import { showNavigation } from "/common.js";
import { Look } from "/look.js";
import { queryForm } from "/query.js";
import { HOUR, address, checkBeforeDownload, inputTime, localTime, missingText, pollJson, showText } from "/recordings.js";
import { Poller } from "/shared/polling.js";
import { Timelines } from "/timeline.js";

const LOAD_DELAY_MS = 120; // while the user pans or zooms
const ADDRESS_DELAY_MS = 400; // browsers limit how often it may change
const MAX_MISSING_NOTES = 4;
const REFRESH_MS = 15e3;
const NO_RECORDINGS = 'No recordings yet. A camera is recorded if it has a retention period, such as keep = "7d".';

const byId = (id) => document.getElementById(id);
const link = new URLSearchParams(location.search);

let node = link.get("node") ?? "";
let followsNow = true;
let position = {}; // of the viewer: { camera, at, paused }
let isLinkPending = Number(link.get("at")) > 0;
let addressTimer = 0;

const poller = new Poller(load);
const look = new Look(byId("look"), (source, ms, isPlaying) => {
  timelines.setCursor(source.camera, ms);
  position = { camera: source.camera, at: Math.round(ms), paused: isPlaying ? "" : "1" };
  keepInAddress();
});
const timelines = new Timelines(byId("timelines"), {
  changed() {
    followsNow = Math.abs(timelines.end - Date.now()) < 2000;
    showRange();
    keepInAddress();
    poller.refreshIn(LOAD_DELAY_MS);
  },
  aimed: () => look.release(),
  picked(source, ms, refusal, play) {
    if (refusal) {
      look.refuse(source, ms, refusal);
    } else {
      look.open(source, ms, { play });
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

function keepInAddress() {
  addressTimer ||= setTimeout(() => {
    addressTimer = 0;
    if (isLinkPending) return;
    history.replaceState(null, "", address("/past", { node, ...position, span: timelines.span, end: !followsNow && timelines.end }));
  }, ADDRESS_DELAY_MS);
}

async function load(isCurrent) {
  if (followsNow) timelines.followNow();
  showRange();
  const { start, end } = timelines;
  const found = await pollJson(address("/past/timeline", { from: String(start), to: end, node }));
  if (!isCurrent()) return 0;
  timelines.update(node, found, start);
  const empty = Object.keys(found.cameras).length ? "" : NO_RECORDINGS;
  const missing = Object.values(found.cameras).flatMap((row) => (row.missing ?? []).map((period) => missingText(period, row.title || period.camera)));
  showText(byId("note"), found.note || empty || missing.slice(-MAX_MISSING_NOTES).join(" ") || (found.complete ? "" : "Reading older results…"));
  if (isLinkPending) timelines.pick(link.get("camera"), Number(link.get("at")), !link.has("paused"));
  isLinkPending = false;
  return found.complete ? REFRESH_MS : 0;
}

function showLinkedRange() {
  const [at, span, end] = ["at", "span", "end"].map((name) => Math.max(0, Number(link.get(name)) || 0));
  const last = end || Date.now();
  if (span && (!at || (last - span <= at && at <= last))) {
    timelines.show(last - span, span, end > 0);
  } else if (at) {
    timelines.show(at - (span || HOUR) / 2, span || HOUR);
  }
}

function showNow(span = timelines.span) {
  timelines.show(Date.now() - span, span);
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
  const { node: own, nodes } = await pollJson("/past/events?to=0");
  const select = byId("node");
  const choose = () => {
    node = select.value === own ? "" : select.value;
    look.close();
    byId("ask").hidden = byId("annotations").hidden = Boolean(node);
    position = {};
    keepInAddress();
    timelines.update(node, { cameras: {} }, 0); // the former node's must not pass for this one's
    poller.refresh();
  };
  const offered = [...new Set([...nodes, node])].filter(Boolean); // a linked node may be offline
  select.replaceChildren(...offered.map((name) => new Option(name, name, false, name === (node || own))));
  select.hidden = !offered.some((name) => name !== own);
  select.addEventListener("change", choose);
  byId("ask").hidden = byId("annotations").hidden = Boolean(node) || !nodes.includes(own);
  if (!node && nodes.length && !nodes.includes(own)) choose();
  return Infinity;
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
new Poller(offerNodes).refresh();
showLinkedRange();
poller.refresh();
