// The camera map: clustered markers on Leaflet, and selection by area.

import "/page/vendor/leaflet.js";
import { CameraPoints, wrap } from "/page/clusters.js";
import { cameras, make } from "/page/common.js";

export const STATES = ["new", "ok", "failed", "gone"]; // as /api/points numbers them
const WORLD_PIXELS = 256; // at zoom 0
const MAX_ZOOM = 19;
const FIT_ZOOM = 15;
const LABELLED = 40; // markers; more would cover each other with names
const compact = new Intl.NumberFormat("en", { notation: "compact" });

export class CameraMap {
  points = new CameraPoints();
  names = new Map(); // by index, of the cameras whose details are loaded
  #selecting = false;

  // onMove(): the view has changed. onPick(index): a camera was clicked. onArea(indices): an area was drawn.
  constructor(element, { onMove, onPick, onArea }) {
    this.element = element;
    this.onPick = onPick;
    this.leaflet = L.map(element, {
      center: [25, 0], zoom: 1, minZoom: 0, maxZoom: MAX_ZOOM, zoomSnap: 0.25, worldCopyJump: true,
      zoomControl: false, attributionControl: false, boxZoom: false,
    });
    L.control.scale({ imperial: false, position: "topright" }).addTo(this.leaflet);
    this.markers = L.layerGroup().addTo(this.leaflet);
    this.leaflet.on("moveend", () => {
      this.redraw();
      onMove();
    });
    new ResizeObserver(() => this.leaflet.invalidateSize()).observe(element);
    element.addEventListener("keydown", (event) => {
      if (event.ctrlKey || event.metaKey) return;
      if (event.key === "0") this.fit();
      if (event.key === "Enter") this.#pickNearest(event);
    });
    this.#listenForAreas(onArea);
  }

  // While this is set, dragging draws an area instead of moving the map.
  set selecting(on) {
    this.#selecting = on;
    this.element.classList.toggle("selecting", on);
    this.leaflet.dragging[on ? "disable" : "enable"]();
  }

  get selecting() {
    return this.#selecting;
  }

  inView() {
    return this.points.within(this.#area([0, 0], this.leaflet.getSize()));
  }

  // Shows these cameras; by default, all that match the filters.
  fit(indices = this.points.placed(), maxZoom = FIT_ZOOM) {
    if (!indices.length) return;
    const { west, east, north, south } = this.points.bounds(indices);
    const corners = [this.#latLng(west, north), this.#latLng(east, south)];
    this.leaflet.fitBounds(corners, { paddingTopLeft: [36, 76], paddingBottomRight: [36, 56], maxZoom, animate: false });
  }

  redraw() {
    this.pending ??= requestAnimationFrame(() => {
      this.pending = null;
      this.#draw();
    });
  }

  #latLng(x, y) {
    return this.leaflet.unproject([x * WORLD_PIXELS, y * WORLD_PIXELS], 0);
  }

  // Returns the area between two points of the map's element.
  #area(from, to) {
    const { min, max } = L.bounds(L.point(from), L.point(to));
    const origin = this.leaflet.getPixelBounds().min;
    const scale = this.#scale();
    return {
      west: (origin.x + min.x) / scale, east: (origin.x + max.x) / scale,
      north: (origin.y + min.y) / scale, south: (origin.y + max.y) / scale,
    };
  }

