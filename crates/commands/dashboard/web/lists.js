// Tables of pods, workloads, events and any other resource.

import { bar } from "./charts.js";
import { adjust, badge, failure, h, href, note, route, search, section, select } from "./dom.js";
import { FORMATS, WORKLOADS, count, duration } from "./model.js";
import { cluster, collection, resourceOf, rows } from "./store.js";

/** @typedef {import("./model.js").Row} Row */
/** @typedef {import("./dom.js").Child} Child */
/** @typedef {Record<string, (row: Row) => Child>} Columns By heading. */

const PAGE_ROWS_MAX = 50;
const TONE_ORDER = { bad: 0, busy: 1, good: 2, idle: 3 };

/** @param {{resource: string, namespace?: string, name: string}} object */
export const linkTo = ({ resource, namespace = "", name }) => href({ view: "object", resource, namespace, name });

/** @type {(reference: any, namespace: string) => Child} */
export function referenceLink(reference, namespace) {
  const resource = resourceOf(reference);
  const text = `${reference.kind?.toLowerCase()}/${reference.name}`;
  if (!resource) return text;
  return h("a", { href: linkTo({ resource, name: reference.name, namespace: cluster.resources.get(resource)?.namespaced ? namespace : "" }) }, text);
}

/** @type {(a: string, b: string) => number} */
export const compare = (a, b) => (a < b ? -1 : a > b ? 1 : 0);

/** @type {(a: Row, b: Row) => number} */
export const troubleFirst = (a, b) => TONE_ORDER[a.tone] - TONE_ORDER[b.tone] || compare(a.namespace, b.namespace) || compare(a.name, b.name);

/** @type {(a: Row, b: Row) => number} */
export const newestFirst = (a, b) => b.seen - a.seen || compare(b.name, a.name);

/** @type {(row: Row) => string} */
const kindOf = (row) => cluster.resources.get(row.resource)?.kind ?? "";

/** @type {(row: Row) => Child} */
export const progress = ({ desired, ready, old }) =>
  desired !== undefined && h("span.progress", {}, bar(desired, { good: ready }), `${ready}/${desired}`, old > 0 && h("span.note", {}, `${old} old`));

/** @type {Columns} */
const NAME = { Name: (row) => h("a", { href: linkTo(row) }, row.name), Namespace: (row) => row.namespace };
/** @type {Columns} */
const AGE = { Age: (row) => duration(Date.now() - row.created) };

/** @type {Record<string, Columns>} */
export const COLUMNS = {
  pods: {
    ...NAME,
    Status: badge,
    Restarts: (row) => row.restarts,
    Node: (row) => row.node && h("a", { href: linkTo({ resource: "nodes", name: row.node }) }, row.node),
    Requests: ({ requested }) => `${FORMATS.cpu(requested.cpu)} CPU, ${FORMATS.memory(requested.memory)}`,
    ...AGE,
  },
  workloads: { ...NAME, Kind: kindOf, Status: badge, Ready: progress, Images: (row) => row.images, ...AGE },
  rollouts: { Name: NAME.Name, Status: badge, Ready: progress },
  nodes: { Name: NAME.Name, Status: badge, Zone: (row) => row.zone, ...AGE },
  events: {
    Seen: (row) => duration(Date.now() - row.seen),
    Reason: badge,
    Object: (row) => referenceLink(row.about, row.about.namespace ?? row.namespace),
    Message: (row) => h("span.message", { title: row.message }, row.message, row.count > 1 && h("span.note", {}, ` ×${row.count}`)),
  },
  other: { ...NAME, ...AGE },
};

/**
 * Returns the rows that have every word of the filter.
 * @param {Row[]} all
 */
export function filtered(all) {
  const words = (route().filter ?? "").toLowerCase().split(/\s+/).filter(Boolean);
  if (words.length === 0) return [...all];
  return all.filter((row) => {
    const text = [row.namespace, row.name, row.status, row.node, row.zone, row.images, row.message, kindOf(row)].join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  });
}

/** @type {(columns: Columns, shown: Row[]) => Child} */
export const table = (columns, shown) =>
  h("div.scroll", {}, h("table", {},
    h("thead", {}, h("tr", {}, Object.keys(columns).map((heading) => h("th", {}, heading)))),
    h("tbody", {}, shown.map((row) => h("tr", {}, Object.values(columns).map((cell) => h("td", {}, cell(row)))))),
  ));

/** @type {(columns: Columns, all: Row[]) => Child[]} */
export function pages(columns, all) {
  const last = Math.max(0, Math.ceil(all.length / PAGE_ROWS_MAX) - 1);
  const page = Math.max(0, Math.min(last, Number(route().page) || 0));
  const first = page * PAGE_ROWS_MAX;
  const shown = all.slice(first, first + PAGE_ROWS_MAX);
  const turn = (/** @type {string} */ text, /** @type {number} */ to) =>
    h("button", { disabled: to < 0 || to > last, onclick: () => adjust({ page: String(to) }) }, text);
  const position = h("span.note", {}, `${count(first + 1)}–${count(first + shown.length)} of ${count(all.length)}`);
  return [all.length > 0 && table(columns, shown), last > 0 && h("footer", {}, position, turn("Previous", page - 1), turn("Next", page + 1))];
}

/**
 * Says why a list is empty or incomplete.
 * @param {string[]} names
 * @param {number} length
 */
export function listState(names, length) {
  const errors = new Set(names.map((name) => collection(name).error).filter(Boolean));
  if (errors.size > 0) return failure([...errors].join("\n"));
  return names.some((name) => !collection(name).loaded) ? note("Loading…") : length === 0 && note("None.");
}

/** @type {(title: string, names: string[], columns: Columns, tools?: Child[]) => Child} */
function list(title, names, columns, tools = []) {
  const found = filtered(names.flatMap(rows)).sort(columns === COLUMNS.events ? newestFirst : troubleFirst);
  return section(title, [...tools, search("Filter")], listState(names, found.length), pages(columns, found));
}

export const workloadsView = () => list("Workloads", WORKLOADS, COLUMNS.workloads);
export const podsView = () => list("Pods", ["pods"], COLUMNS.pods);
export const eventsView = () => list("Events", ["events"], COLUMNS.events);

/** The resource that the Resources page lists. */
export const chosenResource = () => route().resource ?? "services";

export function resourcesView() {
  const name = chosenResource();
  const options = [...cluster.resources]
    .filter(([, { verbs }]) => verbs.includes("watch"))
    .map(([value, { kind, group }]) => [value, group ? `${kind} (${group})` : kind])
    .sort(([, a], [, b]) => compare(a, b));
  if (!cluster.resources.has(name)) return failure(`the cluster has no resource ${name}`);
  const columns = WORKLOADS.includes(name) ? COLUMNS.workloads : Object.hasOwn(COLUMNS, name) ? COLUMNS[name] : COLUMNS.other;
  return list("Resources", [name], columns, [select("Kind", name, options, (resource) => adjust({ resource, page: "" }))]);
}
