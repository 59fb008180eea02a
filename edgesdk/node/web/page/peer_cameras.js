// Adds the cameras that peers run to those of the page Live.
//
// They are polled apart from the node's own, so that a peer that hangs does not freeze the page.

/**
 * @typedef {object} CameraEntry One of the "cameras" of /cameras.
 * @property {{title: string, uri: string, nodes: string[], owner: string, watch: unknown}} camera
 * @property {object} applications
 * @property {string} [node] The node that runs it, if the page shows cameras of several nodes.
 */

/** @typedef {CameraEntry & {key: string, name: string, node: string}} PeerCamera */

const TIMEOUT_MS = 10000;

/** @type {PeerCamera[]} */
let peerCameras = [];
let isRequesting = false;

/** Requests the peers' cameras for the next call of withPeerCameras, unless that is under way. */
export async function followPeerCameras() {
  if (isRequesting) return;
  isRequesting = true;
  try {
    const response = await fetch("/cluster/cameras", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    peerCameras = response.ok ? (await response.json()).cameras : [];
  } catch {
    peerCameras = [];
  } finally {
    isRequesting = false;
  }
}

/**
 * Returns all cameras by their keys. A shared camera has the state and the counts of its owner.
 * @param {Record<string, CameraEntry>} ownCameras
 * @param {string} ownNode
 */
export function withPeerCameras(ownCameras, ownNode) {
  /** @type {Record<string, CameraEntry>} */
  const cameras = {};
  const localNode = peerCameras.length ? ownNode : "";
  for (const [name, entry] of Object.entries(ownCameras)) {
    const isShared = entry.camera.nodes.length > 0;
    cameras[name] = { ...entry, node: isShared ? entry.camera.owner : localNode };
  }

  for (const entry of peerCameras) {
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
