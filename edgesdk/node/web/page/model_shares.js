// Shows which models of a list a camera uses, on the pages Live and Cluster.

import { element } from "/common.js";

/** @typedef {{ model: string, share: number, is_current: boolean, reason: string }} ModelShare */

/**
 * Returns a paragraph with each model's share of the frames, and one for each reason.
 * @param {string} title
 * @param {ModelShare[]} models
 * @returns {HTMLElement[]}
 */
export function modelLines(title, models) {
  if (models.length === 0) return [];

  const shares = models.map((one) => `${one.model} ${Math.round(100 * one.share)} %${one.is_current ? " (in use)" : ""}`);
  const reasons = models.filter((one) => one.reason).map((one) => `${one.model} does not get every frame, because ${one.reason}.`);
  return [`${title}: ${shares.join(", ")}`, ...reasons].map((text) => element("p", "quiet model-shares", text));
}
