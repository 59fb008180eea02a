// The controls that mark an event as wrong or as another class, and take the mark back.

import { element } from "/common.js";
import { classesOf, refreshLearning } from "/learning.js";
import { address, getJson, postJson } from "/recordings.js";

/**
 * @typedef {object} ListedEvent
 * @property {string} id
 * @property {string} node
 * @property {string} camera
 * @property {string} app
 * @property {string} output
 * @property {string} label
 * @property {number} track
 * @property {number} start_us
 * @property {number[] | null} box
 * @property {boolean} is_wrong
 * @property {string} correct_label
 */

/** @type {WeakMap<Element, {event: ListedEvent, show: () => void}>} */
const controls = new WeakMap();

/**
 * Returns whether event has this mark now; null if the node does not say.
 * @param {ListedEvent} event
 * @param {string} verdict
 * @param {string} label
 */
async function hasMark(event, verdict, label) {
  const from = Math.floor(event.start_us / 1000);
  const page = await getJson(address("/past/events", { camera: event.camera, from, to: from + 1 })).catch(() => null);
  /** @type {ListedEvent | undefined} */
  const stored = page?.events.find((/** @type {ListedEvent} */ other) => other.id === event.id && other.node === event.node);
  return stored ? stored.is_wrong === (verdict === "wrong") && stored.correct_label === label : null;
}

/**
 * Stores a mark, and shows it on all listed events of the track.
 * @param {ListedEvent} event
 * @param {string} verdict
 * @param {string} correct_label
 */
async function storeMark(event, verdict, correct_label) {
  const { node, camera, app, output, label, track, start_us } = event;
  const body = { camera, app, output, label, track, start_us, verdict, correct_label };
  const marked = await postJson("/past/marks", body, node).catch(async (error) => {
    const isStored = await hasMark(event, verdict, correct_label); // only the answer may have been lost
    if (!isStored) throw new Error(`${isStored === null ? "Perhaps not" : "Not"} saved: ${error.message}`);
    return { start_us, end_us: start_us };
  });

  for (const tools of document.querySelectorAll(".marking")) {
    const control = controls.get(tools);
    if (!control) continue;
    const other = control.event;
    const hasSameId = other.node === node && other.camera === camera && other.app === app && other.track === track;
    if (hasSameId && marked.start_us <= other.start_us && other.start_us <= marked.end_us) {
      Object.assign(other, { is_wrong: verdict === "wrong", correct_label });
      control.show();
    }
  }
  refreshLearning();
}

// Unmarking a paused frame also removes the mark of its event.
document.addEventListener("framemarked", async (change) => {
  refreshLearning();
  const { camera, verdict } = /** @type {CustomEvent} */ (change).detail;
  if (verdict !== "none") return;

  const listed = [...document.querySelectorAll(".marking")].flatMap((tools) => controls.get(tools) ?? []);
  const marked = listed.filter(({ event }) => event.is_wrong && event.camera === camera);
  for (const { event, show } of marked) {
    if (await hasMark(event, "right", "")) Object.assign(event, { is_wrong: false, correct_label: "" });
    show();
  }
});

/** @param {ListedEvent} event */
export function markTools(event) {
  if (!event.box) return element("p", "hint", `To mark such events, let the application ${event.app} return its tracks.`);

  const tools = element("div", "tools marking");
  const button = Object.assign(element("button"), { type: "button" });
  const select = Object.assign(element("select"), { ariaLabel: "Other class", hidden: true });
  const status = Object.assign(element("p"), { role: "status" });
  let saving = Promise.resolve(); // arrow keys choose several classes in a row, and the last must win

  function show() {
    button.textContent = event.is_wrong ? "Unmark" : "Mark as wrong";
    select.value = event.correct_label;
    status.textContent = event.is_wrong ? `Marked as ${event.correct_label || "wrong"}` : "";
  }

  /** @param {string} verdict @param {string} label */
  function mark(verdict, label) {
    status.textContent = "Saving…";
    saving = saving.then(() => storeMark(event, verdict, label)).catch((error) => {
      show();
      status.textContent = error.message;
    });
  }

  button.addEventListener("click", () => mark(event.is_wrong ? "right" : "wrong", ""));
  select.addEventListener("change", () => mark("wrong", select.value));
  classesOf(event.node, event.camera).then((classes) => {
    const others = classes.filter((name) => name !== event.label);
    const prompt = Object.assign(new Option("Other class", ""), { disabled: true });
    select.append(prompt, ...others.map((name) => new Option(name, name)));
    select.hidden = !others.length;
    select.value = event.correct_label;
  });

  tools.append(button, select, status);
  controls.set(tools, { event, show });
  show();
  return tools;
}
