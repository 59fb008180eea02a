// The form for a new job, with its estimate of capacity and cost.

import { ask, byId, cameras, dollars, duration, fill, make, NoAnswer, number, poll, post, tell, title, trying } from "/page/common.js";
import { Poller } from "/shared/polling.js";

const jobDialog = byId("job");
const form = byId("new");
const rates = [[0.01, "1 per 100 s"], [0.1, "1 per 10 s"], [0.2, "1 per 5 s"], [0.5, "1 per 2 s"], [1, "1 per second"], [2, "2 per second"], [5, "5 per second"], [10, "10 per second"]];
const times = [60, 600, 3600, 6 * 3600, 86400, 7 * 86400];
let userName = "";
let wanted = [];
let defaultsByProgram = new Map();

export function newJob(ids) {
  wanted = ids;
  byId("job-name").textContent = `Analyse ${cameras(ids.length)}`;
  jobDialog.showModal();
  form.querySelector("input:checked")?.focus();
  price();
}

// Shows an input for each parameter of the selected program, with the given *values*.
function showParameters(values = {}) {
  const defaults = Object.entries(defaultsByProgram.get(form.elements.program.value) ?? {});
  byId("parameters").hidden = defaults.length === 0;
  byId("parameters").querySelector("div").replaceChildren(...defaults.map(([name, defaultText]) => {
    const value = Object.hasOwn(values, name) ? JSON.stringify(values[name]) : "";
    const placeholder = defaultText === "null" ? "" : defaultText;
    return make("label", { text: name }, make("input", { type: "text", "data-parameter": name, value, placeholder }));
  }));
}

