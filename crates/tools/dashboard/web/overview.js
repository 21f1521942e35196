// The first page: totals, load, nodes with their pods, rollouts and the latest events.

import { bar, heatMap, plots } from "./charts.js";
import { adjust, badge, h, href, note, route, search, section, select } from "./dom.js";
import { COLUMNS, compare, filtered, linkTo, listState, newestFirst, table, troubleFirst } from "./lists.js";
import { sample, usage, withLastHour } from "./load.js";
import { FORMATS, WORKLOADS, count, machines, sum } from "./model.js";
import { cluster, collection, rows, rowsWith } from "./store.js";
import { causesSection } from "./why.js";

/** @typedef {import("./model.js").Row} Row */
/** @typedef {import("./model.js").Amount} Amount */
/** @typedef {import("./dom.js").Child} Child */
/** @typedef {{node: Row, pods: Row[], requested: Amount, used?: Amount}} Load */

/** More nodes than this are shown as a map. */
const CARDS_MAX = 24;
const BUSIEST_CARDS = 8;
const ZONES_MAX = 12;
const SQUARES_MAX = 256;
const SHORT_LIST_ROWS_MAX = 6;

/** Also called on other pages, so that the plots have no gaps. */
export const sampleCluster = () =>
  sample(`cluster ${cluster.namespace}`, () => {
    const used = usage(cluster.namespace);
    const names = cluster.namespace ? [...used.keys()] : machines(rows("nodes").filter((node) => used.has(node.name))).map((node) => node.name);
    return { used: names.flatMap((name) => used.get(name) ?? []), pods: rows("pods") };
  });

export function overview() {
  const workloads = WORKLOADS.flatMap(rows).sort(troubleFirst);
  const events = [...rows("events")].sort(newestFirst);
  const all = (/** @type {string} */ view) => [h("a", { href: href({ view }) }, "Show all")];
  const short = (/** @type {string} */ name, /** @type {Row[]} */ found) => found.length > 0 && table(COLUMNS[name], found.slice(0, SHORT_LIST_ROWS_MAX));
  return h("div.stack", {},
    h("h1.unseen", {}, "Overview"),
    h("div.totals", {},
      total("Nodes", href({ view: "resources", resource: "nodes" }), ["nodes"], "ready"),
      total("Workloads", href({ view: "workloads" }), WORKLOADS, "running"),
      total("Pods", href({ view: "resources", resource: "pods" }), ["pods"], "ready"),
    ),
    causesSection(),
    plots(withLastHour(sampleCluster(), cluster.namespace), sum(machines(rows("nodes")).map((node) => node.allocatable))),
    nodes(),
    h("div.pair.uneven", {},
      section("Workloads", all("workloads"), listState(WORKLOADS, workloads.length), short("rollouts", workloads)),
      section("Events", all("events"), listState(["events"], events.length), short("events", events)),
    ),
  );
}

/** @type {(title: string, link: string, names: string[], good: string) => Child} */
function total(title, link, names, good) {
  const all = names.flatMap(rows);
  // A list that is forbidden or still loading is not an empty one.
  const isKnown = names.every((name) => collection(name).loaded);
  const tones = { good: 0, busy: 0, bad: 0, idle: 0 };
  for (const row of all) tones[row.tone] += 1;
  const words = { good, busy: "waiting", bad: "failing", idle: "idle" };
  const keys = Object.entries(tones).filter(([, number]) => number > 0);
  return h("a.card.total", { href: link },
    h("strong", {}, isKnown ? count(all.length) : "?"),
    h("h2", {}, title),
    h("span.keys", {}, keys.map(([tone, number]) => h("span.key", { class: tone }, `${count(number)} ${Reflect.get(words, tone)}`))),
  );
}

