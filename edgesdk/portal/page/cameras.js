// The cameras page: the map, the list of cameras in view, and the form for a new job.

import { ask, begin, byId, cameras, clock, dollars, duration, make, number, picture, post, tell, trying } from "/page/common.js";
import { WorldMap } from "/page/world.js";

const listed = 40;
const known = new Map(); // camera details, by index
const [filters, list, dialog, jobDialog, form] = ["filters", "cameras", "camera", "job", "new"].map(byId);
let portal = null;
let found = []; // indices of cameras in view, and of those without a place
let open = -1;

const map = new WorldMap(document.querySelector("canvas"), {
  moved: () => update(),
  picked: (index) => show(index),
  boxed(indices) {
    choose(indices, true);
    if (map.boxing) byId("area").click();
    tell(indices.length ? `${cameras(indices.length)} in this area ${indices.length === 1 ? "is" : "are"} selected` : "no camera is in this area");
  },
});

async function describe(indices) {
  const missing = indices.filter((index) => !known.has(index));
  if (missing.length) {
    const told = await ask(`cameras?limit=${missing.length}&ids=${missing.map((index) => map.ids[index])}`);
    const byNumber = new Map(told.cameras.map((camera) => [camera.id, camera]));
    for (const index of missing) known.set(index, byNumber.get(map.ids[index]));
    for (const index of missing) map.names.set(index, known.get(index)?.name);
  }
  return indices.map((index) => known.get(index));
}

// Marks the cameras that match the filters. Only the latest request counts.
let asking = null;
async function filter() {
  asking?.abort();
  asking = new AbortController();
  const query = new URLSearchParams([...new FormData(filters)].filter(([, value]) => value.trim()));
  if (query.size) {
    const ids = new Uint32Array(await ask(`matches?${query}`, { signal: asking.signal }));
    for (let i = 0, at = 0; i < map.count; i += 1) { // both ascend
      while (ids[at] < map.ids[i]) at += 1;
      map.shown[i] = Number(ids[at] === map.ids[i]);
    }
  } else map.shown.fill(1);
  map.redraw();
  update();
}

// Updates the count at once; the cards follow when the map stops moving.
let resting = 0;
function update() {
  if (!portal) return;
  if (!map.count) {
    byId("count").textContent = "No cameras yet";
    byId("more").hidden = false;
    byId("more").textContent = portal.may("author") ? "Import a list in the settings." : "Ask an admin to import cameras.";
    return;
  }
  const inView = map.within();
  const nowhere = [];
  for (let i = 0; i < map.count; i += 1) if (map.shown[i] && Number.isNaN(map.x[i])) nowhere.push(i);
  found = inView.concat(nowhere);
  byId("count").textContent = `${cameras(inView.length)} in view${nowhere.length ? `, ${number(nowhere.length)} without a location` : ""}`;
  byId("all").hidden = !found.length;
  byId("all").textContent = found.length === 1 ? "Select it" : `Select all ${number(found.length)}`;
  byId("more").hidden = found.length <= listed;
  byId("more").textContent = `The first ${listed} are shown: zoom in, or search.`;
  clearTimeout(resting);
  resting = setTimeout(trying(showList), 20);
}

async function showList() {
  const mine = resting;
  const cards = await describe(found.slice(0, listed));
  if (mine !== resting) return;
  const focused = document.activeElement?.closest("#cameras li")?.dataset.index;
  list.replaceChildren(...cards.map((camera, at) => (camera ? card(camera, found[at]) : "")));
  if (focused) list.querySelector(`[data-index="${focused}"] button`)?.focus();
  map.redraw();
}

function card(camera, index) {
  const state = make("span", { className: `dot ${camera.state}`, role: "img", "aria-label": camera.state });
  const words = make("span", {}, make("b", { text: camera.name }), make("span", { className: "quiet" }, state, [camera.place, camera.country].filter(Boolean).join(", ") || camera.source));
  const fails = ["failed", "gone"].includes(camera.state);
  const thumb = make("span", { className: fails ? "thumb dark" : "thumb" }, fails ? null : picture(`/api/cameras/${camera.id}/snapshot.jpg`, ""));
  const box = make("input", { type: "checkbox", checked: Boolean(map.chosen[index]), "aria-label": `Select ${camera.name}`, on: { change: (event) => choose([index], event.target.checked) } });
  return make("li", { "data-index": String(index) }, make("button", { type: "button", on: { click: () => show(index) } }, thumb, words), box);
}

