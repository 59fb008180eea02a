// Line charts with one series per node. uPlot is loaded as a global by the page.

const HEIGHT = 190;
const MIN_SECONDS = 300;
const COLOURS = ["#3b82f6", "#f59e0b", "#10b981", "#ec4899", "#8b5cf6", "#06b6d4", "#ef4444", "#84cc16"];
const colours = new Map();
const number = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const minutes = new Intl.DateTimeFormat(undefined, { timeStyle: "short" });
const seconds = new Intl.DateTimeFormat(undefined, { timeStyle: "medium" });

// A node keeps its colour while others come and go.
export function colourOf(node) {
  if (!colours.has(node)) colours.set(node, COLOURS[colours.size % COLOURS.length]);
  return colours.get(node);
}

function themed(variable) {
  return () => getComputedStyle(document.documentElement).getPropertyValue(variable);
}

function options(names, width) {
  const line = { stroke: themed("--line"), width: 1 };
  const axis = { stroke: themed("--quiet"), grid: line, ticks: line };
  // Without the cursor, the legend shows the latest sample.
  const shown = (plot, value, series, index) => (index === null ? plot.data[series].at(-1) : value) ?? null;
  const legend = (format) => (...where) => (shown(...where) === null ? "–" : format(shown(...where)));
  return {
    width,
    height: HEIGHT,
    cursor: { drag: { x: false }, sync: { key: "cluster" } },
    scales: { y: { range: (plot, low, high) => [0, Math.max(1, 1.1 * high)] } },
    axes: [
      { ...axis, space: 80, size: 30, incrs: [60, 120, 300, 600, 900, 1800], values: (plot, times) => times.map((time) => minutes.format(1000 * time)) },
      { ...axis, size: 48 },
    ],
    series: [
      { label: "Time", value: legend((time) => seconds.format(1000 * time)) },
      ...names.map((name) => ({ label: name, stroke: colourOf(name), width: 2, points: { show: false }, value: legend(number.format) })),
    ],
  };
}

export class Chart {
  // series: the field of each node's activity that the chart shows.
  constructor(container, series) {
    this.container = container;
    this.series = series;
    new ResizeObserver(() => this.plot?.setSize({ width: container.clientWidth, height: HEIGHT })).observe(container);
  }

  // Every node's samples are step seconds apart and end now.
  show(nodes, step) {
    const count = Math.max(MIN_SECONDS / step, ...nodes.map((node) => node[this.series].length));
    const now = Date.now() / 1000;
    const times = Array.from({ length: count }, (_, index) => now - step * (count - 1 - index));
    const values = nodes.map(({ [this.series]: samples }) => [...Array(count - samples.length).fill(null), ...samples]);
    const names = nodes.map(({ node }) => node);
    if (names.join("\n") === this.names) {
      this.plot.setData([times, ...values]);
      return;
    }
    this.names = names.join("\n");
    this.plot?.destroy();
    this.plot = new uPlot(options(names, this.container.clientWidth), [times, ...values], this.container);
  }
}
