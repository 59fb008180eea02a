// The viewer of both pages: plays a recording from a given time, and inspects the paused frame.

import { adoptTrackIds, boxesAt } from "/boxes.js";
import { svg } from "/chart.js";
import { clipForm } from "/download.js";
import { Inspector } from "/inspector.js";
import { Player } from "/player.js";
import { SECOND, cameraAddress, getJson, localTime, nameOf, showText } from "/recordings.js";

const MARKUP = `
  <h2 id="taken"></h2>
  <p class="advice" role="status" hidden></p>
  <div class="frame">
    <img alt="">
    <video playsinline muted disablepictureinpicture></video>
    <svg class="crossed" viewBox="0 0 1 1" preserveAspectRatio="none" aria-hidden="true"></svg>
    <svg class="board" role="group" aria-label="Detections"></svg>
    <svg class="moving" aria-hidden="true"></svg>
  </div>
  <div class="tools transport">
    <button type="button" id="play" class="primary">Play</button>
    <span role="group" aria-label="Step">
      <button type="button" data-step="-10000">−10 s</button>
      <button type="button" data-step="-1000">−1 s</button>
      <button type="button" data-step="1000">+1 s</button>
      <button type="button" data-step="10000">+10 s</button>
    </span>
    <button type="button" id="clip" aria-expanded="false" aria-controls="export">Download clip</button>
  </div>
  <form id="export" class="tools" hidden>
    <label>From <input type="datetime-local" name="from" step="1" required></label>
    <label>To <input type="datetime-local" name="until" step="1" required></label>
    <label class="check"><input type="checkbox" name="boxes"> Draw boxes</label>
    <button name="download" class="primary">Save MP4</button>
    <p class="hint" role="status"></p>
  </form>
  <p class="hint while-playing">Pause to explain<span class="needs-edit"> or mark</span> a frame.</p>
  <div class="while-paused">
    <div id="operators" class="tools" role="group" aria-label="Operator output"></div>
    <div class="tools">
      <p id="hint" class="hint" role="status"></p>
      <button type="button" id="add" class="needs-edit">Add missing object</button>
      <input id="label" aria-label="Class of the missed object" placeholder="class of the missed object" maxlength="100">
      <button type="button" class="needs-edit" data-verdict="right">Mark as correct</button>
      <button type="button" class="needs-edit" data-verdict="wrong">Mark as wrong</button>
      <button type="button" class="needs-edit" data-verdict="missing">Mark as missing</button>
      <button type="button" class="needs-edit" data-verdict="none">Unmark</button>
    </div>
    <ul id="why" class="steps" aria-label="Explanation" aria-live="polite"></ul>
  </div>`;

const EXACT = { year: "numeric", month: "short", day: "numeric", hour: "numeric", minute: "2-digit", second: "2-digit" };

async function renumber(source, moment) {
  if (!moment.operators.some(({ items }) => items.some(({ track_id: id }) => Number.isInteger(id)))) return;
  const span = { from: Math.floor(moment.ms), to: Math.ceil(moment.ms) + 1 };
  const stored = await getJson(cameraAddress(source, "boxes", span)).catch(() => null);
  if (stored && Object.keys(stored).length) adoptTrackIds(moment.operators, boxesAt(stored, moment.ms));
}

// The section has the class "playing" while playback is wanted, "rolling" while the video covers
// the still image, and "loading" until the details of that image have arrived.
export class Look {
  #section; #part; #player; #inspector; #form; #moved;
  #source = null;
  #period = null;
  #at = 0;
  #isFollowed = true;
  #request = 0;
  #visit = 0; // changes when the user moves, pauses or closes

