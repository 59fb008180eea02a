// The cameras page: the map, its filters, the list of cameras in view, and the selection.

import { addOutline, addTiles } from "/page/base_map.js";
import { deleteCameras, showCamera } from "/page/camera_dialog.js";
import { CameraPoints } from "/page/clusters.js";
import { begin, byId, cameras, fill, make, number, picture, poll, tell, trying } from "/page/common.js";
import { newJob, repeatJob, setUpJobForm } from "/page/job_form.js";
import { CameraMap, STATES } from "/page/map.js";
import { Poller } from "/shared/polling.js";

const LISTED = 40;
const MAX_REMEMBERED = 20000;
const filters = byId("filters");
const list = byId("cameras");
const details = new Map(); // by camera id
let portal = null;
let found = []; // indices of the cameras in view, and of those without a position

const map = new CameraMap(byId("map"), {
  onMove: () => update(),
  onPick: (index) => show(index),
  onArea(indices) {
    select(indices, true);
    if (map.selecting) byId("area").click();
    tell(indices.length ? `Selected ${cameras(indices.length)} in this area` : "No camera is in this area");
  },
});

async function describe(indices) {
  const ids = indices.map((index) => map.points.ids[index]);
  const missing = ids.filter((id) => !details.has(id));
  if (missing.length) {
    const answer = await poll(`cameras?limit=${missing.length}&ids=${missing}`);
    for (const camera of answer.cameras) details.set(camera.id, camera);
  }
  return ids.map((id) => details.get(id));
}

// Marks the cameras that match the filters. Only the latest request counts.
const filtering = new Poller(async (isCurrent) => {
  if (!portal) return Infinity;
  const { points } = map;
  const query = new URLSearchParams([...new FormData(filters)].filter(([, value]) => value.trim()));
  if (query.size) {
    const ids = new Uint32Array(await poll(`matches?${query}`));
    if (!isCurrent()) return Infinity;
    for (let i = 0, at = 0; i < points.count; i += 1) { // both ascend
      while (ids[at] < points.ids[i]) at += 1;
      points.shown[i] = Number(ids[at] === points.ids[i]);
    }
  } else points.shown.fill(1);
  map.redraw();
  update();
  return Infinity;
});

// Updates the count at once; the cards follow when their details have loaded.
function update() {
  if (!portal) return;
  const inView = map.inView();
  const unplaced = map.points.unplaced();
  found = inView.concat(unplaced);
  const withoutPosition = unplaced.length ? `, ${number(unplaced.length)} without a position` : "";
  byId("count").textContent = map.points.count ? `${cameras(inView.length)} in view${withoutPosition}` : "No cameras yet";
  byId("empty").hidden = map.points.count > 0;
  byId("all").hidden = !found.length;
  byId("all").textContent = found.length === 1 ? "Select it" : `Select all ${number(found.length)}`;
  byId("more").hidden = found.length <= LISTED;
  byId("more").textContent = `The first ${LISTED} are shown: zoom in, or search.`;
  listing.refreshIn(20);
}

const listing = new Poller(async (isCurrent) => {
  const indices = found.slice(0, LISTED);
  const described = await describe(indices);
  if (!isCurrent()) return Infinity;
  // Cards that stay keep their snapshot and the focus.
  const before = new Map([...list.children].map((item) => [Number(item.dataset.index), item]));
  const focused = document.activeElement;
  list.replaceChildren(...indices.flatMap((index, at) => (described[at] ? before.get(index) ?? card(described[at], index) : [])));
  if (list.contains(focused)) focused.focus();
  described.forEach((camera, at) => {
    if (!camera) return;
    map.names.set(indices[at], camera.name);
    map.points.states[indices[at]] = STATES.indexOf(camera.state); // newer than the cached points
  });
  map.redraw();
  return Infinity;
});

