// Shows shapes over a camera's image, and lets a mouse, a finger or the keyboard draw and move them.

import { svg } from "/chart.js";
import { arrow, drawnAt, nearest } from "/shape.js";
import { isComplete, isCounter, isGround, isLine } from "/watch_draft.js";

/** @typedef {import("/watch_draft.js").Point} Point */
/** @typedef {import("/watch_draft.js").Shape} Shape */

const TOUCH_REACH_PX = 24;
const MOUSE_REACH_PX = 12;
const DRAG_THRESHOLD_PX = 5; // a tap that selects a shape must not move it
const KEY_STEP = 0.01;
const LARGE_KEY_STEP = 0.05;
/** @type {Record<string, Point>} */
const KEY_DIRECTIONS = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] };

/** @param {number[]} point */
function rounded(point) {
  return /** @type {Point} */ (point.map((value) => Number(Math.min(1, Math.max(0, value)).toFixed(3))));
}

/**
 * Returns the points moved by an offset, but no further than the border.
 * @param {Point[]} points
 * @param {Point} offset
 */
function shifted(points, offset) {
  const limited = offset.map((distance, axis) => {
    const values = points.map((point) => point[axis]);
    return Math.min(1 - Math.max(...values), Math.max(-Math.min(...values), distance));
  });
  return points.map(([x, y]) => rounded([x + limited[0], y + limited[1]]));
}

export class ShapeBoard {
  /** @type {Shape[]} */
  shapes = [];
  /** @type {Shape | null} */
  selected = null;
  /** Whether input adds points to the selected shape. */
  isDrawing = false;
  /** Whether the image lacks the names of lines and zones. */
  labelsCounters = false;
  /** The lines of the ground's grid of metres. @type {Point[][]} */
  grid = [];
  /** Layers of rectangles in which the ground gives no speeds. @type {number[][][]} */
  blindAreas = [];

  #element;
  #onChange;
  /** The keyboard's position while drawing. @type {Point | null} */
  #cursor = null;
  /** A corner of -1 means the whole shape. @type {{corner: number, start: PointerEvent, points: Point[], hasMoved: boolean} | null} */
  #drag = null;