  // moved is called with the source, the time and whether it plays, whenever the displayed frame changes.
  constructor(section, moved = () => {}) {
    section.innerHTML = MARKUP;
    this.#section = section;
    this.#moved = moved;
    const part = (selector) => section.querySelector(selector);
    this.#part = part;
    this.#inspector = new Inspector(section, (message) => this.#note(message));
    this.#form = clipForm(part("#export"));
    const video = part("video");
    this.#player = new Player(video, part(".moving"), {
      started: () => section.classList.add("rolling"),
      progressed: (ms) => this.#showTime(ms),
      ended: () => this.#pause("End of the recording."),
      failed: (message) => this.#pause(message),
    });
    video.addEventListener("resize", () => video.videoHeight && this.#setAspect(video.videoWidth / video.videoHeight));
    // The analysed frames may have another aspect ratio than the recording.
    part("img").addEventListener("load", () => this.#setAspect(part("img").naturalWidth / part("img").naturalHeight));
    part("img").addEventListener("load", () => this.#player.isPlaying || section.classList.remove("rolling"));
    part("img").addEventListener("error", () => this.#explainMissingImage());
    for (const target of [part("#play"), video]) target.addEventListener("click", () => this.#toggle());
    part("#clip").addEventListener("click", () => this.#showForm(part("#export").hidden));
    for (const button of section.querySelectorAll("[data-step]")) {
      button.addEventListener("click", () => this.#step(Number(button.dataset.step)));
    }
    section.addEventListener("keydown", (event) => {
      if (event.key !== " " || event.target !== section) return;
      event.preventDefault();
      this.#toggle();
    });
  }

  // Shows the frame at ms. period is the default of the download form; without one, an open form takes ms.
  open(source, ms, { period = null, play = true } = {}) {
    if (source !== this.#source) this.#showForm(false);
    if (!period && !this.#part("#export").hidden) this.#form.pick(ms);
    this.#source = source;
    this.#period = period;
    this.#section.hidden = false;
    this.#section.classList.remove("rolling", "unavailable");
    this.#part("img").removeAttribute("src");
    this.#part(".crossed").replaceChildren();
    if (!play) this.#player.pause();
    this.#go(ms, play);
  }

  // Shows why there is no video.
  refuse(source, ms, reason) {
    this.close();
    this.#source = source;
    this.#section.hidden = false;
    this.#section.classList.add("unavailable");
    this.#showTime(ms);
    this.#note(reason);
  }

  // Pauses, and stops calling moved until the user opens or plays something.
  release() {
    this.#isFollowed = false;
    if (this.#player.isPlaying) this.#pause("");
  }

  close() {
    this.#visit += 1;
    this.#request += 1;
    this.#player.pause();
    this.#section.hidden = true;
    this.#showForm(false);
  }

  // The nearest frame is shown at once. In a gap, that may be on the side where the step began.
  async #step(distance) {
    const [from, to] = [this.#at, this.#at + distance].map(Math.round);
    const play = this.#player.isPlaying;
    this.#go(to, play);
    const visit = this.#visit;
    const target = await getJson(cameraAddress(this.#source, "step", { from, to })).catch(() => null);
    if (visit === this.#visit && target && Math.abs(target - to) >= Math.abs(distance) / 2) this.#go(target, play);
  }

  #go(ms, play) {
    this.#visit += 1;
    this.#isFollowed = true;
    this.#note("");
    if (play) this.#player.play(this.#source, ms);
    this.#showTime(ms);
    this.#showState();
    this.#inspect(ms);
  }

  #toggle() {
    if (this.#player.isPlaying) {
      this.#visit += 1;
      this.#pause("");
    } else {
      this.#go(this.#at, true);
    }
  }

  #pause(message) {
    this.#player.pause();
    this.#showState();
    this.#note(message);
    this.#inspect(this.#at);
  }

  async #inspect(ms) {
    const request = ++this.#request;
    const source = this.#source;
    this.#section.classList.add("loading");
    try {
      const moment = await getJson(cameraAddress(source, `${Math.round(ms)}.json`));
      if (request !== this.#request) return;
      moment.ms = Number(BigInt(moment.utc_ns) / 1000n) / 1000;
      this.#showLine(moment.lines?.[source.line]);
      // Request exactly the frame that the operators processed.
      const image = this.#part("img");
      image.src = cameraAddress(source, `${Math.round(moment.ms)}.jpg`);
      image.alt = `${nameOf(source)} at ${localTime(moment.ms)}`;
      if (!this.#player.isPlaying) await renumber(source, moment);
      if (request !== this.#request) return;
      this.#inspector.show(source, moment);
      this.#section.classList.remove("loading");
      if (!this.#player.isPlaying) this.#showTime(moment.ms);
      if (moment.note) this.#note(moment.note);
    } catch (error) {
      if (request === this.#request) this.#note(error.message);
    }
  }

  async #explainMissingImage() {
    const request = this.#request;
    const status = await fetch(this.#part("img").src, { method: "HEAD" }).then((answer) => answer.status, () => 0);
    if (request !== this.#request) return;
    this.#note(status === 404 ? "This frame cannot be read: its file is damaged or has expired." : "This frame was not loaded from the node. Try again.");
  }

  #showLine(points) {
    if (!points) return;
    const [[x1, y1], [x2, y2]] = points;
    this.#part(".crossed").replaceChildren(svg("line", { x1, y1, x2, y2 }));
  }

  #showState() {
    this.#section.classList.toggle("playing", this.#player.isPlaying);
    this.#part("#play").textContent = this.#player.isPlaying ? "Pause" : "Play";
  }

  #showTime(ms) {
    this.#at = ms;
    const format = this.#player.isPlaying ? EXACT : { ...EXACT, fractionalSecondDigits: 3 };
    this.#part("#taken").textContent = `${nameOf(this.#source)}, ${localTime(ms, format)}`;
    if (this.#isFollowed) this.#moved(this.#source, ms, this.#player.isPlaying);
  }

  #showForm(visible) {
    this.#part("#export").hidden = !visible;
    this.#part("#clip").setAttribute("aria-expanded", String(visible));
    if (visible) this.#form.fill(this.#source, ...(this.#period ?? [this.#at - 10 * SECOND, this.#at + 20 * SECOND]));
  }

  #setAspect(aspect) {
    this.#part(".frame").style.setProperty("--aspect", aspect);
  }

  #note(text) {
    showText(this.#part(".advice"), text);
  }
}
