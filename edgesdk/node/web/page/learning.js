// The panel of each camera that has marks: it starts learning, and shows its progress and report.

import { element } from "/common.js";
import { SECOND, address, cameraAddress, duration, localTime, nameOf, pollJson, postJson, withLocalTimes } from "/recordings.js";
import { Poller } from "/shared/polling.js";
import { keepingPlace } from "/shared/user_work.js";
import { loadThumbnail } from "/thumbnails.js";

/**
 * @typedef {{change: string, label: string, line: string, direction: string, utc_ns: number,
 *   box: number[] | null, marked: boolean}} Change
 * @typedef {{id: string, label: string, correct_label: string, utc_ns: number, box: number[]}} Suspect
 * @typedef {{created_ns: number, marks: number, corrected_marks: number, boxes: number | null, tested_seconds: number,
 *   unchanged_events: number, suspects: Suspect[], changes: Change[], concerns: string[], notes: string[]}} Report
 * @typedef {{node: string, camera: string, title: string, classes: string[], marks: number, step: string,
 *   share: number | null, error: string, outcome: string, report: Report | null, updates: string[]}} Camera
 */

const IDLE_POLL_MS = 30 * SECOND;
const RECENT_MS = 3600 * SECOND; // an older report is folded, unless it awaits confirmation
const WARNING = "People who differ from the usual ones may be missed, so review what vanishes.";
const SUSPECT_HINT = "If a mark was a mistake, choose Unmark. The camera then learns again without it.";
const UNDO_HINT =
  "Undo does not change stored events and counts: they still lack what the update removed. " +
  "The command edgesdk counts --recompute counts those recordings again without it.";
/** @type {Record<string, string>} */
const OUTCOMES = { accepted: "Applied", unconfirmed: "Not applied: it needs your confirmation", refused: "Not applied", undone: "Undone" };

const container = /** @type {HTMLElement} */ (document.getElementById("learning"));
const failure = element("p", "advice");

/** @type {Camera[]} */
let cameras = [];
/** @type {Map<string, HTMLElement>} by their content, so that an unchanged panel keeps its state */
let panels = new Map();
let refusal = "";
let filter = "";

const poller = new Poller(load);
const firstLoad = new Promise((resolve) => container.addEventListener("loaded", resolve, { once: true }));

/** @param {number} count @param {string} noun */
const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

/** @param {Camera} camera @param {string} action @param {string} text @param {string} [mark] a suspect's id */
function actionButton(camera, action, text, mark) {
  const button = Object.assign(element("button", action === "learn" ? "primary" : "", text), { type: "button" });
  const message = Object.assign(element("p", "advice"), { role: "alert" });
  button.disabled = Boolean(refusal || camera.step);
  button.addEventListener("click", async () => {
    button.disabled = true;
    message.remove();
    try {
      await postJson("/past/learning", { camera: camera.camera, action, mark }, camera.node);
    } catch (error) {
      message.textContent = /** @type {Error} */ (error).message;
      button.parentElement.after(message);
    }
    if (mark) document.dispatchEvent(new Event("unmarked"));
    await refreshLearning();
    button.disabled = false;
  });
  return button;
}

/** @param {...Node} parts */
function row(...parts) {
  const tools = element("div", "tools");
  tools.append(...parts);
  return tools;
}

/** @param {Camera} camera @param {Change | Suspect} subject @param {string} badge @param {string} title */
function card(camera, subject, badge, title) {
  const at = Math.round(subject.utc_ns / 1e6);
  const link = element("a", "thumbnail");
  link.href = address("/past", { node: camera.node, camera: camera.camera, at });
  const image = Object.assign(element("img"), { alt: "" });
  image.addEventListener("error", () => image.replaceWith("No preview"));
  loadThumbnail(image, cameraAddress(camera, `thumbnails/${at}.jpg`, { box: subject.box?.join(",") }));
  link.append(image, element("span", "badge", badge));

  const item = element("li");
  item.append(link, element("b", "", title), element("div", "quiet", localTime(at)));
  return item;
}

/** @param {Camera} camera @param {Change} change */
function changeCard(camera, change) {
  const crossing = change.line && ` crossed ${change.line}${change.direction && ` (${change.direction})`}`;
  const badge = change.marked ? `${change.change}, as marked` : change.change;
  return card(camera, change, badge, `${change.label || "object"}${crossing}`);
}

/** @param {Camera} camera @param {Suspect[]} suspects */
function suspectsView(camera, suspects) {
  const list = element("ul");
  for (const suspect of suspects) {
    const item = card(camera, suspect, "suspect mark", `${suspect.label}, marked as ${suspect.correct_label || "wrong"}`);
    item.append(row(actionButton(camera, "unmark", "Unmark", suspect.id)));
    list.append(item);
  }

  const view = element("div", "suspects");
  view.append(element("p", "", `Check ${suspects.length === 1 ? "this mark" : "these marks"} first. ${SUSPECT_HINT}`), list);
  return view;
}

