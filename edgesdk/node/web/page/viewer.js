// One camera, large, with the editor of its lines, zones, ignored areas, ground, classes and score.

import { element, showAlerts } from "/common.js";
import { GroundGrid } from "/ground_grid.js";
import { closeCamera, openCamera } from "/live_images.js";
import { PathPreview } from "/path_preview.js";
import { code, freeName, tomlEntries, watchTable } from "/shape.js";
import { ShapeBoard } from "/shape_board.js";
import { askBeforeLeaving } from "/shared/user_work.js";
import { changedMeanings, isComplete, isCounter, isGround, isLine, lacksSides, newCounters, nounOf, problemOf, rowsOf, withChanges } from "/watch_draft.js";
import { WatchSession } from "/watch_session.js";

/** @typedef {import("/watch_draft.js").Shape} Shape */

const BLIND_HINT = "The view is too flat for speeds of people in the red area, and also for those of vehicles at 50 km/h where the red is stronger.";
/** @type {Record<string, string>} */
const DRAWING_HINTS = {
  line: "Drag to draw the counting line. The arrow shows the direction that counts as in.",
  zone: "Click or tap the corners of the zone, on the ground. Then choose Done.",
  area: "Click or tap the corners of the area to ignore. Then choose Done.",
  ground: "For speeds, click or tap the four corners of a rectangle on the ground, in order around it.",
};
const SIDE_INPUTS = ["side-a", "side-b"];
const GRIP_PX = 24; // a shape on the image's edge is often grabbed from just outside the dialog

const viewer = /** @type {HTMLDialogElement} */ (document.getElementById("viewer"));
const part = (/** @type {string} */ selector) => /** @type {HTMLElement} */ (viewer.querySelector(selector));
const button = (/** @type {string} */ name) => /** @type {HTMLButtonElement} */ (part(`button.${name}`));
const input = (/** @type {string} */ name) => /** @type {HTMLInputElement} */ (part(`[name=${name}]`));
const image = /** @type {HTMLImageElement} */ (part("img"));
const snippets = /** @type {HTMLDetailsElement} */ (part("details"));
const boardElement = /** @type {SVGSVGElement} */ (viewer.querySelector("svg"));
const tools = [...viewer.querySelectorAll("[data-key]")];
const board = new ShapeBoard(boardElement, onEdit);
const grid = new GroundGrid(show);
const paths = new PathPreview(viewer);

/** By camera. One with changes outlives the dialog. @type {Map<string, WatchSession>} */
const sessions = new Map();
/** @type {WatchSession} */
let session;
let imageStyle = "";
let isLive = true;

const unsavedSessions = () => [...sessions.values()].filter((other) => other.hasChanges);
const savedCounterNames = () => Object.keys({ ...session.params.lines, ...session.params.zones });
const meaningNotices = () => (isLive ? changedMeanings(session.draft, session.params) : []); // a study is counted again

/** @param {string} camera */
export const hasUnsavedChanges = (camera) => sessions.get(camera)?.hasChanges ?? false;

/**
 * Opens the live view of a camera. For a study, the caller shows a frame in the dialog's image.
 * @param {string} name
 * @param {{cameras: Record<string, any>, node: string, may_edit: boolean, study?: object}} status The response of /cameras.
 */
export function open(name, status) {
  if (viewer.open) return;
  isLive = !status.study;
  const { camera } = status.cameras[name];
  const apps = Object.values(status.cameras).flatMap((entry) => Object.keys(entry.applications));
  const [cameraName, owner = status.node] = name.split("@");
  const [app, params] = camera.watch ?? [freeName(cameraName, apps), { classes: ["person"] }];
  const node = camera.nodes.length > 0 ? "the node that has authority under [cluster]" : owner;
  const known = { title: camera.title || name, node, app, params, hasWatch: Boolean(camera.watch) };
  session = unsavedSessions().find((other) => other.camera === name) ?? new WatchSession(name, known, show);
  sessions.set(name, session);
  const isEditable = status.may_edit || session.hasChanges;
  viewer.classList.toggle("read-only", !isEditable);

  const aspect = camera.width && camera.height ? camera.width / camera.height : 16 / 9;
  part(".frame").style.setProperty("--aspect", String(aspect));
  part("h2").textContent = camera.title || name;
  image.alt = `${isLive ? "live view" : "frame"} of ${camera.title || name}`;
  snippets.open = false;
  history.replaceState(null, "", `#camera=${encodeURIComponent(name)}`);
  viewer.showModal();
  if (isEditable) session.open();
  paths.open(isEditable ? name : "");
  show();
}

async function save() {
  const target = session;
  board.select(null);
  await target.save(meaningNotices());
  if (target === session && target.hasChanges) snippets.open = true;
}

function onEdit() {
  if (session.hasChanges && !session.isSaving) session.outcome = "";
  show();
}

