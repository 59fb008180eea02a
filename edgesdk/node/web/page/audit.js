// The page Audit: the owner tallies crossings in recorded video, and compares them with the counts.
// Its ?tally= is the id of the open one. The node's boxes and counts are never shown with the video.

import { ClassChoice } from "/audit_classes.js";
import { CrossingList } from "/audit_list.js";
import { RECOUNT_HINT, reportElements } from "/audit_report.js";
import { TallySession } from "/audit_tally.js";
import { svg } from "/chart.js";
import { element, readJson, showNavigation } from "/common.js";
import { NodeTime } from "/node_time.js";
import { Player } from "/player.js";
import { address, cameraAddress, duration, getJson, MINUTE, postJson, save, showText } from "/recordings.js";
import { arrow } from "/shape.js";
import { askBeforeLeaving } from "/shared/user_work.js";
import { offerStoredCameras } from "/stored_cameras.js";

/** @typedef {import("/audit_tally.js").Tally} Tally */
/** @typedef {import("/stored_cameras.js").Source} Source */
/**
 * @typedef {object} Moment A recorded frame, and what the camera counts now.
 * @property {number} ms
 * @property {Map<string, [number, number][]>} lines By name.
 * @property {[string, number][]} placed When each line was drawn, moved or renamed, the latest first.
 * @property {string[]} classes
 */

const KEYS = "1234567890qwertyuiop"; // in and out of the first line, then of the second
const DIRECTIONS = ["in", "out"];
const ACTION_KEYS = /** @type {Record<string, string>} */ ({ " ": "play", ArrowLeft: "back", ArrowRight: "forward", Backspace: "undo" });
const SKIP_MS = 5000;
const PROPOSED_MS = 10 * MINUTE;

const byId = (/** @type {string} */ id) => /** @type {HTMLInputElement} */ (document.getElementById(id));
const form = /** @type {HTMLFormElement} */ (document.getElementById("begin"));
const video = /** @type {HTMLVideoElement} */ (document.querySelector("video"));
const image = /** @type {HTMLImageElement} */ (document.querySelector("img"));
const report = (/** @type {string} */ message) => showText(byId("note"), message);

/** @type {TallySession | null} */
let session = null;
/** @type {{line: string, direction: string, button: HTMLButtonElement, total: HTMLElement}[]} */
const keys = [];
let positionMs = 0;
let time = new NodeTime("UTC"); // until the node has named its zone
/** The crossings that the list and the comparison show. @type {Tally["crossings"] | null} */
let shownCrossings = null;
const classChoice = new ClassChoice(byId("classes"), byId("class"));
const crossingList = new CrossingList(byId("crossing-rows"), {
  timeText: (ms) => time.text(ms),
  replay(ms) {
    play(ms - SKIP_MS);
    byId("clock").scrollIntoView({ block: "nearest" });
  },
  remove: (crossing) => session?.edit(crossing, false),
});

// Its layer of boxes is not on the page.
const player = new Player(video, svg("svg", {}), {
  started() {},
  progressed(/** @type {number} */ ms) {
    positionMs = Math.round(ms);
    session?.watch(positionMs);
    show();
  },
  ended: () => pause("End of the recording."),
  failed: pause,
});

/** @param {Tally} tally */
const watchedText = (tally) => duration(tally.watched.reduce((sum, [from, to]) => sum + to - from, 0));

function show() {
  if (session === null) return;
  const { tally, failure, isSaved, rival } = session;
  if (rival) player.pause();
  byId("clock").textContent = `${tally.title || tally.camera}, ${time.text(positionMs)}`;
  byId("play").textContent = player.isPlaying ? "Pause" : "Play";
  byId("undo").disabled = !session.canUndo;
  byId("state").textContent = `${watchedText(tally)} watched. ${failure ? "" : isSaved || player.isPlaying ? "Saved as you go." : "Saving…"}`;
  showText(byId("failure"), failure && !rival ? `Not saved: ${failure}` : "");
  byId("rival").hidden = !rival;
  byId("controls").inert = Boolean(rival);
  if (rival) byId("unsaved-count").textContent = String(session.unsavedCrossings.length);
  for (const { line, button } of keys) button.disabled = !tally.lines.includes(line);
  if (tally.crossings !== shownCrossings) showCrossings(tally.crossings);
}