function nodes() {
  const used = usage();
  /** @type {Load[]} */
  const loads = filtered(rows("nodes")).sort((a, b) => compare(a.name, b.name)).map((node) => {
    const pods = rowsWith("pods", "node", node.name);
    return { node, pods, requested: sum(pods.map((pod) => pod.requested)), used: used.get(node.name) };
  });
  const { color = "cpu" } = route();
  const isMap = loads.length > CARDS_MAX;
  const colors = [["cpu", "Shade by CPU"], ["memory", "Shade by memory"], ["pods", "Shade by pods"]];
  const waiting = rowsWith("pods", "node", "");
  return section("Nodes", [isMap && select("Shade", color, colors, (color) => adjust({ color })), search("Filter nodes")],
    listState(["nodes"], loads.length),
    collection("nodes").loaded && listState(["pods"], 1),
    cluster.namespace && note(`Pods and requests are those of namespace ${cluster.namespace}.`),
    isMap ? map(loads, color) : h("div.nodes", {}, loads.map(card)),
    waiting.length > 0 && h("div.waiting", {}, h("span.note", {}, `${count(waiting.length)} without a node`), squares(waiting)),
  );
}

/** @type {(loads: Load[], color: string) => Child} */
function map(loads, color) {
  const name = color === "memory" ? "memory" : "cpu";
  const share = (/** @type {Load} */ { node, pods, requested, used }) =>
    (color === "pods" ? pods.length / node.allocatable.pods : Math.max(requested[name], used?.[name] ?? 0) / node.allocatable[name]) || 0;
  const isFailing = (/** @type {Load} */ { pods }) => pods.some((pod) => pod.tone === "bad");
  const cell = (/** @type {Load} */ load) => ({
    title: `${load.node.name}: ${load.node.status}, ${load.pods.length} pods, ${Math.round(100 * share(load))} %`,
    link: linkTo(load.node),
    tone: load.node.tone === "good" && isFailing(load) ? "busy" : load.node.tone,
    load: share(load),
  });
  const zones = [...new Set(loads.map(({ node }) => node.zone))].sort();
  const groups = zones.length > ZONES_MAX ? [loads] : zones.map((zone) => loads.filter(({ node }) => node.zone === zone));
  const urgency = (/** @type {Load} */ load) => share(load) + (load.node.tone === "bad" ? 200 : isFailing(load) ? 100 : 0);
  const busiest = loads.map((load) => ({ load, rank: urgency(load) })).sort((a, b) => b.rank - a.rank).slice(0, BUSIEST_CARDS);
  const caption = (/** @type {Load[]} */ group) => `${groups.length > 1 ? group[0].node.zone || "No zone" : "All zones"} · ${count(group.length)}`;
  return h("div.stack", {},
    h("div.zones", {}, groups.map((group) => h("div", {}, h("h3", {}, caption(group)), heatMap(group.map(cell), loads.length)))),
    h("span.keys", {}, h("span.key.scale", {}, "0 to 100 % full"), h("span.key.busy", {}, "cordoned, or a pod fails"), h("span.key.bad", {}, "not ready, or under pressure")),
    h("h3", {}, "In trouble or fullest"),
    h("div.nodes", {}, busiest.map(({ load }) => card(load))),
  );
}

/** @type {(load: Load) => Child} */
function card({ node, pods, requested, used }) {
  const meter = (/** @type {string} */ label, /** @type {"cpu" | "memory"} */ name) => {
    const [format, whole] = [FORMATS[name], node.allocatable[name]];
    const title = `${used ? `${format(used[name])} used, ` : ""}${format(requested[name])} requested, of ${format(whole)}`;
    const percent = Math.round((100 * Math.max(requested[name], used?.[name] ?? 0)) / whole) || 0;
    return h("div.meter", { title }, label, bar(whole, { requested: requested[name], used: used?.[name] }), h("span", {}, `${percent} %`));
  };
  return h("article.node", {},
    h("header", {}, h("a", { href: linkTo(node) }, node.name), badge(node)),
    meter("CPU", "cpu"),
    meter("Memory", "memory"),
    squares(pods),
  );
}

/** @type {(pods: Row[]) => Child} */
function squares(pods) {
  const square = (/** @type {Row} */ pod) => h("a", { class: pod.tone, href: linkTo(pod), tabindex: -1, title: `${pod.namespace}/${pod.name}: ${pod.status}` });
  const more = pods.length > SQUARES_MAX && h("span.note", {}, `+${count(pods.length - SQUARES_MAX)}`);
  return h("div.squares", {}, [...pods].sort(troubleFirst).slice(0, SQUARES_MAX).map(square), more);
}
