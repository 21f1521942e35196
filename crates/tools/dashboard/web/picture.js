// The picture of an application, from its entry points to its pods and volumes.

import { about, loaded, remote } from "./api.js";
import { h, note, section } from "./dom.js";
import { linkTo } from "./lists.js";
import { cluster } from "./store.js";
import { DIAGNOSE_EVERY_MS } from "./why.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("./why.js").Named & {id: string, kind: string, column: number, state: string, summary: string}} Box */
/** @typedef {{from: string, to: string, label: string, problem?: string}} Link */

const [WIDTH, HEIGHT, GAP_X, GAP_Y, MARGIN] = [156, 48, 46, 14, 4];
const NAME_CHARACTERS_MAX = 16;
const BOXES_PER_COLUMN_MAX = 12;
/** @type {Record<string, string>} */
const TONES = { broken: "bad", missing: "bad", affected: "busy", unknown: "idle", healthy: "good" };
const URGENCY = Object.keys(TONES);

/**
 * Returns where each box is. Of a long column, those in trouble are shown.
 * @param {Box[]} boxes
 * @param {Link[]} links
 */
function layout(boxes, links) {
  const numbers = [...new Set(boxes.map((box) => box.column))].sort((a, b) => a - b);
  /** @type {Map<string, number>} */
  const order = new Map();
  // Boxes follow the order of what leads to them, so that few links cross.
  const rank = (/** @type {Box} */ box) => Math.min(boxes.length, ...links.filter(({ to }) => to === box.id).map(({ from }) => order.get(from) ?? boxes.length));
  const columns = numbers.map((number) => {
    const ranked = boxes.filter((box) => box.column === number).map((box) => ({ box, rank: rank(box) }));
    const all = ranked.sort((a, b) => a.rank - b.rank || a.box.name.localeCompare(b.box.name)).map(({ box }) => box);
    all.forEach((box) => order.set(box.id, order.size));
    const shown = all.toSorted((a, b) => URGENCY.indexOf(a.state) - URGENCY.indexOf(b.state)).slice(0, BOXES_PER_COLUMN_MAX);
    return all.filter((box) => shown.includes(box));
  });
  const rows = Math.max(1, ...columns.map((column) => column.length));
  const placed = columns.flatMap((column, x) =>
    column.map((box, y) => ({ ...box, x: MARGIN + x * (WIDTH + GAP_X), y: MARGIN + (y + (rows - column.length) / 2) * (HEIGHT + GAP_Y) })));
  return { placed, width: columns.length * (WIDTH + GAP_X) - GAP_X + 2 * MARGIN, height: rows * (HEIGHT + GAP_Y) - GAP_Y + 2 * MARGIN };
}

/** @type {(graph: {nodes: Box[], links: Link[]}) => Child[]} */
function picture({ nodes, links }) {
  const { placed, width, height } = layout(nodes, links);
  const byId = new Map(placed.map((box) => [box.id, box]));
  // Traffic also ends at a broken box from which no link leads on, such as a Service that selects no pod.
  const deadEnd = (/** @type {string} */ id) => (byId.get(id)?.state === "broken" && !links.some(({ from }) => from === id) ? byId.get(id)?.summary : undefined);
  const line = (/** @type {Link} */ { from, to, label, problem: own }) => {
    const problem = own ?? deadEnd(to);
    const [a, b] = [byId.get(from), byId.get(to)].toSorted((a, b) => (a?.x ?? 0) - (b?.x ?? 0));
    if (!a || !b) return false;
    const [x1, y1, x2, y2] = [a.x + WIDTH, a.y + HEIGHT / 2, b.x, b.y + HEIGHT / 2];
    const [x, y] = [(x1 + x2) / 2, (y1 + y2) / 2];
    return h("g.link", { class: problem ? "bad" : "" },
      h("title", {}, problem ?? label),
      h("path", { d: `M${x1},${y1}C${x},${y1} ${x},${y2} ${x2},${y2}` }),
      problem && h("circle", { cx: x, cy: y, r: 9 }),
      problem && h("text", { x, y: y + 4 }, "✕"),
    );
  };
  const shortened = (/** @type {string} */ name) => (name.length > NAME_CHARACTERS_MAX ? `${name.slice(0, NAME_CHARACTERS_MAX - 7)}…${name.slice(-6)}` : name);
  const box = (/** @type {typeof placed[number]} */ one) =>
    h("a.box", { class: `${TONES[one.state]} ${one.state}`, href: one.state !== "missing" && cluster.resources.has(one.resource) && linkTo(one) },
      h("title", {}, `${one.object} ${one.summary}`),
      h("rect", { x: one.x, y: one.y, width: WIDTH, height: HEIGHT, rx: 8 }),
      h("text.kind", { x: one.x + 10, y: one.y + 18 }, one.kind.replace("PersistentVolumeClaim", "PVC"), one.state !== "healthy" && ` · ${one.state}`),
      h("text", { x: one.x + 10, y: one.y + 36 }, shortened(one.name)),
    );
  const nameOf = (/** @type {string} */ id) => nodes.find((one) => one.id === id)?.object;
  const faults = [
    ...links.filter((one) => one.problem).map(({ from, to, problem }) => h("li", {}, h("strong", {}, `${nameOf(from)} → ${nameOf(to)}`), `: ${problem}`)),
    ...placed.filter((one) => one.state === "broken").map((one) => h("li", {}, h("strong", {}, one.object), ` ${one.summary}`)),
  ];
  return [
    h("div.scroll", { tabindex: 0 }, h("svg.picture", { width, height, viewBox: `0 0 ${width} ${height}`, role: "group", "aria-label": "The application" }, links.map(line), placed.map(box))),
    placed.length < nodes.length && note(`${nodes.length - placed.length} more objects are not shown.`),
    faults.length > 0 && h("ul.chain.bad", {}, faults.slice(0, BOXES_PER_COLUMN_MAX)),
  ];
}

/** @type {(subject: import("./detail.js").Subject) => Child} */
export const pictureTab = (subject) => section("Application", [], loaded(remote(about("graph", subject), DIAGNOSE_EVERY_MS), picture));
