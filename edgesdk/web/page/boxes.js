// Draws bounding boxes over a frame. Their corners are fractions of the frame.

import { svg } from "/chart.js";

const HOLD_MS = 2000; // how long boxes stay if no later frame was analysed

const percent = (share) => `${100 * share}%`;

export function rectangle([x1, y1, x2, y2], className = "") {
  return svg("rect", {
    class: className, x: percent(x1), y: percent(y1), width: percent(Math.max(0, x2 - x1)), height: percent(Math.max(0, y2 - y1)),
  });
}

export function caption([x1, y1], text) {
  return svg("text", { x: percent(Math.max(0, x1)), y: percent(Math.max(0, y1)), dx: 3, dy: y1 < 0.06 ? 15 : -5 }, text);
}

export const describe = (label, score, track) => (track === null ? `${label} ${score.toFixed(2)}` : `${label} #${track}`);

// Returns the boxes at a time, from the response of /past/CAMERA/boxes.
// Tracks move evenly between the analysed frames.
export function boxesAt(overlay, ms) {
  const found = new Map(); // applications that share a detector have equal boxes
  for (const frames of Object.values(overlay)) {
    const index = frames.findLastIndex(([captured]) => captured <= ms + 1);
    if (index < 0 || ms - frames[index][0] > HOLD_MS) continue;
    const [since, boxes] = frames[index];
    const [until, later] = frames[index + 1] ?? [Infinity, []];
    const share = Math.max(0, ms - since) / (until - since || 1);
    for (const [x1, y1, x2, y2, label, score, track] of boxes) {
      const box = [x1, y1, x2, y2];
      const target = track !== null && until - since <= HOLD_MS && later.find((other) => other.at(-1) === track);
      const moved = target ? box.map((value, at) => value + (target[at] - value) * share) : box;
      found.set(String(box), { box: moved, text: describe(label, score, track) });
    }
  }
  return [...found.values()];
}
