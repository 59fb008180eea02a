// Converts between the parameters of watch and the form in which the viewer edits them. Pure.

import { freeName, least } from "/shape.js";

/** @typedef {[number, number]} Point In fractions of the frame. */
/** @typedef {"lines" | "zones" | "ignore" | "ignore_motion" | "ground"} ShapeKey */
/**
 * @typedef {object} Shape
 * @property {ShapeKey} key
 * @property {string} name
 * @property {Point[]} points
 * @property {string} [savedName] A new shape has none.
 * @property {string[]} [sides] Of a ground that is a rectangle, in metres, as typed.
 * @property {number[][]} [places] Of the points of any other ground, in metres.
 */
/** @typedef {{shapes: Shape[], classes: string, score: string}} Draft As typed. */
/** @typedef {Record<string, any>} Params */

/** @type {ShapeKey[]} */
const SHAPE_KEYS = ["lines", "zones", "ignore", "ignore_motion"];
const RESERVED_NAMES = ["tracks", "objects"];
const DEFAULT_CLASSES = ["person"];
const PROPOSED_NAME = /^(line|zone|area)\d*$/;
const MIN_WIDTH = 0.005; // of the frame; clicks along a row stray less from it
const NOUNS = { lines: "line", zones: "zone", ignore: "area", ignore_motion: "area", ground: "ground" };
const GROUND_CORNERS = 4;

/** @param {Shape} shape */
export const nounOf = (shape) => NOUNS[shape.key];

/** @param {Shape} shape */
export const isLine = (shape) => shape.key === "lines";

/** @param {Shape} shape */
export const isGround = (shape) => shape.key === "ground";

/** @param {Shape} shape */
export const isCounter = (shape) => isLine(shape) || shape.key === "zones";

/** @param {Shape} shape */
export function isComplete(shape) {
  if (isGround(shape)) return shape.points.length >= GROUND_CORNERS;
  return shape.points.length >= (isLine(shape) ? least.line : least.zone);
}

/**
 * Returns 0 for a text that is no length.
 * @param {string} text
 */
function metresOf(text) {
  const metres = Number(text.replace(",", ".").replace(/m\s*$/, ""));
  return Number.isFinite(metres) && metres > 0 ? metres : 0;
}

/** @param {Shape} shape */
export const lacksSides = (shape) => shape.sides?.map(metresOf).includes(0) ?? false;

/** @param {number[]} sides */
const cornersOf = ([a, b]) => [[0, 0], [a, 0], [a, b], [0, b]];

/**
 * Returns a shape as the parameter ground; empty unless it is a complete ground.
 * @param {Shape | undefined} shape
 */
export function rowsOf(shape) {
  if (!shape || !isGround(shape) || !isComplete(shape)) return [];
  const places = shape.places ?? cornersOf((shape.sides ?? []).map(metresOf));
  return shape.points.map((point, index) => [...point, ...places[index]]);
}

/**
 * @param {number[][]} rows
 * @returns {Shape}
 */
function groundOf(rows) {
  const points = rows.map(([x, y]) => /** @type {Point} */ ([x, y]));
  const places = rows.map((row) => row.slice(2));
  const sides = places[2];
  const isRectangle = String(places) === String(cornersOf(sides)) && Math.min(...sides) > 0;
  // It has both keys, so that it replaces either kind in a merge.
  return { key: "ground", name: "ground", points, sides: isRectangle ? sides.map(String) : undefined, places: isRectangle ? undefined : places };
}

/**
 * Returns what no two shapes may have in common.
 * @param {Shape} shape
 */
const scopedName = (shape) => `${isCounter(shape) ? "counter" : shape.key} ${shape.name.trim()}`;

/** @param {Shape | undefined} shape */
const geometry = (shape) => JSON.stringify(shape && [shape.key, shape.points, rowsOf(shape)]);

/** @param {Shape[]} shapes */
const byName = (shapes) => new Map(shapes.map((shape) => [scopedName(shape), shape]));

/**
 * @param {Params} params
 * @returns {Draft}
 */
