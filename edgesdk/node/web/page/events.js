// The events page: the cluster's tracks, line crossings and applications' own events, with filters that are kept in the URL.

import { element, showNavigation } from "/common.js";
import { stayText } from "/counts_values.js";
import { relatedLinks } from "/event_links.js";
import { markTools } from "/event_marks.js";
import { EventPlayer } from "/event_player.js";
import { MAX_MATCHES, indexingText } from "/event_search.js";
import { refreshLearning } from "/learning.js";
import { MINUTE, address, cameraAddress, checkBeforeDownload, duration, inputTime, isInvalidRequest, localTime, missingText, nameOf, pollJson } from "/recordings.js";
import { Poller } from "/shared/polling.js";
import { loadThumbnail, pauseThumbnails } from "/thumbnails.js";

const MAX_MISSING_NOTES = 10;
const METRES_PER_SECOND = { "km/h": 1 / 3.6, mph: 0.44704 };
const PAGE_SIZE = 48;
const DAY_AND_TIME = { month: "short", day: "numeric", hour: "numeric", minute: "2-digit" };
const IDENTITY_NOTE = "These events possibly show the same person. They are matched by appearance, which is often wrong in a crowd.";
const EMPTY = {
  history: ["No results are stored", 'Events come from stored results. Add a [history] table with a path to the configuration, and keep = "7d" to each camera that is to be recorded.'],
  events: ["No events yet", "An event is a tracked object or a line crossing. An application produces them if it returns the output of track(), count(), zone_count(), dwell() or line_count(), or its own events."],
  match: ["No matching events", "Change or clear the filters. A camera has events only if an application tracks or counts its objects."],
  indexed: ["No indexed events", "No indexed event passes the filters. A camera is searched if it has keep and search = true."],
  answer: ["No events to show", "No node with stored results answered."],
};

const byId = (id) => document.getElementById(id);
const form = byId("filters");
const fields = form.elements;
const player = new EventPlayer(byId("look"));
const loader = new Poller(loadPage);

let applied = {}; // the filters of the displayed list
let next = null; // the position of the next page, or the limit of the next search by description
let day = null; // { name, list } of the last event
const suggestions = { label: new Set(), zone: new Set(), app: new Set(), output: new Set(), attribute: new Set() };
const notes = new Set();

function filters() {
  const timeOf = (input, extra) => input.value && String(Math.max(0, new Date(input.value).getTime() + extra));
  const q = fields.q.value.trim();
  return {
    q, camera: fields.camera.value, label: fields.label.value.trim(), zone: fields.zone.value, kind: q ? "" : fields.kind.value,
    place: fields.place.value, identity: fields.identity.value,
    app: fields.app.value.trim(), output: q ? "" : fields.output.value.trim(), attribute: fields.attribute.value.trim(),
    faster_than: q ? "" : fields.faster_than.value.trim(), longer_than: q ? "" : fields.longer_than.value.trim(),
    from: timeOf(fields.from, 0), to: timeOf(fields.to, MINUTE), // the last minute is included
  };
}

function restoreFilters() {
  const given = new URLSearchParams(location.search);
  if (given.get("camera")) fields.camera.add(new Option(given.get("camera")));
  if (given.get("place")) fields.place.add(new Option(given.get("place"), given.get("place")));
  for (const name of ["q", "camera", "place", "label", "zone", "identity", "kind", "app", "output", "attribute", "faster_than", "longer_than"]) fields[name].value = given.get(name) ?? "";
  for (const [name, extra] of [["from", 0], ["to", MINUTE]]) {
    const ms = Number(given.get(name));
    if (ms > 0 && ms < 2 ** 42) fields[name].value = inputTime(ms - extra).slice(0, 16);
  }
}

function offerPlaces(page) {
  const chosen = fields.place.value;
  const places = [...new Set([chosen, ...page.cameras.map((camera) => camera.place)])].filter(Boolean);
  places.sort((a, b) => a.localeCompare(b, [], { numeric: true }));
  fields.place.replaceChildren(fields.place.options[0], ...places.map((place) => new Option(place, place)));
  fields.place.value = chosen;
  fields.place.parentElement.hidden = !places.length;
}

