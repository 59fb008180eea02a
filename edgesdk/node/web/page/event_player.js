// Plays one event in the viewer: adds a seek bar, and pauses at the event's end.

import { Look } from "/look.js";
import { SECOND, localTime } from "/recordings.js";

const MARGIN_MS = 3 * SECOND; // around an event on the seek bar and in its clip
const SEEK_DELAY_MS = 150; // while the user drags, or holds a key
const MARKUP = `
  <div id="seek">
    <time class="quiet"></time>
    <input type="range" step="any" aria-label="Position">
    <time class="quiet"></time>
    <p class="hint" role="status"></p>
  </div>`;

const clock = (ms) => localTime(ms, { timeStyle: "medium" });

export class EventPlayer {
  #section; #look; #bar; #status;
  #source = null;
  #period = [0, 0];
  #end = 0;
  #at = 0;
  #pausesAtEnd = false;
  #timer = 0; // of a pending seek

  constructor(section) {
    this.#section = section;
    this.#look = new Look(section, (_, ms) => this.#moved(ms));
    section.querySelector(".transport").insertAdjacentHTML("beforebegin", MARKUP);
    this.#bar = section.querySelector("#seek input");
    this.#status = section.querySelector("#seek p");
    this.#bar.addEventListener("input", () => {
      const ms = this.#period[0] + this.#bar.valueAsNumber * SECOND;
      this.#bar.setAttribute("aria-valuetext", clock(ms));
      clearTimeout(this.#timer);
      this.#timer = setTimeout(() => this.#seek(ms, this.#isPlaying), SEEK_DELAY_MS);
    });
    // Before the viewer handles it: a step beyond the end must not count as reaching it.
    section.addEventListener("click", ({ target }) => {
      if (target.dataset.step) this.#pausesAtEnd = this.#at + Number(target.dataset.step) < this.#end;
    }, { capture: true });
  }

  open(source, start, end) {
    this.#source = source;
    this.#period = [start - MARGIN_MS, end + MARGIN_MS];
    this.#end = end - start < SECOND ? end + MARGIN_MS : end; // a crossing has no duration to play
    this.#bar.min = 0;
    this.#bar.max = (this.#period[1] - this.#period[0]) / SECOND;
    this.#seek(source.line ? this.#period[0] : start, true); // a crossing begins with its approach
  }

  refuse(source, ms, reason) {
    this.#look.refuse(source, ms, reason);
  }

  close() {
    clearTimeout(this.#timer);
    this.#pausesAtEnd = false;
    this.#look.close();
  }

  get #isPlaying() {
    return this.#section.classList.contains("playing");
  }

  #seek(ms, play) {
    this.#timer = 0;
    this.#pausesAtEnd = ms < this.#end;
    this.#look.open(this.#source, ms, { period: this.#period });
    if (!play) this.#look.release();
  }

  #moved(ms) {
    this.#at = ms;
    if (this.#status.textContent) this.#status.textContent = "";
    if (this.#timer) return;
    if (this.#pausesAtEnd && this.#isPlaying && ms >= this.#end) {
      this.#pausesAtEnd = false;
      if (ms - this.#end > SECOND) this.#seek(this.#end, false); // playback has skipped a gap
      this.#look.release();
      this.#show(this.#end);
      this.#status.textContent = "End of the event. Press Play to continue.";
    } else if (!this.#bar.matches(":active")) {
      this.#show(ms);
    }
  }

  // The bar grows if playback leaves the event's period.
  #show(ms) {
    const [bar, origin] = [this.#bar, this.#period[0]];
    const seconds = (ms - origin) / SECOND;
    bar.min = Math.min(bar.min, seconds);
    bar.max = Math.max(bar.max, seconds);
    bar.value = seconds;
    bar.setAttribute("aria-valuetext", clock(ms));
    bar.previousElementSibling.textContent = clock(origin + bar.min * SECOND);
    bar.nextElementSibling.textContent = clock(origin + bar.max * SECOND);
  }
}
