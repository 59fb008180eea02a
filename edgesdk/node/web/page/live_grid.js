// Arranges the tiles of the page Live: the filter, the groups by place, and the compact grid.

import { element } from "/common.js";

/** @typedef {{card: HTMLElement, place: string, keywords: string}} Tile */

const TOOLS_FROM_CAMERAS = 4;
const COMPACT_FROM_CAMERAS = 10;
const LARGE_TILE_PX = 428;
const COMPACT_TILE_PX = 200;
const STORAGE_KEY = "edgesdk.live.compact";

const byId = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const grid = byId("cameras");
const filter = /** @type {HTMLInputElement} */ (byId("filter"));
const collator = new Intl.Collator("en", { numeric: true });

/** @type {Tile[]} */
let tiles = [];
/** @type {Map<string, {section: HTMLElement, heading: HTMLElement}>} */
const groups = new Map();
let compactChoice = withStorage((storage) => storage.getItem(STORAGE_KEY));

/** @param {Tile[]} allTiles */
export function showTiles(allTiles) {
  tiles = allTiles;
  arrange();
}

/** @param {(storage: Storage) => unknown} action */
function withStorage(action) {
  try {
    return action(localStorage);
  } catch {
    return null; // the browser's settings forbid storage
  }
}

/**
 * Moves only the children that are out of place, because a moved element loses the focus.
 * @param {Element} parent
 * @param {Element[]} children
 */
function setChildren(parent, children) {
  for (const child of [...parent.children]) {
    if (!children.includes(child)) child.remove();
  }
  for (const [index, child] of children.entries()) {
    if (parent.children[index] !== child) parent.insertBefore(child, parent.children[index] ?? null);
  }
}

/**
 * Shows a section per place. Small ones share a row.
 * @param {Tile[]} matches
 * @param {number} columns
 */
function showGroups(matches, columns) {
  const places = [...new Set(matches.map((tile) => tile.place))];
  places.sort((first, second) => Number(!first) - Number(!second) || collator.compare(first, second));

  const sections = [];
  for (const place of places) {
    const group = groups.get(place) ?? { section: element("section", "place"), heading: element("h2", "", place || "Other cameras") };
    groups.set(place, group);
    const cards = matches.filter((tile) => tile.place === place).map((tile) => tile.card);
    group.heading.hidden = !place && places.length === 1;
    group.section.style.setProperty("--columns", String(Math.min(columns, cards.length)));
    setChildren(group.section, [group.heading, ...cards]);
    sections.push(group.section);
  }
  grid.style.setProperty("--columns", String(columns));
  setChildren(grid, sections);
}

function arrange() {
  const words = filter.value.toLowerCase().split(/\s+/);
  const matches = tiles.filter((tile) => words.every((word) => tile.keywords.toLowerCase().includes(word)));
  const isCompact = compactChoice === null ? tiles.length >= COMPACT_FROM_CAMERAS : compactChoice === "true";

  byId("grid-tools").hidden = tiles.length < TOOLS_FROM_CAMERAS && !filter.value && !isCompact;
  byId("compact").setAttribute("aria-pressed", String(isCompact));
  byId("matches").textContent = `${filter.value ? `${matches.length} of ` : ""}${tiles.length} camera${tiles.length === 1 ? "" : "s"}`;
  grid.classList.toggle("compact", isCompact);

  const fittingColumns = Math.floor(grid.clientWidth / (isCompact ? COMPACT_TILE_PX : LARGE_TILE_PX));
  showGroups(matches, isCompact ? Math.max(2, fittingColumns) : Math.max(1, Math.min(fittingColumns, matches.length)));
}

byId("compact").addEventListener("click", () => {
  compactChoice = String(!grid.classList.contains("compact"));
  withStorage((storage) => storage.setItem(STORAGE_KEY, String(compactChoice)));
  arrange();
});
filter.addEventListener("input", arrange);
addEventListener("resize", arrange);
