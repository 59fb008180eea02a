// Shows and reads times in the node's time zone, which may differ from the browser's.

export class NodeTime {
  #shown;
  #sortable;

  /** @param {string} timeZone A name such as Europe/Berlin, or an offset. */
  constructor(timeZone) {
    this.name = timeZone;
    this.#shown = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "medium", timeZone });
    this.#sortable = new Intl.DateTimeFormat("sv", { dateStyle: "short", timeStyle: "medium", timeZone }); // as ISO 8601
  }

  /** @param {number} ms */
  text(ms) {
    return this.#shown.format(ms);
  }

  /**
   * Returns the value of a datetime-local input.
   * @param {number} ms
   */
  toInput(ms) {
    return this.#sortable.format(ms).replace(" ", "T");
  }

  /** @param {string} value Of a datetime-local input. */
  fromInput(value) {
    const asUtcMs = Date.parse(`${value}Z`);
    const offsetAt = (/** @type {number} */ ms) => Date.parse(`${this.toInput(ms)}Z`) - ms;
    return asUtcMs - offsetAt(asUtcMs - offsetAt(asUtcMs)); // the offset may change between the two
  }
}