  #scale() {
    return WORLD_PIXELS * 2 ** this.leaflet.getZoom();
  }

  #draw() {
    const margin = L.point(60, 60);
    const area = this.#area(margin.multiplyBy(-1), this.leaflet.getSize().add(margin));
    const clusters = this.points.clusters(area, this.#scale());
    // Markers that have not changed stay, so that a redraw cannot swallow a click on one.
    const before = new Map(this.markers.getLayers().map((marker) => [marker.options.signature, marker]));
    const labels = [];
    for (const cluster of clusters) {
      const { x, y, members } = cluster;
      const at = this.#latLng(x, y);
      const html = members.length > 1 ? this.#clusterIcon(members) : this.#cameraIcon(members[0]);
      const size = members.length > 1 ? 34 + 4 * Math.floor(Math.log10(members.length)) : 28;
      if (members.length === 1 && clusters.length <= LABELLED) this.#label(html, members[0], at, labels);
      const signature = `${x} ${y} ${members[0]} ${html.outerHTML}`;
      if (before.delete(signature)) continue;
      const icon = L.divIcon({ html, className: "", iconSize: [size, size] });
      // The list beside the map has the same cameras, so markers are not tab stops.
      L.marker(at, { icon, keyboard: false, signature }).on("click", () => this.#open(members)).addTo(this.markers);
    }
    for (const marker of before.values()) this.markers.removeLayer(marker);
  }

  #cameraIcon(index) {
    const state = this.points.selected[index] ? "chosen" : STATES[this.points.states[index]];
    return make("div", { className: `pin ${state}`, title: this.names.get(index) ?? "" });
  }

  // The ring shows the shares of the cameras' states.
  #clusterIcon(members) {
    const kinds = [...STATES, "chosen"];
    const counts = kinds.map(() => 0);
    for (const i of members) counts[this.points.selected[i] ? STATES.length : this.points.states[i]] += 1;
    let sum = 0;
    const stops = kinds.map((kind, at) => `var(--${kind}) 0 ${(100 * (sum += counts[at])) / members.length}%`);
    const icon = make("div", { className: "cluster", title: cameras(members.length) }, make("span", { text: compact.format(members.length) }));
    icon.style.background = `conic-gradient(${stops})`;
    return icon;
  }

  // Adds the camera's name to its icon, unless it would cover one of the *labels* so far.
  #label(icon, index, at, labels) {
    const name = this.names.get(index);
    if (!name) return;
    const { x, y } = this.leaflet.latLngToContainerPoint(at);
    const width = 14 + 7 * Math.min(name.length, 26);
    const flipped = x + width > this.leaflet.getSize().x;
    const box = L.bounds([x, y - 8], [flipped ? x - width : x + width, y + 8]);
    if (labels.some((other) => other.intersects(box))) return;
    labels.push(box);
    icon.append(make("span", { className: flipped ? "left" : "", text: name }));
  }

  #open(members) {
    if (members.length === 1 || this.leaflet.getZoom() === MAX_ZOOM) this.onPick(members[0]);
    else this.fit(members, MAX_ZOOM); // views of one site never separate, but the list then has only them
  }

  #pickNearest(event) {
    event.preventDefault(); // or the same key press would close the dialog that it opens
    const { x, y } = this.leaflet.project(this.leaflet.getCenter(), 0).divideBy(WORLD_PIXELS);
    const distance = (i) => Math.hypot(wrap(this.points.x[i] - x + 0.5) - 0.5, this.points.y[i] - y);
    const found = this.inView();
    if (found.length) this.onPick(found.reduce((best, i) => (distance(i) < distance(best) ? i : best)));
  }

  #listenForAreas(onArea) {
    const { element, leaflet } = this;
    const rectangle = make("div", { className: "area", hidden: true });
    element.append(rectangle);
    let start = null;
    element.addEventListener("pointerdown", (event) => {
      if (!event.isPrimary || !(this.selecting || event.shiftKey)) return;
      start = leaflet.mouseEventToContainerPoint(event);
      element.setPointerCapture(event.pointerId);
    });
    element.addEventListener("pointermove", (event) => {
      if (!start) return;
      const { min, max } = L.bounds(start, leaflet.mouseEventToContainerPoint(event));
      Object.assign(rectangle.style, { left: `${min.x}px`, top: `${min.y}px`, width: `${max.x - min.x}px`, height: `${max.y - min.y}px` });
      rectangle.hidden = false;
    });
    const finish = (event) => {
      if (!start) return;
      const [from, to] = [start, leaflet.mouseEventToContainerPoint(event)];
      start = null;
      rectangle.hidden = true;
      if (event.type === "pointerup" && from.distanceTo(to) > 6) onArea(this.points.within(this.#area(from, to)));
    };
    element.addEventListener("pointerup", finish);
    element.addEventListener("pointercancel", finish);
  }
}
