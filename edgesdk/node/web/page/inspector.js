// The tools for a paused frame: each operator's boxes, the explanation of `edgesdk why`, and annotations.

import { captions, describe, rectangle } from "/boxes.js";
import { element } from "/common.js";
import { cameraAddress, getJson, postJson } from "/recordings.js";

const OUTCOMES = new Map([[true, ["kept", "good"]], [false, ["lost", "bad"]], [null, ["unclear", "warn"]]]);
const ARROWS = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] };
const LEAST_SIDE = 0.01;

const clamp = (value, least = 0, most = 1) => Math.min(most, Math.max(least, value));
const centre = ([x1, y1, x2, y2]) => [clamp((x1 + x2) / 2), clamp((y1 + y2) / 2)];
const isSame = (one, other) => one.every((value, at) => Math.abs(clamp(value) - clamp(other[at])) < 1e-9);
const wordOf = ({ verdict }) => (verdict === "right" ? "correct" : verdict);

function focusable(shape, name) {
  shape.setAttribute("tabindex", 0);
  shape.setAttribute("role", "button");
  shape.setAttribute("aria-label", name);
  return shape;
}

function findingRow({ operator, where, kept, why, counted }) {
  let [word, tone] = OUTCOMES.get(kept);
  if (counted !== undefined) [word, tone] = counted ? ["counted", "good"] : ["not counted", kept ? "" : "bad"];
  const text = element("span");
  text.append(element("b", "", operator), element("span", "quiet", ` ${where.split("/").at(-1)} `), why);
  const row = element("li");
  row.append(element("span", `pill ${tone}`, word), text);
  return row;
}

export class Inspector {
  #part; #board; #report;
  #source = null;
  #moment = null; // the response of /past/CAMERA/TIME.json
  #operator = Infinity; // the last one
  #chosen = null; // { box, label, operator, text }; a new missing object has only a box
  #corner = null;
  #question = 0;

  // report shows an error message.
  constructor(section, report) {
    this.#part = (selector) => section.querySelector(selector);
    this.#board = this.#part(".board");
    this.#report = report;
    this.#board.addEventListener("pointerdown", (event) => { this.#corner = this.#place(event); });
    this.#board.addEventListener("pointermove", (event) => this.#drag(event));
    this.#board.addEventListener("keydown", (event) => this.#adjust(event));
    window.addEventListener("pointerup", (event) => this.#release(event));
    window.addEventListener("pointercancel", () => { this.#corner = null; });
    this.#part("#add").addEventListener("click", () => this.#choose({ box: [0.4, 0.35, 0.6, 0.65] }, true));
    this.#part("#label").addEventListener("keydown", (event) => {
      if (event.key !== "Enter") return;
      event.preventDefault();
      this.#annotate("missing");
    });
    for (const button of section.querySelectorAll("[data-verdict]")) {
      button.addEventListener("click", () => this.#annotate(button.dataset.verdict));
    }
  }

  show(source, moment) {
    this.#source = source;
    this.#moment = moment;
    this.#choose(null);
  }

  get #shown() {
    return this.#moment.operators[Math.min(this.#operator, this.#moment.operators.length - 1)];
  }

  #place(event) {
    const area = this.#board.getBoundingClientRect();
    return [clamp((event.clientX - area.left) / area.width), clamp((event.clientY - area.top) / area.height)];
  }

  #dragged(event) {
    const here = this.#place(event);
    const [x, y] = [0, 1].map((axis) => [this.#corner[axis], here[axis]].sort((a, b) => a - b));
    return x[1] - x[0] > LEAST_SIDE && y[1] - y[0] > LEAST_SIDE ? [x[0], y[0], x[1], y[1]] : null;
  }

  // A finger scrolls the page, unless a missing object is being added.
  #mayDraw(event) {
    return event.pointerType !== "touch" || this.#isAdding;
  }

