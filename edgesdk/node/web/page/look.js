// The viewer of both pages: plays a recording from a given time, and inspects the paused frame.

import { adoptTrackIds, boxesAt } from "/boxes.js";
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
  <p class="hint while-playing">Pause to explain or mark a frame.</p>
  <div class="while-paused">
    <div id="operators" class="tools" role="group" aria-label="Operator output"></div>
    <div class="tools">
      <p id="hint" class="hint" role="status"></p>
      <button type="button" id="add">Add missing object</button>
      <input id="label" aria-label="Class of the missed object" placeholder="class of the missed object" maxlength="100">
      <button type="button" data-verdict="right">Mark as correct</button>
      <button type="button" data-verdict="wrong">Mark as wrong</button>
      <button type="button" data-verdict="missing">Mark as missing</button>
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
  #section; #part; #player; #inspector; #fillForm; #moved;
  #source = null;
  #period = null;
  #at = 0;
  #isFollowed = true;
  #request = 0;

  // moved is called with the source and the time whenever the displayed frame changes.
  constructor(section, moved = () => {}) {
    section.innerHTML = MARKUP;
    this.#section = section;
    this.#moved = moved;
    const part = (selector) => section.querySelector(selector);
    this.#part = part;
    this.#inspector = new Inspector(section, (message) => this.#note(message));
    this.#fillForm = clipForm(part("#export"));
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
    part("img").addEventListener("error", () => this.#note("This frame cannot be read: its file is damaged or has expired."));
    for (const target of [part("#play"), video]) target.addEventListener("click", () => this.#toggle());
    part("#clip").addEventListener("click", () => this.#showForm(part("#export").hidden));
    for (const button of section.querySelectorAll("[data-step]")) {
      button.addEventListener("click", () => this.#go(this.#at + Number(button.dataset.step), this.#player.isPlaying));
    }
    section.addEventListener("keydown", (event) => {
      if (event.key !== " " || event.target !== section) return;
      event.preventDefault();
      this.#toggle();
    });
  }

  // Shows the frame at ms and plays from there. period is the default of the download form.
  open(source, ms, period = null) {
    this.#source = source;
    this.#period = period;
    this.#section.hidden = false;
    this.#section.classList.remove("rolling", "unavailable");
    this.#part("img").removeAttribute("src");
    this.#showForm(false);
    this.#go(ms, true);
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
    this.#request += 1;
    this.#player.pause();
    this.#section.hidden = true;
  }

  #go(ms, play) {
    this.#isFollowed = true;
    this.#note("");
    if (play) this.#player.play(this.#source, ms);
    this.#showTime(ms);
    this.#showState();
    this.#inspect(ms);
  }

  #toggle() {
    if (this.#player.isPlaying) {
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

  #showState() {
    this.#section.classList.toggle("playing", this.#player.isPlaying);
    this.#part("#play").textContent = this.#player.isPlaying ? "Pause" : "Play";
  }

  #showTime(ms) {
    this.#at = ms;
    const format = this.#player.isPlaying ? EXACT : { ...EXACT, fractionalSecondDigits: 3 };
    this.#part("#taken").textContent = `${nameOf(this.#source)}, ${localTime(ms, format)}`;
    if (this.#isFollowed) this.#moved(this.#source, ms);
  }

  #showForm(visible) {
    this.#part("#export").hidden = !visible;
    this.#part("#clip").setAttribute("aria-expanded", String(visible));
    if (visible) this.#fillForm(this.#source, ...(this.#period ?? [this.#at - 10 * SECOND, this.#at + 20 * SECOND]));
  }

  #setAspect(aspect) {
    this.#part(".frame").style.setProperty("--aspect", aspect);
  }

  #note(text) {
    showText(this.#part(".advice"), text);
  }
}
