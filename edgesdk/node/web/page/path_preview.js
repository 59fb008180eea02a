// Shows the paths of a camera's latest objects in its editor, and what the selected shape would count of them.

import { readJson, showAlerts } from "/common.js";
import { jsonPost, localTime } from "/recordings.js";
import { whenVisible } from "/shared/polling.js";
import { isComplete, isCounter, isLine } from "/watch_draft.js";

/** @typedef {import("/watch_draft.js").Point} Point */
/** @typedef {import("/watch_draft.js").Shape} Shape */
/**
 * @typedef {object} Preview A response of /cameras/NAME/paths.
 * @property {"recordings" | "results" | "live"} source
 * @property {number} objects
 * @property {number | null} since_ms
 * @property {{in?: number, out?: number}} counts
 * @property {string} advice
 * @property {Record<string, string>} saved_advice
 * @property {{points: Point[], is_counted: boolean, has_start: boolean, has_end: boolean}[]} paths
 * @property {string} refusal
 */

const REFRESH_MS = 5000;
const TIMEOUT_MS = 90000;
const COLOURS = { counted: "#3cc8ff", other: "#ffffff", start: "#4ade80", end: "#fb7185" };
const MARK_PX = 3;

/** @param {Shape | null} shape */
function queryOf(shape) {
  if (!shape || !isCounter(shape) || !isComplete(shape)) return {};
  return isLine(shape) ? { line: shape.points } : { zone: shape.points };
}

/**
 * @param {Preview} preview
 * @param {{line?: Point[], zone?: Point[]}} query
 */
function summaryOf(preview, query) {
  if (preview.refusal) return `No paths: ${preview.refusal}.`;
  if (preview.since_ms === null) return "No object has been tracked yet. They are added as they come.";

  const objects = `${preview.objects} ${preview.objects === 1 ? "object" : "objects"} since ${localTime(preview.since_ms)}`;
  const about = preview.source === "results" ? "about " : "";
  const { in: inward = 0, out: outward = 0 } = preview.counts;
  if (query.line) return `Of ${objects}, this line would count ${about}${inward} in and ${outward} out.`;
  return query.zone ? `Of ${objects}, ${about}${inward} would enter this zone.` : `The paths of ${objects}.`;
}

export class PathPreview {
  #canvas;
  #summary;
  #legend;
  #advice;
  #address = "";
  /** @type {Shape[]} */
  #shapes = [];
  /** @type {Shape | null} */
  #selected = null;
  #showsPaths = false;
  /** The last response, with its request and the shape that this was about. @type {{body: string, shape: Shape | null, preview: Preview} | null} */
  #answer = null;
  /** The advice on each line that was tried, while it has those points. @type {WeakMap<Shape, {points: string, text: string}>} */
  #tried = new WeakMap();
  #isAsking = false;
  #timer = 0;

