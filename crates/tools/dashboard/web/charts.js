// Plots of CPU and memory, bars, and the map of many nodes.

import { h, section } from "./dom.js";
import { FORMATS, duration } from "./model.js";

/** @typedef {import("./load.js").Sample} Sample */
/** @typedef {{title: string, link: string, tone: string, load: number}} Cell */

const SPAN_MS_MIN = 30_000;
const MAP_PIXELS = 300_000;
const CELL_PIXELS_MIN = 7;
const CELL_PIXELS_MAX = 26;

/**
 * @param {Sample[]} samples
 * @param {import("./model.js").Amount} [allocatable]
 */
export const plots = (samples, allocatable) =>
  h("div.pair", {}, plot("CPU", "cpu", samples, allocatable?.cpu), plot("Memory", "memory", samples, allocatable?.memory));

/** @type {(title: string, name: "cpu" | "memory", samples: Sample[], allocatable?: number) => import("./dom.js").View} */
function plot(title, name, samples, allocatable) {
  const format = FORMATS[name];
  const end = samples.at(-1)?.time ?? 0;
  const span = Math.max(SPAN_MS_MIN, end - (samples[0]?.time ?? 0));
  const peak = Math.max(...samples.flatMap(({ used, requested }) => [used?.[name] ?? 0, requested?.[name] ?? 0]), name === "cpu" ? 0.001 : 2 ** 20);
  const unit = name === "cpu" ? 10 ** Math.floor(Math.log10(peak)) : 2 ** Math.floor(Math.log2(peak));
  const top = allocatable ? Math.max(allocatable, peak) : unit * ([2, 4, 6, 10].find((factor) => factor * unit > 1.05 * peak) ?? 12);
  const line = (/** @type {"used" | "requested"} */ kind) => {
    const points = samples.flatMap(({ time, [kind]: value }) => (value ? [[100 - (100 * (end - time)) / span, 100 - (100 * value[name]) / top]] : []));
    if (points.length === 0) return [];
    // The first point is repeated, so that a single one shows as a dot.
    const path = `M${points[0]}L${points.join("L")}`;
    return [kind === "used" && h("path.area", { d: `${path}V100H${points[0][0]}Z` }), h("path", { class: kind, d: path })];
  };
  const latest = samples.at(-1);
  const legend = [
    h("span.key.used", {}, latest?.used ? `${format(latest.used[name])} used` : "no metrics"),
    latest?.requested && h("span.key.requested", {}, `${format(latest.requested[name])} requested`),
    Boolean(allocatable) && h("span.note", {}, `of ${format(allocatable ?? 0)}`),
  ];
  const grid = [0, 50, 100].map((y) => h("line", { x1: 0, x2: 100, y1: y, y2: y }));
  return section(title, legend, h("div.plot", {},
    h("div.y", {}, [top, top / 2, 0].map((value) => h("span", {}, format(value)))),
    h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title} over time` }, grid, line("used"), line("requested")),
    h("div.x", {}, h("span", {}, `${duration(span)} ago`), h("span", {}, "now")),
  ));
}

/**
 * A bar of overlaid parts, the last on top.
 * @param {number} whole
 * @param {Record<string, number | undefined>} parts By class.
 */
export function bar(whole, parts) {
  const width = (/** @type {number} */ part) => (whole > 0 ? Math.min(100, (100 * part) / whole) : 0);
  return h("span.bar", {}, Object.entries(parts).map(([name, part = 0]) => h("i", { class: name, style: `width:${width(part)}%` })));
}

/**
 * One square for each cell, on a canvas, because thousands of elements would be slow.
 * @param {Cell[]} cells
 * @param {number} total The number of cells in all maps, which decides their size.
 */
export function heatMap(cells, total) {
  const size = Math.max(CELL_PIXELS_MIN, Math.min(CELL_PIXELS_MAX, Math.floor(Math.sqrt(MAP_PIXELS / total))));
  const columns = (/** @type {HTMLCanvasElement} */ canvas) => Math.max(1, Math.floor(canvas.clientWidth / size));
  const under = (/** @type {any} */ { target, offsetX, offsetY }) =>
    offsetX < columns(target) * size ? cells[Math.floor(offsetY / size) * columns(target) + Math.floor(offsetX / size)] : undefined;
  return h("canvas", {
    role: "img",
    "aria-label": `${cells.length} nodes`,
    onmousemove: (/** @type {any} */ event) => void (event.target.title = under(event)?.title ?? ""),
    onclick: (/** @type {MouseEvent} */ event) => void (location.hash = under(event)?.link ?? location.hash),
    updated: (/** @type {HTMLCanvasElement} */ canvas) => paint(canvas, cells, size, columns(canvas)),
  });
}

/** @type {(canvas: HTMLCanvasElement, cells: Cell[], size: number, columns: number) => void} */
function paint(canvas, cells, size, columns) {
  const height = Math.ceil(cells.length / columns) * size;
  canvas.style.height = `${height}px`;
  canvas.width = canvas.clientWidth * devicePixelRatio;
  canvas.height = height * devicePixelRatio;
  const context = canvas.getContext("2d");
  if (!context) return;
  context.scale(devicePixelRatio, devicePixelRatio);
  const style = getComputedStyle(canvas);
  const colors = Object.fromEntries(["accent", "busy", "bad"].map((name) => [name, style.getPropertyValue(`--${name}`)]));
  const side = size - (size > 12 ? 2 : 1);
  cells.forEach(({ tone, load }, index) => {
    context.fillStyle = colors[tone] ?? colors.accent;
    context.globalAlpha = tone in colors ? 1 : 0.14 + 0.86 * Math.min(1, load);
    context.fillRect((index % columns) * size, Math.floor(index / columns) * size, side, side);
  });
}