/** Names the cameras whose changes are unsaved behind a closed dialog. */
function showUnsaved() {
  const closed = unsavedSessions().filter((other) => !other.isOpen);
  const texts = closed.map(({ title, isSaving, outcome }) =>
    isSaving ? `Saving ${title}…` : `${title} has unsaved changes. ${outcome} Open the camera to save or discard them.`,
  );
  showAlerts(document.getElementById("unsaved"), texts, "advice");
}

/** Follows a draft that was replaced, or that has taken the changes of someone else. */
function showDraft() {
  if (board.selected && !session.draft.shapes.includes(board.selected)) board.select(null);
  board.shapes = session.draft.shapes;
  for (const key of /** @type {const} */ (["classes", "score"])) {
    if (input(key).value !== session.draft[key]) input(key).value = session.draft[key];
  }
}

function showGrid() {
  const ground = board.shapes.find(isGround);
  const concernsSpeeds = board.selected && (ground === board.selected || isLine(board.selected));
  const isWanted = ground && !lacksSides(ground) && (concernsSpeeds || "ground" in session.changes);
  grid.follow(session.path, isWanted ? rowsOf(ground) : [], Number(part(".frame").style.getPropertyValue("--aspect")));
  board.grid = grid.lines;
  board.blindAreas = concernsSpeeds ? grid.blindAreas : [];
}

function show() {
  showUnsaved();
  if (!viewer.open) return;
  showDraft();
  showGrid();
  const isEditing = board.selected !== null || session.hasChanges;
  if (isLive) showImage(isEditing);
  board.labelsCounters = isEditing || !isLive;
  board.render();
  paths.follow(board.shapes, board.selected, button("paths").getAttribute("aria-pressed") === "true");
  showShapeList();
  showSelection(board.selected);
  showSaving();
  showSnippets(board.selected);
  for (const tool of tools) {
    const isActive = board.isDrawing && tool.getAttribute("data-key") === board.selected?.key;
    tool.setAttribute("aria-pressed", String(isActive));
  }
  for (const selector of [".frame", ".editor"]) part(selector).inert = session.isSaving;
}

/**
 * The node draws the saved shapes with their counts, which would be in the way of edited ones.
 * @param {boolean} isEditing
 */
function showImage(isEditing) {
  const drawsRegions = button("regions").getAttribute("aria-pressed") === "true";
  const style = `${session.camera} ${drawsRegions} ${isEditing}`;
  if (style !== imageStyle) openCamera(session.camera, image, drawsRegions, !isEditing);
  imageStyle = style;
}

function showShapeList() {
  const list = part(".shapes");
  // Buttons are reused, so that the keyboard's focus stays.
  while (list.children.length > board.shapes.length) list.lastElementChild?.remove();
  for (const [index, shape] of board.shapes.entries()) {
    const chip = list.children[index] ?? list.appendChild(element("button"));
    chip.className = shape.key;
    chip.textContent = shape.name.trim() || nounOf(shape);
    chip.setAttribute("aria-pressed", String(shape === board.selected));
  }
}

/** @param {Shape | null} shape */
function showSelection(shape) {
  part(".selection").hidden = shape === null;
  if (shape === null) {
    part(".hint").textContent = board.shapes.length > 0 ? "Select a shape to move, rename or delete it." : "";
    return;
  }

  part(".hint").textContent = board.isDrawing ? DRAWING_HINTS[nounOf(shape)] : `Drag a corner, or the whole shape. ${isGround(shape) ? grid.caption : ""}`;
  if (board.blindAreas[0]?.length) part(".hint").textContent += ` ${BLIND_HINT}`;
  part(".naming").hidden = isGround(shape);
  for (const [index, name] of SIDE_INPUTS.entries()) {
    part(`.${name}`).hidden = !shape.sides;
    if (shape.sides && input(name).value !== shape.sides[index]) input(name).value = shape.sides[index];
  }
  if (input("name").value !== shape.name) input("name").value = shape.name;
  input("motion").checked = shape.key === "ignore_motion";
  part(".motion").hidden = nounOf(shape) !== "area";
  button("turn").hidden = !isLine(shape) || !isComplete(shape);
  button("undo").hidden = !board.isDrawing || shape.points.length === 0;
}

/** Returns a notice for each total that saving would restart. */
function restartNotices() {
  if (!isLive) return []; // a study is counted again
  const successors = newCounters(session.draft).filter((shape) => shape.savedName || savedCounterNames().includes(shape.name.trim()));
  return successors.map((shape) => `The total of the ${shape.savedName ? "renamed" : "new"} ${nounOf(shape)} ${shape.name.trim()} starts at 0.`);
}

function showSaving() {
  const problem = problemOf(session.draft, session.params) || ("ground" in session.changes ? grid.problem : "");
  const isChanged = session.hasChanges;
  let message = session.outcome || (isChanged ? ["Unsaved changes.", ...restartNotices(), ...meaningNotices()].join(" ") : "");
  if (session.refusal && !session.outcome && (isChanged || session.hasWatch)) {
    message = `Cannot be saved here: ${session.refusal}`;
    snippets.open ||= isChanged;
  }
  if (problem && !board.isDrawing) message = problem;
  setText(part(".outcome"), session.isSaving ? "Saving…" : message);
  button("save").disabled = !isChanged || problem !== "";
  button("discard").disabled = !isChanged;
}