function offerChoices(page) {
  if (page.speed_unit === "mph") fields.faster_than.placeholder = "30 mph";
  const chosen = fields.camera.value;
  const titles = new Map(chosen ? [[chosen, chosen]] : []);
  for (const { name, title } of page.cameras) titles.set(name, title || name);
  const sorted = [...titles].sort(([, a], [, b]) => a.localeCompare(b, [], { numeric: true }));
  fields.camera.replaceChildren(fields.camera.options[0], ...sorted.map(([name, title]) => new Option(title, name)));
  fields.camera.value = chosen;
  for (const [name, values] of [["label", page.labels], ["zone", page.zones], ["app", Object.values(page.apps ?? {}).flat()], ["output", page.outputs ?? []], ["attribute", page.attributes ?? []]]) {
    for (const value of values) suggestions[name].add(value);
    fields[name].list.replaceChildren(...[...suggestions[name]].sort().map((value) => new Option(value, value)));
  }
  for (const name of ["app", "output", "attribute"]) fields[name].parentElement.hidden = !suggestions[name].size && !fields[name].value;
}

const absentNotes = (page) => Object.entries(page.absent).map(([node, why]) => `Events of node ${node} are missing: ${why}.`);

// failure is shown only until the next call.
function showNotes(added, failure = "") {
  for (const note of added) notes.add(note);
  byId("notes").replaceChildren(...[...notes, failure].filter(Boolean).map((note) => element("p", "advice", note)));
}

const directionOf = (event) => event.direction && ` (${event.direction})`;

function durationOf(event) {
  const ms = (event.end_us - event.start_us) / 1000;
  if (!event.box && !ms) return "counted"; // count() reports only the beginning of a track
  return (ms ? duration(ms) : "1 frame").replaceAll(" ", "\u00a0");
}

const valueText = (value) => (typeof value === "number" ? String(Number(value.toPrecision(Math.abs(value) < 1e5 ? 6 : 16))) : value);
const valuesOf = (event) => [event.attributes, event.fields].flatMap(Object.entries).map(([name, value]) => `${name}: ${valueText(value)}`);

// Returns a crossing's origin and speed, or a track's zones with its stays.
function detailsOf(event, page) {
  const details = event.zones.map((zone) => (Object.hasOwn(event.stays, zone) ? `${zone}: ${stayText(Number(event.stays[zone].toFixed(1)))}` : zone));
  if (event.origin) details.push(`from ${event.origin}`);
  if (event.speed !== null) details.push(`${(event.speed / METRES_PER_SECOND[page.speed_unit]).toFixed(1)}\u00a0${page.speed_unit}`);
  return details;
}

function summaryOf(event, page) {
  const name = `${event.label || "object"} #${event.track}`;
  const tracks = event.tracks.length ? ` of ${event.tracks.map((track) => `#${track}`).join(", ")}` : "";
  if (event.kind === "event") return [`${event.label}${tracks} in ${event.output}`, ...valuesOf(event)].join(", ");
  if (event.kind === "crossing") return [`${name} crossed ${event.output}${directionOf(event)}`, ...detailsOf(event, page), ...valuesOf(event)].join(", ");
  return [`${name}, ${durationOf(event)}${event.zones.length ? `, entered ${detailsOf(event, page).join(", ")}` : ""}`, ...valuesOf(event)].join(", ");
}

function thumbnail(event, source) {
  const area = element("span", "thumbnail");
  area.append(element("span", "quiet", { recorded: "", none: "No video", private: `Video stays on ${event.node}` }[event.video]));
  if (event.video === "recorded") {
    const image = Object.assign(element("img"), { alt: "" });
    image.addEventListener("error", () => {
      image.remove();
      area.firstChild.textContent = "No preview";
    });
    const outlines = event.boxes.map((box) => `&outline=${box.join(",")}`).join("");
    loadThumbnail(image, cameraAddress(source, `thumbnails/${Math.round(event.best_us / 1000)}.jpg`, { box: event.box?.join(",") }) + outlines);
    area.append(image);
  }
  const badge = element("span", "badge", event.kind === "track" ? durationOf(event) : directionOf(event));
  if (event.kind !== "track") badge.prepend(element("span", "name", event.kind === "event" ? event.output : `crossed ${event.output}`));
  area.append(badge);
  return area;
}

