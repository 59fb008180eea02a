// Adds the cameras that peers run to those of the page Live.
//
// They are polled apart from the node's own, so that a peer that hangs does not freeze the page.

import { readJson } from "/common.js";
import { Poller } from "/shared/polling.js";

/**
 * @typedef {object} CameraEntry One of the "cameras" of /cameras.
 * @property {{state: string, title: string, reason?: string, uri?: string, nodes: string[], owner?: string, watch?: unknown}} camera
 * @property {object} applications
 * @property {string} [node] The node that runs it, if the page shows cameras of several nodes.
 */

/** @typedef {CameraEntry & {key: string, name: string, node: string}} PeerCamera */

/** @typedef {{node: string, last_seen: number | null, cameras: {name: string, title: string}[], is_lost: boolean, is_connected: boolean}} AbsentNode */

const POLL_MS = 1000;
const timeFormat = new Intl.DateTimeFormat("en", { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hourCycle: "h23" });

/** @type {PeerCamera[]} */
let peerCameras = [];
/** @type {AbsentNode[]} */
let absentNodes = [];
let omittedCount = 0;
/** @type {Poller | undefined} */
let poller;

/**
 * Keeps the peers' cameras current for withPeerCameras. Only the first call has an effect.
 * @param {() => void} onArrival
 */
export function followPeerCameras(onArrival) {
  if (poller) return;
  poller = new Poller(async () => {
    const list = await readJson("/cluster/cameras");
    peerCameras = list.cameras;
    absentNodes = list.absent_nodes ?? [];
    omittedCount = list.omitted;
    const note = document.getElementById("peer-note");
    if (note) Object.assign(note, { textContent: list.note ?? "", hidden: !list.note });
    onArrival();
    return POLL_MS;
  }, withdrawStates);
  poller.refresh();
}

function withdrawStates() {
  for (const { camera } of peerCameras) camera.state = "unknown";
}

/** @param {AbsentNode} absent */
function lastSeenText(absent) {
  return absent.last_seen === null ? "" : `Last seen ${timeFormat.format(1000 * absent.last_seen)}.`;
}

/**
 * Returns the notices about lost nodes, and about cameras that have no tile.
 * @param {string[]} namedNodes Those that another warning on the page is about.
 */
export function peerProblems(namedNodes) {
  const lost = absentNodes.filter((absent) => absent.is_lost && !absent.is_connected && !namedNodes.includes(absent.node));
  const names = lost.map((absent) => absent.node).join(", ");
  const problems = [];
  if (lost.length === 1) problems.push(`Node ${names} is offline. Check its power and network. ${lastSeenText(lost[0])}`);
  if (lost.length > 1) problems.push(`${lost.length} nodes are offline: ${names}. Check their power and network.`);
  if (omittedCount) problems.push(`The page omits ${omittedCount} of the cameras. Open the web UI of their nodes to see them.`);
  return problems;
}

/**
 * Returns the cameras of absent nodes, except shared ones that another node reports.
 * @param {Record<string, CameraEntry>} ownCameras
 */
function offlineCameras(ownCameras) {
  /** @type {PeerCamera[]} */
  const entries = [];
  for (const absent of absentNodes) {
    const status = absent.is_connected ? { state: "not answering" } : { state: "offline", reason: lastSeenText(absent) };
    for (const label of absent.cameras) {
      const namesakes = [ownCameras[label.name], ...peerCameras.filter((entry) => entry.name === label.name)];
      if (namesakes.some((entry) => entry?.camera?.nodes.includes(absent.node))) continue;

      const camera = { ...label, ...status, nodes: [] };
      entries.push({ key: `${label.name}@${absent.node}`, name: label.name, node: absent.node, camera, applications: {} });
    }
  }
  return entries;
}

/**
 * Returns all cameras by their keys. A shared camera has the state and the counts of its owner.
 * @param {Record<string, CameraEntry>} ownCameras
 * @param {string} ownNode
 */
export function withPeerCameras(ownCameras, ownNode) {
  /** @type {Record<string, CameraEntry>} */
  const cameras = {};
  // A tile keeps its position when its node goes offline.
  const remoteCameras = [...peerCameras, ...offlineCameras(ownCameras)];
  remoteCameras.sort((first, second) => first.node.localeCompare(second.node, "en", { numeric: true }));
  const localNode = remoteCameras.length ? ownNode : "";
  for (const [name, entry] of Object.entries(ownCameras)) {
    const isShared = entry.camera.nodes.length > 0;
    cameras[name] = { ...entry, node: isShared ? entry.camera.owner : localNode };
  }

  for (const entry of remoteCameras) {
    const own = ownCameras[entry.key]?.camera;
    if (own === undefined && entry.key !== entry.name) {
      const title = entry.camera.title || entry.name;
      cameras[entry.key] = { ...entry, camera: { ...entry.camera, title } };
    } else if (own?.owner === entry.node) {
      cameras[entry.key] = { ...entry, camera: { ...entry.camera, uri: own.uri, watch: own.watch } };
    }
  }
  return cameras;
}
