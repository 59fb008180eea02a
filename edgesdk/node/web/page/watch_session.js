// The editing of one camera's watch: the draft, the node's settings that it follows, and saving.

import { readJson } from "/common.js";
import { Poller } from "/shared/polling.js";
import { changedParams, draftOf, merge, newCounters, withChanges } from "/watch_draft.js";

/** @typedef {import("/watch_draft.js").Params} Params */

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
  isSaving = false;
  /** Whether the settings are on display. */
  isOpen = false;
  /** Whether the application is a custom one, which passes the params on to watch. */
  isCustom = false;

  #onChange;
  #revision = "";
  /** Those that no attempt to save has reported yet. @type {string[]} */
  #conflicts = [];
  /** A save that has failed, but may have arrived. @type {{base: Params, edits: Params, failure: string} | null} */
  #unconfirmed = null;
  #poller = new Poller(async (isCurrent) => {
    await this.#load(isCurrent).catch(() => {}); // the refusal shows the error
    this.#onChange();
    return this.isOpen || (this.#unconfirmed && this.hasChanges) ? POLL_MS : Infinity;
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
    this.#unconfirmed = null;
  }

  async save() {
    this.#poller.stop();
    this.isSaving = true;
    this.#onChange();
    try {
      await this.#load();
      await this.#send();
    } catch (error) {
      const verdict = this.#unconfirmed ? UNCONFIRMED : "Not saved:";
      this.outcome = `${verdict} ${sentence(/** @type {Error} */ (error).message)}`;
    }
    this.isSaving = false;
    this.#poller.refreshIn(POLL_MS);
    this.#onChange();
  }

  /** Sends the changes. Throws if they conflict with others that the user has not been told of. */
  async #send() {
    const conflicts = new Set(this.#conflicts.splice(0));
    this.#unconfirmed = null;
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
      this.#confirm(edits, settings.warnings);
      this.#adopt(settings);
    } catch (error) {
      const failure = sentence(/** @type {Error} */ (error).message);
      this.#unconfirmed = { base: this.params, edits, failure };
      this.outcome = `${UNCONFIRMED} ${failure}`;
      await this.#load().catch(() => {}); // the poller tries again
      const wasOvertaken = this.#unconfirmed && !this.refusal && this.#revision !== revision;
      if (wasOvertaken) await this.#send();
    }
  }

  /** Reads the settings, and finds out what became of an unconfirmed save. Throws. */
  async #load(isCurrent = () => true) {
    const settings = await readJson(this.path).catch((error) => {
      if (isCurrent()) this.refusal = sentence(error.message);
      throw error;
    });
    if (!isCurrent()) return;

    if (this.#unconfirmed) {
      const { base, edits, failure } = this.#unconfirmed;
      const sent = draftOf(withChanges(base, edits));
      const conflicts = merge(sent, base, settings.params);
      const hasArrived = conflicts.length === 0 && Object.keys(changedParams(sent, settings.params)).length === 0;
      if (hasArrived && !settings.refusal) this.#confirm(edits, []);
      else if (this.outcome) this.outcome = `Not saved: ${failure}`; // an edit has cleared it otherwise
    }
    this.#adopt(settings);
  }

  /**
   * @param {Params} edits
   * @param {string[]} warnings
   */
  #confirm(edits, warnings) {
    this.params = withChanges(this.params, edits);
    for (const shape of this.draft.shapes) {
      if (Object.hasOwn(edits[shape.key] ?? {}, shape.name.trim())) shape.savedName = shape.name.trim();
    }
    this.#unconfirmed = null;
    this.outcome = this.hasChanges ? "" : ["Saved.", ...warnings].join(" ");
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