const chosenIds = () => [...map.ids].filter((_, index) => map.chosen[index]);

function choose(indices, on) {
  for (const index of indices) map.chosen[index] = on ? 1 : 0;
  const count = map.chosen.reduce((sum, one) => sum + one, 0);
  byId("chosen").hidden = !count;
  // Preserves the selection while the user views a trial's results.
  if (count <= 20000) sessionStorage.setItem("chosen", chosenIds());
  byId("chosen").querySelector("b").textContent = `${number(count)} selected`;
  for (const box of list.querySelectorAll("input")) box.checked = Boolean(map.chosen[box.closest("li").dataset.index]);
  map.redraw();
}

const show = trying(async (index) => {
  const [camera] = await describe([index]);
  open = index;
  byId("camera-name").textContent = camera.name;
  dialog.querySelector(".where").textContent = [camera.place, camera.country].filter(Boolean).join(", ");
  dialog.querySelector(".cause").textContent = camera.state === "failed" ? `Error: ${camera.cause}` : "";
  const image = make("img", { alt: `Snapshot of ${camera.name}`, src: `/api/cameras/${camera.id}/snapshot.jpg` });
  dialog.querySelector(".picture").replaceChildren(image);
  const facts = {
    "Last frame": clock(camera.seen_at),
    Size: camera.width && `${camera.width}×${camera.height}`,
    Tags: camera.tags.join(", "),
    Licence: camera.licence,
    List: camera.source,
    Address: camera.address,
  };
  dialog.querySelector("dl").replaceChildren(...Object.entries(facts).filter(([, value]) => value).flatMap(([name, value]) => [make("dt", { text: name }), make("dd", { text: value })]));
  dialog.querySelector(".choose").textContent = map.chosen[index] ? "Deselect" : "Select";
  dialog.querySelector("details").hidden = !portal.may("admin");
  const fields = byId("edit").elements;
  for (const name of ["name", "place", "lat", "lon"]) fields[name].value = camera[name] ?? "";
  fields.tags.value = camera.tags.join(" ");
  dialog.showModal();
});

// ---- a new job

const rates = [[0.01, "1 per 100 s"], [0.1, "1 per 10 s"], [0.2, "1 per 5 s"], [0.5, "1 per 2 s"], [1, "1 per second"], [2, "2 per second"], [5, "5 per second"], [10, "10 per second"]];
const times = [60, 600, 3600, 6 * 3600, 86400, 7 * 86400];
let wanted = [];

function newJob(ids) {
  wanted = ids;
  byId("job-name").textContent = `Analyse ${cameras(ids.length)}`;
  jobDialog.showModal();
  form.querySelector("input:checked")?.focus();
  price();
}

function job(trial = false) {
  const fields = new FormData(form);
  return { program: fields.get("program"), cameras: wanted, fps: Number(fields.get("fps")), seconds: Number(fields.get("seconds")), trial };
}

let priced = 0;
const price = trying(async () => {
  const mine = (priced += 1);
  const box = byId("price");
  const cost = await post("estimates", job());
  if (mine !== priced) return;
  const needs = `The job needs ${number(cost.cores)} cores and ${number(cost.memory)} GB; ${number(cost.free_cores)} cores are free on this machine${cost.node_cores ? `, ${number(cost.node_cores)} on the cluster's nodes` : ""}.`;
  const basis = cost.measured ? "Based on an earlier run." : "This is an estimate: try the program on one camera to measure it.";
  const machines = cost.machines && `${Object.entries(cost.machines).map(([type, count]) => `${count} × ${type}`).join(", ")} for ${dollars(cost.usd_per_hour)} per hour`;
  const rented = machines && `${machines}, ${dollars(cost.usd)} in total`;
  byId("start").disabled = cost.place === "nowhere";
  if (cost.place === "rented") {
    box.replaceChildren(make("b", { text: `${dollars(cost.usd)} at most, for cloud instances` }), make("p", { className: "quiet", text: `${needs} ${basis} It uses ${machines}. Each started hour is billed, and the total allows for one replacement instance.` }));
  } else if (cost.place !== "nowhere") {
    const where = cost.place === "here" ? "this machine" : "the cluster's nodes";
    box.replaceChildren(make("b", { text: `$0: it runs on ${where}` }), make("p", { className: "quiet", text: `${needs} ${basis}` }));
    if (rented) box.append(make("p", { className: "quiet", text: `In the cloud, it would need ${rented}.` }));
  } else {
    box.replaceChildren(make("b", { text: "Not enough capacity" }), make("p", { className: "quiet", text: `${needs} ${basis}` }));
    if (rented) box.append(make("p", { text: `In the cloud, it would need ${rented} (${cost.prices}).` }));
  }
  if (["here", "nodes"].includes(cost.place)) return;
  const slower = rates.findLast(([fps]) => fps <= cost.most_fps);
  if (slower) box.append(make("button", { type: "button", text: `Use ${slower[1]}, which fits on this machine`, on: { click: () => { form.elements.fps.value = slower[0]; price(); } } }));
});

