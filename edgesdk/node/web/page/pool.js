// The node's totals, and the detector pool: its nodes, clients and empty responses.

import { showState } from "/common.js";

const section = document.getElementById("pool");
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const percent = new Intl.NumberFormat("en", { style: "percent", maximumFractionDigits: 1 });
const causes = {
  busy: "no node had capacity", loading: "the model was loading", failed: "the model failed: see the log",
  "no model": "no model was uploaded", malformed: "invalid request",
};
const samples = []; // of the last minute, one for each poll

function say(selector, text) {
  const target = section.querySelector(selector);
  target.textContent = text;
  return target;
}

function card(box, model) {
  const made = document.getElementById("box").content.firstElementChild.cloneNode(true);
  const set = (selector, text) => { made.querySelector(selector).textContent = text; };
  const state = box.away ? "offline" : box.loading.length ? "loading" : "online";
  made.classList.toggle("away", Boolean(box.away));
  set(".name", box.name);
  set(".pill", state);
  made.querySelector(".pill").classList.add({ offline: "bad", loading: "warn", online: "good" }[state]);
  const problems = box.away ? [] : (box.device_status ?? []).filter((device) => device.problem);
  const advice = problems.map((device) => `. ${device.name}: ${device.problem}`).join("");
  set(".devices", box.devices.join(", ") + (box.emulated ? " (emulated)" : "") + advice);
  const bar = made.querySelector(".bar");
  bar.setAttribute("aria-label", `load ${percent.format(box.load)}`);
  bar.classList.toggle("warn", box.load > 0.9);
  bar.firstElementChild.style.width = percent.format(Math.min(1, box.load));
  const possible = box.possible[model];
  const most = possible === undefined ? "" : `, capacity ${whole.format(possible)}`;
  set(".work", box.away || `${whole.format(box.per_second)} detections per second${most}`);
  return made;
}

function row(client) {
  const made = document.createElement("tr");
  const nothing = Object.entries(client.nothing);
  const lost = nothing.reduce((sum, [, count]) => sum + count, 0);
  const why = nothing.map(([cause, count]) => `${whole.format(count)} ${causes[cause] || cause}`).join(", ");
  const cells = [client.name, client.model, client.per_second, client.answered, lost, why];
  for (const cell of cells) {
    const figure = typeof cell === "number";
    const added = made.insertCell();
    added.textContent = figure ? whole.format(cell) : cell;
    if (figure) added.className = "number";
  }
  return made;
}

// Records the frames that each application has finished on each camera since the last poll.
function sample(now, pool) {
  if (now.seconds < samples.at(-1)?.seconds) samples.length = 0; // the node has restarted
  const before = samples.at(-1);
  const requests = pool ? pool.per_second + pool.lost_per_second : 0;
  const added = { seconds: now.seconds, counts: {}, elapsed: before ? now.seconds - before.seconds : 0, ok: 0, late: 0, dropped: 0, failed: 0 };
  added.requests = requests * added.elapsed;
  for (const [camera, { applications }] of Object.entries(now.cameras)) {
    for (const [app, { frames }] of Object.entries(applications)) {
      const key = `${camera}/${app}`;
      added.counts[key] = frames;
      for (const end of ["ok", "late", "dropped", "failed"]) added[end] += Math.max(0, frames[end] - (before?.counts[key] ?? frames)[end]);
    }
  }
  samples.push(added);
  while (samples[0].seconds < now.seconds - 60) samples.shift();
}

function sum(seconds, ...fields) {
  const recent = samples.filter((one) => one.seconds > samples.at(-1).seconds - seconds);
  return recent.flatMap((one) => fields.map((field) => one[field])).reduce((a, b) => a + b, 0);
}

// A small rate must not be rounded to zero.
function perSecond(rate) {
  return rate > 0 && rate < 10 ? tenths.format(Math.max(0.1, rate)) : whole.format(rate);
}

// The cameras' frames count like the pool's requests, over the same periods.
function showTotals(pool, hasStreams, isStreaming) {
  const elapsed = sum(10, "elapsed");
  const isKnown = elapsed > 0 || !hasStreams;
  const rate = (pool?.per_second ?? 0) + sum(10, "ok", "late") / (elapsed || 1);
  const lost = (pool?.lost_per_second ?? 0) + sum(10, "dropped", "failed") / (elapsed || 1);
  const [frames, requests] = [sum(60, "ok", "late", "dropped", "failed"), sum(60, "requests")];
  const ofPool = pool?.in_time ?? null;
  const inTime = frames && isStreaming ? (sum(60, "ok") + requests * ofPool) / (frames + requests) : ofPool;
  say(".rate", isKnown ? perSecond(rate) : "–");
  say(".possible", pool?.model ? whole.format(pool.possible) : "–").parentElement.hidden = pool === null;
  say(".in-time", inTime === null || !isKnown ? "–" : percent.format(inTime));
  say(".lost", isKnown ? perSecond(lost) : "–").parentElement.classList.toggle("warn", lost > 0);
}

// now: the status from /cameras. pool: that from /pool, or null if this node is not in a detector pool.
export function show(now, pool) {
  const hasStreams = Object.values(now.cameras).some((camera) => Object.keys(camera.applications).length);
  const publishError = now.publish_error || pool?.unheard;
  section.hidden = pool === null && !hasStreams && !publishError;
  sample(now, pool);
  showTotals(pool, hasStreams, Object.values(now.cameras).some(({ camera }) => camera.state === "streaming"));
  say(".blind", `Detection unavailable: ${pool?.blind}`).hidden = !pool?.blind;
  say(".unheard", `Cannot publish to Home Assistant: ${publishError}`).hidden = !publishError;
  showNodes(pool ?? { one_more: {}, boxes: [], clients: [] });
}

// Removes the figures and states of a node that no longer responds.
export function withdraw() {
  for (const figure of section.querySelectorAll(".figures b")) figure.textContent = "–";
  for (const pill of section.querySelectorAll(".box .pill")) showState(pill, "unknown");
}

function showNodes(pool) {
  const more = Object.entries(pool.one_more).sort(([, a], [, b]) => b - a);
  const advice = more.map(([devices, rate]) => `+${whole.format(rate)} with ${devices}`).join(", ");
  say(".more", `One more node would add, in detections per second: ${advice}`).hidden = !(pool.lost_per_second && more.length);
  section.querySelector(".boxes").replaceChildren(...pool.boxes.map((box) => card(box, pool.model)));
  section.querySelector(".scroll").hidden = pool.clients.length === 0;
  section.querySelector("tbody").replaceChildren(...pool.clients.map(row));
}
