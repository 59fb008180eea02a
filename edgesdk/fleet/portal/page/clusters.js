// The cameras' positions in Web Mercator (0 to 1 on both axes), and their clustering.
//
// Clusters are computed on a grid for the current view only. That is a single pass over typed arrays, so
// neither loading nor filtering has to build an index.

const MAX_LATITUDE = 85;
const CELL_PIXELS = 56;
const MERGE_PIXELS = 44;

export const wrap = (x) => x - Math.floor(x);

function projectLatitude(latitude) {
  const angle = (Math.max(-MAX_LATITUDE, Math.min(MAX_LATITUDE, latitude)) * Math.PI) / 180;
  return 0.5 - Math.log(Math.tan(Math.PI / 4 + angle / 2)) / (2 * Math.PI);
}

// All visible cameras, by index. An area is { west, east, north, south }; its x may exceed 0 to 1.
export class CameraPoints {
  // buffer: the response of /api/points.
  constructor(buffer = new ArrayBuffer(4)) {
    const [count] = new Uint32Array(buffer, 0, 1);
    this.count = count;
    this.x = Float64Array.from(new Float32Array(buffer, 4, count)).map((longitude) => longitude / 360 + 0.5);
    this.y = Float64Array.from(new Float32Array(buffer, 4 + 4 * count, count)).map(projectLatitude);
    this.ids = new Uint32Array(buffer, 4 + 8 * count, count);
    this.states = new Uint8Array(buffer, 4 + 12 * count, count);
    this.shown = new Uint8Array(count).fill(1); // matches the filters
    this.selected = new Uint8Array(count);
  }

  indices(test) {
    const found = [];
    for (let i = 0; i < this.count; i += 1) if (test(i)) found.push(i);
    return found;
  }

  placed() {
    return this.indices((i) => this.shown[i] && !Number.isNaN(this.x[i]));
  }

  unplaced() {
    return this.indices((i) => this.shown[i] && Number.isNaN(this.x[i]));
  }

  within({ west, east, north, south }) {
    const { x, y, shown } = this;
    return this.indices((i) => shown[i] && y[i] >= north && y[i] <= south && wrap(x[i] - west) <= east - west);
  }

  // Returns the smallest area that contains these cameras; it may cross the date line.
  bounds(indices) {
    const xs = Float64Array.from(indices, (i) => this.x[i]).sort();
    let west = xs[0];
    let gap = xs[0] + 1 - xs.at(-1);
    for (let i = 1; i < xs.length; i += 1) {
      if (xs[i] - xs[i - 1] > gap) [gap, west] = [xs[i] - xs[i - 1], xs[i]];
    }
    let [north, south] = [1, 0];
    for (const i of indices) {
      north = Math.min(north, this.y[i]);
      south = Math.max(south, this.y[i]);
    }
    return { west, east: west + 1 - gap, north, south };
  }

  // Returns the clusters in an area as { x, y, members }. scale: the width of the world in pixels.
  clusters(area, scale) {
    const middle = (area.west + area.east) / 2;
    const cellsPerWorld = scale / CELL_PIXELS;
    const cells = new Map();
    const left = Math.floor(area.west * cellsPerWorld);
    const top = Math.floor(area.north * cellsPerWorld);
    for (const i of this.within(area)) {
      const x = middle + wrap(this.x[i] - middle + 0.5) - 0.5; // in the copy of the world that is in view
      const key = (Math.floor(x * cellsPerWorld) - left) * 4096 + Math.floor(this.y[i] * cellsPerWorld) - top;
      let cell = cells.get(key);
      if (!cell) cells.set(key, (cell = { x: 0, y: 0, members: [] }));
      cell.members.push(i);
      cell.x += (x - cell.x) / cell.members.length;
      cell.y += (this.y[i] - cell.y) / cell.members.length;
    }
    return mergeOverlapping([...cells.values()], MERGE_PIXELS / scale);
  }
}

// Neighbouring cells can have their centres close together. The larger one absorbs the smaller.
function mergeOverlapping(cells, distance) {
  const merged = [];
  for (const cell of cells.sort((a, b) => b.members.length - a.members.length)) {
    const near = merged.find((other) => Math.hypot(other.x - cell.x, other.y - cell.y) < distance);
    if (near) near.members = near.members.concat(cell.members);
    else merged.push(cell);
  }
  return merged;
}