const start = (trial) => trying(async () => {
  const { id } = await post("jobs", job(trial));
  location.assign(`/jobs/${id}`);
});

// ---- start-up

function fill(select, values) {
  select.append(...values.map(([value, text]) => make("option", { value: String(value), text })));
}

for (const [id, factor] of [["nearer", 1.8], ["farther", 1 / 1.8]]) byId(id).addEventListener("click", () => map.move(0, 0, factor));
byId("area").addEventListener("click", ({ currentTarget }) => {
  map.boxing = !map.boxing;
  currentTarget.setAttribute("aria-pressed", String(map.boxing));
});
filters.addEventListener("input", trying(filter));
filters.addEventListener("submit", trying(async () => {
  await filter();
  map.fit([...map.shown.keys()].filter((index) => map.shown[index] && !Number.isNaN(map.x[index])));
}));
byId("all").addEventListener("click", () => choose(found, true));
byId("clear").addEventListener("click", () => choose([...map.chosen.keys()], false));
byId("analyse").addEventListener("click", () => newJob(chosenIds()));
dialog.querySelector(".choose").addEventListener("click", () => {
  choose([open], !map.chosen[open]);
  dialog.close();
});
dialog.querySelector(".analyse").addEventListener("click", () => {
  dialog.close();
  newJob([map.ids[open]]);
});
byId("edit").addEventListener("submit", trying(async () => {
  const fields = Object.fromEntries(new FormData(byId("edit")));
  const place = fields.lat && fields.lon ? { lat: Number(fields.lat), lon: Number(fields.lon) } : {};
  await post(`cameras/${map.ids[open]}`, { name: fields.name, place: fields.place, tags: [fields.tags], ...place });
  location.reload();
}));
form.addEventListener("change", () => price());
form.addEventListener("submit", start(false));
byId("try").addEventListener("click", start(true));

trying(async () => {
  const drawn = map.load();
  const [told, points] = await Promise.all([begin(), ask("points")]);
  portal = told;
  map.setPoints(points);
  fill(filters.elements.tag, portal.tags.map((tag) => [tag, tag]));
  fill(filters.elements.source, Object.keys(portal.sources).map((name) => [name, name]));
  fill(form.elements.fps, rates);
  fill(form.elements.seconds, times.map((seconds) => [seconds, duration(seconds)]));
  form.elements.fps.value = 1;
  byId("programs").append(...portal.programs.map(({ name, words }, index) => make("label", {},
    make("input", { type: "radio", name: "program", value: name, checked: index === 0 }),
    make("span", {}, make("b", { text: title(name) }), make("span", { className: "quiet", text: words })))));
  for (const button of document.querySelectorAll("#analyse, .analyse")) button.hidden = !portal.may("runner");
  const before = new Set((sessionStorage.getItem("chosen") ?? "").split(",").map(Number));
  choose([...map.ids.keys()].filter((index) => before.has(map.ids[index])), true);
  update();
  await drawn;
  const again = new URLSearchParams(location.search).get("again");
  if (again) await repeat(again);
})();

const title = (name) => name.replaceAll("_", " ").replace(/^./, (letter) => letter.toUpperCase());

// Opens the form for a new job with the settings of an earlier one.
async function repeat(id) {
  const before = await ask(`jobs/${id}`);
  const choices = form.elements;
  choices.program.value = before.program;
  for (const name of before.trial ? ["fps"] : ["fps", "seconds"]) {
    if (![...choices[name].options].some((option) => Number(option.value) === before[name])) fill(choices[name], [[before[name], name === "fps" ? `${before[name]} per second` : duration(before[name])]]);
    choices[name].value = before[name];
  }
  newJob(before.trial && chosenIds().length ? chosenIds() : before.camera_ids);
}