/** @param {Tally["crossings"]} crossings */
function showCrossings(crossings) {
  shownCrossings = crossings;
  byId("result").replaceChildren(); // it is of other crossings
  byId("crossings").hidden = crossings.length === 0;
  crossingList.show(crossings);
  for (const { line, direction, total } of keys) {
    total.textContent = ` ${crossings.filter((crossing) => crossing[1] === line && crossing[2] === direction).length}`;
  }
}

/** @param {number} ms */
function play(ms) {
  if (session === null) return;
  report("");
  byId("result").replaceChildren(); // it would show where to tally
  session.watch(null);
  positionMs = ms; // a further skip may come before the first frame
  player.play(session.tally, ms);
  show();
}

function pause(message = "") {
  player.pause();
  report(message);
  session?.save();
  show();
}

/**
 * @param {Source} source
 * @param {number} ms
 * @returns {Promise<Moment>}
 */
async function momentOf(source, ms) {
  /** @type {{utc_ns: string, lines?: Record<string, [number, number][]>, lines_since_ms?: Record<string, number>, classes?: string[]}} */
  const frame = await getJson(cameraAddress(source, `${ms}.json`));
  if (!frame.lines) throw new Error("The camera's node is too old for an audit. Upgrade it.");
  const entries = Object.entries(frame.lines);
  const shortName = (/** @type {string} */ name) => name.slice(name.indexOf(".") + 1); // without the application
  const isUnique = (/** @type {string} */ name) => entries.filter(([other]) => shortName(other) === shortName(name)).length === 1;
  const shownName = (/** @type {string} */ name) => (isUnique(name) ? shortName(name) : name);
  return {
    ms: Number(BigInt(frame.utc_ns) / 1000000n),
    lines: new Map(entries.map(([name, ends]) => [shownName(name), ends])),
    placed: Object.entries(frame.lines_since_ms ?? {}).sort(([, a], [, b]) => b - a).map(([name, sinceMs]) => [shownName(name), sinceMs]),
    classes: frame.classes ?? [],
  };
}

/** @param {Moment["lines"]} lines */
function drawLines(lines) {
  const aspect = image.naturalWidth / image.naturalHeight;
  image.parentElement?.style.setProperty("--aspect", String(aspect));
  const percent = (/** @type {number[]} */ point) => point.map((share) => `${100 * share}%`);
  const parts = [];
  for (const [name, ends] of lines) {
    const [middle, tip] = arrow([ends[0], ends[1]], aspect, 0.04).map(percent);
    for (const [[x1, y1], [x2, y2]] of [ends.map(percent), [middle, tip]]) parts.push(svg("line", { x1, y1, x2, y2 }));
    parts.push(svg("circle", { cx: tip[0], cy: tip[1], r: 4 }), svg("text", { x: tip[0], y: tip[1], dy: -8 }, `${name} in`));
  }
  byId("lines").replaceChildren(...parts);
}

/**
 * Returns a line's buttons, and the box that says whether it is judged.
 * @param {TallySession} owner
 * @param {string} line
 */
function keyRow(owner, line) {
  const { tally } = owner;
  const box = Object.assign(element("input"), { type: "checkbox", checked: tally.lines.includes(line) });
  box.addEventListener("change", () => {
    const isNeeded = tally.crossings.some((crossing) => crossing[1] === line) || String(tally.lines) === line;
    box.checked ||= isNeeded;
    tally.lines = [...tally.lines.filter((other) => other !== line), ...(box.checked ? [line] : [])];
    byId("result").replaceChildren();
    owner.changed();
  });
  const row = element("div", "tools");
  row.appendChild(element("label", "check")).append(box, line);

  for (const direction of DIRECTIONS) {
    const button = Object.assign(element("button"), { type: "button", ariaLabel: `${line} ${direction}` });
    const total = element("span");
    button.append(keys.length < KEYS.length ? element("kbd", "", KEYS[keys.length]) : "", direction, total);
    button.addEventListener("click", () => owner.edit([positionMs, line, direction, classChoice.selected], true));
    keys.push({ line, direction, button, total });
    row.append(button);
  }
  return row;
}

