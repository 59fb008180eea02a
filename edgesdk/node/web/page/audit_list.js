// Lists the crossings of a tally, so that the user can look at one again, or remove it.

import { element } from "/common.js";

/** @typedef {import("/audit_tally.js").Crossing} Crossing */

export class CrossingList {
  #body;
  #actions;
  /** A long tally is not built anew for each key. @type {WeakMap<Crossing, HTMLElement>} */
  #rows = new WeakMap();

  /**
   * @param {HTMLElement} body
   * @param {{timeText: (ms: number) => string, replay: (ms: number) => void, remove: (crossing: Crossing) => void}} actions
   */
  constructor(body, actions) {
    this.#body = body;
    this.#actions = actions;
  }

  /** @param {Crossing[]} crossings */
  show(crossings) {
    const rows = [...crossings].sort(([a], [b]) => a - b).reverse().map((crossing) => this.#rowOf(crossing));
    const wanted = new Set(rows);
    for (const row of /** @type {HTMLElement[]} */ ([...this.#body.children])) {
      if (!wanted.has(row)) row.remove();
    }
    let next = this.#body.firstElementChild;
    for (const row of rows) {
      if (row === next) next = row.nextElementSibling;
      else this.#body.insertBefore(row, next);
    }
  }

  /** @param {Crossing} crossing */
  #rowOf(crossing) {
    const known = this.#rows.get(crossing);
    if (known) return known;

    const [ms, line, direction, label] = crossing;
    const replay = Object.assign(element("button", "", this.#actions.timeText(ms)), { type: "button", title: "Play this again" });
    const remove = Object.assign(element("button", "needs-edit", "Remove"), { type: "button" });
    replay.addEventListener("click", () => this.#actions.replay(ms));
    remove.addEventListener("click", () => this.#actions.remove(crossing));
    const row = element("tr");
    for (const content of [replay, `${line} ${direction}`, label, remove]) row.insertCell().append(content);
    this.#rows.set(crossing, row);
    return row;
  }
}
