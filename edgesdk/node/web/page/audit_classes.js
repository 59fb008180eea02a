// The class that the next crossings of a tally get, which the user chooses with a key.

import { element } from "/common.js";

const KEYS = "asdfghjkl"; // the first is for no class

export class ClassChoice {
  selected = "";
  #labels = [""];
  #list;

  /**
   * @param {HTMLElement} list Gets a button for each class.
   * @param {HTMLInputElement} input In which the user types a further one.
   */
  constructor(list, input) {
    this.#list = list;
    input.addEventListener("change", () => {
      const label = input.value.trim();
      input.value = "";
      if (label) this.#select(label);
    });
    // The keys that follow are for the tally again.
    input.addEventListener("keydown", (event) => ["Enter", "Escape"].includes(event.key) && input.blur());
  }

  /** @param {string[]} labels */
  offer(labels) {
    this.#labels = [...new Set([...this.#labels, ...labels])];
    this.#list.replaceChildren(...this.#labels.map((label, index) => {
      const button = Object.assign(element("button"), { type: "button", ariaLabel: label || "no class" });
      button.append(index < KEYS.length ? element("kbd", "", KEYS[index]) : "", label || "no class");
      button.setAttribute("aria-pressed", String(label === this.selected));
      button.addEventListener("click", () => this.#select(label));
      return button;
    }));
  }

  /** @param {string} character */
  buttonOf(character) {
    return /** @type {HTMLElement | undefined} */ (this.#list.children[KEYS.indexOf(character)]);
  }

  /** @param {string} label */
  #select(label) {
    this.selected = label;
    this.offer([label]);
  }
}