export function draftOf(params) {
  /** @type {Shape[]} */
  const shapes = [];
  for (const key of SHAPE_KEYS) {
    for (const [name, points] of Object.entries(params[key] ?? {})) {
      shapes.push({ key, name, points: structuredClone(points), savedName: name });
    }
  }
  if (params.ground?.length >= GROUND_CORNERS) shapes.push(groundOf(params.ground));
  const classes = [params.classes ?? DEFAULT_CLASSES].flat().join(", ");
  return { shapes, classes, score: String(params.score ?? "") };
}

/**
 * Returns all editable parameters of a draft, without its incomplete shapes.
 * @param {Draft} draft
 * @returns {Params}
 */
function paramsOf(draft) {
  const classes = draft.classes.split(/[,，、]/).map((name) => name.trim());
  const score = draft.score.trim().replace(",", ".");
  /** @type {Params} */
  const params = { classes: [...new Set(classes.filter(Boolean))], score: score ? Number(score) : null };
  for (const key of SHAPE_KEYS) {
    const shapes = draft.shapes.filter((shape) => shape.key === key && isComplete(shape));
    params[key] = Object.fromEntries(shapes.map((shape) => [shape.name.trim(), shape.points]));
  }
  params.ground = rowsOf(draft.shapes.find(isGround));
  return params;
}

/**
 * Returns equal texts for equal parameters. The order of the shapes in a table means nothing.
 * @param {unknown} value
 */
function textOf(value) {
  const isTable = value !== null && typeof value === "object" && !Array.isArray(value);
  return JSON.stringify(value, isTable ? Object.keys(value).sort() : undefined);
}

/**
 * Returns the parameters in which a draft differs from the saved ones.
 * @param {Draft} draft
 * @param {Params} saved
 * @returns {Params}
 */
export function changedParams(draft, saved) {
  const before = paramsOf(draftOf(saved));
  const isChanged = (/** @type {[string, unknown]} */ [key, value]) =>
    Number.isNaN(value) || textOf(value) !== textOf(before[key]);
  return Object.fromEntries(Object.entries(paramsOf(draft)).filter(isChanged));
}

/**
 * Returns the parameters as node.toml would have them after the changes.
 * @param {Params} params
 * @param {Params} changes
 */
export function withChanges(params, changes) {
  const isSet = (/** @type {[string, any]} */ [, value]) =>
    value !== null && (typeof value !== "object" || Object.keys(value).length > 0);
  return Object.fromEntries(Object.entries({ ...params, ...changes }).filter(isSet));
}

/**
 * Returns the lines and zones that are new or renamed, and whose totals therefore start at 0.
 * @param {Draft} draft
 */
export function newCounters(draft) {
  return draft.shapes.filter((shape) => isCounter(shape) && isComplete(shape) && shape.savedName !== shape.name.trim());
}

/**
 * Returns a sentence for each edit after which the stored figures would mean something else than the new ones.
 * @param {Draft} draft
 * @param {Params} saved
 */
export function changedMeanings(draft, saved) {
  const sentences = [];
  for (const { name, savedName, points } of draft.shapes.filter((shape) => isLine(shape) && isComplete(shape))) {
    const old = savedName === name.trim() && saved.lines?.[savedName];
    const along = (/** @type {number} */ axis) => (old[1][axis] - old[0][axis]) * (points[1][axis] - points[0][axis]);
    if (old && along(0) + along(1) < 0) sentences.push(`The line ${savedName} is reversed from now on. Its earlier counts keep their directions.`);
  }
  if (saved.ground?.length && changedParams(draft, saved).ground?.length) sentences.push("The new ground applies from now on. Earlier speeds stay as they were measured.");
  return sentences;
}

/**
 * Makes the changes from base to latest in a draft that began with base. It changes the draft in
 * place, so that a selection survives. Where both differ from base, the draft's version stays.
 * @param {Draft} draft
 * @param {Params} base
 * @param {Params} latest
 * @returns {string[]} A sentence for each such conflict.
 */
