// One camera, large, with the editor of its lines, zones, ignored areas, classes and score.

import { element, readJson } from "/common.js";
import { closeCamera, openCamera } from "/live_images.js";
import { code, freeName, watchTable } from "/shape.js";
import { ShapeBoard } from "/shape_board.js";
import { changedParams, draftOf, isComplete, isCounter, isLine, nounOf, problemOf, withChanges } from "/watch_draft.js";

/** @typedef {import("/watch_draft.js").Params} Params */
/** @typedef {import("/watch_draft.js").Shape} Shape */

/**
 * @typedef {object} Session The editing of one camera. It outlives the dialog while it has changes.
 * @property {string} camera
 * @property {string} app
 * @property {boolean} hasWatch Whether the node runs that application.
 * @property {Params} params As saved.
 * @property {string} revision
 * @property {string} refusal Why the node cannot save.
 * @property {boolean} hasLoadFailed Whether the last attempt to read the settings has failed.
 * @property {string} outcome Of the last attempt to save.
 * @property {boolean} isSaving
 * @property {import("/watch_draft.js").Draft} draft
 */

const SAVE_TIMEOUT_MS = 180000; // a new class may need another model
/** @type {Record<string, string>} */
const DRAWING_HINTS = {
  line: "Drag to draw the counting line. The arrow shows the direction that counts as in.",
  zone: "Click or tap the corners of the zone, on the ground. Then choose Done.",
  area: "Click or tap the corners of the area to ignore. Then choose Done.",
};

const viewer = /** @type {HTMLDialogElement} */ (document.getElementById("viewer"));
const part = (/** @type {string} */ selector) => /** @type {HTMLElement} */ (viewer.querySelector(selector));
const button = (/** @type {string} */ name) => /** @type {HTMLButtonElement} */ (part(`button.${name}`));
const input = (/** @type {string} */ name) => /** @type {HTMLInputElement} */ (part(`[name=${name}]`));
const image = /** @type {HTMLImageElement} */ (part("img"));
const snippets = /** @type {HTMLDetailsElement} */ (part("details"));
const boardElement = /** @type {SVGSVGElement} */ (viewer.querySelector("svg"));
const tools = [...viewer.querySelectorAll("[data-key]")];
const board = new ShapeBoard(boardElement, onEdit);

/** @type {Map<string, Session>} */
const sessions = new Map();
/** @type {Session} */
let session;
let imageStyle = "";

const changes = () => changedParams(session.draft, session.params);
const hasChanges = () => Object.keys(changes()).length > 0;
const watchPath = (/** @type {Session} */ { camera }) => `/cameras/${encodeURIComponent(camera)}/watch`;

/**
 * Opens the live view of a camera.
 * @param {string} name
 * @param {{cameras: Record<string, any>}} status The response of /cameras.
 */
export function open(name, status) {
  if (viewer.open) return;
  const { camera } = status.cameras[name];
  const apps = Object.values(status.cameras).flatMap((entry) => Object.keys(entry.applications));
  const [cameraName] = name.split("@");
  const [app, params] = camera.watch ?? [freeName(cameraName, apps), { classes: ["person"] }];
  const fresh = { camera: name, app, hasWatch: Boolean(camera.watch), params, revision: "", refusal: "" };
  session = sessions.get(name) ?? { ...fresh, hasLoadFailed: false, outcome: "", isSaving: false, draft: draftOf(params) };

  const aspect = camera.width && camera.height ? camera.width / camera.height : 16 / 9;
  part(".frame").style.setProperty("--aspect", String(aspect));
  part("h2").textContent = camera.title || name;
  image.alt = `live view of ${camera.title || name}`;
  snippets.open = false;
  history.replaceState(null, "", `#camera=${encodeURIComponent(name)}`);
  viewer.showModal();
  showDraft();
  if (!sessions.has(name)) loadSettings(session);
}

/**
 * Reads the revision, and the parameters as the node that would save them has them.
 * @param {Session} target
 */
async function loadSettings(target) {
  try {
    const settings = await readJson(watchPath(target));
    target.refusal = settings.refusal;
    // Save asks another node again, so that a drawing survives until that node allows edits.
    target.hasLoadFailed = target.camera.includes("@") && !settings.app;
    if (settings.app) adopt(target, settings);
  } catch (error) {
    target.refusal = /** @type {Error} */ (error).message;
    target.hasLoadFailed = true;
  }
  if (target === session) show();
}

/**
 * Reads the revision that an earlier load could not give, and keeps the draft.
 * Throws if the node cannot save, or if the edits would replace settings that the user has not seen.
 * @param {Session} target
 * @param {Params} edits
 */
async function loadRevision(target, edits) {
  const settings = await readJson(watchPath(target));
  if (settings.refusal) throw new Error(settings.refusal);

  const differences = changedParams(draftOf(settings.params), target.params);
  const conflict = Object.keys(edits).find((key) => key in differences);
  if (conflict) throw new Error(`the node's setting "${conflict}" has changed meanwhile; choose Discard to load it`);

  target.revision = settings.revision;
  target.refusal = "";
  target.hasLoadFailed = false;
}

