// One camera, large, and lines and zones drawn over it by mouse, finger or keyboard.

import { closeCamera, openCamera } from "/live_images.js";
import { arrow, code, drawnAt, freeName, least, nameProblem, nearest, pointAt, watchTable, withPoint, withShape } from "/shape.js";

const viewer = document.getElementById("viewer");
const image = viewer.querySelector("img");
const board = viewer.querySelector("svg");
const frame = viewer.querySelector(".frame");
const hint = viewer.querySelector(".hint");
const output = viewer.querySelector("output");
const tools = [...viewer.querySelectorAll("[data-kind]")];
const [turn, undo, snippets] = ["turn", "undo", "snippets"].map((name) => viewer.querySelector(`.${name}`));
const nameInput = viewer.querySelector("input");
const toml = viewer.querySelector("pre");
const copyButtons = [...viewer.querySelectorAll(".copy")];

const hints = {
  line: "Drag to draw the counting line. The arrow shows the direction that counts as in.",
  zone: "Click the corners of the zone. Drag one to move it.",
};
const steps = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] };

let aspect = 16 / 9;
let cameraName = "";
let watch = null; // the camera's application: its name, its params, and whether the node runs it
let copiedParams = null;
let kind = "";
let points = [];
let cursor = null; // where the keyboard is
let dragged = -1;

function svg(tag, className, attributes) {
  const made = document.createElementNS(board.namespaceURI, tag);
  made.setAttribute("class", className);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  return made;
}

/** A white line on a wider dark one, visible on any background. */
function stroke(tag, className, attributes) {
  return ["under", "over"].map((layer) => svg(tag, `${className} ${layer}`, attributes));
}

function show() {
  const place = ([x, y]) => [x * 1000 * aspect, y * 1000];
  const path = (some) => some.map((point) => place(point).join(",")).join(" ");
  const parts = [];
  if (points.length > 1) {
    parts.push(...stroke(kind === "line" ? "polyline" : "polygon", "shape", { points: path(points) }));
  }
  if (kind === "line" && points.length === 2) {
    parts.push(...stroke("polyline", "arrow", { points: path(arrow(points, aspect)), "marker-end": "url(#tip)" }));
  }
  for (const point of points) {
    const [cx, cy] = place(point);
    parts.push(svg("circle", "corner", { cx, cy, r: 9 }));
  }
  if (cursor) {
    const [x, y] = place(cursor);
    parts.push(...stroke("path", "cursor", { d: `M${x - 24},${y}h48M${x},${y - 24}v48` }));
  }
  board.querySelector("g").replaceChildren(...parts);
  board.classList.toggle("drawing", kind !== "");
  board.tabIndex = kind ? 0 : -1;
  for (const tool of tools) tool.setAttribute("aria-pressed", String(tool.dataset.kind === kind));
  const text = code(kind, points);
  if (output.value !== text) output.value = text;
  hint.textContent = hints[kind] || "";
  hint.hidden = text !== "" || !kind;
  snippets.hidden = nameInput.parentElement.hidden = text === "";
  if (text) showToml();
  turn.hidden = kind !== "line" || text === "";
  undo.hidden = points.length === 0;
  for (const button of copyButtons) button.textContent = "Copy";
}

function showToml() {
  const name = nameInput.value.trim();
  const problem = nameProblem(kind, name, watch.params);
  const action = watch.exists ? "In node.toml, replace these lines" : "Add these lines to node.toml";
  viewer.querySelector(".how").textContent = problem || `${action}, then reload or restart the node.`;
  toml.hidden = toml.nextElementSibling.hidden = problem !== "";
  toml.textContent = watchTable(watch.app, cameraName, withShape(watch.params, kind, name, points));
}

function choose(tool) {
  kind = kind === tool.dataset.kind ? "" : tool.dataset.kind;
  points = [];
  cursor = null;
  // The next shape is offered together with the copied one, so that several need only one reload.
  if (copiedParams) watch = { ...watch, exists: true, params: copiedParams };
  nameInput.value = freeName(kind, Object.keys({ ...watch.params.zones, ...watch.params.lines }));
  show();
}

const pointOf = (event) => drawnAt(event.clientX, event.clientY, board.getBoundingClientRect());

