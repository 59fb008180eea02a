// The heat map of the page Counts: where objects spent their time, over the camera's image.

import { readJson } from "/common.js";
import { cameraAddress, duration, pollJson, SECOND, save } from "/recordings.js";
import { Poller } from "/shared/polling.js";
import { offerStoredCameras } from "/stored_cameras.js";

/** @typedef {import("/stored_cameras.js").Source} Source */
/** @typedef {{columns: number, seconds: number[], classes: string[], complete: boolean, notes: string[], image_ms: number | null}} HeatMap */
/** @typedef {{from: number, to: number, camera: string, text: string}} Period In milliseconds, with the page's camera. */

const REFRESH_MS = 300000;
const WIDTH = 960;
const LEGEND_PX = 84;
const MARGIN_PX = 16;
const DECADES = 3; // of the scale, which is logarithmic because a parked car outweighs all traffic
const STOPS = [[59, 76, 192], [34, 211, 238], [250, 204, 21], [220, 38, 38]];

const section = /** @type {HTMLElement} */ (document.getElementById("heat"));
const [cameras, classes] = section.querySelectorAll("select");
const canvas = /** @type {HTMLCanvasElement} */ (section.querySelector("canvas"));
const download = /** @type {HTMLButtonElement} */ (section.querySelector("button"));
const note = /** @type {HTMLElement} */ (section.querySelector("p"));

/** @type {Source[] | null} */
let sources = null;
/** @type {Period | null} */
let period = null;
let followedCamera = "";
const poller = new Poller(refresh);

/** @param {number} share Of the scale, from 0 to 1. */
function colourOf(share) {
  const place = share * (STOPS.length - 1);
  const index = Math.min(Math.floor(place), STOPS.length - 2);
  return STOPS[index].map((low, channel) => low + (STOPS[index + 1][channel] - low) * (place - index));
}

/**
 * Returns the camera's recorded or live image; null if it has neither.
 * @param {Source} source
 * @param {HeatMap} heat
 */
async function imageOf(source, heat) {
  const image = new Image();
  if (heat.image_ms !== null) {
    image.src = cameraAddress(source, `${heat.image_ms}.jpg`);
  } else {
    const isOwn = Object.hasOwn((await readJson("/cameras")).cameras, source.camera) && !source.node;
    /** @type {{key: string, node: string, name: string}[]} */
    const others = isOwn ? [] : (await readJson("/cluster/cameras")).cameras;
    const key = isOwn ? source.camera : others.find(({ node, name }) => node === source.node && name === source.camera)?.key;
    if (!key) return null;
    image.src = `/preview/${encodeURIComponent(key)}.jpg?size=large&shapes=0`;
  }
  return image.decode().then(() => image, () => null);
}

/**
 * @param {HeatMap} heat
 * @param {number} longest The seconds at the top of the scale.
 */
function cellsOf(heat, longest) {
  const cells = new ImageData(heat.columns, heat.seconds.length / heat.columns);
  for (const [index, seconds] of heat.seconds.entries()) {
    const share = Math.max(0, 1 + Math.log10(seconds / longest) / DECADES);
    if (seconds > 0) cells.data.set([...colourOf(share), 120 + 100 * share], 4 * index);
  }
  return createImageBitmap(cells);
}

/**
 * The legend is a part of the image, so that a download has it too.
 * @param {CanvasRenderingContext2D} pen
 * @param {number} top
 * @param {number} longest
 * @param {string} title
 */
