// The node's live page: cameras, application results, devices and sinks.

import { element, readJson, showAlerts, showNavigation, showState } from "/common.js";
import { diagnosisPanel } from "/diagnosis.js";
import { showTiles } from "/live_grid.js";
import { showAllCameras } from "/live_images.js";
import { modelLines } from "/model_shares.js";
import { followPeerCameras, peerProblems, withPeerCameras } from "/peer_cameras.js";
import { show as showPool, withdraw as withdrawPool } from "/pool.js";
import { Poller } from "/shared/polling.js";
import { hasUnsavedChanges, open } from "/viewer.js";

const period = 1000;
const cards = new Map();
let ownStatus = null; // the latest response of /cameras; null while the node does not respond
let newest = { cameras: {} };
let wanted = new URLSearchParams(location.hash.slice(1)).get("camera"); // a camera that a link opens at once

const number = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const endings = ["ok", "late", "dropped", "failed"];

function copy(id) {
  return document.getElementById(id).content.firstElementChild.cloneNode(true);
}

function duration(seconds) {
  const whole = Math.floor(seconds);
  const parts = [[Math.floor(whole / 86400), "d"], [Math.floor(whole / 3600) % 24, "h"], [Math.floor(whole / 60) % 60, "min"], [whole % 60, "s"]];
  const first = Math.max(0, parts.findIndex(([count]) => count > 0));
  return parts.slice(first, first + 2).map(([count, unit]) => `${count} ${unit}`).join(" ");
}

function newCard(name) {
  const card = copy("camera");
  const [cameraName, node = newest.node] = name.split("@");
  card.querySelector(".reason").after(diagnosisPanel(node, cameraName));
  card.querySelector(".picture").addEventListener("click", () => open(name, newest));
  return card;
}

function numbers(output) {
  if (output === null || typeof output !== "object") return [];
  if (output.type === "detections") return [["", output.items.length]];
  return Object.entries(output).filter(([, value]) => typeof value === "number");
}

const MAX_STATE_LENGTH = 200;

function stateText(output) {
  if (output === null) return "unknown";
  if (typeof output === "boolean") return output ? "yes" : "no";
  return typeof output === "string" && output.length <= MAX_STATE_LENGTH ? output : "";
}

function lastEventText(output, { label, fields, utc_ms: ms }) {
  const values = Object.entries(fields).map(([name, value]) => `, ${name}: ${typeof value === "number" ? number.format(value) : value}`);
  return `Last of ${output}: ${label} at ${new Date(ms).toLocaleString([], { dateStyle: "short", timeStyle: "medium" })}${values.join("")}`;
}

function showApplication(name, counted) {
  const section = copy("app");
  const rung = counted.rung && !counted.models?.length ? ` · degraded: rung ${counted.rung}, accuracy ${number.format(100 * counted.accuracy)} %` : "";
  section.querySelector("h3").textContent = name + rung;
  const outputs = section.querySelector(".outputs");
  for (const [output, value] of Object.entries(counted.outputs)) {
    if (stateText(value)) {
      const figure = element("div", "state-output");
      figure.append(element("b", "", stateText(value)), element("span", "", output));
      outputs.append(figure);
    }
    for (const [field, count] of numbers(value)) {
      const figure = element("div");
      figure.append(element("b", "", number.format(count)), element("span", "", `${output} ${field}`));
      outputs.append(figure);
    }
    if (value?.type === "reported_events" && value.last) outputs.after(element("p", "quiet", lastEventText(output, value.last)));
  }
  if (counted.counts_unreliable) {
    const remedy = counted.counts_unreliable.includes("FPS") ? " Raise the frame rate or add capacity." : "";
    outputs.after(element("p", "unreliable", `Counts are unreliable: ${counted.counts_unreliable}.${remedy}`));
  } else if (counted.counts_unreliable_seconds) {
    outputs.after(element("p", "unreliable", `Totals include ${number.format(Math.round(counted.counts_unreliable_seconds))} s in which too few frames were analysed, or the view moved or froze.`));
  }
  if (counted.unknown_conditions) outputs.after(element("p", "unreliable", `${number.format(counted.unknown_conditions)} not counted since the start, because the condition was unknown.`));
  outputs.after(...modelLines("Models", counted.models ?? []));
  if (counted.slow) {
    const { fps, configured_fps: configuredFps, explanation, remedy } = counted.slow;
    outputs.after(element("p", "unreliable", `Only ${fps} of ${configuredFps} fps are analysed, because ${explanation}. Remedy: ${remedy}.`));
  }
  const frames = counted.frames;
  const bar = section.querySelector(".bar");
  const legend = section.querySelector(".legend");
  const shares = [...endings, "held", "skipped"].map((end) => [end, frames[end === "skipped" ? "skipped_sample" : end]]);
  bar.setAttribute("aria-label", shares.map(([end, count]) => `${count} ${end}`).join(", "));
  for (const [end, count] of shares) {
    const part = element("i", end);
    part.style.flexGrow = count;
    bar.append(part);
    if (count) legend.append(element("span", end, `${number.format(count)} ${end}`));
  }
  return section;
}