  get #isAdding() {
    return this.#chosen !== null && !this.#chosen.text;
  }

  #drag(event) {
    const box = this.#corner && this.#mayDraw(event) && this.#dragged(event);
    if (!box) return;
    this.#board.setPointerCapture(event.pointerId); // a touch would end with the shape that it began on
    this.#chosen = { box };
    this.#draw();
  }

  #release(event) {
    if (!this.#corner) return;
    const box = this.#dragged(event);
    const [x, y] = this.#corner;
    this.#corner = null;
    if (box) {
      if (this.#mayDraw(event)) this.#choose({ box });
      return;
    }
    const area = ({ box: [x1, y1, x2, y2] }) => (x2 - x1) * (y2 - y1);
    const under = this.#items().filter(({ box: [x1, y1, x2, y2] }) => x1 <= x && x <= x2 && y1 <= y && y <= y2);
    this.#choose(under.sort((a, b) => area(a) - area(b))[0] ?? null, false, [x, y]);
  }

  // Arrow keys move the box of a missing object, and resize it with Shift.
  #adjust(event) {
    if (!ARROWS[event.key] || !this.#isAdding) return;
    event.preventDefault();
    const [dx, dy] = ARROWS[event.key].map((step) => step * 0.02);
    const [x1, y1, x2, y2] = this.#chosen.box;
    const [x, y] = event.shiftKey ? [x1, y1] : [clamp(x1 + dx, 0, 1 - x2 + x1), clamp(y1 + dy, 0, 1 - y2 + y1)];
    const far = event.shiftKey ? [x2 + dx, y2 + dy] : [x + x2 - x1, y + y2 - y1];
    this.#choose({ box: [x, y, clamp(far[0], x + LEAST_SIDE), clamp(far[1], y + LEAST_SIDE)] }, true);
  }

  // Returns the operator's boxes with their marks, and then the marks that are on none of them.
  #items() {
    const { verdicts } = this.#moment;
    const items = (this.#shown?.items ?? []).map(({ box, label, score, track_id: track = null }) => {
      const mark = verdicts.find((other) => isSame(other.box, box));
      return { box, label, score, track, mark, operator: this.#shown.name, text: describe(label, score, track) };
    });
    const others = verdicts.filter((mark) => !items.some((item) => item.mark === mark));
    return [...items, ...others.map((mark) => ({ box: mark.box, score: 1, mark, text: `${wordOf(mark)}: ${mark.label}` }))];
  }

  #choose(one, focus = false, place = one && centre(one.box)) {
    this.#chosen = one;
    this.#draw();
    if (focus) this.#board.querySelector(".chosen")?.focus();
    this.#explain(place);
  }

  #draw() {
    const chosen = this.#chosen;
    const isMissing = this.#isAdding;
    const parts = (this.#shown?.regions ?? []).map(({ box }) => rectangle(box, "region"));
    const named = [];
    for (const item of this.#items()) {
      const made = rectangle(item.box, item.mark?.verdict);
      made.classList.toggle("chosen", chosen !== null && isSame(chosen.box, item.box));
      made.style.strokeOpacity = 0.2 + 0.8 * item.score; // detectors output many low-confidence boxes
      made.addEventListener("keydown", ({ key }) => key === "Enter" && this.#choose(item, true));
      parts.push(focusable(made, item.text));
      made.classList.toggle("subject", Boolean(this.#source.subject) && item.track === this.#source.subject.track);
      if (made.matches(".chosen, .subject, .missing")) named.unshift(item);
      else if (item.score >= 0.3) named.push(item);
    }
    if (isMissing) parts.push(focusable(rectangle(chosen.box, "missing chosen"), "Missing object"));
    this.#board.replaceChildren(...parts, ...captions(named, this.#board));
    this.#board.classList.toggle("adding", isMissing);
    this.#drawTools(isMissing);
  }

  #hint() {
    const explains = this.#moment.explainable ? "Click an object to see what each operator did with it. " : "";
    if (!this.#chosen && document.body.classList.contains("view-only")) return explains;
    if (!this.#chosen) return `${explains}Select a box to mark or unmark it, or add a missing object.`;
    return this.#chosen.text ?? "Draw a box around the missed object, and enter its class. Arrow keys move the box, and resize it with Shift.";
  }

  #drawTools(isMissing) {
    this.#part("#add").hidden = this.#chosen !== null;
    this.#part("#label").hidden = !isMissing;
    const isDetection = Boolean(this.#chosen?.operator);
    const offered = { right: isDetection, wrong: isDetection, missing: isMissing, none: this.#chosen?.mark };
    for (const [verdict, applies] of Object.entries(offered)) this.#part(`[data-verdict="${verdict}"]`).hidden = !applies;
    this.#part("#hint").textContent = this.#hint();
    this.#part("#operators").replaceChildren(...this.#moment.operators.map((one, index) => {
      const button = Object.assign(element("button", "", `${one.name} ${one.items.length}`), { type: "button" });
      button.title = `${one.where}, for ${one.applications.join(", ")}`;
      button.setAttribute("aria-pressed", String(one === this.#shown));
      button.addEventListener("click", () => {
        this.#operator = index;
        this.#choose(null);
        this.#part("#operators").children[index].focus();
      });
      return button;
    }));
  }

  async #explain(place) {
    const question = ++this.#question;
    const list = this.#part("#why");
    list.replaceChildren();
    if (!place || !this.#moment.explainable) return;
    try {
      const body = { camera: this.#source.camera, at: this.#moment.ms, place };
      const findings = await postJson("/past/why", body, this.#source.node) ?? [];
      if (question !== this.#question) return;
      list.replaceChildren(...findings.map(findingRow));
      if (!findings.length) list.append(element("li", "quiet", "No detector output is stored for this frame. edgesdk why computes it."));
      if (findings.at(-1)?.kept && !("counted" in findings.at(-1))) list.append(element("li", "quiet", "Nothing was lost: the object is in the application's results."));
    } catch (error) {
      this.#report(error.message);
    }
  }

  async #annotate(verdict) {
    const moment = this.#moment;
    const source = this.#source;
    const { box, operator = "", label = this.#part("#label").value.trim() } = verdict === "none" ? this.#chosen.mark : this.#chosen;
    if (!label) {
      this.#part("#label").focus();
      return;
    }
    const { utc_ns, incarnation, sequence } = moment;
    const frame = { camera: source.camera, utc_ns, incarnation, sequence };
    const annotation = { ...frame, verdict, label, operator, box: box.map((value) => clamp(value)) };
    this.#report("");
    try {
      await postJson("/past/verdicts", annotation, moment.node ?? source.node);
    } catch (error) {
      // The mark may have been stored although its answer was lost.
      const stored = await getJson(cameraAddress(source, `${Math.round(moment.ms)}.json`)).catch(() => null);
      const mark = stored?.verdicts.find((other) => isSame(other.box, box)) ?? { verdict: "none", label };
      if (!stored || mark.verdict !== verdict || mark.label !== label) {
        this.#report(`${stored ? "Not saved" : "Perhaps not saved"}: ${error.message}`);
        return;
      }
    }
    moment.verdicts = moment.verdicts.filter((other) => !isSame(other.box, box));
    if (verdict !== "none") moment.verdicts.push(annotation);
    document.dispatchEvent(new CustomEvent("framemarked", { detail: annotation }));
    if (moment !== this.#moment) return;
    this.#choose(null);
    this.#part("#hint").textContent = verdict === "none" ? "The mark is removed." : `Saved: ${label} is ${wordOf(annotation)}.`;
    this.#part("#add").focus({ preventScroll: true });
  }
}