// A good update also loses the unmarked events of a recurring false object, which only the owner can tell.
/** @param {Report} report */
function confirmationText(report) {
  const losesEvents = report.changes.some(({ change, marked }) => change === "vanishes" && !marked);
  return losesEvents && report.concerns.length === 1 ? "None is real: apply" : "Apply anyway";
}

/** @param {Camera} camera @param {Report} report */
function reportView(camera, report) {
  const createdMs = report.created_ns / 1e6;
  const isUnconfirmed = camera.outcome === "unconfirmed";
  const details = element("details");
  details.open = isUnconfirmed || (camera.outcome !== "undone" && Date.now() - createdMs < RECENT_MS);

  // Release 0.7 counted boxes in place of marks.
  const unit = report.boxes === null ? "Marked boxes" : "Marks";
  let figures = report.marks ? `${unit} corrected: ${report.corrected_marks} of ${report.marks}.` : "";
  if (report.tested_seconds) {
    const changed = counted(report.changes.length, "event");
    figures += ` In ${duration(report.tested_seconds * SECOND)} of other video, ${changed} changed and ${report.unchanged_events} did not.`;
  }
  const list = element("ul");
  list.append(...report.changes.map((change) => changeCard(camera, change)));
  details.append(
    element("summary", "", `Result of ${localTime(createdMs)}. ${OUTCOMES[camera.outcome] ?? camera.outcome}.`),
    report.suspects.length ? suspectsView(camera, report.suspects) : "",
    element("p", "", figures),
    ...report.concerns.map((text) => element("p", "advice", text)),
    ...report.notes.map((text) => element("p", "", withLocalTimes(text))),
    list,
  );
  if (isUnconfirmed) details.append(row(actionButton(camera, "confirm", confirmationText(report))));
  return details;
}

/** @param {Camera} camera */
function panel(camera) {
  const place = cameras.some(({ node }) => node !== camera.node) ? ` on ${camera.node}` : "";
  const marks = element("span", "quiet", `${counted(camera.marks, "mark")}${place}`);
  const section = element("section");
  section.dataset.key = `${camera.node}/${camera.camera}`;
  section.append(row(element("h2", "", nameOf(camera)), marks, actionButton(camera, "learn", "Learn from marks")));
  section.append(element("p", "hint", WARNING));
  if (refusal) section.append(element("p", "hint", `You cannot mark events or learn, because ${refusal}`));
  if (camera.updates.length) {
    section.append(row(element("p", "", `Update in use: ${camera.updates.join(", ")}`), actionButton(camera, "undo", "Undo")));
  }
  if (camera.updates.length || camera.outcome === "undone") section.append(element("p", "hint", UNDO_HINT));
  if (camera.error) section.append(element("p", "advice", `Learning failed: ${camera.error}`));

  if (camera.step) {
    const progress = Object.assign(element("progress"), { ariaLabel: "Learning" });
    if (camera.share !== null) progress.value = camera.share;
    section.append(element("p", "", `In progress: ${camera.step}`), progress);
  } else if (camera.report) {
    section.append(reportView(camera, camera.report));
  }
  return section;
}

function draw() {
  const shown = cameras.filter(({ marks, report, step, error }) => marks || report || step || error);
  // All nodes of a shared camera have its update, which needs only one panel.
  for (const camera of cameras) {
    const isShown = shown.some((other) => other.camera === camera.camera && String(other.updates) === String(camera.updates));
    if (camera.updates.length && !isShown) shown.push(camera);
  }

  const previous = panels;
  panels = new Map();
  for (const camera of shown.filter((one) => !filter || one.camera === filter)) {
    const content = JSON.stringify([camera, refusal]);
    panels.set(content, previous.get(content) ?? panel(camera));
  }
  if (String([...panels.keys()]) !== String([...previous.keys()])) {
    keepingPlace(container, () => container.replaceChildren(...panels.values()));
  }
  document.body.classList.toggle("may-not-edit", Boolean(refusal));
}

/** @param {() => boolean} isCurrent */
async function load(isCurrent) {
  /** @type {{nodes: Record<string, Camera[]>, absent: Record<string, string>, refusal: string}} */
  const status = await pollJson("/past/learning");
  if (!isCurrent()) return 0;

  // A node that is learning may be too busy to answer once.
  const silent = cameras.filter(({ node, step }) => step && node in status.absent);
  cameras = Object.entries(status.nodes).flatMap(([node, list]) => list.map((camera) => ({ ...camera, node })));
  cameras.push(...silent);
  refusal = status.refusal;
  draw();
  failure.textContent = silent.map(({ node }) => `The progress on ${node} is unknown: ${status.absent[node]}.`).join(" ");
  failure.hidden = !failure.textContent;
  container.append(failure);
  container.dispatchEvent(new Event("loaded"));
  return cameras.some(({ step }) => step) ? SECOND : IDLE_POLL_MS;
}

// Loads the panels again: those of one camera, or of all if its name is empty.
export function refreshLearning(camera = filter) {
  filter = camera;
  return poller.refresh();
}

/** @param {string} node @param {string} camera */
export async function classesOf(node, camera) {
  await firstLoad;
  return cameras.find((one) => one.node === node && one.camera === camera)?.classes ?? [];
}