function isAbsent(camera) {
  return ["offline", "not answering"].includes(camera.state);
}

function detailsText(name, { camera, applications, node }) {
  const lines = [`${camera.title || name}${node ? ` on ${node}` : ""}`];
  if (isAbsent(camera)) return lines[0];

  const size = camera.width ? `${camera.width}×${camera.height} ${camera.codec || ""} · ` : "";
  const damaged = camera.damaged ? ` · ${number.format(camera.damaged)} damaged` : "";
  lines.push(`${size}${number.format(camera.fps)} fps · ${number.format(camera.frames)} ${camera.frames === 1 ? "frame" : "frames"}${damaged}`);
  for (const [app, { latency_ms: latency }] of Object.entries(applications)) {
    if (latency.p50 !== null) lines.push(`Latency of ${app}: median ${number.format(latency.p50)} ms, p99 ${number.format(latency.p99)} ms`);
  }
  return [...lines, camera.uri].join("\n");
}

// Updates a camera's card, and returns its tile for showTiles.
function showCamera(name, now) {
  if (!cards.has(name)) cards.set(name, newCard(name));
  const card = cards.get(name);
  const camera = now.camera;
  card.querySelector(".name").textContent = camera.title || name;
  card.querySelector("img").alt = `live view of ${camera.title || name}`;
  card.querySelector(".diagnosis").showFault(["streaming", "standby", "offline"].includes(camera.state) ? "" : camera.reason ?? "");
  card.querySelector(".owner").textContent = now.node ? `on ${now.node}` : "";
  showState(card.querySelector(".state"), camera.state);
  card.querySelector(".picture").disabled = isAbsent(camera) && !hasUnsavedChanges(name);
  card.querySelector(".facts").textContent = detailsText(name, now);
  const reason = card.querySelector(".reason");
  reason.classList.toggle("quiet", camera.state === "standby" || (camera.state === "streaming" && Boolean(now.is_private)));
  reason.hidden = !camera.reason;
  reason.textContent = camera.reason || "";
  card.querySelector(".apps").replaceChildren(
    ...Object.entries(now.applications).map(([app, counted]) => showApplication(app, counted)),
  );
  return { card, place: camera.place ?? "", keywords: [name, camera.title, camera.place, now.node, camera.state].join(" ") };
}

function showCameras() {
  if (ownStatus === null) return;
  newest = { ...ownStatus, cameras: withPeerCameras(ownStatus.cameras, ownStatus.node) };
  showTiles(Object.entries(newest.cameras).map(([name, camera]) => showCamera(name, camera)));

  const images = new Map();
  for (const [name, card] of cards) {
    if (!(name in newest.cameras)) cards.delete(name);
    else if (!isAbsent(newest.cameras[name].camera)) images.set(name, card.querySelector("img"));
  }
  showAllCameras(images);

  if (images.has(wanted)) open(wanted, newest);
  if (cards.has(wanted)) wanted = "";
  document.getElementById("none").hidden = cards.size > 0 || ownStatus.hasPool;
  showProblems(ownStatus.problems ?? []);
  showSiteState(Object.values(newest.cameras));
}

