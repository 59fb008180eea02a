// The recordings page: timelines, frames with operator outputs, annotations and SQL queries.

import { chart, svg } from "/chart.js";

const byId = (id) => document.getElementById(id);
const hour = 3600e3;
const picture = document.querySelector("#look img");
const board = document.querySelector("#look svg");
const frame = document.querySelector("#look .frame");
const verdicts = [...document.querySelectorAll("[data-verdict]")];

let hours = 6;
let end = Date.now();
let camera = "";
let at = 0;
let seen = null; // the operator outputs for the displayed frame
let operator = Infinity; // the last one
let chosen = null; // { box, label, operator }: the detection being annotated
let corner = null;

const local = (ms, options) => new Date(ms).toLocaleString([], options);

async function read(path) {
  const answer = await fetch(path);
  if (!answer.ok) throw new Error((await answer.text()).trim());
  return answer.json();
}

async function post(path, body) {
  const answer = await fetch(path, { method: "POST", headers: { "Content-Type": "application/json" }, body });
  if (!answer.ok) throw new Error((await answer.text()).trim());
  return answer.json();
}

function note(text) {
  byId("note").hidden = !text;
  byId("note").textContent = text;
}

function timeline(name, found, start, step) {
  const row = document.createElement("div");
  row.className = "timeline";
  const title = document.createElement("h3");
  title.textContent = name;
  const strip = svg("svg", { viewBox: "0 0 1000 100", preserveAspectRatio: "none", role: "button", tabindex: 0 });
  strip.setAttribute("aria-label", `${name}: ${found.video.length} recorded periods. Press Enter for the latest detection.`);
  const x = (ms) => (1000 * (ms - start)) / (end - start);
  for (const [from, to] of found.video) {
    strip.append(svg("rect", { class: "video", x: x(from), width: Math.max(1, x(to) - x(from)), y: 88, height: 12 }));
  }
  const most = Math.max(1, ...found.found.map(([, count]) => count));
  for (const [index, count] of found.found) {
    const bar = svg("rect", { class: "found", x: x(start + index * step), width: Math.max(1.5, x(start + step) * 0.9), y: 84 - (78 * count) / most, height: (78 * count) / most });
    bar.append(svg("title", {}, `${count} at once, ${local(start + index * step)}`));
    strip.append(bar);
  }
  if (name === camera) strip.append(svg("line", { class: "at", x1: x(at), x2: x(at), y1: 0, y2: 100 }));
  strip.addEventListener("click", (event) => {
    const box = strip.getBoundingClientRect();
    const when = start + ((event.clientX - box.left) / box.width) * (end - start);
    // Prefer the time with the most detections.
    const most = found.found.find(([index]) => index === Math.floor((when - start) / step));
    look(name, most ? most[2] : when);
  });
  strip.addEventListener("keydown", (event) => {
    const last = found.found.at(-1)?.[2] ?? found.video.at(-1)?.[1];
    if (event.key === "Enter" && last) look(name, last);
  });
  row.append(title, strip);
  return row;
}

async function show() {
  const start = Math.round(end - hours * hour);
  for (const button of document.querySelectorAll("[data-hours]")) {
    button.setAttribute("aria-pressed", String(Number(button.dataset.hours) === hours));
  }
  byId("later").disabled = end >= Date.now() - 1000;
  const times = { dateStyle: "medium", timeStyle: "short" };
  byId("shown").textContent = `${local(start, times)} to ${local(end, times)}`;
  try {
    const now = await read(`/past/timeline?from=${start}&to=${Math.round(end)}`);
    note(now.note || (Object.keys(now.cameras).length ? "" : "No recordings yet."));
    byId("timelines").replaceChildren(
      ...Object.entries(now.cameras).map(([name, found]) => timeline(name, found, start, now.step_ms)),
    );
  } catch (error) {
    note(error.message);
  }
}

function rectangle(box, className, title) {
  const [x1, y1, x2, y2] = box.map((value) => value * 1000);
  const made = svg("rect", { class: className, x: x1, y: y1, width: x2 - x1, height: y2 - y1 });
  made.append(svg("title", {}, title));
  return made;
}

function choose(one) {
  chosen = one;
  draw();
}

function draw() {
  const given = seen.operators[operator];
  const parts = (given ? given.items : []).map((item) => {
    const same = (verdict) => String(verdict.box) === String(item.box);
    const said = seen.verdicts.find(same);
    const words = `${item.label} ${item.score.toFixed(2)}${item.track_id === undefined ? "" : ` #${item.track_id}`}`;
    const made = rectangle(item.box, said ? said.verdict : "", words);
    made.classList.toggle("chosen", chosen !== null && String(chosen.box) === String(item.box));
    made.style.strokeOpacity = 0.2 + 0.8 * item.score; // detectors output many low-confidence boxes
    const pick = () => choose({ box: item.box, label: item.label, operator: given.name, words });
    made.setAttribute("tabindex", 0);
    made.addEventListener("click", pick);
    made.addEventListener("keydown", ({ key }) => key === "Enter" && pick());
    return made;
  });
  for (const region of given?.regions ?? []) {
    parts.unshift(rectangle(region.box, "region", `${region.label} region`));
  }
  for (const said of seen.verdicts.filter(({ verdict }) => verdict === "missing")) {
    parts.push(rectangle(said.box, "missing", `missing: ${said.label}`));
  }
  if (chosen && !chosen.operator) parts.push(rectangle(chosen.box, "missing chosen", "missing"));
  board.replaceChildren(...parts);
  const missing = chosen !== null && !chosen.operator;
  byId("label").hidden = !missing;
  for (const button of verdicts) {
    button.hidden = chosen === null || (button.dataset.verdict === "missing") !== missing;
  }
  byId("hint").textContent = chosen === null
    ? "Select a box to mark it as correct or wrong, or draw one around a missed object."
    : chosen.words || "Enter the class of the missed object.";
  byId("operators").replaceChildren(...seen.operators.map((one, index) => {
    const button = document.createElement("button");
    button.type = "button";
    button.textContent = `${one.name} ${one.items.length}`;
    button.title = `${one.where}, for ${one.applications.join(", ")}`;
    button.setAttribute("aria-pressed", String(index === operator));
    button.addEventListener("click", () => { operator = index; choose(null); });
    return button;
  }));
}