/**
 * Leaves unchanged text alone, so that it stays selected, and a screen reader does not repeat it.
 * @param {HTMLElement} target
 * @param {string} text
 */
function setText(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

/** @param {Shape | null} shape */
function showSnippets(shape) {
  const [cameraName] = session.camera.split("@");
  const file = isLive ? `node.toml on ${session.node}` : "study.toml";
  let action = session.hasWatch ? `In ${file}, replace these lines` : `Add these lines to ${file}`;
  let text = watchTable(session.app, cameraName, withChanges(session.params, session.changes));
  if (session.isCustom) {
    // The application's other parameters may be secret, so the page does not have them.
    action = `In ${file}, set these keys in the params of [apps.${session.app}]`;
    text = tomlEntries(session.changes) || "# nothing has changed";
  }
  setText(part(".how"), `${action}, then ${isLive ? "reload or restart that node" : "run the survey again"}.`);
  setText(part("pre"), text);

  const python = shape && isCounter(shape) ? code(nounOf(shape), shape.points) : "";
  setText(part("output"), python);
  for (const line of viewer.querySelectorAll(".python")) line.toggleAttribute("hidden", python === "");
  for (const copyButton of viewer.querySelectorAll(".copy")) copyButton.textContent = "Copy";
}

/**
 * Registers an action, after which everything is shown again.
 * @param {Element} target
 * @param {string} eventType
 * @param {(event: Event) => void} action
 */
function on(target, eventType, action) {
  target.addEventListener(eventType, (event) => {
    action(event);
    onEdit();
  });
}

for (const tool of tools) {
  on(tool, "click", () => {
    const wasActive = tool.getAttribute("aria-pressed") === "true";
    board.select(null);
    if (wasActive || session.isSaving) return;
    const shape = /** @type {Shape} */ ({ key: tool.getAttribute("data-key"), name: "", points: [] });
    shape.name = freeName(nounOf(shape), [...savedCounterNames(), ...board.shapes.map((other) => other.name)]);
    if (isGround(shape)) Object.assign(shape, { name: "ground", sides: ["", ""] });
    const ground = isGround(shape) && board.shapes.find(isGround); // a camera has only one
    if (ground) board.select(ground);
    else board.beginDrawing(shape);
    boardElement.focus({ preventScroll: true });
  });
}
on(part(".shapes"), "click", (event) => {
  const shape = board.shapes[[...part(".shapes").children].indexOf(/** @type {Element} */ (event.target))];
  if (shape && shape !== board.selected) board.select(shape);
});
on(input("name"), "input", () => Object.assign(board.selected ?? {}, { name: input("name").value }));
on(input("motion"), "change", () => Object.assign(board.selected ?? {}, { key: input("motion").checked ? "ignore_motion" : "ignore" }));
for (const name of SIDE_INPUTS) {
  on(input(name), "input", () => Object.assign(board.selected ?? {}, { sides: SIDE_INPUTS.map((side) => input(side).value) }));
}
on(input("classes"), "input", () => Object.assign(session.draft, { classes: input("classes").value }));
on(input("score"), "input", () => Object.assign(session.draft, { score: input("score").value }));
on(button("turn"), "click", () => board.selected?.points.reverse());
on(button("undo"), "click", () => board.selected?.points.pop());
on(button("delete"), "click", () => board.remove());
on(button("done"), "click", () => board.select(null));
for (const toggle of [button("regions"), button("paths")]) {
  on(toggle, "click", () => toggle.setAttribute("aria-pressed", String(toggle.getAttribute("aria-pressed") !== "true")));
}
button("save").addEventListener("click", save);
on(button("discard"), "click", () => session.discard());
button("close").addEventListener("click", () => viewer.close());

for (const copyButton of viewer.querySelectorAll(".copy")) {
  copyButton.addEventListener("click", async () => {
    const snippet = /** @type {Element} */ (copyButton.previousElementSibling);
    try {
      await navigator.clipboard.writeText(snippet.textContent ?? "");
      copyButton.textContent = "Copied";
    } catch {
      getSelection()?.selectAllChildren(snippet); // the browser does not allow it, so the user copies
    }
  });
}

// A firmware's video may have another aspect ratio than its analysed frames.
image.addEventListener("load", () => {
  part(".frame").style.setProperty("--aspect", String(image.naturalWidth / image.naturalHeight));
});
viewer.addEventListener("pointerdown", (event) => {
  const { left, right, top, bottom } = viewer.getBoundingClientRect();
  const distance = Math.max(left - event.x, event.x - right, top - event.y, event.y - bottom);
  if (event.target === viewer && distance > GRIP_PX) viewer.close();
});
viewer.addEventListener("close", () => {
  board.select(null);
  session.isOpen = false;
  paths.open("");
  showUnsaved();
  imageStyle = "";
  if (isLive) closeCamera(image);
  history.replaceState(null, "", location.pathname);
});
askBeforeLeaving(() => unsavedSessions().length > 0);