function card(event, page) {
  const source = { node: event.node === page.node ? "" : event.node, camera: event.camera, title: event.title };
  const start = event.start_us / 1000;
  const time = element("time", "quiet", localTime(start, applied.q ? DAY_AND_TIME : { timeStyle: "medium" }));
  time.dateTime = new Date(start).toISOString();
  const [first, second] = [element("span", "line"), element("span", "line")];
  first.append(element("b", "", event.label || "object"), time);
  const namesNode = page.nodes.length > 1 || source.node;
  second.append(element("span", "quiet", namesNode ? `${nameOf(source)} · ${event.node}` : nameOf(source)));
  const button = Object.assign(element("button", "event"), { type: "button", title: `${summaryOf(event, page)}; application ${event.app}` });
  button.append(thumbnail(event, source), first, second);
  if (Object.hasOwn(page.apps ?? {}, event.camera)) second.append(element("span", "quiet", event.app));
  const details = [...detailsOf(event, page), ...valuesOf(event)];
  if (details.length) {
    const zones = element("span", "zones");
    zones.append(...details.map((detail) => element("span", "", detail)));
    button.append(zones);
  }
  button.addEventListener("click", () => open(event, source, page));
  const item = element("li");
  item.append(button);
  if (event.box && event.kind !== "event" && (event.video === "recorded" || event.is_wrong)) item.append(markTools(event));
  return item;
}

function open(event, source, page) {
  const [start, end] = [event.start_us / 1000, event.end_us / 1000];
  byId("about").textContent = summaryOf(event, page);
  byId("timeline").href = address("/past", { node: source.node, camera: source.camera, at: Math.round(start) });
  byId("related").replaceChildren(...relatedLinks(event, page));
  byId("marking").replaceChildren(event.video === "recorded" && event.kind !== "event" ? markTools(event) : "");
  byId("event").showModal();
  history.pushState({ isEventOpen: true }, ""); // so that Back closes it
  pauseThumbnails(true);
  if (event.video === "recorded") {
    const line = event.kind !== "track" ? `${event.app}.${event.output}` : "";
    player.open({ ...source, subject: event.box && event, line }, start, end);
    byId("look").focus();
  } else if (event.video === "private") {
    player.refuse(source, start, `The frames of this camera may not leave its node or site, or the camera is no longer configured. Open the web UI of ${event.node} to see them.`);
  } else {
    player.refuse(source, start, "There is no video of this event: it has expired, or the camera has no retention period (keep).");
  }
}

function append(page) {
  for (const event of page.events) {
    const name = localTime(event.start_us / 1000, { dateStyle: "full" });
    if (day?.name !== name) {
      day = { name, list: element("ul") };
      byId("events").append(element("h2", "", name), day.list);
    }
    day.list.append(card(event, page));
  }
}

function showEmpty(page) {
  let lacking = Object.values(applied).some(Boolean) ? "match" : "events";
  if (applied.q) lacking = "indexed";
  if (!page.nodes.length) lacking = Object.keys(page.absent).length ? "answer" : "history";
  [byId("empty").firstChild.textContent, byId("empty").lastChild.textContent] = EMPTY[lacking];
  byId("empty").hidden = day !== null;
}