  /**
   * @param {SVGSVGElement} element
   * @param {() => void} onChange Is called after each input, and must call render.
   */
  constructor(element, onChange) {
    this.#element = element;
    this.#onChange = onChange;
    element.addEventListener("pointerdown", (event) => this.#press(event));
    element.addEventListener("pointermove", (event) => this.#move(event));
    element.addEventListener("pointerup", () => this.#release());
    element.addEventListener("pointercancel", () => this.#release());
    element.addEventListener("keydown", (event) => this.#type(event));
    new ResizeObserver(() => this.render()).observe(element);
  }

  /**
   * Ends any drawing, which discards a shape with too few points, and selects a shape.
   * @param {Shape | null} shape
   */
  select(shape) {
    if (this.selected && !isComplete(this.selected)) this.remove();
    this.selected = shape;
    this.isDrawing = false;
    this.#cursor = null;
  }

  /** @param {Shape} shape One without points. */
  beginDrawing(shape) {
    this.select(shape);
    this.shapes.push(shape);
    this.isDrawing = true;
  }

  /** Removes the selected shape. */
  remove() {
    const index = this.selected ? this.shapes.indexOf(this.selected) : -1;
    if (index >= 0) this.shapes.splice(index, 1);
    this.selected = null;
    this.isDrawing = false;
  }

  render() {
    // The ground comes first and lines last, so that a shape inside a larger one can be selected.
    const layerOf = (/** @type {Shape} */ shape) => Number(isLine(shape)) - Number(isGround(shape));
    const ordered = [...this.shapes.entries()].sort(([, a], [, b]) => layerOf(a) - layerOf(b));
    const parts = ordered.map(([index, shape]) => this.#drawShape(shape, index));
    if (this.selected && isGround(this.selected)) parts.unshift(this.#drawGrid());
    parts.unshift(...this.blindAreas.map((rectangles) => this.#drawBlindArea(rectangles)));
    if (this.#cursor && this.isDrawing) {
      const [x, y] = this.#inPixels(this.#cursor);
      parts.push(...outlined("path", { d: `M${x - 14},${y}h28M${x},${y - 14}v28` }));
    }
    this.#element.querySelector("g")?.replaceChildren(...parts);
    this.#element.classList.toggle("drawing", this.isDrawing);
  }

  /** @param {number[][]} rectangles */
  #drawBlindArea(rectangles) {
    const outlines = rectangles.map(([x1, y1, x2, y2]) => {
      const [[left, top], [right, bottom]] = [this.#inPixels([x1, y1]), this.#inPixels([x2, y2])];
      return `M${left},${top}H${right}V${bottom}H${left}Z`;
    });
    return svg("path", { class: "no-speed", d: outlines.join("") });
  }

  #drawGrid() {
    const lines = this.grid.filter((ends) => ends.length > 0);
    const group = svg("g", { class: "metres" });
    group.append(...outlined("path", { d: lines.map((ends) => `M${ends.map((end) => this.#inPixels(end)).join(" ")}`).join("") }));
    return group;
  }

  /**
   * Returns a label in the middle of some points.
   * @param {Point[]} points
   * @param {string} text
   */
  #drawLabel(points, text) {
    const mean = (/** @type {number} */ axis) => points.reduce((sum, point) => sum + point[axis], 0) / points.length;
    const [x, y] = this.#inPixels([mean(0), mean(1)]);
    return svg("text", { x, y: Math.max(14, y - 10) }, text);
  }

  /**
   * @param {Shape} shape
   * @param {number} index
   */
  #drawShape(shape, index) {
    const isSelected = shape === this.selected;
    const group = svg("g", { class: `${shape.key} ${isSelected ? "selected" : ""}`, "data-index": index });
    const path = (/** @type {Point[]} */ points) => points.map((point) => this.#inPixels(point)).join(" ");
    const tag = isLine(shape) ? "polyline" : "polygon";
    group.append(svg(tag, { class: "target", points: path(shape.points) }), ...outlined(tag, { points: path(shape.points) }));

    if (isLine(shape) && isComplete(shape)) {
      const { width, height } = this.#element.getBoundingClientRect();
      const points = path(/** @type {Point[]} */ (arrow([shape.points[0], shape.points[1]], width / height || 1)));
      group.append(...outlined("polyline", { points, "marker-end": "url(#tip)" }));
    }
    if (isComplete(shape) && shape.sides && isSelected) {
      group.append(this.#drawLabel(shape.points.slice(0, 2), "A"), this.#drawLabel(shape.points.slice(1, 3), "B"));
    } else if (isComplete(shape) && (this.labelsCounters || !isCounter(shape))) {
      group.append(this.#drawLabel(shape.points, shape.name));
    }
    for (const point of isSelected ? shape.points : []) {
      const [cx, cy] = this.#inPixels(point);
      group.append(svg("circle", { class: "corner", cx, cy, r: 8 }));
    }
    return group;
  }

  /** @param {Point} point */
  #inPixels([x, y]) {
    const { width, height } = this.#element.getBoundingClientRect();
    return [x * width, y * height];
  }

  /** @param {PointerEvent} event */
  #pointOf(event) {
    return rounded(drawnAt(event.clientX, event.clientY, this.#element.getBoundingClientRect()));
  }

  /**
   * Returns the index of the corner under the pointer, or -1.
   * @param {Shape | null} shape
   * @param {PointerEvent} event
   */
  #cornerAt(shape, event) {
    const { width, height } = this.#element.getBoundingClientRect();
    const reachPx = event.pointerType === "mouse" ? MOUSE_REACH_PX : TOUCH_REACH_PX;
    return nearest(shape?.points ?? [], this.#pointOf(event), width / height, reachPx / width);
  }

  /** @param {PointerEvent} event */
  #press(event) {
    if (event.button !== 0 || !event.isPrimary) return;
    this.#cursor = null;
    let corner = this.#cornerAt(this.selected, event);
    if (corner < 0 && this.isDrawing && this.selected) {
      corner = this.selected.points.push(this.#pointOf(event)) - 1;
    } else if (corner < 0) {
      const group = /** @type {Element} */ (event.target).closest("[data-index]");
      this.select(group ? this.shapes[Number(group.getAttribute("data-index"))] : null);
      corner = this.#cornerAt(this.selected, event);
    }

    if (this.selected) {
      this.#drag = { corner, start: event, points: this.selected.points, hasMoved: false };
      this.#element.setPointerCapture(event.pointerId);
    }
    this.#onChange();
  }

  /** @param {PointerEvent} event */
  #move(event) {
    const drag = this.#drag;
    const shape = this.selected;
    if (drag === null || shape === null || event.pointerId !== drag.start.pointerId) return;
    const right = event.clientX - drag.start.clientX;
    const down = event.clientY - drag.start.clientY;
    drag.hasMoved ||= Math.hypot(right, down) > DRAG_THRESHOLD_PX;
    if (!drag.hasMoved) return;

    if (isLine(shape) && !isComplete(shape)) {
      // A line is drawn in one stroke: its second end follows once the pointer has left the first.
      if (this.#cornerAt(shape, event) === 0) return;
      drag.corner = 1;
    }
    if (drag.corner < 0) {
      const { width, height } = this.#element.getBoundingClientRect();
      shape.points = shifted(drag.points, [right / width, down / height]);
    } else {
      shape.points[drag.corner] = this.#pointOf(event);
    }
    this.#onChange();
  }

  #release() {
    this.#drag = null;
    this.#endCompleteShape();
    this.#onChange();
  }

  /** Ends the drawing of a shape that has a fixed number of points. */
  #endCompleteShape() {
    const shape = this.selected;
    if (shape && (isLine(shape) || isGround(shape)) && isComplete(shape)) this.isDrawing = false;
  }

  /** @param {KeyboardEvent} event */
  #type(event) {
    const shape = this.selected;
    if (shape === null) return;
    const direction = KEY_DIRECTIONS[event.key];
    const isErasing = event.key === "Backspace" || event.key === "Delete";
    const cursor = this.#cursor ?? [0.5, 0.5];

    if (direction) {
      const step = event.shiftKey ? LARGE_KEY_STEP : KEY_STEP;
      /** @type {Point} */
      const offset = [direction[0] * step, direction[1] * step];
      if (this.isDrawing) [this.#cursor] = shifted([cursor], offset);
      else shape.points = shifted(shape.points, offset);
    } else if (this.isDrawing && (event.key === "Enter" || event.key === " ")) {
      this.#cursor = cursor;
      shape.points.push(cursor);
      this.#endCompleteShape();
    } else if (isErasing && this.isDrawing) {
      shape.points.pop();
    } else if (isErasing) {
      this.remove();
    } else {
      return;
    }
    event.preventDefault();
    this.#onChange();
  }
}

/**
 * Returns a light line on a wider dark one, which is visible on any background.
 * @param {string} tag
 * @param {Record<string, string>} attributes
 */
function outlined(tag, attributes) {
  return ["under", "over"].map((layer) => svg(tag, { class: layer, ...attributes }));
}