async function look(name, when) {
  camera = name;
  at = Math.round(when);
  chosen = null;
  try {
    seen = await read(`/past/${encodeURIComponent(name)}/${at}.json`);
    const taken = Math.floor(Number(BigInt(seen.utc_ns) / 1000n)) / 1000;
    // Request exactly the frame that the operators processed.
    picture.src = `/past/${encodeURIComponent(name)}/${Math.round(taken)}.jpg`;
    picture.alt = `${name} at ${local(taken)}`;
    frame.style.setProperty("--aspect", seen.width / seen.height);
    const time = { hour: "numeric", minute: "2-digit", second: "2-digit", fractionalSecondDigits: 3 };
    byId("taken").textContent = `${name}, ${local(taken, { year: "numeric", month: "short", day: "numeric", ...time })}`;
    operator = Math.min(operator, Math.max(0, seen.operators.length - 1));
    byId("look").hidden = false;
    draw();
    note("");
  } catch (error) {
    note(error.message);
  }
  show();
}

function place(event) {
  const box = board.getBoundingClientRect();
  const share = (value, length) => Math.min(1, Math.max(0, value / length));
  return [share(event.clientX - box.left, box.width), share(event.clientY - box.top, box.height)];
}

board.addEventListener("pointerdown", (event) => { corner = place(event); });
board.addEventListener("pointermove", (event) => {
  if (corner === null) return;
  const here = place(event);
  const [x, y] = [0, 1].map((axis) => [corner[axis], here[axis]].sort((a, b) => a - b));
  if (x[1] - x[0] > 0.01 && y[1] - y[0] > 0.01) choose({ box: [x[0], y[0], x[1], y[1]], label: "", operator: "" });
});
window.addEventListener("pointerup", () => { corner = null; });

for (const button of verdicts) {
  button.addEventListener("click", async () => {
    const label = chosen.operator ? chosen.label : byId("label").value.trim();
    if (!label) {
      byId("label").focus();
      return;
    }
    const { utc_ns, incarnation, sequence } = seen;
    const said = { camera, utc_ns, incarnation, sequence, verdict: button.dataset.verdict, label, box: chosen.box, operator: chosen.operator };
    try {
      await post("/past/verdicts", JSON.stringify(said));
      seen.verdicts = [...seen.verdicts.filter(({ box }) => String(box) !== String(said.box)), said];
      choose(null);
    } catch (error) {
      note(error.message);
    }
  });
}

for (const button of document.querySelectorAll("[data-step]")) {
  button.addEventListener("click", () => look(camera, at + Number(button.dataset.step)));
}
for (const button of document.querySelectorAll("[data-hours]")) {
  button.addEventListener("click", () => { hours = Number(button.dataset.hours); show(); });
}
byId("earlier").addEventListener("click", () => { end -= (hours * hour) / 2; show(); });
byId("later").addEventListener("click", () => { end = Math.min(Date.now(), end + (hours * hour) / 2); show(); });

async function ask() {
  const table = document.querySelector("#ask .scroll");
  const began = Date.now();
  const clock = setInterval(() => { byId("asked").textContent = `running, ${Math.round((Date.now() - began) / 1000)} s`; }, 500);
  byId("run").disabled = true;
  try {
    const { columns, rows } = await post("/past/query", JSON.stringify(byId("sql").value));
    byId("asked").textContent = `${rows.length} rows in ${((Date.now() - began) / 1000).toFixed(1)} s`;
    const line = (cells, tag) => {
      const row = document.createElement("tr");
      row.append(...cells.map((value) => Object.assign(document.createElement(tag), { textContent: value !== null && typeof value === "object" ? JSON.stringify(value) : value ?? "" })));
      return row;
    };
    table.querySelector("thead").replaceChildren(line(columns, "th"));
    table.querySelector("tbody").replaceChildren(...rows.slice(0, 500).map((row) => line(row, "td")));
    table.hidden = false;
    chart(byId("chart"), columns, rows);
  } catch (error) {
    byId("asked").textContent = error.message;
  }
  clearInterval(clock);
  byId("run").disabled = false;
}

byId("run").addEventListener("click", ask);
byId("sql").addEventListener("keydown", (event) => { if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) ask(); });

show();
