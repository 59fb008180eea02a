// Lets the user choose among the cameras of the site that have stored results.

import { pollJson } from "/recordings.js";

/** @typedef {{node: string, camera: string, title: string}} Source Its node is empty for this one. */

/**
 * Fills a list of options, and returns their cameras in the same order.
 * @param {HTMLSelectElement} select
 * @returns {Promise<Source[]>}
 */
export async function offerStoredCameras(select) {
  /** @type {{node: string, cameras: {node: string, name: string, title: string}[]}} */
  const page = await pollJson("/past/events?to=0"); // an empty period lists them without a search
  const sources = page.cameras.map(({ node, name, title }) => {
    const hasNamesake = page.cameras.some((other) => other.name === name && other.node !== node);
    return { node: node === page.node ? "" : node, camera: name, title: `${title || name}${hasNamesake ? ` · ${node}` : ""}` };
  });
  select.replaceChildren(...sources.map(({ title }) => new Option(title)));
  return sources;
}
