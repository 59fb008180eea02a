// A tally that is being made, and its saving. Times are UTC milliseconds.

import { readJson } from "/common.js";
import { isInvalidRequest, jsonPost } from "/recordings.js";

/** @typedef {[number, string, string, string]} Crossing Time, line, direction and class. */
/**
 * @typedef {object} Tally
 * @property {string} camera
 * @property {string} node
 * @property {string} title
 * @property {string[]} lines
 * @property {[number, number][]} watched
 * @property {Crossing[]} crossings
 * @property {number} revision
 */

const SAVE_DELAY_MS = 1000;
const RETRY_MS = 3000;
const MAX_STEP_MS = 2000; // between two frames that are shown; a longer one is a gap in the video

/**
 * Returns the crossings that others lacks. Each of others stands for one equal crossing.
 * @param {Crossing[]} crossings
 * @param {Crossing[]} others
 */
function without(crossings, others) {
  const remaining = new Map();
  for (const key of others.map(String)) remaining.set(key, (remaining.get(key) ?? 0) + 1);
  return crossings.filter((crossing) => {
    const count = remaining.get(String(crossing)) ?? 0;
    remaining.set(String(crossing), count - 1);
    return count <= 0;
  });
}

export class TallySession {
  /** Why the last save has failed. */
  failure = "";
  /** What another window has saved meanwhile. Nothing is saved until the user has chosen. @type {Tally | null} */
  rival = null;
  /** The crossings as the node last had them from this window. @type {Crossing[]} */
  #saved;
  /** What this visit has added or removed, for Undo. @type {{crossing: Crossing, isAdded: boolean}[]} */
  #edits = [];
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
    this.id = id;
    this.tally = tally;
    this.#saved = [...tally.crossings];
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

    this.#addWatched([previous, ms]);
    this.changed();
  }

  /** @param {[number, number]} period */
  #addWatched([start, end]) {
    const { watched } = this.tally;
    const touched = watched.filter(([from, to]) => from <= end && start <= to);
    const others = watched.filter((span) => !touched.includes(span));
    const ends = [start, end, ...touched.flat()];
    others.push([Math.min(...ends), Math.max(...ends)]);
    this.tally.watched = others.sort(([a], [b]) => a - b);
  }

  get canUndo() {
    return this.#edits.length > 0;
  }

  /**
   * @param {Crossing} crossing
   * @param {boolean} isAdded Otherwise it is removed.
   */
  edit(crossing, isAdded) {
    this.#edits.push({ crossing, isAdded });
    this.#apply(crossing, isAdded);
  }

  undo() {
    const last = this.#edits.pop();
    if (last) this.#apply(last.crossing, !last.isAdded);
  }

  /**
   * @param {Crossing} crossing
   * @param {boolean} isAdded
   */
  #apply(crossing, isAdded) {
    const others = this.tally.crossings.filter((other) => other !== crossing);
    this.tally.crossings = isAdded ? [...others, crossing] : others;
    this.changed();
  }

  /** The crossings of this window that the node does not have. */
  get unsavedCrossings() {
    return without(this.tally.crossings, this.#saved);
  }

  /**
   * Goes on from what the other window has saved.
   * @param {boolean} keepsOwn Whether this window's changes are made to that.
   */
  adoptRival(keepsOwn) {
    const rival = /** @type {Tally} */ (this.rival);
    const { watched, lines, crossings } = this.tally;
    const [added, removed] = [this.unsavedCrossings, without(this.#saved, crossings)];
    Object.assign(this.tally, rival); // the player knows the tally by its identity
    this.#saved = rival.crossings;
    this.#edits = [];
    this.#unconfirmed = null;
    this.#hasChanges = keepsOwn;
    this.rival = null;
    this.failure = "";
    if (keepsOwn) {
      this.tally.crossings = [...without(rival.crossings, removed), ...added];
      this.tally.lines = [...new Set([...rival.lines, ...lines])];
      for (const period of watched) this.#addWatched(period);
    }
    this.save();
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
    for (let round = 0; round < 2 && !this.isSaved && !this.rival; round += 1) { // the first may repeat an earlier one
      this.#saving ??= this.#send().finally(() => { this.#saving = null; });
      await this.#saving;
      if (this.failure) break;
    }
    if (!this.isSaved && !this.rival) this.#timer ||= setTimeout(() => this.save(), this.failure ? RETRY_MS : SAVE_DELAY_MS);
    this.#onChange();
  }

  async #send() {
    if (this.#unconfirmed === null) this.#hasChanges = false;
    this.#unconfirmed ??= structuredClone(this.tally);
    try {
      const { signal: _, ...post } = jsonPost(this.#unconfirmed); // the usual timeout applies
      this.tally.revision = (await readJson(this.path, { ...post, method: "PUT" })).revision;
      this.#saved = this.#unconfirmed.crossings;
      this.#unconfirmed = null;
      this.failure = "";
    } catch (error) {
      this.failure = /** @type {Error} */ (error).message;
      const stored = isInvalidRequest(error) && (await readJson("/tallies").catch(() => null))?.tallies[this.id];
      if (stored && stored.revision !== this.tally.revision) this.rival = stored;
    }
  }
}