function enteredParameters() {
  const params = {};
  for (const input of byId("parameters").querySelectorAll("input")) {
    const text = input.value.trim();
    if (!text) continue;
    try {
      params[input.dataset.parameter] = JSON.parse(text);
    } catch {
      if (/^["[{]/.test(text)) throw new Error(`The parameter ${input.dataset.parameter} is not valid JSON: put text in double quotes, as in ["car", "bus"]`);
      params[input.dataset.parameter] = text;
    }
  }
  return params;
}

function job(trial = false) {
  const fields = new FormData(form);
  return { program: fields.get("program"), cameras: wanted, fps: Number(fields.get("fps")), seconds: Number(fields.get("seconds")), params: enteredParameters(), trial };
}

let priced = 0;
const price = trying(async () => {
  const mine = (priced += 1);
  const box = byId("price");
  box.replaceChildren(); // that of other settings would be wrong
  byId("start").disabled = false;
  const cost = await post("estimates", job());
  if (mine !== priced) return;
  const needs = `The job needs ${number(cost.cores)} cores and ${number(cost.memory)} GB; ${number(cost.free_cores)} cores are free on this machine${cost.node_cores ? `, ${number(cost.node_cores)} on the cluster's nodes` : ""}.`;
  const basis = cost.measured ? "Based on an earlier run." : "This is an estimate: try the program on one camera to measure it.";
  const machines = cost.machines && `${Object.entries(cost.machines).map(([type, count]) => `${count} × ${type}`).join(", ")} for ${dollars(cost.usd_per_hour)} per hour`;
  const rented = machines && `${machines}, ${dollars(cost.usd)} in total`;
  byId("start").disabled = cost.place === "nowhere";
  if (cost.place === "rented" && !cost.usd) {
    box.replaceChildren(make("b", { text: "$0: it runs on additional machines" }), make("p", { className: "quiet", text: `${needs} ${basis} It uses ${machines}.` }));
  } else if (cost.place === "rented") {
    box.replaceChildren(make("b", { text: `${dollars(cost.usd)} at most, for cloud instances` }), make("p", { className: "quiet", text: `${needs} ${basis} It uses ${machines}. Each started hour is billed, and the total allows for one replacement instance.` }));
  } else if (cost.place !== "nowhere") {
    const where = cost.place === "here" ? "this machine" : "the cluster's nodes";
    box.replaceChildren(make("b", { text: `$0: it runs on ${where}` }), make("p", { className: "quiet", text: `${needs} ${basis}` }));
    if (cost.usd) box.append(make("p", { className: "quiet", text: `In the cloud, it would need ${rented}.` }));
  } else {
    box.replaceChildren(make("b", { text: "Not enough capacity" }), make("p", { className: "quiet", text: `${needs} ${basis}` }));
    if (rented) box.append(make("p", { text: `In the cloud, it would need ${rented} (${cost.prices}).` }));
  }
  if (["here", "nodes"].includes(cost.place)) return;
  const slower = rates.findLast(([fps]) => fps <= cost.most_fps);
  if (slower) box.append(make("button", { type: "button", text: `Use ${slower[1]}, which fits on this machine`, on: { click: () => { form.elements.fps.value = slower[0]; price(); } } }));
});

// Resolves, once the portal answers, with the id of a job like *request* that is not among *known*.
const findStarted = (request, known) => new Promise((resolve) => {
  new Poller(async () => {
    const { jobs } = await poll("jobs");
    const isLike = (other) => (other.owner ?? "guest") === userName && other.program === request.program && other.trial === request.trial;
    resolve(jobs.find((other) => other.id > (known[0]?.id ?? 0) && isLike(other))?.id);
    return Infinity;
  }).refresh();
});

const start = (trial) => trying(async () => {
  const request = job(trial);
  const { jobs: known } = await poll("jobs");
  const { id } = await post("jobs", request).catch(async (error) => {
    if (!(error instanceof NoAnswer)) throw error;
    tell("No answer yet: checking whether the job has started");
    const started = await findStarted(request, known); // another click would start it twice
    if (!started) throw new Error("The job has not started: try again");
    return { id: started };
  });
  location.assign(`/jobs/${id}`);
});

export function setUpJobForm({ programs, user }) {
  userName = user.name;
  fill(form.elements.fps, rates);
  fill(form.elements.seconds, times.map((seconds) => [seconds, duration(seconds)]));
  form.elements.fps.value = 1;
  byId("programs").append(...programs.map(({ name, words }, index) => make("label", {},
    make("input", { type: "radio", name: "program", value: name, checked: index === 0 }),
    make("span", {}, make("b", { text: title(name) }), make("span", { className: "quiet", text: words })))));
  defaultsByProgram = new Map(programs.map(({ name, parameters }) => [name, parameters]));
  showParameters();
  byId("programs").addEventListener("change", () => showParameters());
  form.addEventListener("change", () => price());
  form.addEventListener("submit", start(false));
  byId("try").addEventListener("click", start(true));
}

// Opens the form for a new job with the settings of an earlier one. After a trial, it is for the
// *selected* cameras. Cameras that are not among the *existing* ids are left out.
export async function repeatJob(id, selected, existing) {
  const before = await ask(`jobs/${id}`);
  if (!defaultsByProgram.has(before.program)) throw new Error(`The program ${title(before.program)} is no longer available`);
  const requested = before.trial && selected.length ? selected : before.camera_ids;
  const remaining = requested.filter((camera) => existing.has(camera));
  if (!remaining.length) throw new Error(`The cameras of job ${id} have been deleted: select others`);
  const choices = form.elements;
  choices.program.value = before.program;
  showParameters(before.params);
  for (const name of before.trial ? ["fps"] : ["fps", "seconds"]) {
    if (![...choices[name].options].some((option) => Number(option.value) === before[name])) fill(choices[name], [[before[name], name === "fps" ? `${before[name]} per second` : duration(before[name])]]);
    choices[name].value = before[name];
  }
  newJob(remaining);
  if (remaining.length < requested.length) tell(`Left out ${cameras(requested.length - remaining.length)}, deleted since job ${id}`);
}