function drawLegend(pen, top, longest, title) {
  const length = WIDTH - 2 * MARGIN_PX;
  const scale = pen.createLinearGradient(MARGIN_PX, 0, MARGIN_PX + length, 0);
  for (const [index, colour] of STOPS.entries()) scale.addColorStop(index / (STOPS.length - 1), `rgb(${colour})`);
  pen.fillStyle = scale;
  pen.fillRect(MARGIN_PX, top + 36, length, 14);

  Object.assign(pen, { fillStyle: "#fff", font: "22px system-ui, sans-serif" });
  pen.fillText(title, MARGIN_PX, top + 26, length);
  for (let decade = 0; decade <= DECADES; decade += 1) {
    const seconds = longest / 10 ** (DECADES - decade);
    const text = seconds < 1 ? `${Number(seconds.toPrecision(1))} s` : duration(seconds * SECOND);
    pen.textAlign = decade === 0 ? "left" : decade === DECADES ? "right" : "center";
    pen.fillText(decade === 0 ? `≤ ${text}` : text, MARGIN_PX + (length * decade) / DECADES, top + 74);
  }
}

/**
 * @param {HTMLImageElement | null} image
 * @param {ImageBitmap} cells
 * @param {number} longest
 * @param {string} title
 */
function draw(image, cells, longest, title) {
  const height = Math.round(WIDTH * (image ? image.naturalHeight / image.naturalWidth : 9 / 16));
  Object.assign(canvas, { width: WIDTH, height: height + LEGEND_PX });
  const pen = /** @type {CanvasRenderingContext2D} */ (canvas.getContext("2d"));
  pen.fillStyle = "#0a0c10";
  pen.fillRect(0, 0, WIDTH, canvas.height);
  if (image) pen.drawImage(image, 0, 0, WIDTH, height);
  pen.drawImage(cells, 0, 0, WIDTH, height);
  drawLegend(pen, height, longest, title);
  canvas.setAttribute("aria-label", `${title}. The most is ${duration(longest * SECOND)}.`);
}

/**
 * @param {string} text
 * @param {boolean} hasMap
 */
function showState(text, hasMap) {
  note.textContent = text;
  canvas.hidden = !hasMap;
  download.disabled = !hasMap;
}

/** @param {() => boolean} isCurrent */
async function refresh(isCurrent) {
  sources ??= await offerStoredCameras(cameras);
  section.hidden = sources.length === 0;
  if (period === null || section.hidden) {
    sources = null; // a new node gets its first results soon
    return REFRESH_MS / 10;
  }
  const { from, to, camera, text } = period;
  if (camera !== followedCamera) cameras.selectedIndex = Math.max(0, sources.findIndex((one) => one.camera === camera));
  followedCamera = camera;

  const source = sources[cameras.selectedIndex];
  const label = classes.value;
  /** @type {HeatMap | null} */
  let heat;
  try {
    heat = await pollJson(cameraAddress(source, "heat", { from, to, class: label }));
  } catch (error) {
    if (isCurrent()) showState(/** @type {Error} */ (error).message, false);
    return REFRESH_MS / 10;
  }
  const longest = Math.max(0, ...(heat?.seconds ?? []));
  const parts = heat && longest > 0 ? await Promise.all([imageOf(source, heat), cellsOf(heat, longest)]) : null;
  if (!isCurrent()) return 0;

  const names = new Set(["", ...(heat?.classes ?? []), label]);
  classes.replaceChildren(...[...names].map((name) => new Option(name || "All classes", name, false, name === label)));
  if (parts) draw(...parts, longest, `Time spent at each place: ${source.title}, ${label || "all classes"}, ${text}`);
  const isPending = heat?.complete === false;
  const state = isPending ? "Stored results are being read. The map fills in gradually." : !parts && "No tracks are stored for this period.";
  showState([state, ...(heat?.notes ?? [])].filter(Boolean).join(" "), parts !== null);
  return isPending ? 0 : REFRESH_MS;
}

function reload() {
  showState("Loading…", false);
  poller.refresh();
}

/** @param {Period} shown */
export function showHeat(shown) {
  if (JSON.stringify(shown) === JSON.stringify(period)) return;
  period = shown;
  reload();
}

cameras.addEventListener("change", () => {
  classes.value = "";
  reload();
});
classes.addEventListener("change", reload);
download.addEventListener("click", () => save(canvas.toDataURL("image/png"), `heat-map_${sources?.[cameras.selectedIndex].camera}.png`));
