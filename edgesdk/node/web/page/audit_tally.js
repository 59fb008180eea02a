// A tally that is being made, and its saving. Times are UTC milliseconds.

import { readJson } from "/common.js";
import { jsonPost } from "/recordings.js";

/**
 * @typedef {object} Tally
 * @property {string} camera
 * @property {string} node
 * @property {string} title
 * @property {string[]} lines
 * @property {[number, number][]} watched
 * @property {[number, string, string, string][]} crossings Time, line, direction and class.
 * @property {number} revision
 */

const SAVE_DELAY_MS = 1000;
const RETRY_MS = 3000;
const MAX_STEP_MS = 2000; // between two frames that are shown; a longer one is a gap in the video

export class TallySession {
  /** Why the last save has failed. */
  failure = "";
  #onChange;
  #hasChanges = false;
  /** A save that may have arrived, and is therefore repeated as it was. @type {Tally | null} */
  #unconfirmed = null;
  /** @type {Promise<void> | null} */
  #saving = null;
  #timer = 0;
  /** The time of the last frame that was played. @type {number | null} */
  #playedMs = null;

  /**
   * @param {string} id
   * @param {Tally} tally
   * @param {() => void} onChange
   */
  constructor(id, tally, onChange) {
    this.path = `/tallies/${id}`;
    this.tally = tally;
    this.#onChange = onChange;
  }

  get isSaved() {
    return !this.#hasChanges && this.#unconfirmed === null;
  }

  /**
   * Notes that a frame is being played; null that the next one does not follow the last.
   * @param {number | null} ms
   */
  watch(ms) {
    const previous = this.#playedMs;
    this.#playedMs = ms;
    if (ms === null || previous === null || ms <= previous || ms - previous > MAX_STEP_MS) return;

    const { watched } = this.tally;
    const touched = watched.filter(([from, to]) => from <= ms && previous <= to);
    const others = watched.filter((span) => !touched.includes(span));
    const ends = [previous, ms, ...touched.flat()];
    others.push([Math.min(...ends), Math.max(...ends)]);
    this.tally.watched = others.sort(([a], [b]) => a - b);
    this.changed();
  }

  changed() {
    this.#hasChanges = true;
    this.#timer ||= setTimeout(() => this.save(), SAVE_DELAY_MS);
    this.#onChange();
  }

  /** Resolves once all changes so far are saved, or that has failed. */
  async save() {
    clearTimeout(this.#timer);
    this.#timer = 0;
    for (let round = 0; round < 2 && !this.isSaved; round += 1) { // the first may repeat an earlier one
      this.#saving ??= this.#send().finally(() => { this.#saving = null; });
      await this.#saving;
      if (this.failure) break;
    }
    if (!this.isSaved) this.#timer ||= setTimeout(() => this.save(), this.failure ? RETRY_MS : SAVE_DELAY_MS);
    this.#onChange();
  }

  async #send() {
    if (this.#unconfirmed === null) this.#hasChanges = false;
    this.#unconfirmed ??= structuredClone(this.tally);
    try {
      const { signal: _, ...post } = jsonPost(this.#unconfirmed); // the usual timeout applies
      this.tally.revision = (await readJson(this.path, { ...post, method: "PUT" })).revision;
      this.#unconfirmed = null;
      this.failure = "";
    } catch (error) {
      this.failure = /** @type {Error} */ (error).message;
    }
  }
}
