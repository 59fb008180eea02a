// Bar chart of a query result: the first column has the labels, the first numeric one the values.

const space = "http://www.w3.org/2000/svg";

export function svg(tag, attributes, text) {
  const made = document.createElementNS(space, tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  if (text !== undefined) made.textContent = text;
  return made;
}

/** Which column can be drawn over the first; -1 if none can. */
export function drawable(columns, rows) {
  return columns.findIndex((_, at) => at > 0 && rows.some((row) => typeof row[at] === "number")
    && rows.every((row) => row[at] === null || typeof row[at] === "number"));
}

export function chart(target, columns, rows) {
  const at = drawable(columns, rows);
  target.toggleAttribute("hidden", at < 0 || rows.length < 2 || rows.length > 1000);
  if (target.hasAttribute("hidden")) return;
  // The axis is ordered by the first column, regardless of the query's order.
  const sorted = [...rows].sort(([a], [b]) => (typeof a === "number" ? a - b : String(a).localeCompare(String(b))));
  const [width, height, left, below] = [900, 240, 46, 22];
  const most = Math.max(...sorted.map((row) => row[at] ?? 0), 0) || 1;
  const step = (width - left) / sorted.length;
  const y = (value) => 12 + (height - below - 12) * (1 - value / most);
  const parts = [0, most / 2, most].flatMap((value) => [
    svg("line", { class: "axis", x1: left, x2: width, y1: y(value), y2: y(value) }),
    svg("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, Number(value.toPrecision(3)).toLocaleString("en")),
  ]);
  const every = Math.ceil(sorted.length / 16);
  sorted.forEach((row, index) => {
    const value = Math.max(0, row[at] ?? 0);
    const bar = svg("rect", { class: "found", x: left + index * step + step * 0.1, width: step * 0.8, y: y(value), height: height - below - y(value), rx: 2 });
    bar.append(svg("title", {}, `${row[0]}: ${row[at]}`));
    parts.push(bar);
    if (index % every === 0) {
      parts.push(svg("text", { x: left + (index + 0.5) * step, y: height - 6, "text-anchor": "middle" }, String(row[0]).slice(0, 16)));
    }
  });
  parts.push(svg("text", { x: left, y: 8 }, columns[at]));
  target.setAttribute("viewBox", `0 0 ${width} ${height}`);
  target.replaceChildren(...parts);
}
