// Requests, names and times that the events page and the recordings page share.
// A source is { node, camera, title }; an empty node is this one. Its optional subject, { app, track },
// is highlighted, and its optional line, APPLICATION.OUTPUT, is drawn. Times are UTC milliseconds.

import { readJson } from "/common.js";

export const SECOND = 1000;
export const MINUTE = 60 * SECOND;
export const HOUR = 60 * MINUTE;

// Returns path with those parameters that have a value.
export function address(path, parameters = {}) {
  const given = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value));
  return String(given) ? `${path}?${given}` : path;
}

export function cameraAddress(source, rest, parameters = {}) {
  return address(`/past/${encodeURIComponent(source.camera)}/${rest}`, { node: source.node, ...parameters });
}

// Without a timeout: the node limits how long these requests take, and some need minutes.
export const getJson = (path) => readJson(path, { signal: null });

// For what a Poller repeats, which a connection that hangs would otherwise end.
export const pollJson = (path) => readJson(path, { signal: AbortSignal.timeout(2 * MINUTE) });

// Returns whether the node has rejected a request as invalid, so that repeating it is useless.
export const isInvalidRequest = (error) => error.status === 400;

export const jsonPost = (body) => ({
  method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body), signal: null,
});

export const postJson = (path, body, node = "") => readJson(address(path, { node }), jsonPost(body));

export const nameOf = (source) => source.title || source.camera;

const formats = new Map(); // creating one takes far longer than using it

export function localTime(ms, options = { dateStyle: "medium", timeStyle: "medium" }) {
  const key = JSON.stringify(options);
  if (!formats.has(key)) formats.set(key, new Intl.DateTimeFormat([], options));
  return formats.get(key).format(ms);
}

// Converts the times in a node's message from its time zone to the browser's.
export function withLocalTimes(message) {
  return message.replace(/(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d[+-]\d\d:\d\d)/g, (_, day, time) => localTime(Date.parse(`${day}T${time}`)));
}

// Returns the value of a datetime-local input, in the browser's time zone.
export function inputTime(ms) {
  return new Date(ms - new Date(ms).getTimezoneOffset() * MINUTE).toISOString().slice(0, 19);
}

export function duration(ms) {
  const seconds = Math.round(ms / SECOND);
  if (ms < 10 * SECOND) return `${Number((ms / SECOND).toFixed(1))} s`;
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ${seconds % 60} s`;
  return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
}

// Describes a period of a shared camera that is on a node which does not answer.
export function missingText({ camera, node, from, to }, title = camera) {
  return `${title} from ${localTime(from)} to ${localTime(to)} is on node ${node}, which is off.`;
}

// Shows text in target, or hides target if there is none.
export function showText(target, text) {
  target.hidden = !text;
  target.textContent = text;
}

// A download that the node refuses fails without a message, so this first checks the session.
export function checkBeforeDownload(link, report) {
  link.addEventListener("click", (event) => {
    event.preventDefault();
    readJson("/cameras").then(() => save(link.href), (error) => report(error.message));
  });
}

export function save(url, name = "") {
  Object.assign(document.createElement("a"), { href: url, download: name }).click();
}