/**
 * @param {string} id
 * @param {Tally} tally
 * @param {Moment} moment
 */
function open(id, tally, moment) {
  const opened = new TallySession(id, tally, show);
  session = opened;
  positionMs = moment.ms;
  history.replaceState(null, "", address("/audit", { tally: id }));
  image.addEventListener("load", () => drawLines(moment.lines));
  image.src = cameraAddress(tally, `${moment.ms}.jpg`);
  byId("keys").replaceChildren(...[...new Set([...moment.lines.keys(), ...tally.lines])].map((line) => keyRow(opened, line)));
  classChoice.offer([...moment.classes, ...tally.crossings.map((crossing) => crossing[3])]);
  byId("download").setAttribute("href", `${opened.path}.csv`);
  byId("choice").hidden = true;
  byId("tallying").hidden = false;
  show();
}

/** @param {Source} source */
async function begin(source) {
  const wantedMs = time.fromInput(form.from.value);
  const moment = await momentOf(source, wantedMs);
  if (moment.lines.size === 0) throw new Error(`${source.title} has no line. Draw one on the page ${document.querySelector("nav a")?.textContent}.`);
  const id = `${Date.now()}-${Math.random().toString(36).slice(2, 8)}`;
  const tally = { ...source, lines: [...moment.lines.keys()], watched: [], crossings: [], revision: 0 };
  open(id, tally, moment);
  const notes = Math.abs(moment.ms - wantedMs) > MINUTE ? ["That time is not recorded. This is the nearest video."] : [];
  const newer = moment.placed.filter(([, sinceMs]) => sinceMs > moment.ms + SKIP_MS);
  if (newer.length > 0) {
    const names = newer.map(([name]) => name).join(", ");
    notes.push(`This video is from before the last edit of ${names}, at ${time.text(newer[0][1])}, so Compare cannot judge that. ${RECOUNT_HINT}`);
  }
  showText(byId("caution"), notes.join(" "));
}

/**
 * Proposes a start at which the camera had its present lines.
 * @param {Source} source
 * @param {number} usualMs
 */
async function proposeStart(source, usualMs) {
  const before = form.from.value;
  const moment = await momentOf(source, usualMs).catch(() => null); // beginning the tally shows the error
  const [[name, sinceMs] = ["", 0]] = moment?.placed ?? [];
  if (form.from.value !== before) return; // the user has entered a time
  form.from.value = time.toInput(Math.max(usualMs, sinceMs));
  showText(byId("caution"), sinceMs > usualMs ? `The line ${name} was edited at ${time.text(sinceMs)}, so the tally begins there.` : "");
}

/** @param {Record<string, Tally>} tallies */
function listTallies(tallies) {
  const rows = Object.entries(tallies).reverse().map(([id, tally]) => {
    const start = tally.watched[0]?.[0];
    const link = Object.assign(element("a", "", `${tally.title || tally.camera}${start ? `, ${time.text(start)}` : ""}`), { href: address("/audit", { tally: id }) });
    const remove = Object.assign(element("button", "needs-edit", "Delete"), { type: "button" });
    const row = element("tr");
    remove.addEventListener("click", () => {
      if (confirm(`Delete the tally of ${link.textContent}?`)) readJson(`/tallies/${id}`, { method: "DELETE" }).then(() => row.remove(), (error) => report(error.message));
    });
    for (const content of [link, watchedText(tally), String(tally.crossings.length), remove]) row.insertCell().append(content);
    return row;
  });
  byId("saved").querySelector("tbody")?.replaceChildren(...rows);
  byId("saved").hidden = rows.length === 0;
}