export function merge(draft, base, latest) {
  const before = draftOf(base);
  const after = draftOf(latest);
  const conflicts = mergeShapes(draft.shapes, byName(before.shapes), byName(after.shapes));

  const ownChanges = changedParams(draft, base);
  const otherChanges = changedParams(after, base);
  for (const key of /** @type {const} */ (["classes", "score"])) {
    if (!(key in otherChanges)) continue;
    if (!(key in ownChanges)) draft[key] = after[key];
    else if (key in changedParams(draft, latest)) conflicts.push(`The ${key} changed elsewhere to "${after[key]}", which yours would replace.`);
  }
  return conflicts;
}

/**
 * @param {Shape[]} shapes
 * @param {Map<string, Shape>} before
 * @param {Map<string, Shape>} after
 */
function mergeShapes(shapes, before, after) {
  const conflicts = [];
  for (const [id, { name }] of new Map([...before, ...after])) {
    const old = before.get(id);
    const other = after.get(id);
    const own = byName(shapes).get(id);
    if (geometry(other) === geometry(old)) continue;

    if (geometry(own) === geometry(other)) {
      if (own) own.savedName = name;
    } else if (geometry(own) === geometry(old)) {
      if (own && other) Object.assign(own, other);
      else if (own) shapes.splice(shapes.indexOf(own), 1);
      else if (other) shapes.push(other);
    } else if (own && other && !old && !isGround(own)) {
      // These are two new shapes. Every window proposes the same name, so that is no conflict.
      const isProposed = PROPOSED_NAME.test(name);
      own.name = freeName(isProposed ? nounOf(own) : name, [...shapes, ...after.values()].map((shape) => shape.name));
      shapes.push(other);
      if (!isProposed) conflicts.push(`Another "${name}" was added elsewhere, so yours is now "${own.name}".`);
    } else {
      conflicts.push(`"${name}" was ${other ? "changed" : "deleted"} elsewhere, which your edit would undo.`);
    }
  }
  return conflicts;
}

/**
 * Returns whether all points are close to one straight line.
 * @param {Point[]} points
 */
function isFlat(points) {
  const farthestFrom = (/** @type {Point} */ [x, y]) =>
    points.reduce((a, b) => (Math.hypot(a[0] - x, a[1] - y) > Math.hypot(b[0] - x, b[1] - y) ? a : b));
  const [x1, y1] = farthestFrom(points[0]);
  const [x2, y2] = farthestFrom([x1, y1]);
  const length = Math.hypot(x2 - x1, y2 - y1);
  return points.every(([x, y]) => Math.abs((x2 - x1) * (y - y1) - (y2 - y1) * (x - x1)) <= MIN_WIDTH * length);
}

/**
 * Returns why a draft cannot be saved; empty if it can.
 * @param {Draft} draft
 * @param {Params} saved
 */
export function problemOf(draft, saved) {
  const savedShapes = draftOf(saved).shapes.map(geometry);
  const usedNames = new Set();
  for (const shape of draft.shapes) {
    if (isGround(shape)) {
      if (shape.points.length > 0 && !isComplete(shape)) return "The ground needs four corners.";
      if (isComplete(shape) && lacksSides(shape)) return "Enter the ground's sides A and B in metres, such as 3.5.";
      continue; // the node checks the rest
    }
    const name = shape.name.trim();
    const isNewPolygon = isComplete(shape) && !isLine(shape) && !savedShapes.includes(geometry(shape));
    if (name === "") return `Enter a name for the ${nounOf(shape)}.`;
    if (isCounter(shape) && RESERVED_NAMES.includes(name)) return `The name ${name} is reserved. Enter another.`;
    if (usedNames.has(scopedName(shape))) return `The name ${name} is used twice. Enter another.`;
    if (shape.points.length > 0 && !isComplete(shape)) return `The ${nounOf(shape)} ${name} needs more points.`;
    if (isComplete(shape) && new Set(shape.points.map(String)).size < 2) return `The ${nounOf(shape)} ${name} has no size.`;
    if (isNewPolygon && isFlat(shape.points)) return `The ${nounOf(shape)} ${name} has no area: its corners are in a row. Move one.`;
    usedNames.add(scopedName(shape));
  }

  const { classes, score } = paramsOf(draft);
  if (classes.length === 0) return "Enter at least one class, such as person.";
  if (score !== null && !(score > 0 && score <= 1)) return "The score must be above 0 and at most 1, such as 0.5.";
  return "";
}
