// Keeps the camera images of the page Live current, with one short request at a time.
//
// A browser opens six connections to a host for all of its windows, so streams would use them up.
// Polling also recovers from a restart by itself, and stops while the tab is hidden.

import { request } from "/common.js";
import { Poller } from "/shared/polling.js";

const MIN_PAUSE_MS = 80;
// The node closes a preview that nobody has requested for three seconds.
const MAX_PAUSE_MS = 2000;
// The pause is this many times a request's duration, so that drawing leaves the CPU to the analysis.
const PAUSE_PER_REQUEST = 4;
const PRELOAD_PX = 100;
const STALE_S = 5;
const MARK_INTERVAL_MS = 500;

/**
 * @typedef {object} Index The field "index" of a response of /previews.
 * @property {string} cursor
 * @property {{name: string, age: number | null}[]} cameras
 */

/**
 * @typedef {object} Selection
 * @property {Record<string, string>} query The parameters of /previews, apart from the cameras.
 * @property {Map<string, HTMLImageElement>} images By camera.
 */

/** When the frame in each image was captured, as performance.now(). @type {WeakMap<Element, number>} */
const captureTimes = new WeakMap();

/** @type {Selection | null} */
let background = null;
/** @type {Selection | null} */
let foreground = null;
let cursor = "";
/** The images for which the cursor stands. @type {Set<HTMLImageElement>} */
let currentImages = new Set();
const poller = new Poller(async (isCurrent) => {
  const startMs = performance.now();
  await update(isCurrent);
  const wantedMs = PAUSE_PER_REQUEST * (performance.now() - startMs);
  return Math.min(MAX_PAUSE_MS, Math.max(MIN_PAUSE_MS, wantedMs));
});

/**
 * Keeps those of the images current that are in view. Call it again after they have changed.
 * @param {Selection["images"]} images
 */
export function showAllCameras(images) {
  const isFirstCall = background === null;
  background = { query: {}, images };
  if (isFirstCall) {
    setInterval(markStaleImages, MARK_INTERVAL_MS);
    restart();
  }
}

/**
 * Shows only one camera, in full size, until closeCamera is called.
 * @param {string} camera
 * @param {HTMLImageElement} image
 * @param {boolean} drawsRegions
 * @param {boolean} drawsShapes
 */
export function openCamera(camera, image, drawsRegions, drawsShapes) {
  const query = { size: "large", regions: drawsRegions ? "1" : "0", shapes: drawsShapes ? "1" : "0" };
  foreground = { query, images: new Map([[camera, image]]) };
  // The tiles pause, so their age says nothing about their cameras.
  for (const tile of background?.images.values() ?? []) captureTimes.delete(tile);
  restart();
}

/** @param {HTMLImageElement} image */
export function closeCamera(image) {
  foreground = null;
  restart();
  URL.revokeObjectURL(image.src);
  image.removeAttribute("src");
  captureTimes.delete(image);
}

function restart() {
  cursor = "";
  poller.refreshIn(0);
}

/** @param {HTMLImageElement} image */
function isInView(image) {
  const { top, bottom } = image.getBoundingClientRect();
  return image.isConnected && bottom > -PRELOAD_PX && top < innerHeight + PRELOAD_PX;
}

/**
 * Requests and shows the new images. Throws if the node does not respond.
 * @param {() => boolean} isCurrent
 */
async function update(isCurrent) {
  const selection = foreground ?? background;
  if (selection === null) return;

  const images = new Map([...selection.images].filter(([, image]) => foreground || isInView(image)));
  if (images.size === 0) return;
  if ([...images.values()].some((image) => !currentImages.has(image))) cursor = "";
  currentImages = new Set(images.values());

  const requestMs = performance.now();
  const query = new URLSearchParams({ ...selection.query, cursor });
  for (const camera of images.keys()) query.append("camera", camera);
  const form = await (await request(`/previews?${query}`)).formData();
  if (!isCurrent()) return;

  /** @type {Index} */
  const index = JSON.parse(String(form.get("index")));
  cursor = index.cursor;
  for (const [position, { name, age }] of index.cameras.entries()) {
    const image = images.get(name);
    const jpeg = form.get(String(position));
    if (image === undefined || !(jpeg instanceof Blob)) continue;

    URL.revokeObjectURL(image.src);
    image.src = URL.createObjectURL(jpeg);
    if (age === null) {
      captureTimes.delete(image);
    } else {
      captureTimes.set(image, requestMs - 1000 * age);
    }
  }
  markStaleImages();
}

function markStaleImages() {
  for (const mark of document.querySelectorAll("img + .stale")) {
    const captureMs = mark.previousElementSibling && captureTimes.get(mark.previousElementSibling);
    const ageS = (performance.now() - (captureMs ?? performance.now())) / 1000;
    const text = ageS > STALE_S ? `Not live: ${formatAge(ageS)} old` : "";
    if (mark.textContent !== text) mark.textContent = text;
  }
}

/** @param {number} seconds */
function formatAge(seconds) {
  if (seconds < 120) return `${Math.floor(seconds)} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return `${Math.floor(seconds / 3600)} h`;
}