  /** @param {HTMLElement} viewer */
  constructor(viewer) {
    const part = (/** @type {string} */ selector) => /** @type {HTMLElement} */ (viewer.querySelector(selector));
    this.#canvas = /** @type {HTMLCanvasElement} */ (part("canvas"));
    this.#summary = part(".preview");
    this.#legend = part(".path-legend");
    this.#advice = part(".line-advice");
    new ResizeObserver(() => this.#draw()).observe(this.#canvas);
  }

  /** @param {string} camera Empty ends the requests. */
  open(camera) {
    this.#address = camera && `/cameras/${encodeURIComponent(camera)}/paths`;
    this.#answer = null;
    clearTimeout(this.#timer);
  }

  /**
   * @param {Shape[]} shapes
   * @param {Shape | null} selected
   * @param {boolean} showsPaths
   */
  follow(shapes, selected, showsPaths) {
    this.#shapes = shapes;
    this.#selected = selected;
    this.#showsPaths = showsPaths;
    if (this.#answer?.body !== this.#body) this.#ask();
    this.#showTexts();
  }

  get #body() {
    return JSON.stringify({ ...queryOf(this.#selected), with_paths: this.#showsPaths });
  }

  // One request runs at a time, so that a drag sends only as many as the node can answer.
  async #ask() {
    if (this.#isAsking || !this.#address) return;
    clearTimeout(this.#timer);
    this.#isAsking = true;
    const [address, body, shape] = [this.#address, this.#body, this.#selected];
    const options = { ...jsonPost(JSON.parse(body)), signal: AbortSignal.timeout(TIMEOUT_MS) };
    /** @type {Preview} */
    const preview = await readJson(address, options).catch((error) => ({ refusal: error.message.replace(/\.$/, ""), paths: [], saved_advice: {} }));
    this.#isAsking = false;

    if (address === this.#address) {
      this.#answer = { body, shape, preview };
      const { line } = JSON.parse(body);
      if (shape && line && !preview.refusal) this.#tried.set(shape, { points: String(line), text: preview.advice });
      this.#draw();
      this.#showTexts();
    }
    if (this.#answer?.body !== this.#body) this.#ask();
    else this.#timer = setTimeout(() => whenVisible().then(() => this.#ask()), REFRESH_MS);
  }

  #showTexts() {
    const answer = this.#answer;
    const hasShape = Object.keys(queryOf(this.#selected)).length > 0;
    // During a drag, the figure of the shape's last position stays until the next has arrived.
    const { with_paths: hadPaths, ...query } = JSON.parse(answer?.body ?? "{}");
    const isAnswered = answer && (hasShape ? answer.shape === this.#selected && Object.keys(query).length > 0 : hadPaths);
    let summary = isAnswered ? summaryOf(answer.preview, hasShape ? query : {}) : "Reading the latest tracks…";
    if (!hasShape && !this.#showsPaths) summary = "";
    // A narrow screen has the advice below the image instead, of which it would cover half.
    const advice = isAnswered && hasShape && query.line ? answer.preview.advice : "";
    const isNarrow = matchMedia("(max-width: 40rem)").matches;
    if (advice) summary += isNarrow ? "\n⚠ It misses objects. The advice is below." : `\n⚠ It ${advice}.`;
    if (this.#summary.textContent !== summary) this.#summary.textContent = summary;
    this.#summary.setAttribute("aria-busy", String(answer?.body !== this.#body));
    this.#summary.classList.toggle("low", hasShape && (this.#selected?.points ?? []).every(([, y]) => y < 0.5));
    this.#legend.hidden = !this.#showsPaths;

    const texts = advice && isNarrow ? [`This line ${advice}.`] : [];
    const saved = new Map(Object.entries(answer?.preview.saved_advice ?? {}));
    for (const shape of this.#shapes.filter((other) => isLine(other) && other !== this.#selected)) {
      const tried = this.#tried.get(shape);
      const text = tried?.points === String(shape.points) ? tried.text : saved.get(shape.savedName ?? "");
      if (text) texts.push(`The line ${shape.name.trim()} ${text}.`);
    }
    showAlerts(this.#advice, texts, "advice");
  }

  #draw() {
    const { width, height } = this.#canvas.getBoundingClientRect();
    Object.assign(this.#canvas, { width: width * devicePixelRatio, height: height * devicePixelRatio }); // which clears it
    const pen = /** @type {CanvasRenderingContext2D} */ (this.#canvas.getContext("2d"));
    pen.scale(devicePixelRatio, devicePixelRatio);
    const paths = this.#answer?.preview.paths ?? [];

    Object.assign(pen, { lineWidth: 1.5, lineJoin: "round", shadowColor: "#000", shadowBlur: 2, globalAlpha: paths.length > 100 ? 0.45 : 0.8 });
    for (const isCounted of [false, true]) {
      pen.strokeStyle = isCounted ? COLOURS.counted : COLOURS.other;
      pen.beginPath();
      for (const { points } of paths.filter((path) => path.is_counted === isCounted)) {
        for (const [index, [x, y]] of points.entries()) pen[index === 0 ? "moveTo" : "lineTo"](x * width, y * height);
      }
      pen.stroke();
    }

    Object.assign(pen, { globalAlpha: 1, shadowBlur: 0 });
    for (const { points, has_start: hasStart, has_end: hasEnd } of paths) {
      const [[startX, startY], [endX, endY]] = [points[0], points[points.length - 1]];
      pen.fillStyle = COLOURS.end;
      if (hasEnd) pen.fillRect(endX * width - MARK_PX, endY * height - MARK_PX, 2 * MARK_PX, 2 * MARK_PX);
      pen.fillStyle = COLOURS.start;
      pen.beginPath();
      if (hasStart) pen.arc(startX * width, startY * height, MARK_PX, 0, 2 * Math.PI);
      pen.fill();
    }
  }
}