async function load() {
  const [{ tallies, notes, time_zone: timeZone }, status] = await Promise.all([getJson("/tallies"), readJson("/cameras")]);
  report(status.may_edit ? notes.join(" ") : "Your account may not edit, so it can compare saved tallies, but make none.");
  time = new NodeTime(timeZone);
  byId("zone").textContent = `Time zone: ${time.name}`;
  const query = new URLSearchParams(location.search);
  const id = query.get("tally") ?? "";
  if (Object.hasOwn(tallies, id)) {
    /** @type {Tally} */
    const tally = tallies[id];
    const ms = tally.watched.at(-1)?.[1] ?? tally.crossings.at(-1)?.[0] ?? Date.now();
    // A tally outlives its video.
    const moment = await momentOf(tally, ms).catch((error) => {
      report(error.message);
      return { ms, lines: new Map(), placed: [], classes: [] };
    });
    open(id, tally, moment);
    return;
  }

  listTallies(tallies);
  const sources = await offerStoredCameras(form.camera);
  if (sources.length === 0) report('No camera is recorded yet. Give one a retention period, such as keep = "7d".');
  form.camera.selectedIndex = Math.max(0, sources.findIndex(({ camera }) => camera === query.get("camera")));
  const usualMs = status.study?.periods[0][0] ?? Date.now() - PROPOSED_MS;
  let isTimeChosen = false;
  const propose = () => isTimeChosen || sources.length === 0 || proposeStart(sources[form.camera.selectedIndex], usualMs);
  form.from.addEventListener("input", () => { isTimeChosen = true; });
  form.camera.addEventListener("change", propose);
  await propose();
  form.hidden = !status.may_edit;
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    begin(sources[form.camera.selectedIndex]).catch((error) => report(error.message));
  });
}

/** Returns the session once the node has all of it. Throws. */
async function savedSession() {
  const current = /** @type {TallySession} */ (session);
  pause();
  await current.save();
  if (current.failure) throw new Error(`The tally is not saved: ${current.failure}`);
  if (current.tally.revision === 0) throw new Error("The tally is empty. Play some video first.");
  return current;
}

async function compare() {
  const { path, tally } = await savedSession();
  const { crossings } = tally;
  byId("result").replaceChildren(element("p", "hint", "Comparing…"));
  const comparison = await postJson(`${path}/comparison`, {}).finally(() => byId("result").replaceChildren());
  if (player.isPlaying || tally.crossings !== crossings) return;
  byId("result").replaceChildren(...reportElements(comparison, tally.node, time));
  byId("result").scrollIntoView({ block: "nearest" });
}

/** @type {Record<string, () => void>} */
const actions = {
  play: () => (player.isPlaying ? pause() : play(positionMs)),
  back: () => play(positionMs - SKIP_MS),
  forward: () => play(positionMs + SKIP_MS),
  undo: () => session?.undo(),
  "add-own": () => session?.adoptRival(true),
  "discard-own": () => session?.adoptRival(false),
  compare: () => compare().catch((error) => report(error.message)),
  download: () => savedSession().then(({ path }) => save(`${path}.csv`), (error) => report(error.message)),
};
for (const [id, action] of Object.entries(actions)) {
  byId(id).addEventListener("click", (event) => {
    event.preventDefault();
    action();
  });
}
byId("speed").addEventListener("change", () => {
  video.defaultPlaybackRate = Number(byId("speed").value); // for the clips that follow
  video.playbackRate = video.defaultPlaybackRate;
  byId("speed").blur();
});
addEventListener("keydown", (event) => {
  if (session === null || session.rival || event.target === byId("class") || event.ctrlKey || event.metaKey || event.altKey) return;
  // The position of a digit counts, since some layouts need Shift for it.
  const character = /^(Digit|Numpad)\d$/.test(event.code) ? event.code.slice(-1) : event.key.toLowerCase();
  const target = byId(ACTION_KEYS[event.key] ?? "") ?? (character.length === 1 && (keys[KEYS.indexOf(character)]?.button ?? classChoice.buttonOf(character)));
  if (!target) return;
  event.preventDefault();
  if (!event.repeat) target.click();
});
// Space would also press the button that has the focus.
addEventListener("keyup", (event) => session && !session.rival && event.key === " " && event.target !== byId("class") && event.preventDefault());
document.addEventListener("visibilitychange", () => document.hidden && player.isPlaying && pause());
askBeforeLeaving(() => session?.isSaved === false);
showNavigation();
load().catch((error) => report(error.message));
