// The cameras' timelines: a time axis, recorded periods and object counts, with pan and zoom.

import { svg } from "/chart.js";
import { element } from "/common.js";
import { HOUR, MINUTE, SECOND, localTime, missingText, nameOf } from "/recordings.js";

const DAY = 24 * HOUR;
const MARK_STEPS = [
  10 * SECOND, 30 * SECOND, ...[1, 2, 5, 15, 30].map((n) => n * MINUTE), ...[1, 2, 3, 6, 12].map((n) => n * HOUR), DAY, 2 * DAY, 7 * DAY,
];
const MARK_PIXELS = 76;
const DRAG_PIXELS = 5;

const boundedSpan = (span) => Math.round(Math.min(31 * DAY, Math.max(MINUTE, span)));

// Returns the round local times in a range. Time zones differ by multiples of 15 minutes.
function marks(start, end, step) {
  const probe = step >= 15 * MINUTE ? 15 * MINUTE : Math.min(step, MINUTE);
  const found = [];
  for (let ms = Math.ceil(start / probe) * probe; ms <= end; ms += probe) {
    const local = ms - new Date(ms).getTimezoneOffset() * MINUTE;
    if (local % step === 0) found.push({ ms, isHour: local % HOUR === 0, isDay: local % DAY === 0 });
  }
  return found;
}

export class Timelines {
  #target; #axis; #listener;
  #rows = new Map(); // by camera: { row, strip, cursor, source, data }
  #stepMs = 0;
  #cursor = { camera: "", ms: 0 };

