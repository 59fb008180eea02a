// The first page of a study: any frame of its files, with the editor of lines, zones and the ground.

import { element, readJson, showNavigation } from "/common.js";
import { cameraAddress, duration, inputTime, localTime, SECOND } from "/recordings.js";
import { Poller } from "/shared/polling.js";
import { open } from "/viewer.js";

/** @typedef {{camera: string, periods: [number, number][]}} Study Its periods with video are in UTC milliseconds. */

const byId = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const viewerImage = /** @type {HTMLImageElement} */ (byId("viewer").querySelector("img"));

/** @param {Study} study */
const lengthOf = (study) => study.periods.reduce((sum, [from, to]) => sum + to - from, 0);

/**
 * Returns the time that comes after so many milliseconds of video, without its gaps.
 * @param {Study} study
 * @param {number} offsetMs
 */
function timeAt(study, offsetMs) {
  let remainingMs = offsetMs;
  for (const [from, to] of study.periods) {
    if (remainingMs < to - from) return from + remainingMs;
    remainingMs -= to - from;
  }
  return study.periods[study.periods.length - 1][1];
}

/**
 * Reverses timeAt. A time in a gap becomes the start of the next video.
 * @param {Study} study
 * @param {number} ms
 */
const offsetOf = (study, ms) => study.periods.reduce((sum, [from, to]) => sum + Math.min(Math.max(ms - from, 0), to - from), 0);

/**
 * Adds the controls that choose the frame of the dialog and of another image.
 * @param {Study} study
 * @param {HTMLImageElement} cardImage
 */
function addFrameChoice(study, cardImage) {
  const slider = Object.assign(element("input"), { type: "range", max: String(lengthOf(study) - 1), step: String(SECOND / 2), value: "0", ariaLabel: "Position in the videos" });
  const time = Object.assign(element("input"), { type: "datetime-local", step: "1", ariaLabel: "Time of the frame" });
  const row = element("div", "row frame-choice");
  row.append(slider, time);
  byId("viewer").querySelector(".editor")?.prepend(row);

  // One frame is decoded at a time, so that a drag requests only as many as the server can answer.
  let isLoading = false;
  function showFrame() {
    const ms = timeAt(study, Number(slider.value));
    if (document.activeElement !== time) time.value = inputTime(ms);
    const address = cameraAddress(study, `${ms}.jpg`);
    if (isLoading || viewerImage.getAttribute("src") === address) return;
    isLoading = true;
    viewerImage.src = address;
  }
  for (const outcome of ["load", "error"]) {
    viewerImage.addEventListener(outcome, () => {
      if (outcome === "load") cardImage.src = viewerImage.src;
      isLoading = false;
      showFrame();
    });
  }
  slider.addEventListener("input", showFrame);
  time.addEventListener("change", () => {
    if (time.value) slider.value = String(offsetOf(study, new Date(time.value).getTime()));
    showFrame();
  });
  showFrame();
}

async function load() {
  const status = await readJson("/cameras");
  /** @type {Study} */
  const study = status.study;
  const { periods } = study;
  document.title = `${status.node} · edgesdk`;
  byId("node").textContent = status.node;
  byId("status").textContent = "study";
  byId("uptime").textContent = `${duration(lengthOf(study))} of video, from ${localTime(periods[0][0])} to ${localTime(periods[periods.length - 1][1])}`;

  const template = /** @type {HTMLTemplateElement} */ (byId("camera"));
  const picture = /** @type {HTMLElement} */ (template.content.querySelector(".picture")?.cloneNode(true));
  const image = /** @type {HTMLImageElement} */ (picture.querySelector("img"));
  image.alt = "frame of the study";
  picture.querySelector(".caption")?.replaceChildren(element("span", "name", "Draw lines, zones and the ground"));
  picture.addEventListener("click", () => open(study.camera, status));
  byId("cameras").appendChild(element("article")).append(picture);

  addFrameChoice(study, image);
  if (location.hash.includes("camera=")) open(study.camera, status);
  return Infinity;
}

showNavigation();
new Poller(load).refresh();
