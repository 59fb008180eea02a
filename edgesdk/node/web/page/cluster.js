// The cluster page: the site's problems, its nodes and cameras, their last hour, and offloaded work.

import { Chart } from "/cluster_charts.js";
import { showFlow } from "/cluster_flow.js";
import { chartedNodes, showNodes } from "/cluster_nodes.js";
import { element, readJson, showAlerts, showNavigation, showState } from "/common.js";
import { diagnosisPanel } from "/diagnosis.js";
import { modelLines } from "/model_shares.js";
import { Poller } from "/shared/polling.js";

const POLL_MS = 5000;
const MAX_OFFER_ROWS = 30; // all pairs of six nodes
const MANY_NODES = 16; // their table is about as tall as four charts
const number = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const charts = [...document.querySelectorAll("[data-series]")].map((card) => new Chart(card.lastElementChild, card.dataset.series));
const cameraList = document.querySelector("#cameras ul");
const cameraRows = new Map();
let nodes = [];
let site = null;
let stepSeconds = 0;
let selected = "";

function newCameraRow(node, name) {
  const row = element("li");
  row.append(element("b", "name"), element("span", "facts quiet"), element("span", "pill state"), element("p", "reason"), element("div", "models"), diagnosisPanel(node, name));
  cameraList.append(row);
  return row;
}

// Rows are updated in place, so that a diagnosis and the keyboard's focus survive.
function showCameras() {
  const keys = site.cameras.map(({ node, name }) => `${node}/${name}`);
  for (const [key, row] of cameraRows) {
    if (keys.includes(key)) continue;
    row.remove();
    cameraRows.delete(key);
  }
  for (const [index, camera] of site.cameras.entries()) {
    if (!cameraRows.has(keys[index])) cameraRows.set(keys[index], newCameraRow(camera.node, camera.name));
    const row = cameraRows.get(keys[index]);
    if (cameraList.children[index] !== row) cameraList.children[index].before(row);

    const part = (selector) => row.querySelector(selector);
    const isStreaming = camera.state === "streaming";
    const activity = nodes.find(({ node }) => node === camera.node);
    const modelsByApp = activity?.cameras.find(({ name }) => name === camera.name)?.models;
    part(".name").textContent = camera.title || camera.name;
    part(".facts").textContent = [camera.place, camera.node, isStreaming && `${number.format(camera.fps)} fps`].filter(Boolean).join(" · ");
    showState(part(".state"), camera.state);
    Object.assign(part(".reason"), { textContent: camera.problem, hidden: !camera.problem || !activity });
    part(".models").replaceChildren(...Object.entries(modelsByApp ?? {}).flatMap(([app, models]) => modelLines(`Models of ${app}`, models)));
    part(".diagnosis").showFault(!activity || isStreaming || camera.state === "standby" ? "" : camera.problem || camera.state);
  }
  document.getElementById("cameras").hidden = keys.length === 0;
}

function showSelection() {
  showNodes(site.nodes, selected, (node) => {
    selected = node;
    showSelection();
    if (node) document.getElementById("charts").scrollIntoView({ block: "nearest" });
  });
  for (const chart of charts) chart.show(chartedNodes(nodes, selected, chart.series), stepSeconds);
  showOffers();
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
      if (selected && ![node, peer.node].includes(selected)) continue;
      const reasons = [byReason(peer.refusals), byReason(peer.failures), peer.passed_over];
      const figures = [number.format(peer.sent), String(peer.jpeg_quality ?? "")];
      if (peer.sent || reasons.some(Boolean)) rows.push([node, peer.node, ...figures, ...reasons]);
    }
  }
  showTable("offers", rows);
  const isTooLong = !selected && rows.length > MAX_OFFER_ROWS;
  document.querySelector("#offers table").hidden = isTooLong;
  document.querySelector("#offers > p").hidden = !isTooLong;
}

function showStatus(text, tone) {
  Object.assign(document.getElementById("status"), { textContent: text, className: `pill ${tone}` });
}

function show(activity) {
  ({ nodes, site, step_seconds: stepSeconds } = activity);
  const total = site.nodes.filter(({ state }) => state !== "stopped").length;
  if (!site.nodes.some(({ node }) => node === selected)) selected = "";
  document.getElementById("node").textContent = nodes[0].node;
  if (nodes.length < total) showStatus(`${nodes.length} of ${total} nodes`, "bad");
  else showStatus(total === 1 ? "1 node" : `${total} nodes`, "good");
  document.getElementById("headline").textContent = site.headline;
  document.querySelector("main").classList.toggle("many", site.nodes.length > MANY_NODES);
  showAlerts(document.getElementById("absent"), site.problems);
  showSelection();
  showOffloading();
  showClients();
  showCameras();
}

async function update() {
  show(await readJson("/cluster/activity"));
  return POLL_MS;
}

function withdrawStates() {
  showStatus("node not responding", "bad");
  document.getElementById("headline").textContent = "This node does not respond, so the page is out of date";
  if (site === null) return;
  for (const entry of [...site.nodes, ...site.cameras]) entry.state = "unknown";
  showSelection();
  for (const row of cameraRows.values()) showState(row.querySelector(".state"), "unknown");
}

addEventListener("resize", showOffloading);
showNavigation();
new Poller(update, withdrawStates).refresh();