  // listener has changed() for a new range, aimed() when a key moves the cursor, and
  // picked(source, ms, refusal, play).
  constructor(target, listener) {
    this.#target = target;
    this.#listener = listener;
    this.#axis = element("div", "axis");
    this.#axis.setAttribute("aria-hidden", "true");
    target.append(this.#axis);
    this.end = Date.now();
    this.start = this.end - 6 * HOUR;
    window.addEventListener("resize", () => this.#draw());
  }

  get span() {
    return this.end - this.start;
  }

  // Shows span milliseconds from start on, but no more of the future unless beyondNow is set.
  show(start, span, beyondNow = false) {
    const length = boundedSpan(span);
    const latest = beyondNow ? 2 ** 42 : Math.max(Date.now(), this.end);
    this.start = Math.max(0, Math.round(Math.min(start, latest - length)));
    this.end = this.start + length;
    this.#draw();
    this.#listener.changed();
  }

  // Moves the present to the right edge, without telling the listener.
  followNow() {
    const { span } = this;
    this.end = Date.now();
    this.start = this.end - span;
    this.#draw();
  }

  pan(share) {
    this.show(this.start + share * this.span, this.span);
  }

  // Zooms around a time; by default the cursor, the present or the middle.
  zoom(factor, around = null) {
    const isRecent = this.#isVisible(Date.now() - this.span / 10);
    const usual = isRecent ? Math.min(Date.now(), this.end) : this.start + this.span / 2;
    const fixed = around ?? (this.#isVisible(this.#cursor.ms) ? this.#cursor.ms : usual);
    const span = boundedSpan(this.span * factor);
    this.show(fixed - ((fixed - this.start) * span) / this.span, span);
  }

  // Takes the response of /past/timeline for a range that began at start.
  update(node, { cameras, step_ms: stepMs }, start) {
    this.#stepMs = stepMs;
    for (const [camera, { row, source }] of this.#rows) {
      if (Object.hasOwn(cameras, camera) && source.node === node) continue;
      row.remove();
      this.#rows.delete(camera);
    }
    for (const [camera, data] of Object.entries(cameras)) {
      if (!this.#rows.has(camera)) this.#add({ node, camera, title: data.title });
      const peaks = data.found.map(([index, count, at]) => ({ from: start + index * stepMs, count, at }));
      this.#rows.get(camera).data = { ...data, peaks };
    }
    this.#target.hidden = this.#rows.size === 0;
    this.#draw();
  }

  setCursor(camera, ms) {
    this.#cursor = { camera, ms };
    for (const [name, { cursor }] of this.#rows) {
      cursor.setAttribute("visibility", name === camera ? "visible" : "hidden");
      if (name === camera) for (const end of ["x1", "x2"]) cursor.setAttribute(end, this.#x(ms));
    }
  }

  pick(camera, ms, play = true) {
    const found = this.#rows.get(camera);
    if (!found) return;
    const { source, data } = found;
    const empty = `${nameOf(source)} has no video in this time range. A camera is recorded if it has a retention period (keep).`;
    const gap = data.missing?.find(({ from, to }) => from <= ms && ms < to);
    const isRecorded = data.video.some(([from, to]) => from <= ms && ms <= to);
    const onAbsentNode = gap && !isRecorded ? missingText(gap, nameOf(source)) : "";
    this.#listener.picked(source, ms, data.refusal || onAbsentNode || (data.video.length ? "" : empty), play);
  }

  #isVisible(ms) {
    return this.start <= ms && ms <= this.end;
  }

  #x(ms) {
    return (1000 * (ms - this.start)) / this.span;
  }

  #add(source) {
    const strip = svg("svg", { viewBox: "0 0 1000 100", preserveAspectRatio: "none", role: "button", tabindex: 0 });
    strip.setAttribute("aria-label", `Timeline of ${nameOf(source)}. Arrow keys move the cursor, Enter plays, plus and minus zoom.`);
    const row = element("div", "timeline");
    row.append(element("h3", "", nameOf(source)), strip);
    this.#target.append(row);
    this.#rows.set(source.camera, { row, strip, source, cursor: svg("line", { class: "at", y1: 0, y2: 100 }) });
    this.#listen(strip, source.camera);
  }

  #listen(strip, camera) {
    const timeAt = (event) => {
      const area = strip.getBoundingClientRect();
      return this.start + ((event.clientX - area.left) / area.width) * this.span;
    };
    let press = null;
    let isDrag = false;
    strip.addEventListener("pointerdown", (event) => {
      if (event.button !== 0) return;
      press = { x: event.clientX, start: this.start };
      isDrag = false;
      strip.setPointerCapture(event.pointerId);
    });
    strip.addEventListener("pointermove", (event) => {
      if (!press) return;
      isDrag ||= Math.abs(event.clientX - press.x) > DRAG_PIXELS;
      if (isDrag) this.show(press.start - ((event.clientX - press.x) / strip.clientWidth) * this.span, this.span);
    });
    strip.addEventListener("lostpointercapture", () => { press = null; });
    strip.addEventListener("click", (event) => isDrag || this.pick(camera, this.#snapped(camera, timeAt(event), strip)));
    strip.addEventListener("wheel", (event) => {
      event.preventDefault();
      if (Math.abs(event.deltaX) > Math.abs(event.deltaY)) {
        this.pan(event.deltaX / strip.clientWidth);
      } else {
        const pixels = event.deltaMode === WheelEvent.DOM_DELTA_PIXEL ? event.deltaY : event.deltaY * 33;
        this.zoom(2 ** (Math.max(-300, Math.min(300, pixels)) / 240), timeAt(event));
      }
    }, { passive: false });
    strip.addEventListener("keydown", (event) => this.#press(event, camera));
  }

  // A click on a narrow bar means its fullest frame, which a pixel is too coarse to hit.
  #snapped(camera, ms, strip) {
    const isNarrow = (this.#stepMs / this.span) * strip.clientWidth < 8;
    const peak = this.#rows.get(camera).data.peaks.find(({ from }) => from <= ms && ms < from + this.#stepMs);
    return isNarrow && peak ? peak.at : ms;
  }

  #press(event, camera) {
    const { data } = this.#rows.get(camera);
    const hasCursor = this.#cursor.camera === camera && this.#isVisible(this.#cursor.ms);
    const ms = hasCursor ? this.#cursor.ms : data.peaks.at(-1)?.at ?? data.video.at(-1)?.[0] ?? this.end;
    const move = (share) => {
      const to = Math.min(Math.max(Date.now(), this.end), ms + share * this.span);
      if (!this.#isVisible(to)) this.pan(Math.sign(share) / 2);
      this.#listener.aimed();
      this.setCursor(camera, to);
    };
    const action = {
      Enter: () => this.pick(camera, ms),
      " ": () => this.pick(camera, ms),
      ArrowLeft: () => move(-0.01),
      ArrowRight: () => move(0.01),
      PageUp: () => this.pan(-0.5),
      PageDown: () => this.pan(0.5),
      "+": () => this.zoom(0.5, ms),
      "=": () => this.zoom(0.5, ms),
      "-": () => this.zoom(2, ms),
    }[event.key];
    if (!action || event.ctrlKey || event.metaKey || event.altKey) return;
    event.preventDefault();
    action();
  }

  #draw() {
    const least = (this.span * MARK_PIXELS) / Math.max(200, this.#axis.clientWidth);
    const step = MARK_STEPS.find((one) => one >= least) ?? MARK_STEPS.at(-1);
    const labelled = marks(this.start, this.end, step);
    const clock = { hour: "numeric", minute: "2-digit", second: step < MINUTE ? "2-digit" : undefined };
    const margin = least / 3; // a label closer to an edge would be cut off
    const fitting = labelled.filter(({ ms }) => this.start + margin < ms && ms < this.end - margin);
    this.#axis.replaceChildren(...fitting.map(({ ms, isDay }) => {
      const label = element("span", isDay ? "day" : "", localTime(ms, isDay ? { month: "short", day: "numeric" } : clock));
      label.style.left = `${this.#x(ms) / 10}%`;
      return label;
    }));
    const lines = step > HOUR && this.span <= 25 * HOUR ? marks(this.start, this.end, HOUR) : labelled;
    for (const row of this.#rows.values()) this.#drawStrip(row, lines);
    this.setCursor(this.#cursor.camera, this.#cursor.ms);
  }

  #drawStrip({ strip, cursor, data }, lines) {
    const width = (ms) => (1000 * ms) / this.span;
    const parts = lines.map(({ ms, isHour }) => (
      svg("line", { class: isHour ? "tick hour" : "tick", x1: this.#x(ms), x2: this.#x(ms), y1: 0, y2: 100 })
    ));
    for (const period of data.missing ?? []) {
      const shown = Math.max(1, width(period.to - period.from));
      const bar = svg("rect", { class: "absent", x: this.#x(period.to) - shown, width: shown, y: 86, height: 14 });
      bar.append(svg("title", {}, missingText(period, data.title || period.camera)));
      parts.push(bar);
    }
    for (const [from, to] of data.video) {
      const shown = Math.max(1, width(to - from));
      parts.push(svg("rect", { class: "video", x: this.#x(to) - shown, width: shown, y: 86, height: 14 }));
    }
    const most = Math.max(1, ...data.peaks.map(({ count }) => count));
    for (const { from, count, at } of data.peaks) {
      const height = (74 * count) / most;
      const bar = svg("rect", { class: "found", x: this.#x(from), width: Math.max(1.5, width(this.#stepMs) * 0.85), y: 82 - height, height });
      bar.append(svg("title", {}, `${count} at once, ${localTime(at)}`));
      parts.push(bar);
    }
    strip.replaceChildren(...parts, cursor);
  }
}