function card(camera, index) {
  const state = make("span", { className: `dot ${camera.state}`, role: "img", "aria-label": camera.state });
  const words = make("span", {}, make("b", { text: camera.name }), make("span", { className: "quiet" }, state, [camera.place, camera.country].filter(Boolean).join(", ") || camera.source));
  const fails = ["failed", "gone"].includes(camera.state);
  const thumb = make("span", { className: fails ? "thumb dark" : "thumb" }, fails ? null : picture(`/api/cameras/${camera.id}/snapshot.jpg`, ""));
  const box = make("input", { type: "checkbox", checked: Boolean(map.points.selected[index]), "aria-label": `Select ${camera.name}`, on: { change: (event) => select([index], event.target.checked) } });
  return make("li", { "data-index": String(index) }, make("button", { type: "button", on: { click: () => show(index) } }, thumb, words), box);
}

function selectedIds() {
  const { ids, selected } = map.points;
  return map.points.indices((index) => selected[index]).map((index) => ids[index]);
}

function select(indices, on) {
  const { selected } = map.points;
  for (const index of indices) selected[index] = Number(on);
  const ids = selectedIds();
  byId("chosen").hidden = !ids.length;
  byId("chosen").querySelector("b").textContent = `${number(ids.length)} selected`;
  // Preserves the selection while the user views a trial's results.
  sessionStorage.setItem("chosen", ids.length <= MAX_REMEMBERED ? ids : "");
  for (const box of list.querySelectorAll("input")) box.checked = Boolean(selected[box.closest("li").dataset.index]);
  map.redraw();
}

const show = trying(async (index) => {
  const [camera] = await describe([index]);
  if (!camera) throw new Error("This camera has been deleted: reload the page");
  const selected = map.points.selected[index];
  showCamera(camera, { portal, selected, toggle: () => select([index], !selected), analyse: () => newJob([camera.id]), changed: () => loading.refresh() });
});

// Loads the cameras and the filters' choices, at the start and after a change.
const loading = new Poller(async (isCurrent) => {
  const [summary, buffer] = await Promise.all([begin(), poll("points")]);
  if (!isCurrent()) return Infinity;
  const isFirst = !portal;
  portal = summary;
  const points = new CameraPoints(buffer);
  map.points = points;
  map.names.clear();
  map.markers.clearLayers();
  details.clear();
  list.replaceChildren();
  for (const [menu, names] of [[filters.elements.tag, portal.tags], [filters.elements.source, Object.keys(portal.sources)]]) {
    const { value } = menu;
    menu.length = 1;
    fill(menu, names.map((name) => [name, name]));
    menu.value = names.includes(value) ? value : "";
  }
  const remembered = new Set((sessionStorage.getItem("chosen") ?? "").split(",").map(Number));
  select(points.indices((index) => remembered.has(points.ids[index])), true);
  await filtering.refresh();
  if (isFirst) setUp();
  return Infinity;
});

byId("nearer").addEventListener("click", () => map.leaflet.zoomIn());
byId("farther").addEventListener("click", () => map.leaflet.zoomOut());
byId("fit").addEventListener("click", () => map.fit());
byId("area").addEventListener("click", ({ currentTarget }) => {
  map.selecting = !map.selecting;
  currentTarget.setAttribute("aria-pressed", String(map.selecting));
});
filters.addEventListener("input", () => filtering.refresh());
filters.addEventListener("submit", trying(async () => {
  await filtering.refresh();
  map.fit();
}));
byId("all").addEventListener("click", () => select(found, true));
byId("clear").addEventListener("click", () => select(map.points.ids.keys(), false));
byId("analyse").addEventListener("click", () => newJob(selectedIds()));
byId("delete").addEventListener("click", trying(() => deleteCameras(selectedIds(), () => loading.refresh())));

const setUp = trying(async () => {
  map.fit();
  setUpJobForm(portal);
  for (const button of document.querySelectorAll("#analyse, .analyse")) button.hidden = !portal.may("runner");
  byId("delete").hidden = !portal.may("admin");
  if (!portal.may("author")) byId("empty").textContent = "Ask an admin to import cameras.";
  if (portal.tiles.url) addTiles(map.leaflet, portal.tiles, byId("attribution"));
  await addOutline(map.leaflet);
  const again = new URLSearchParams(location.search).get("again");
  if (again) await repeatJob(again, selectedIds(), new Set(map.points.ids));
});

loading.refresh();
