// The cluster page: the last hour of every node, offloaded work, and the cameras' states.

import { Chart } from "/cluster_charts.js";
import { showFlow } from "/cluster_flow.js";
import { element, readJson, showNavigation, showState } from "/common.js";
import { diagnosisPanel } from "/diagnosis.js";
import { modelLines } from "/model_shares.js";

const POLL_MS = 5000;
const number = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const charts = [...document.querySelectorAll("[data-series]")].map((card) => new Chart(card.lastElementChild, card.dataset.series));
const cameraList = document.querySelector("#cameras ul");
const cameraRows = new Map();
let nodes = [];

function newCameraRow(node, name) {
  const row = element("li");
  row.append(element("b", "name"), element("span", "facts quiet"), element("span", "pill state"), element("p", "reason"), element("div", "models"), diagnosisPanel(node, name));
  cameraList.append(row);
  return row;
}

// Rows are updated in place, so that a diagnosis and the keyboard's focus survive.
function showCameras() {
  const present = new Set();
  for (const { node, cameras } of nodes) {
    for (const camera of cameras) {
      const key = `${node}/${camera.name}`;
      present.add(key);
      if (!cameraRows.has(key)) cameraRows.set(key, newCameraRow(node, camera.name));
      const part = (selector) => cameraRows.get(key).querySelector(selector);
      const isStreaming = camera.state === "streaming";
      part(".name").textContent = camera.title || camera.name;
      part(".facts").textContent = isStreaming ? `${node} · ${number.format(camera.fps)} fps` : node;
      showState(part(".state"), camera.state);
      Object.assign(part(".reason"), { textContent: camera.reason, hidden: !camera.reason });
      part(".models").replaceChildren(...Object.entries(camera.models ?? {}).flatMap(([app, models]) => modelLines(`Models of ${app}`, models)));
      part(".diagnosis").hidden = isStreaming || camera.state === "standby";
    }
  }
  for (const [key, row] of cameraRows) {
    if (present.has(key)) continue;
    row.remove();
    cameraRows.delete(key);
  }
  document.querySelector("#cameras > p").hidden = present.size > 0;
}

function showAbsent(absent) {
  const lines = Object.entries(absent).map(([node, reason]) => `${node} did not answer: ${reason}`);
  const list = document.getElementById("absent");
  list.hidden = lines.length === 0;
  // Screen readers announce every change of an alert.
  if (list.textContent !== lines.join("")) list.replaceChildren(...lines.map((line) => element("p", "", line)));
}

function showOffloading() {
  document.querySelector("#flow > p").hidden = showFlow(document.querySelector("#flow svg"), nodes) > 0;
}

function byReason(counts) {
  const commonestFirst = Object.entries(counts).sort((a, b) => b[1] - a[1]);
  return commonestFirst.map(([reason, count]) => `${reason} ${number.format(count)}`).join(", ");
}

function showTable(id, rows) {
  const tableRows = rows.map((texts) => {
    const row = element("tr");
    row.append(...texts.map((text) => element("td", "", text || "–")));
    return row;
  });
  document.querySelector(`#${id} tbody`).replaceChildren(...tableRows);
  document.getElementById(id).hidden = rows.length === 0;
}

function showClients() {
  const rows = [];
  for (const { node, clients } of nodes) {
    for (const client of clients) {
      const state = client.connections ? "connected" : "disconnected";
      const figures = [number.format(client.per_second), number.format(client.answered)];
      rows.push([client.name, node, state, client.model, ...figures, byReason(client.nothing)]);
    }
  }
  showTable("clients", rows.sort((a, b) => a[0].localeCompare(b[0])));
}

function showOffers() {
  const rows = [];
  for (const { node, peers } of nodes) {
    for (const peer of peers) {
      const reasons = [byReason(peer.refusals), byReason(peer.failures), peer.passed_over];
      const figures = [number.format(peer.sent), String(peer.jpeg_quality ?? "")];
      if (peer.sent || reasons.some(Boolean)) rows.push([node, peer.node, ...figures, ...reasons]);
    }
  }
  showTable("offers", rows);
}

function showStatus(text, tone) {
  Object.assign(document.getElementById("status"), { textContent: text, className: `pill ${tone}` });
}

function show(activity) {
  nodes = activity.nodes;
  const absent = Object.keys(activity.absent).length;
  const total = nodes.length + absent;
  document.getElementById("node").textContent = nodes[0].node;
  if (absent) showStatus(`${nodes.length} of ${total} nodes`, "warn");
  else showStatus(total === 1 ? "1 node" : `${total} nodes`, "good");
  showAbsent(activity.absent);
  for (const chart of charts) chart.show(nodes, activity.step_seconds);
  showOffloading();
  showOffers();
  showClients();
  showCameras();
}

async function poll() {
  setTimeout(poll, POLL_MS);
  if (document.hidden) return;
  const activity = await readJson("/cluster/activity").catch(() => showStatus("node not responding", "bad"));
  if (activity) show(activity);
}

addEventListener("resize", showOffloading);
showNavigation();
poll();
