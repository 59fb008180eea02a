// Converts between the parameters of watch and the form in which the viewer edits them. Pure.

import { least } from "/shape.js";

/** @typedef {[number, number]} Point In fractions of the frame. */
/** @typedef {"lines" | "zones" | "ignore" | "ignore_motion"} ShapeKey */
/** @typedef {{key: ShapeKey, name: string, points: Point[]}} Shape */
/** @typedef {{shapes: Shape[], classes: string, score: string}} Draft As typed. */
/** @typedef {Record<string, any>} Params */

/** @type {ShapeKey[]} */
const SHAPE_KEYS = ["lines", "zones", "ignore", "ignore_motion"];
const RESERVED_NAMES = ["tracks", "objects"];
const DEFAULT_CLASSES = ["person"];
const NOUNS = { lines: "line", zones: "zone", ignore: "area", ignore_motion: "area" };

/** @param {Shape} shape */
export const nounOf = (shape) => NOUNS[shape.key];

/** @param {Shape} shape */
export const isLine = (shape) => shape.key === "lines";

/** @param {Shape} shape */
export const isCounter = (shape) => nounOf(shape) !== "area";

/** @param {Shape} shape */
export const isComplete = (shape) => shape.points.length >= (isLine(shape) ? least.line : least.zone);

/**
 * @param {Params} params
 * @returns {Draft}
 */
export function draftOf(params) {
  const shapes = [];
  for (const key of SHAPE_KEYS) {
    for (const [name, points] of Object.entries(params[key] ?? {})) {
      shapes.push({ key, name, points: structuredClone(points) });
    }
  }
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
  return params;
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
    Number.isNaN(value) || JSON.stringify(value) !== JSON.stringify(before[key]);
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
 * Returns why a draft cannot be saved; empty if it can.
 * @param {Draft} draft
 */
export function problemOf(draft) {
  const usedNames = new Set();
  for (const shape of draft.shapes) {
    const name = shape.name.trim();
    const scopedName = `${isCounter(shape) ? "counter" : shape.key} ${name}`;
    if (name === "") return `Enter a name for the ${nounOf(shape)}.`;
    if (isCounter(shape) && RESERVED_NAMES.includes(name)) return `The name ${name} is reserved. Enter another.`;
    if (usedNames.has(scopedName)) return `The name ${name} is used twice. Enter another.`;
    if (shape.points.length > 0 && !isComplete(shape)) return `The ${nounOf(shape)} ${name} needs more points.`;
    if (isComplete(shape) && new Set(shape.points.map(String)).size < 2) return `The ${nounOf(shape)} ${name} has no size.`;
    usedNames.add(scopedName);
  }

  const { classes, score } = paramsOf(draft);
  if (classes.length === 0) return "Enter at least one class, such as person.";
  if (score !== null && !(score > 0 && score <= 1)) return "The score must be above 0 and at most 1, such as 0.5.";
  return "";
}
