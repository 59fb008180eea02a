// The job list, and the page of one job: status, latest results and downloads.

import { ask, begin, byId, cameras, clock, confirmed, dollars, duration, make, number, picture, poll, post, title, trying } from "/page/common.js";
import { Poller } from "/shared/polling.js";
import { keepingPlace } from "/shared/user_work.js";

const id = location.pathname.split("/")[2];
const states = { running: "good", done: "good", failed: "bad" };
const active = (job) => ["starting", "running", "stopping"].includes(job.state);
let portal = null;

const updates = new Poller(async (isCurrent) => {
  portal ??= await begin();
  const found = await poll(id ? `jobs/${id}` : "jobs").catch((error) => {
    if (error.status !== 404) throw error;
    return null;
  });
  if (!isCurrent()) return Infinity;
  byId("gone").hidden = Boolean(found);
  byId("one").hidden = !found || !id;
  if (!found) return Infinity;
  if (!id) {
    keepingPlace(byId("jobs"), () => showAll(found.jobs));
    return found.jobs.some(active) ? 3000 : 10000;
  }
  showOne(found);
  return active(found) ? 1000 : Infinity;
}, () => {
  for (const state of document.querySelectorAll(".state[data-active=true]")) pill(state, "unknown");
});

// A job that is done has a reason only if a part of its results is missing.
function pill(box, state, reason = "") {
  const hasGaps = state === "done" && reason;
  box.textContent = hasGaps ? "done, with gaps" : state;
  box.dataset.active = active({ state });
  box.className = `pill state ${hasGaps ? "warn" : states[state] ?? ""}`;
}

function showAll(jobs) {
  byId("jobs").hidden = false;
  byId("none").hidden = jobs.length > 0;
  document.querySelector("#jobs table").hidden = !jobs.length;
  document.querySelector("#jobs tbody").replaceChildren(...jobs.map((job) => {
    const state = make("span");
    pill(state, job.state, !job.withheld && job.reason);
    const link = make("a", { href: `/jobs/${job.id}`, text: `#${job.id}` });
    const cells = [link, `${title(job.program)}${job.trial ? " (trial)" : ""}`, number(job.cameras), state, clock(job.created), job.owner ?? (portal.demo ? "guest" : "removed account")];
    return make("tr", { "data-key": String(job.id) }, ...cells.map((cell) => make("td", {}, cell)));
  }));
}

const figure = (value, words) => make("div", {}, make("b", { text: value }), make("span", { text: words }));

// The cards stay while their images are replaced, so that nothing flickers or loses the focus.
const cards = new Map();
function showCard(camera) {
  if (!cards.has(camera.id)) {
    const parts = { picture: make("div", { className: "picture" }), name: make("h3", { text: camera.name }), facts: make("dl"), at: 0 };
    parts.card = make("div", {}, parts.picture, make("div", { className: "words" }, parts.name, parts.facts));
    cards.set(camera.id, parts);
  }
  const parts = cards.get(camera.id);
  if (camera.at !== parts.at) {
    parts.at = camera.at;
    const shown = camera.pictures.find((name) => name !== "input") ?? camera.pictures[0];
    parts.picture.hidden = !shown;
    if (shown) {
      const next = picture(`/api/jobs/${id}/newest/${camera.id}/${encodeURIComponent(shown)}.jpg?${camera.at}`, `${shown} of ${camera.name}`);
      next.addEventListener("load", () => {
        while (next.nextSibling) next.nextSibling.remove();
      });
      next.addEventListener("error", () => { parts.at = 0; }); // the next update tries again
      parts.picture.prepend(next);
    }
    const facts = Object.entries(camera.numbers ?? {});
    parts.facts.replaceChildren(...facts.flatMap(([name, value]) => [make("dt", { text: name }), make("dd", { text: typeof value === "number" ? number(value) : String(value) })]));
  }
  return parts.card;
}

function chart(series) {
  byId("chart").hidden = series.values.length < 3;
  if (byId("chart").hidden) return;
  const [low, high] = [Math.min(...series.values), Math.max(...series.values)];
  const span = high - low || 1;
  const svg = (tag, fields) => {
    const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
    for (const [name, value] of Object.entries(fields)) made.setAttribute(name, value);
    return made;
  };
  const line = series.values.map((value, at) => `${at ? "L" : "M"}${(at / (series.values.length - 1)) * 600},${96 - ((value - low) / span) * 92}`);
  const drawing = svg("svg", { viewBox: "0 0 600 100", preserveAspectRatio: "none", role: "img", "aria-label": `${series.name} from ${low} to ${high}` });
  drawing.append(svg("path", { d: line.join("") }));
  byId("chart").replaceChildren(make("h2", { text: `${series.name}, mean of all cameras` }), drawing, make("p", { className: "quiet", text: `${number(low)} to ${number(high)} in the last ${duration(series.seconds)}` }));
}