// Shows the best matches of a description. A longer answer replaces the list, whose order may change.
function showMatches(page, limit) {
  day = page.events.length ? { name: "Best matches", list: element("ul", "matches") } : null;
  day?.list.append(...page.events.map((event) => card(event, page)));
  const heading = day ? [element("h2", "", day.name)] : [];
  byId("events").replaceChildren(...heading, element("p", "hint", indexingText(page)), day?.list ?? "");
  offerChoices({ ...page, labels: page.events.map((event) => event.label), zones: page.events.flatMap((event) => event.zones) });
  offerPlaces(page);
  showNotes([...absentNotes(page), ...page.notes]);
  next = page.has_more && limit < MAX_MATCHES ? Math.min(limit + PAGE_SIZE, MAX_MATCHES) : null;
}

// Loads a page. A slow search returns it in parts.
async function loadPage(isCurrent) {
  byId("events").setAttribute("aria-busy", "true");
  byId("searching").textContent = "Searching…";
  try {
    let page;
    let wanted = PAGE_SIZE;
    do {
      const limit = (applied.q && next) || wanted;
      page = await pollJson(applied.q ? address("/past/search", { ...applied, limit }) : address("/past/events", { ...applied, before: next, limit }));
      if (!isCurrent()) return Infinity;
      if (applied.q) {
        showMatches(page, limit);
        break;
      }
      append(page);
      offerChoices(page);
      offerPlaces(page);
      showNotes([...absentNotes(page), ...page.notes]);
      showNotes(page.missing.slice(-MAX_MISSING_NOTES).map((period) => missingText(period)));
      next = page.next;
      wanted -= page.events.length;
      if (next) byId("searching").textContent = `Searching before ${localTime(Number.parseInt(next, 10) / 1000)}…`;
    } while (next && wanted > 0);
    showEmpty(page);
  } catch (error) {
    if (!isCurrent()) return Infinity;
    showNotes([], error.message);
    const isRefusedSearch = applied.q && error.status; // as without the search model
    if (!isInvalidRequest(error) && !isRefusedSearch) throw error;
  } finally {
    if (isCurrent()) showLoaded();
  }
  return Infinity;
}

function showLoaded() {
  byId("events").setAttribute("aria-busy", "false");
  byId("searching").textContent = "";
  byId("more").hidden = !next;
}

function search() {
  applied = filters();
  history.replaceState(null, "", address("/events", applied));
  byId("csv").href = address("/past/events.csv", { ...applied, tz: Intl.DateTimeFormat().resolvedOptions().timeZone });
  byId("csv").hidden = fields.kind.disabled = fields.output.disabled = fields.faster_than.disabled = fields.longer_than.disabled = Boolean(applied.q);
  form.querySelector("[type=reset]").hidden = !Object.values(applied).some(Boolean);
  byId("empty").hidden = byId("more").hidden = true;
  byId("events").replaceChildren();
  notes.clear();
  showNotes(applied.identity ? [IDENTITY_NOTE] : []);
  next = day = null;
  refreshLearning(applied.camera);
  loader.refresh();
}

function searchIfChanged() {
  if (JSON.stringify(filters()) !== JSON.stringify(applied)) search();
}

form.addEventListener("change", searchIfChanged);
fields.q.addEventListener("input", () => fields.q.value || searchIfChanged());
for (const [name, values] of Object.entries(suggestions)) {
  fields[name].addEventListener("input", ({ target }) => (values.has(target.value) || !target.value) && searchIfChanged());
}
form.addEventListener("reset", () => setTimeout(search)); // the fields are cleared after this event
form.addEventListener("submit", (event) => {
  event.preventDefault();
  search();
});
byId("more").addEventListener("click", async () => {
  if (byId("events").getAttribute("aria-busy") === "true") return;
  const shown = document.querySelectorAll(".event").length;
  await loader.refresh();
  document.querySelectorAll(".event")[shown]?.focus({ preventScroll: true });
});
document.addEventListener("unmarked", search);
checkBeforeDownload(byId("csv"), (message) => showNotes([], message));
byId("close").addEventListener("click", () => byId("event").close());
byId("event").addEventListener("close", () => {
  player.close();
  pauseThumbnails(false);
  if (history.state?.isEventOpen) history.back();
});
addEventListener("popstate", () => byId("event").close());

restoreFilters();
search();
showNavigation();
