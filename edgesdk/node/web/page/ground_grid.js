// The node's verdict on the ground that is being edited, the grid of metres that follows from it, and where it gives no speeds.

import { readJson } from "/common.js";

/** @typedef {import("/watch_draft.js").Point} Point */
/** @typedef {{to_image: number[][], misfit: number, lens: number[], no_walking_speed: number[][], no_driving_speed: number[][]}} Fit */

const STEPS_M = [0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 50, 100];
const MAX_SQUARES = 20; // along the longer side of the marked points
const MARGIN = 0.5; // around those points, as a share of that side
const MIN_DEPTH = 0.05; // of the nearest point's; a line must end before it passes the camera
const BENT_SEGMENTS = 32; // of a line behind a lens that bends it

export class GroundGrid {
  /** Why the node refuses the ground. */
  problem = "";
  /** In fractions of the frame. @type {Point[][]} */
  lines = [];
  /** The rectangles without speeds of people, and those without speeds of vehicles. @type {number[][][]} */
  blindAreas = [];
  /** Describes the lines, or why they are missing. */
  caption = "";

  #onChange;
  /** The rows that the fields describe, as JSON. */
  #checked = "[]";
  #wanted = "[]";
  #isAsking = false;

  /** @param {() => void} onChange Must call follow. */
  constructor(onChange) {
    this.#onChange = onChange;
  }

  /**
   * Updates the fields in the background, with one request at a time.
   * @param {string} path Of a camera's watch.
   * @param {number[][]} rows Empty without a complete ground.
   * @param {number} aspect Of the frame.
   */
  follow(path, rows, aspect) {
    this.#wanted = JSON.stringify(rows);
    if (this.#wanted === this.#checked) return;
    if (rows.length === 0) this.#show(this.#wanted, {});
    else if (!this.#isAsking) this.#ask(path, rows, aspect);
  }

  /**
   * @param {string} path
   * @param {number[][]} rows
   * @param {number} aspect
   */
  async #ask(path, rows, aspect) {
    const body = JSON.stringify({ revision: "", params: { ground: rows }, dry_run: true, aspect });
    this.#isAsking = true;
    const outcome = await readJson(path, { method: "PUT", headers: { "Content-Type": "application/json" }, body }).then(
      (settings) => gridOf(rows, settings.ground_fit),
      (error) => (error.status === 400 ? { problem: `Not usable: ${error.message}.` } : { caption: `No grid: ${error.message}` }),
    );
    this.#isAsking = false;
    this.#show(JSON.stringify(rows), outcome);
    this.#onChange();
  }

  /**
   * @param {string} checked
   * @param {{problem?: string, lines?: Point[][], blindAreas?: number[][][], caption?: string}} outcome
   */
  #show(checked, outcome) {
    this.#checked = checked;
    Object.assign(this, { problem: "", lines: [], blindAreas: [], caption: "" }, outcome);
  }
}

/**
 * @param {number[][]} rows
 * @param {Fit} fit
 */
function gridOf(rows, fit) {
  const project = (/** @type {number[]} */ [x, y]) => fit.to_image.map(([a, b, c]) => a * x + b * y + c);
  const places = rows.map((row) => row.slice(2));
  const minDepth = MIN_DEPTH * Math.min(...places.map((place) => project(place)[2]));
  const lows = [0, 1].map((axis) => Math.min(...places.map((place) => place[axis])));
  const highs = [0, 1].map((axis) => Math.max(...places.map((place) => place[axis])));
  const side = Math.max(highs[0] - lows[0], highs[1] - lows[1]);
  const step = STEPS_M.find((metres) => side / metres <= MAX_SQUARES) ?? side;
  const margin = Math.ceil((MARGIN * side) / step) * step;

  const lines = [];
  for (const [axis, other] of [[0, 1], [1, 0]]) {
    for (let at = lows[axis] - margin; at <= highs[axis] + margin + step / 2; at += step) {
      const ends = [lows[other] - margin, highs[other] + margin].map((end) => project(axis === 0 ? [at, end] : [end, at]));
      lines.push(throughLens(visiblePart(ends, minDepth), fit.lens));
    }
  }
  const sentences = [`Each square should measure ${step} m by ${step} m on the ground.`];
  if (rows.length > 4) sentences.push(`The ${rows.length} points fit to within ${fit.misfit.toFixed(2)} m.`);
  if (fit.lens.some(Boolean)) sentences.push("The grid follows the lens.");
  return { lines, blindAreas: [fit.no_walking_speed, fit.no_driving_speed], caption: sentences.join(" ") };
}

/**
 * Returns the points at which a lens shows a straight line.
 * @param {Point[]} ends
 * @param {number[]} lens
 * @returns {Point[]}
 */
function throughLens(ends, lens) {
  if (ends.length === 0 || !lens.some(Boolean)) return ends;
  // Equal steps of the angle from the centre, since an end may lie far outside the frame.
  const [start, end] = ends.map(([x, y]) => [x - 0.5, y - 0.5, 1].map((value) => value / Math.hypot(x - 0.5, y - 0.5, 1)));
  return Array.from({ length: BENT_SEGMENTS + 1 }, (_, index) => {
    const [x, y, depth] = start.map((value, axis) => value + (index / BENT_SEGMENTS) * (end[axis] - value));
    const scale = 2 / (depth + Math.sqrt(depth ** 2 - 4 * (lens[0] * x ** 2 + lens[1] * y ** 2)));
    return [0.5 + scale * x, 0.5 + scale * y];
  });
}

/**
 * Returns the ends of the part of a line that lies in front of the camera; none if no part does.
 * @param {number[][]} ends In homogeneous coordinates.
 * @param {number} minDepth
 * @returns {Point[]}
 */
function visiblePart(ends, minDepth) {
  const [near, far] = [...ends].sort((a, b) => a[2] - b[2]);
  if (far[2] <= minDepth) return [];
  const hidden = near[2] < minDepth ? (minDepth - near[2]) / (far[2] - near[2]) : 0;
  const start = near.map((value, index) => value + hidden * (far[index] - value));
  return [start, far].map(([x, y, depth]) => [x / depth, y / depth]);
}
