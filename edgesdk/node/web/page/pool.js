// The detector pool: its nodes, clients and empty responses.

const section = document.getElementById("pool");
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const percent = new Intl.NumberFormat("en", { style: "percent", maximumFractionDigits: 1 });
const causes = {
  busy: "no node had capacity", loading: "the model was loading", failed: "the model failed: see the log",
  "no model": "no model was uploaded", malformed: "invalid request",
};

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

// pool: the status from /pool, or null if this node is not in a detector pool.
export function show(pool) {
  section.hidden = pool === null;
  if (pool === null) return;
  say(".blind", `Detection unavailable: ${pool.blind}`).hidden = !pool.blind;
  say(".unheard", `Cannot publish to Home Assistant: ${pool.unheard}`).hidden = !pool.unheard;
  say(".rate", whole.format(pool.per_second));
  say(".possible", pool.model ? whole.format(pool.possible) : "–");
  say(".in-time", pool.in_time === null ? "–" : percent.format(pool.in_time));
  say(".lost", whole.format(pool.lost_per_second)).parentElement.classList.toggle("warn", pool.lost_per_second > 0);
  const more = Object.entries(pool.one_more).sort(([, a], [, b]) => b - a);
  const advice = more.map(([devices, rate]) => `+${whole.format(rate)} with ${devices}`).join(", ");
  say(".more", `One more node would add, in detections per second: ${advice}`).hidden = !(pool.lost_per_second && more.length);
  section.querySelector(".boxes").replaceChildren(...pool.boxes.map((box) => card(box, pool.model)));
  section.querySelector(".scroll").hidden = pool.clients.length === 0;
  section.querySelector("tbody").replaceChildren(...pool.clients.map(row));
}