// These stand with the peers' problems, beside the cameras that they affect.
const isBesideCameras = (problem) => ["device", "application"].includes(problem.kind);

function showProblems(ownProblems) {
  const texts = ownProblems.filter(isBesideCameras).map(({ text }) => text[0].toUpperCase() + text.slice(1));
  const warnings = ownProblems.filter((problem) => !isBesideCameras(problem));
  // A warning about a node of shared cameras also says what its loss means for them.
  const namedNodes = warnings.filter(({ kind }) => kind === "listed_node").map(({ subject }) => subject);
  showAlerts(document.getElementById("lost"), [...peerProblems(namedNodes), ...texts]);
  showAlerts(document.getElementById("warnings"), warnings.map(({ text }) => text), "advice");
}

function showSinks(sinks) {
  const rows = Object.values(sinks).map((sink) => {
    const row = element("tr");
    const state = element("span", "pill");
    showState(state, sink.state);
    const cell = element("td");
    cell.append(state);
    row.append(element("td", "", sink.name), cell);
    for (const count of [sink.delivered, sink.pending, sink.discarded]) {
      row.append(element("td", "number", number.format(count)));
    }
    row.append(element("td", "", sink.last_error || ""));
    return row;
  });
  document.getElementById("sinks").hidden = rows.length === 0;
  document.querySelector("#sinks tbody").replaceChildren(...rows);
}

function showStatus(text, tone) {
  Object.assign(document.getElementById("status"), { textContent: text, className: `pill ${tone}` });
}

const isDown = ({ camera }) => isAbsent(camera) || ["connecting", "stalled", "reconnecting"].includes(camera.state);

function siteState(cameras) {
  if (!ownStatus.ready) return ["not ready", "warn"];
  if (ownStatus.isBlind) return ["not detecting", "bad"];
  if (cameras.length && cameras.every(isDown)) return ["no camera is streaming", "bad"];
  const streams = cameras.flatMap((camera) => Object.values(camera.applications));
  return streams.some((stream) => stream.slow) ? ["falling behind", "warn"] : ["ready", cameras.some(isDown) ? "" : "good"];
}

// The header speaks of all cameras on the page, also of the peers'.
function showSiteState(cameras) {
  showStatus(...siteState(cameras));
  const count = cameras.filter(isDown).length;
  const pill = document.getElementById("down");
  pill.hidden = count === 0 || count === cameras.length;
  pill.textContent = `${count} of ${cameras.length} cameras not streaming`;
}

function show(now, pool) {
  showPool(now, pool);
  ownStatus = { ...now, hasPool: pool !== null, isBlind: Boolean(pool?.blind) };
  document.title = `${now.node} · edgesdk`;
  document.getElementById("node").textContent = now.node;
  document.getElementById("uptime").textContent = `up ${duration(now.seconds)} · edgesdk ${now.version}`;
  showCameras();
  showSinks(now.sinks);
}

async function update() {
  const [now, detection] = await Promise.all(["/cameras", "/pool"].map((path) => readJson(path)));
  if (detection.membership) followPeerCameras(showCameras);
  show(now, detection.pool);
  return period;
}

function withdrawStates(error) {
  ownStatus = null;
  showStatus(error.isSignedOut ? "signed out" : "node not responding", "bad");
  document.getElementById("down").hidden = true;
  withdrawPool();
  for (const pill of document.querySelectorAll("#cameras .state, #sinks .pill")) showState(pill, "unknown");
}

showNavigation();
new Poller(update, withdrawStates).refresh();
