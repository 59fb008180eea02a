// Links an event to the same moment on its place's other cameras, and to the events with its identity.

import { element } from "/common.js";
import { address } from "/recordings.js";

/** @typedef {{node: string, name: string, title: string, place: string, is_shared: boolean}} ListedCamera */

const SEARCHED_MS = 86400000; // the longest memory of identities; an open search would read all of the history

/** @param {string} text @param {string} href */
const link = (text, href) => Object.assign(element("a", "button", text), { href });

/**
 * @param {{node: string, camera: string, identity: string, start_us: number}} event
 * @param {{node: string, nodes: string[], cameras: ListedCamera[]}} page
 */
export function relatedLinks(event, page) {
  const links = [];
  const startMs = Math.round(event.start_us / 1000);
  const search = { identity: event.identity, from: startMs - SEARCHED_MS, to: startMs + SEARCHED_MS };
  if (event.identity) links.push(link("Possibly the same person", address("/events", search)));

  // A shared camera is listed once, with any one of its nodes.
  const namesakes = page.cameras.filter((camera) => camera.name === event.camera);
  const own = namesakes.find((camera) => camera.node === event.node) ?? namesakes.find((camera) => camera.is_shared);
  if (!own?.place) return links;

  const others = page.cameras.filter((camera) => camera !== own && camera.place === own.place);
  if (others.length) links.push(element("span", "quiet", `This moment in ${own.place}:`));
  for (const camera of others) {
    const title = camera.title || camera.name;
    const namesNode = page.nodes.length > 1 && !camera.is_shared;
    const moment = { node: camera.node === page.node ? "" : camera.node, camera: camera.name, at: startMs };
    links.push(link(namesNode ? `${title} · ${camera.node}` : title, address("/past", moment)));
  }
  return links;
}
