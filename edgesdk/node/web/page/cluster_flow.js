// Draws offloaded work as bands from the sending nodes, on the left, to the receiving ones.

import { colourOf } from "/cluster_charts.js";

const ROW = 44;
const MAX_BAND = 22;
const MAX_LINKS = 24;
const MAX_NAME = 14;
const number = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });

function shape(tag, attributes, text) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  if (text !== undefined) made.textContent = text;
  return made;
}

function label(name, x, y, anchor) {
  const short = name.length > MAX_NAME ? `${name.slice(0, MAX_NAME - 1)}…` : name;
  const text = shape("text", { x, y, "text-anchor": anchor, "aria-hidden": "true" }, short);
  text.append(shape("title", {}, name));
  return text;
}

// Draws the busiest links of nodes into svg, and returns how many there are.
export function showFlow(svg, nodes) {
  const links = nodes
    .flatMap(({ node, offloaded }) => Object.entries(offloaded).map(([to, rate]) => ({ from: node, to, rate })))
    .sort((a, b) => b.rate - a.rate)
    .slice(0, MAX_LINKS);
  const [senders, receivers] = ["from", "to"].map((end) => [...new Set(links.map((link) => link[end]))].sort());
  const width = svg.parentElement.querySelector("h2").clientWidth;
  const height = ROW * Math.max(senders.length, receivers.length);
  const [left, right, middle] = [115, width - 115, width / 2];
  const row = (names, name) => (height * (names.indexOf(name) + 0.5)) / names.length;
  const bands = links.map(({ from, to, rate }) => {
    const [start, end] = [row(senders, from), row(receivers, to)];
    const words = `${from} to ${to}: ${number.format(rate)} per second`;
    const band = shape("g", { role: "listitem", "aria-label": words });
    band.append(
      shape("title", {}, words),
      shape("path", {
        d: `M${left},${start}C${middle},${start} ${middle},${end} ${right},${end}`,
        stroke: colourOf(from),
        "stroke-width": Math.max(2, (MAX_BAND * rate) / links[0].rate),
      }),
      // Off centre, because opposite bands cross in the middle.
      shape("text", { class: "rate", x: left + 0.64 * (right - left), y: start + 0.78 * (end - start) }, number.format(rate)),
    );
    return band;
  });
  svg.setAttribute("height", height);
  svg.replaceChildren(
    ...bands,
    ...senders.map((name) => label(name, left - 8, row(senders, name), "end")),
    ...receivers.map((name) => label(`→ ${name}`, right + 4, row(receivers, name), "start")),
  );
  return links.length;
}
