// Lines and zones as lists of (x, y) points, in fractions of the image. Pure: no DOM access.

export const least = { line: 2, zone: 3 };

const inUnit = (value) => Math.min(1, Math.max(0, value));

/** Converts window coordinates to image coordinates; box is the image's bounding rectangle. */
export function pointAt(x, y, box) {
  return [inUnit((x - box.left) / box.width), inUnit((y - box.top) / box.height)];
}

/** The same for pointer input: points near the border snap to it. */
export function drawnAt(x, y, box, reach = 0.015) {
  const atBorder = (value) => (Math.abs(value - Math.round(value)) < reach ? Math.round(value) : value);
  return pointAt(x, y, box).map(atBorder);
}

/** The index of the point within reach of another, or -1; reach is a fraction of the image width. */
export function nearest(points, [x, y], aspect, reach = 0.02) {
  const distances = points.map(([px, py]) => Math.hypot(px - x, (py - y) / aspect));
  const shortest = Math.min(...distances);
  return shortest <= reach ? distances.indexOf(shortest) : -1;
}

/** Which way a crossing of a line counts as in: from its left to its right, seen along it. */
export function arrow([[x1, y1], [x2, y2]], aspect, length = 0.05) {
  const along = [(x2 - x1) * aspect, y2 - y1];
  const size = Math.hypot(...along) || 1;
  const middle = [(x1 + x2) / 2, (y1 + y2) / 2];
  const tip = [middle[0] - (along[1] / size) * length, middle[1] + (along[0] / size) * length * aspect];
  return [middle, tip];
}

const decimal = (value) => {
  const text = String(Number(value.toFixed(3)));
  return text.includes(".") ? text : `${text}.0`;
};

/** The Python code for the shape; empty while points are missing. */
export function code(kind, points) {
  if (!(kind in least) || points.length < least[kind]) return "";
  const list = points.map(([x, y]) => `(${decimal(x)}, ${decimal(y)})`).join(", ");
  return kind === "line" ? `line_count(line=[${list}])` : `zone_count(polygon=[${list}])`;
}

// JSON's escapes are TOML's too, but TOML does not allow the character DEL.
const quoted = (text) => JSON.stringify(text).replaceAll("\x7f", "\\u007f");
const tomlKey = (key) => (/^[\w-]+$/.test(key) ? key : quoted(key));

function tomlValue(value) {
  if (Array.isArray(value)) return `[${value.map(tomlValue).join(", ")}]`;
  if (typeof value === "string") return quoted(value);
  if (typeof value !== "object") return String(value);
  const entries = Object.entries(value).map(([key, item]) => `${tomlKey(key)} = ${tomlValue(item)}`);
  return `{ ${entries.join(", ")} }`;
}

/** The first of "zone", "zone2", ... that is not among the names. */
export function freeName(stem, names) {
  let name = stem;
  for (let number = 2; names.includes(name); number += 1) name = `${stem}${number}`;
  return name;
}

/** The keys of a table, one on each line. A null stands for a key to remove. */
export function tomlEntries(table) {
  const line = ([key, value]) => (value === null ? `# remove ${key}` : `${tomlKey(key)} = ${tomlValue(value)}`);
  return Object.entries(table).map(line).join("\n");
}

/** The table of node.toml that runs watch with these params on the camera. */
export function watchTable(app, camera, params) {
  const lines = [`[apps.${tomlKey(app)}]`, 'app = "edgesdk.programs:watch"'];
  return [...lines, `cameras = ${tomlValue([camera])}`, `params = ${tomlValue(params)}`].join("\n");
}