function showOne(job) {
  const one = byId("one");
  document.title = `${title(job.program)} · job ${job.id} · edgesdk portal`;
  one.querySelector("h1").textContent = `${title(job.program)} on ${cameras(job.cameras)}`;
  pill(one.querySelector(".state"), job.state, !job.withheld && job.reason);
  const asked = `Job ${job.id}${job.trial ? " (trial)" : ""}: ${job.fps < 1 ? `one frame every ${duration(1 / job.fps)}` : `${number(job.fps)} ${job.fps === 1 ? "frame" : "frames"} per second`} from each camera, for ${duration(job.seconds)}`;
  const params = Object.entries(job.params).map(([name, value]) => `${name} = ${JSON.stringify(value)}`);
  one.querySelector(".facts").textContent = [asked, ...params, job.started && `started ${clock(job.started)}`, job.kept_until && `results are kept until ${clock(job.kept_until)}`].filter(Boolean).join(" · ");
  one.querySelector(".waits").hidden = job.state !== "starting" || job.rented_usd === null;
  one.querySelector(".reason").textContent = job.reason;
  one.querySelector(".reason").hidden = !job.reason;
  const bar = one.querySelector("progress");
  bar.hidden = !active(job);
  if (job.started) bar.value = Math.min(1, (Date.now() / 1000 - job.started) / job.seconds);
  else bar.removeAttribute("value");
  byId("stop").hidden = !active(job) || !job.may_change;
  byId("delete").hidden = !job.may_change;
  if (job.withheld) {
    one.querySelector(".figures").replaceChildren();
    for (const name of ["csv", "jsonl", "zip", "again", "failing", "newest", "chart", "log"]) byId(name).hidden = true;
    return;
  }
  const { ok, late, dropped, failed } = job.frames;
  one.querySelector(".figures").replaceChildren(
    figure(number(ok), "frames analysed"),
    figure(job.eta === null ? "–" : `${(100 * job.eta).toFixed(1)} %`, "of the requested frame rate"),
    figure(number(late + dropped + failed), `late (${number(late)}), dropped (${number(dropped)}), failed (${number(failed)})`),
    job.rented_usd === null ? figure("$0", `spent: it runs on ${job.on_nodes ? "the cluster's nodes" : "this machine"}`) : figure(dollars(job.rented_usd), active(job) ? "at most, for its machines" : "spent on its machines"),
  );
  for (const [name, file] of [["csv", "results.csv"], ["jsonl", "results.jsonl"], ["zip", "pictures.zip"]]) {
    byId(name).hidden = !job.bytes;
    byId(name).href = `/api/jobs/${id}/${file}`;
  }
  byId("zip").hidden = !job.has_images;
  byId("again").hidden = active(job) || !portal.may("runner");
  const troubled = job.shown.filter((camera) => camera.reason);
  byId("failing").hidden = !troubled.length;
  byId("failing").querySelector("ul").replaceChildren(...troubled.map((camera) => make("li", { text: `${camera.name}: ${camera.reason}` })));
  const seen = job.shown.filter((camera) => camera.at);
  byId("newest").hidden = !seen.length;
  const box = byId("newest").querySelector(".cards");
  for (const camera of seen.slice(0, 60)) {
    const shown = showCard(camera);
    if (!shown.isConnected) box.append(shown);
  }
  if (job.series) chart(job.series);
  byId("log").hidden = !job.log;
  showLog(job.log);
}

// Follows the end of the log, unless the user has scrolled up.
function showLog(text) {
  const log = byId("log").querySelector("pre");
  if (log.textContent === text) return;
  const atEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 20;
  log.textContent = text;
  if (atEnd) log.scrollTop = log.scrollHeight;
}

byId("delete").addEventListener("click", trying(async () => {
  const consequences = "Its results and images are deleted, and it is stopped if it is running. Its cost still counts towards spending limits.";
  if (!(await confirmed(`Delete job ${id}?`, consequences))) return;
  updates.stop();
  try {
    await ask(`jobs/${id}`, { method: "DELETE" });
  } catch (error) {
    updates.refresh(); // it shows whether the job is gone
    throw error;
  }
  location.assign("/jobs");
}));
byId("stop").addEventListener("click", trying(() => post(`jobs/${id}/stop`)));
byId("again").addEventListener("click", () => location.assign(`/?again=${id}`));

updates.refresh();