/**
 * Takes the node's settings. The draft starts again from them if they are not those that it knows.
 * @param {Session} target
 * @param {{app: string, params: Params, revision: string}} settings
 */
function adopt(target, settings) {
  const differences = changedParams(draftOf(settings.params), target.params);
  target.params = withChanges(target.params, differences);
  target.app = settings.app;
  target.revision = settings.revision;
  if (Object.keys(differences).length > 0) {
    target.draft = draftOf(target.params);
    if (target === session) showDraft();
  }
}

async function save() {
  const target = session;
  board.select(null);
  target.isSaving = true;
  const edits = changes();
  show();
  try {
    if (target.hasLoadFailed) await loadRevision(target, edits);
    const body = JSON.stringify({ revision: target.revision, params: edits });
    const headers = { "Content-Type": "application/json" };
    const signal = AbortSignal.timeout(SAVE_TIMEOUT_MS);
    const settings = await readJson(watchPath(target), { method: "PUT", headers, body, signal });
    adopt(target, settings);
    sessions.delete(target.camera);
    target.refusal = settings.refusal;
    target.outcome = ["Saved.", ...settings.warnings].join(" ");
  } catch (error) {
    target.outcome = `Not saved: ${/** @type {Error} */ (error).message}`;
    snippets.open = true;
  }
  target.isSaving = false;
  show();
}

function discard() {
  session.draft = draftOf(session.params);
  session.outcome = "";
  showDraft();
  loadSettings(session);
}

function onEdit() {
  if (hasChanges()) session.outcome = "";
  show();
}

/** Fills in all controls from a new draft. */
function showDraft() {
  board.select(null);
  board.shapes = session.draft.shapes;
  input("classes").value = session.draft.classes;
  input("score").value = session.draft.score;
  show();
}

function show() {
  if (!viewer.open) return;
  const isEditing = board.selected !== null || hasChanges();
  showImage(isEditing);
  board.labelsCounters = isEditing;
  board.render();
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

  part(".hint").textContent = board.isDrawing ? DRAWING_HINTS[nounOf(shape)] : "Drag a corner, or the whole shape.";
  if (input("name").value !== shape.name) input("name").value = shape.name;
  input("motion").checked = shape.key === "ignore_motion";
  part(".motion").hidden = isCounter(shape);
  button("turn").hidden = !isLine(shape) || !isComplete(shape);
  button("undo").hidden = !board.isDrawing || shape.points.length === 0;
}

function showSaving() {
  const problem = problemOf(session.draft);
  const isChanged = hasChanges();
  let message = session.outcome || (isChanged ? "Unsaved changes." : "");
  if (isChanged && session.refusal && !session.outcome) {
    message = `Cannot be saved here: ${session.refusal}.`;
    snippets.open = true;
  }
  if (problem && !board.isDrawing) message = problem;
  part(".outcome").textContent = session.isSaving ? "Saving…" : message;
  button("save").disabled = !isChanged || problem !== "" || (session.revision === "" && !session.hasLoadFailed);
  button("discard").disabled = !isChanged;
}

/** @param {Shape | null} shape */
function showSnippets(shape) {
  const [cameraName, node] = session.camera.split("@");
  const file = node ? `node.toml on ${node}` : "node.toml";
  const action = session.hasWatch ? `In ${file}, replace these lines` : `Add these lines to ${file}`;
  part(".how").textContent = `${action}, then reload or restart the node.`;
  part("pre").textContent = watchTable(session.app, cameraName, withChanges(session.params, changes()));

  const python = shape && isCounter(shape) ? code(nounOf(shape), shape.points) : "";
  part("output").textContent = python;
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
    shape.name = freeName(nounOf(shape), board.shapes.map((other) => other.name));
    board.beginDrawing(shape);
    boardElement.focus({ preventScroll: true });
  });
}
on(part(".shapes"), "click", (event) => {
  const shape = board.shapes[[...part(".shapes").children].indexOf(/** @type {Element} */ (event.target))];
  if (shape && shape !== board.selected) board.select(shape);
});
on(input("name"), "input", () => Object.assign(board.selected ?? {}, { name: input("name").value }));
on(input("motion"), "change", () => Object.assign(board.selected ?? {}, { key: input("motion").checked ? "ignore_motion" : "ignore" }));
on(input("classes"), "input", () => Object.assign(session.draft, { classes: input("classes").value }));
on(input("score"), "input", () => Object.assign(session.draft, { score: input("score").value }));
on(button("turn"), "click", () => board.selected?.points.reverse());
on(button("undo"), "click", () => board.selected?.points.pop());
on(button("delete"), "click", () => board.remove());
on(button("done"), "click", () => board.select(null));
on(button("regions"), "click", () => {
  const wasPressed = button("regions").getAttribute("aria-pressed") === "true";
  button("regions").setAttribute("aria-pressed", String(!wasPressed));
});
button("save").addEventListener("click", save);
button("discard").addEventListener("click", discard);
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
  if (event.target === viewer) viewer.close();
});
viewer.addEventListener("close", () => {
  board.select(null);
  if (hasChanges()) sessions.set(session.camera, session);
  else sessions.delete(session.camera);
  imageStyle = "";
  closeCamera(image);
  history.replaceState(null, "", location.pathname);
});
