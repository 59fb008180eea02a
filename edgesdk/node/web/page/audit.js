// The page Audit: the owner tallies crossings in recorded video, and compares them with the counts.
// Its ?tally= is the id of the open one. The node's boxes and counts are never shown with the video.

import { reportElements } from "/audit_report.js";
import { TallySession } from "/audit_tally.js";
import { svg } from "/chart.js";
import { element, readJson, showNavigation } from "/common.js";
import { Player } from "/player.js";
import { address, cameraAddress, duration, getJson, inputTime, localTime, MINUTE, postJson, save, showText } from "/recordings.js";
import { arrow } from "/shape.js";
import { askBeforeLeaving } from "/shared/user_work.js";
import { offerStoredCameras } from "/stored_cameras.js";

/** @typedef {import("/audit_tally.js").Tally} Tally */
/** @typedef {import("/stored_cameras.js").Source} Source */
/** @typedef {{ms: number, lines: Map<string, [number, number][]>}} Moment A recorded frame, and the camera's lines by name. */

const KEYS = "1234567890qwertyuiop"; // in and out of the first line, then of the second
const DIRECTIONS = ["in", "out"];
const BACK_MS = 5000;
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
  const { tally, failure, isSaved } = session;
  byId("clock").textContent = `${tally.title || tally.camera}, ${localTime(positionMs)}`;
  byId("play").textContent = player.isPlaying ? "Pause" : "Play";
  byId("undo").disabled = tally.crossings.length === 0;
  byId("state").textContent = `${watchedText(tally)} watched. ${failure ? `Not saved: ${failure}` : isSaved || player.isPlaying ? "Saved as you go." : "Saving…"}`;
  for (const { line, direction, button, total } of keys) {
    button.disabled = !tally.lines.includes(line);
    total.textContent = ` ${tally.crossings.filter((crossing) => crossing[1] === line && crossing[2] === direction).length}`;
  }
}

/** @param {number} ms */
function play(ms) {
  if (session === null) return;
  report("");
  byId("result").replaceChildren(); // it would show where to tally
  session.watch(null);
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
  /** @type {{utc_ns: string, lines?: Record<string, [number, number][]>}} */
  const frame = await getJson(cameraAddress(source, `${ms}.json`));
  if (!frame.lines) throw new Error("The camera's node is too old for an audit. Upgrade it.");
  const entries = Object.entries(frame.lines);
  const shortName = (/** @type {string} */ name) => name.slice(name.indexOf(".") + 1); // without the application
  const isUnique = (/** @type {string} */ name) => entries.filter(([other]) => shortName(other) === shortName(name)).length === 1;
  return { ms: Number(BigInt(frame.utc_ns) / 1000000n), lines: new Map(entries.map(([name, ends]) => [isUnique(name) ? shortName(name) : name, ends])) };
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
    owner.changed();
  });
  const row = element("div", "tools");
  row.appendChild(element("label", "check")).append(box, line);

  for (const direction of DIRECTIONS) {
    const button = Object.assign(element("button"), { type: "button", ariaLabel: `${line} ${direction}` });
    const total = element("span");
    button.append(keys.length < KEYS.length ? element("kbd", "", KEYS[keys.length]) : "", direction, total);
    button.addEventListener("click", () => {
      tally.crossings.push([positionMs, line, direction, byId("class").value.trim()]);
      owner.changed();
    });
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
  byId("download").setAttribute("href", `${opened.path}.csv`);
  byId("choice").hidden = true;
  byId("tallying").hidden = false;
  show();
}

/** @param {Source} source */
async function begin(source) {
  const wantedMs = new Date(form.from.value).getTime();
  const moment = await momentOf(source, wantedMs);
  if (moment.lines.size === 0) throw new Error(`${source.title} has no line. Draw one on the page ${document.querySelector("nav a")?.textContent}.`);
  const id = `${Date.now()}-${Math.random().toString(36).slice(2, 8)}`;
  const tally = { ...source, lines: [...moment.lines.keys()], watched: [], crossings: [], revision: 0 };
  open(id, tally, moment);
  report(Math.abs(moment.ms - wantedMs) > MINUTE ? "That time is not recorded. This is the nearest video." : "");
}

/** @param {Record<string, Tally>} tallies */
function listTallies(tallies) {
  const rows = Object.entries(tallies).reverse().map(([id, tally]) => {
    const start = tally.watched[0]?.[0];
    const link = Object.assign(element("a", "", `${tally.title || tally.camera}${start ? `, ${localTime(start)}` : ""}`), { href: address("/audit", { tally: id }) });
    const remove = Object.assign(element("button", "", "Delete"), { type: "button" });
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
  const [{ tallies, notes }, status] = await Promise.all([getJson("/tallies"), readJson("/cameras")]);
  report(status.may_edit ? notes.join(" ") : "Your account may not edit, so it can compare saved tallies, but make none.");
  const id = new URLSearchParams(location.search).get("tally") ?? "";
  if (Object.hasOwn(tallies, id)) {
    /** @type {Tally} */
    const tally = tallies[id];
    const ms = tally.watched.at(-1)?.[1] ?? tally.crossings.at(-1)?.[0] ?? Date.now();
    // A tally outlives its video.
    const moment = await momentOf(tally, ms).catch((error) => {
      report(error.message);
      return { ms, lines: new Map() };
    });
    open(id, tally, moment);
    return;
  }

  listTallies(tallies);
  const sources = await offerStoredCameras(form.camera);
  if (sources.length === 0) report('No camera is recorded yet. Give one a retention period, such as keep = "7d".');
  form.from.value = inputTime(status.study?.periods[0][0] ?? Date.now() - PROPOSED_MS);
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
  byId("result").replaceChildren(element("p", "hint", "Comparing…"));
  const comparison = await postJson(`${path}/comparison`, {}).finally(() => byId("result").replaceChildren());
  if (player.isPlaying) return;
  byId("result").replaceChildren(...reportElements(comparison, tally.node));
  byId("result").scrollIntoView({ block: "nearest" });
}

/** @type {Record<string, () => void>} */
const actions = {
  play: () => (player.isPlaying ? pause() : play(positionMs)),
  back: () => play(positionMs - BACK_MS),
  undo() {
    session?.tally.crossings.pop();
    session?.changed();
  },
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
  if (session === null || event.target === byId("class") || event.ctrlKey || event.metaKey || event.altKey) return;
  // The position of a digit counts, since some layouts need Shift for it.
  const character = /^(Digit|Numpad)\d$/.test(event.code) ? event.code.slice(-1) : event.key.toLowerCase();
  const target = byId({ " ": "play", ArrowLeft: "back", Backspace: "undo" }[event.key] ?? "") ?? (character.length === 1 && keys[KEYS.indexOf(character)]?.button);
  if (!target) return;
  event.preventDefault();
  if (!event.repeat) target.click();
});
// Space would also press the button that has the focus.
addEventListener("keyup", (event) => session && event.key === " " && event.target !== byId("class") && event.preventDefault());
document.addEventListener("visibilitychange", () => document.hidden && player.isPlaying && pause());
askBeforeLeaving(() => session?.isSaved === false);
showNavigation();
load().catch((error) => report(error.message));
