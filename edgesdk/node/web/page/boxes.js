// Draws bounding boxes over a frame. Their corners are fractions of the frame.

import { svg } from "/chart.js";

const HOLD_MS = 2000; // how long boxes stay if no later frame was analysed
const [LETTER_PX, LINE_PX] = [8.5, 14]; // of a caption, roughly
const LEAST_OVERLAP = 0.5;

const percent = (share) => `${100 * share}%`;

export function rectangle([x1, y1, x2, y2], className = "") {
  return svg("rect", {
    class: className, x: percent(x1), y: percent(y1), width: percent(Math.max(0, x2 - x1)), height: percent(Math.max(0, y2 - y1)),
  });
}

// Returns the captions of items ({ box, text }) for layer. One that would cover an earlier one is left out.
export function captions(items, layer) {
  const { width, height } = layer.getBoundingClientRect();
  const placed = [];
  for (const { box: [x1, y1], text } of items) {
    const length = text.length * LETTER_PX;
    const x = Math.max(0, Math.min(x1 * width, width - length));
    const y = Math.max(0, y1) * height + (y1 * height < LINE_PX + 5 ? LINE_PX : -5);
    const covers = (other) => Math.abs(other.y - y) < LINE_PX && x < other.x + other.length && other.x < x + length;
    if (!placed.some(covers)) placed.push({ x, y, length, text });
  }
  return placed.map(({ x, y, text }) => svg("text", { x: percent(x / (width || 1)), y: percent(y / (height || 1)) }, text));
}

function overlap([a1, b1, a2, b2], [x1, y1, x2, y2]) {
  const shared = Math.max(0, Math.min(a2, x2) - Math.max(a1, x1)) * Math.max(0, Math.min(b2, y2) - Math.max(b1, y1));
  return shared / ((a2 - a1) * (b2 - b1) + (x2 - x1) * (y2 - y1) - shared);
}

// The node recomputes a frame's operator outputs from a few seconds, so its tracker counts from 1.
// Gives those tracks the ids of the stored boxes, which events and playback show.
export function adoptTrackIds(operators, stored) {
  const tracks = stored.filter(({ track }) => track !== null);
  for (const item of operators.flatMap(({ items }) => items).filter(({ track_id: id }) => Number.isInteger(id))) {
    const shares = tracks.map(({ box }) => overlap(box, item.box) || 0);
    item.track_id = tracks[shares.indexOf(Math.max(LEAST_OVERLAP, ...shares))]?.track ?? null;
  }
}

export const describe = (label, score, track) => (track === null ? `${label} ${score.toFixed(2)}` : `${label} #${track}`);

// Returns the boxes at a time, from the response of /past/CAMERA/boxes.
// Tracks move evenly between the analysed frames. subject ({ app, track, tracks }) is marked, and comes first.
export function boxesAt(overlay, ms, subject = null) {
  const found = new Map(); // applications that share a detector have equal boxes
  for (const [app, frames] of Object.entries(overlay)) {
    const index = frames.findLastIndex(([captured]) => captured <= ms + 1);
    if (index < 0 || ms - frames[index][0] > HOLD_MS) continue;
    const [since, boxes] = frames[index];
    const [until, later] = frames[index + 1] ?? [Infinity, []];
    const share = Math.max(0, ms - since) / (until - since || 1);
    for (const [x1, y1, x2, y2, label, score, track] of boxes) {
      const box = [x1, y1, x2, y2];
      const target = track !== null && until - since <= HOLD_MS && later.find((other) => other.at(-1) === track);
      const moved = target ? box.map((value, at) => value + (target[at] - value) * share) : box;
      const isSubject = subject?.app === app && (subject.track === track || Boolean(subject.tracks?.includes(track)));
      if (found.get(String(box))?.isSubject || (track === null && found.has(String(box)))) continue;
      found.set(String(box), { box: moved, text: describe(label, score, track), track, isSubject });
    }
  }
  return [...found.values()].sort((a, b) => b.isSubject - a.isSubject);
}
