// The editing of one camera's watch: the draft, the node's settings that it follows, and saving.

import { readJson } from "/common.js";
import { Poller } from "/shared/polling.js";
import { changedParams, draftOf, merge, newCounters, withChanges } from "/watch_draft.js";

/** @typedef {import("/watch_draft.js").Params} Params */
/** @typedef {{base: Params, edits: Params, notices: string[], failure: string}} Attempt A save that has failed, but may have arrived. */
/**
 * Where a session is:
 *
 *   editing      The node has all that was sent. Save leads to checking.
 *   checking     Save reads the node's settings first. That leads to sending, or back to the state before.
 *   sending      The changes are on their way. That leads to editing, or after an error to unconfirmed.
 *   unconfirmed  The settings are read until they have the attempt, or until the user saves or discards.
 *
 * @typedef {{name: "editing" | "sending", attempt?: undefined} | {name: "checking", attempt?: Attempt} | {name: "unconfirmed", attempt: Attempt}} State
 */

/** @type {State} */
const EDITING = { name: "editing" };
const POLL_MS = 2000;
const SAVE_TIMEOUT_MS = 180000; // a new class may need another model
const UNCONFIRMED = "The save is not confirmed yet, and your changes are kept.";

/** @param {string} text */
const sentence = (text) => text.replace(/([^.?])$/, "$1.");

export class WatchSession {
  /** Why the node cannot save. */
  refusal = "";
  /** Of the last attempt to save. */
  outcome = "";
  /** Whether the settings are on display. */
  isOpen = false;
  /** Whether the application is a custom one, which passes the params on to watch. */
  isCustom = false;

  #onChange;
  #revision = "";
  /** Those that no attempt to save has reported yet. @type {string[]} */
  #conflicts = [];
  #state = EDITING;
  #poller = new Poller(async (isCurrent) => {
    await this.#load(isCurrent).catch(() => {}); // the refusal shows the error
    this.#onChange();
    return this.isOpen || (this.#state.name === "unconfirmed" && this.hasChanges) ? POLL_MS : Infinity;
  });

  /**
   * @param {string} camera
   * @param {{title: string, node: string, app: string, params: Params, hasWatch: boolean}} known
   *   What the page knows before it has read the settings. The node is the one whose file has them.
   * @param {() => void} onChange
   */
  constructor(camera, known, onChange) {
    this.camera = camera;
    this.title = known.title;
    this.node = known.node;
    this.app = known.app;
    this.params = known.params;
    this.hasWatch = known.hasWatch;
    this.draft = draftOf(known.params);
    this.path = `/cameras/${encodeURIComponent(camera)}/watch`;
    this.#onChange = onChange;
  }

  get isSaving() {
    return this.#state.name === "checking" || this.#state.name === "sending";
  }

  get changes() {
    return changedParams(this.draft, this.params);
  }

  get hasChanges() {
    return Object.keys(this.changes).length > 0;
  }

  /** Follows the node's settings while it is open. */
  open() {
    this.isOpen = true;
    if (!this.isSaving) this.#poller.refresh();
  }

  discard() {
    this.draft = draftOf(this.params);
    this.outcome = "";
    this.#conflicts = [];
    this.#state = EDITING;
  }

  /** @param {string[]} notices Are shown once the changes are saved. */
  async save(notices) {
    this.#poller.stop();
    this.#state = { name: "checking", attempt: this.#state.attempt };
    this.#onChange();
    try {
      await this.#load();
      await this.#send(notices);
    } catch (error) {
      const verdict = this.#state.attempt ? UNCONFIRMED : "Not saved:";
      this.outcome = `${verdict} ${sentence(/** @type {Error} */ (error).message)}`;
    }
    const { attempt } = this.#state;
    this.#state = attempt ? { name: "unconfirmed", attempt } : EDITING;
    this.#poller.refreshIn(POLL_MS);
    this.#onChange();
  }

  /**
   * Sends the changes. Throws if the node has just refused, or if they conflict with others that the user has not been told of.
   * @param {string[]} notices
   */
  async #send(notices) {
    if (this.refusal && this.hasChanges) throw new Error(this.refusal); // a frozen node would keep the request for minutes
    const conflicts = new Set(this.#conflicts.splice(0));
    this.#state = { name: "sending" };
    if (!this.hasChanges) {
      this.outcome = this.refusal ? "" : "Saved."; // with a refusal, the file may have what does not run
      return;
    }
    if (conflicts.size > 0) throw new Error(`${[...conflicts].join(" ")} Choose Save again to keep your version, or Discard.`);

    const edits = this.changes;
    const revision = this.#revision;
    const names = newCounters(this.draft).map((shape) => shape.name.trim());
    const body = JSON.stringify({ revision, params: edits, new_counters: names });
    const headers = { "Content-Type": "application/json" };
    try {
      const settings = await readJson(this.path, { method: "PUT", headers, body, signal: AbortSignal.timeout(SAVE_TIMEOUT_MS) });
      this.#confirm(edits, [...notices, ...settings.warnings]);
      this.#adopt(settings);
    } catch (error) {
      const failure = sentence(/** @type {Error} */ (error).message);
      this.#state = { name: "checking", attempt: { base: this.params, edits, notices, failure } };
      this.outcome = `${UNCONFIRMED} ${failure}`;
      await this.#load().catch(() => {}); // the poller tries again
      const wasOvertaken = this.#state.attempt && !this.refusal && this.#revision !== revision;
      if (wasOvertaken) await this.#send(notices);
    }
  }

  /** Reads the settings, and finds out what became of an unconfirmed save. Throws. */
  async #load(isCurrent = () => true) {
    const settings = await readJson(this.path).catch((error) => {
      if (isCurrent()) this.refusal = sentence(error.message);
      throw error;
    });
    if (!isCurrent()) return;

    if (this.#state.attempt) {
      const { base, edits, notices, failure } = this.#state.attempt;
      const sent = draftOf(withChanges(base, edits));
      const conflicts = merge(sent, base, settings.params);
      const hasArrived = conflicts.length === 0 && Object.keys(changedParams(sent, settings.params)).length === 0;
      if (hasArrived && !settings.refusal) this.#confirm(edits, notices);
      else if (this.outcome) this.outcome = `Not saved: ${failure}`; // an edit has cleared it otherwise
    }
    this.#adopt(settings);
  }

  /**
   * @param {Params} edits
   * @param {string[]} notices
   */
  #confirm(edits, notices) {
    this.params = withChanges(this.params, edits);
    for (const shape of this.draft.shapes) {
      if (Object.hasOwn(edits[shape.key] ?? {}, shape.name.trim())) shape.savedName = shape.name.trim();
    }
    this.#state = this.#state.name === "unconfirmed" ? EDITING : { name: this.#state.name };
    this.outcome = this.hasChanges ? "" : ["Saved.", ...notices].join(" ");
  }

  /**
   * Takes the node's settings, and keeps the draft's changes.
   * @param {{app: string, node: string, params: Params, all_params: Params | null, revision: string, refusal: string, is_custom: boolean}} settings
   */
  #adopt(settings) {
    this.refusal = sentence(settings.refusal);
    this.node = settings.node || this.node;
    if (!settings.app) return;

    this.#conflicts.push(...merge(this.draft, this.params, settings.params));
    this.hasWatch = true;
    this.params = settings.all_params ?? withChanges(this.params, changedParams(draftOf(settings.params), this.params));
    this.app = settings.app;
    this.isCustom = settings.is_custom;
    this.#revision = settings.revision;
  }
}