board.addEventListener("pointerdown", (event) => {
  if (!kind || event.button !== 0) return;
  cursor = null;
  const point = pointOf(event);
  dragged = nearest(points, point, aspect);
  if (dragged < 0) {
    points = withPoint(kind, points, point);
    dragged = points.length - 1;
  }
  board.setPointerCapture(event.pointerId);
  show();
});

board.addEventListener("pointermove", (event) => {
  if (dragged < 0) return;
  const point = pointOf(event);
  // A line is drawn in one go: its second end follows as soon as the pointer leaves the first.
  if (kind === "line" && points.length === 1) {
    if (nearest(points, point, aspect) === 0) return;
    points = [...points, point];
    dragged = 1;
  }
  points = points.map((old, index) => (index === dragged ? point : old));
  show();
});

for (const end of ["pointerup", "pointercancel"]) {
  board.addEventListener(end, () => { dragged = -1; });
}

board.addEventListener("keydown", (event) => {
  if (!kind) return;
  if (event.key in steps) {
    const size = event.shiftKey ? 0.05 : 0.01;
    const [x, y] = cursor || [0.5, 0.5];
    const [right, down] = steps[event.key];
    cursor = pointAt(x + right * size, y + down * size, { left: 0, top: 0, width: 1, height: 1 });
  } else if (event.key === "Enter" || event.key === " ") {
    cursor = cursor || [0.5, 0.5];
    points = withPoint(kind, points, cursor);
  } else if (event.key === "Backspace" || event.key === "Delete") {
    points = points.slice(0, -1);
  } else {
    return;
  }
  event.preventDefault();
  show();
});

board.addEventListener("focus", () => {
  if (kind && board.matches(":focus-visible")) {
    cursor = cursor || [0.5, 0.5];
    show();
  }
});

for (const tool of tools) tool.addEventListener("click", () => choose(tool));
turn.addEventListener("click", () => { points = [...points].reverse(); show(); });
undo.addEventListener("click", () => {
  points = points.length > least[kind] ? points.slice(0, -1) : [];
  show();
});
nameInput.addEventListener("input", show);
for (const button of copyButtons) {
  button.addEventListener("click", async () => {
    const snippet = button.previousElementSibling;
    if (snippet === toml) copiedParams = withShape(watch.params, kind, nameInput.value.trim(), points);
    try {
      await navigator.clipboard.writeText(snippet.textContent);
      button.textContent = "Copied";
    } catch { // not allowed: leave it selected, to be copied by hand
      getSelection().selectAllChildren(snippet);
    }
  });
}
const regions = viewer.querySelector(".regions");
const showsRegions = () => regions.getAttribute("aria-pressed") === "true";
regions.addEventListener("click", () => {
  regions.setAttribute("aria-pressed", String(!showsRegions()));
  openCamera(cameraName, image, showsRegions());
});
viewer.querySelector(".close").addEventListener("click", () => viewer.close());
viewer.addEventListener("click", (event) => { if (event.target === viewer) viewer.close(); });
viewer.addEventListener("close", () => {
  closeCamera(image);
  history.replaceState(null, "", location.pathname);
});

/** Opens the live view of a camera, given the response of `/cameras`. */
export function open(name, status) {
  if (viewer.open) return;
  const { camera } = status.cameras[name];
  const apps = Object.values(status.cameras).flatMap((entry) => Object.keys(entry.applications));
  const [app, params] = camera.watch ?? [freeName(name, apps), { classes: ["person"] }];
  cameraName = name;
  copiedParams = null;
  watch = { app, params, exists: Boolean(camera.watch) };
  aspect = camera.width && camera.height ? camera.width / camera.height : 16 / 9;
  frame.style.setProperty("--aspect", aspect);
  board.setAttribute("viewBox", `0 0 ${1000 * aspect} 1000`);
  viewer.querySelector("h2").textContent = camera.title || name;
  image.alt = `live view of ${camera.title || name}`;
  openCamera(name, image, showsRegions());
  kind = "";
  points = [];
  cursor = null;
  show();
  history.replaceState(null, "", `#camera=${encodeURIComponent(name)}`);
  viewer.showModal();
}
