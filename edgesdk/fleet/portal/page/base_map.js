// The map's background: an offline outline of the world, or tiles from the server in the settings.

import "/page/vendor/leaflet.js";

// world.json stores each line as hundredths of a degree, every point relative to the one before.
function decode(line, shift) {
  const points = [];
  let [longitude, latitude] = [0, 0];
  for (let i = 0; i < line.length; i += 2) {
    longitude += line[i];
    latitude += line[i + 1];
    points.push([latitude / 100, longitude / 100 + shift]);
  }
  return points;
}

export async function addOutline(map) {
  const world = await (await fetch("/page/world.json")).json();
  await new Promise((resolve) => { requestAnimationFrame(() => setTimeout(resolve)); }); // the cameras are painted first
  // Below the tiles, so that the map stays usable while their server cannot be reached.
  map.createPane("outline").style.zIndex = 100;
  const options = { renderer: L.canvas({ pane: "outline", padding: 0.3 }), interactive: false };
  const copies = (lines) => [-360, 0, 360].flatMap((shift) => lines.map((line) => decode(line, shift)));
  const land = L.polygon(copies(world.land), { ...options, stroke: false, fillOpacity: 1 });
  const borders = L.polyline(copies(world.borders), { ...options, weight: 0.8 });
  const paint = () => {
    const style = getComputedStyle(map.getContainer());
    land.setStyle({ fillColor: style.getPropertyValue("--land") });
    borders.setStyle({ color: style.getPropertyValue("--border") });
  };
  paint();
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", paint);
  L.layerGroup([land, borders]).addTo(map);
}

// attribution: the element for the provider's credit. Leaflet's own control would take it as HTML.
export function addTiles(map, tiles, attribution) {
  // The portal sends no Referer by default, but OpenStreetMap's tile usage policy requires one.
  L.tileLayer(tiles.url, { maxZoom: map.getMaxZoom(), referrerPolicy: "strict-origin" }).addTo(map);
  attribution.textContent = tiles.attribution;
  if (tiles.attribution.includes("OpenStreetMap")) attribution.href = "https://www.openstreetmap.org/copyright";
  attribution.hidden = false;
}
