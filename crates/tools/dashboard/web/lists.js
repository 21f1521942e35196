// Tables of pods, workloads, events and any other resource.

import { bar } from "./charts.js";
import { adjust, badge, failure, grid, h, href, note, route, search, section, select, textOf } from "./dom.js";
import { usageOf } from "./load.js";
import { FORMATS, KINDS, WORKLOADS, count, duration, sortKey } from "./model.js";
import { cluster, collection, followTable, resourceOf, rows, rowsWith } from "./store.js";

/** @typedef {import("./model.js").Row} Row */
/** @typedef {import("./dom.js").Child} Child */
/** @typedef {Record<string, (row: Row) => Child>} Columns By heading. */

const PAGE_ROWS_MAX = 50;
const COLLATOR = new Intl.Collator("en", { numeric: true });
const TONE_ORDER = { bad: 0, busy: 1, good: 2, idle: 3 };

/** @param {{resource: string, namespace?: string, name: string}} object */
export const linkTo = ({ resource, namespace = "", name }) => href({ view: "object", resource, namespace, name });

/** @type {(kind: string, name: string | undefined, namespace?: string, apiVersion?: string) => Child} */
export const nameLink = (kind, name, namespace = "", apiVersion = "v1") => name && referenceLink({ apiVersion, kind, name }, namespace, name);

/** @type {(reference: any, namespace: string, text?: string) => Child} */
export function referenceLink(reference, namespace, text = `${reference.kind?.toLowerCase()}/${reference.name}`) {
  const resource = resourceOf(reference);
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
/** @type {(key: "cpu" | "memory") => (row: Row) => Child} */
const used = (key) => (row) => {
  const amount = usageOf(row);
  return amount && FORMATS[key](amount[key]);
};
/** @type {Columns} */
const USAGE = { CPU: used("cpu"), Memory: used("memory") };

/** @type {Record<string, Columns>} */
export const COLUMNS = {
  pods: {
    ...NAME,
    Status: badge,
    Restarts: (row) => row.restarts,
    Node: (row) => row.node && h("a", { href: linkTo({ resource: "nodes", name: row.node }) }, row.node),
    ...USAGE,
    Requests: ({ requested }) => `${FORMATS.cpu(requested.cpu)} CPU, ${FORMATS.memory(requested.memory)}`,
    ...AGE,
  },
  workloads: { ...NAME, Kind: kindOf, Status: badge, Ready: progress, Images: (row) => row.images, ...AGE },
  rollouts: { ...NAME, Status: badge, Ready: progress },
  events: {
    Seen: (row) => duration(Date.now() - row.seen),
    Reason: badge,
    Object: (row) => referenceLink(row.about, row.about.namespace ?? row.namespace),
    Message: (row) => h("span.message", { title: row.message }, row.message, row.count > 1 && h("span.note", {}, ` ×${row.count}`)),
  },
};

/** The exact values of the columns whose text is rounded. */
const SORT_KEYS = new Map(/** @type {[unknown, (row: Row) => number | undefined][]} */ ([
  [AGE.Age, (row) => -row.created],
  [USAGE.CPU, (row) => usageOf(row)?.cpu],
  [USAGE.Memory, (row) => usageOf(row)?.memory],
  [COLUMNS.pods.Requests, (row) => row.requested.cpu],
  [COLUMNS.events.Seen, (row) => -row.seen],
]));

/**
 * Returns the rows that have every word of the filter.
 * @param {Row[]} all
 */
export function filtered(all) {
  const words = (route().filter ?? "").toLowerCase().split(/\s+/).filter(Boolean);
  if (words.length === 0) return [...all];
  return all.filter((row) => {
    const text = [row.namespace, row.name, row.status, row.node, row.zone, row.images, row.message, row.cells ?? kindOf(row)].flat().join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  });
}

/** @type {(columns: Columns, shown: Row[], headings?: Child[]) => Child} */
export const table = (columns, shown, headings = Object.keys(columns)) => grid(headings, shown.map((row) => Object.values(columns).map((cell) => cell(row))));

/** @type {(columns: Columns, all: Row[]) => Row[]} */
function sorted(columns, all) {
  const { sort = "", order } = route();
  if (!Object.hasOwn(columns, sort)) return all;
  const keyOf = SORT_KEYS.get(columns[sort]) ?? ((/** @type {Row} */ row) => sortKey(sort, textOf(columns[sort](row))));
  const sign = order === "descending" ? -1 : 1;
  // In both directions numbers come first, and empty cells last.
  const rank = (/** @type {string | number} */ key) => (typeof key === "number" ? 0 : key ? 1 : 2);
  const inOrder = (/** @type {any} */ a, /** @type {any} */ b) => rank(a) - rank(b) || sign * (typeof a === "number" ? a - b : COLLATOR.compare(a, b));
  return all.map((row) => ({ row, key: keyOf(row) ?? "" })).sort((a, b) => inOrder(a.key, b.key)).map(({ row }) => row);
}

/** @param {string} name */
function sortHeading(name) {
  const { sort, order = "ascending" } = route();
  const onclick = () => adjust({ sort: name, order: sort === name && order === "ascending" ? "descending" : "", page: "" });
  return h("th", { "aria-sort": sort === name && order }, h("button", { onclick }, name));
}

/** @type {(columns: Columns, all: Row[]) => Child[]} */
export function pages(columns, all) {
  const last = Math.max(0, Math.ceil(all.length / PAGE_ROWS_MAX) - 1);
  const page = Math.max(0, Math.min(last, Number(route().page) || 0));
  const first = page * PAGE_ROWS_MAX;
  const shown = sorted(columns, all).slice(first, first + PAGE_ROWS_MAX);
  const turn = (/** @type {string} */ text, /** @type {number} */ to) =>
    h("button", { disabled: to < 0 || to > last, onclick: () => adjust({ page: String(to) }) }, text);
  const position = h("span.note", {}, `${count(first + 1)}–${count(first + shown.length)} of ${count(all.length)}`);
  return [all.length > 0 && table(columns, shown, Object.keys(columns).map(sortHeading)), last > 0 && h("footer", {}, position, turn("Previous", page - 1), turn("Next", page + 1))];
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

/** @type {(title: string, names: string[], columns: Columns, all: Row[], tools?: Child[]) => Child} */
function list(title, names, columns, all, tools = []) {
  const found = filtered(all).sort(columns === COLUMNS.events ? newestFirst : troubleFirst);
  return h("div.stack", {}, h("h1.unseen", {}, title), section(title, [...tools, search("Filter")], listState(names, found.length), pages(columns, found)));
}

export const workloadsView = () => list("Workloads", WORKLOADS, COLUMNS.workloads, WORKLOADS.flatMap(rows));
export const eventsView = () => list("Events", ["events"], COLUMNS.events, rows("events"));

/**
 * Returns the columns that the API server defines. Names link to their objects, and ages stay current.
 * @type {(definitions: any[], showsNamespace: boolean, isWide: boolean) => Columns}
 */
function tableColumns(definitions, showsNamespace, isWide) {
  const mark = (/** @type {Row} */ row) => row.status && h("span.key", { class: row.tone, title: row.status, role: "img", "aria-label": row.status });
  /** @type {Columns} */
  const columns = { Name: (row) => h("span", {}, mark(row), NAME.Name(row)), ...(showsNamespace && { Namespace: NAME.Namespace }) };
  definitions.forEach(({ name, format, priority }, index) => {
    if (format === "name" || name === "Name" || (priority > 0 && !isWide)) return;
    const cell = (/** @type {Row} */ row) => {
      const value = row.cells?.[index] ?? "";
      const text = typeof value === "object" ? JSON.stringify(value) : String(value);
      return h("span", { title: text }, text);
    };
    // The space keeps a name from replacing a column above, and a number from moving to the front.
    columns[name in columns || /^\d+$/.test(name) ? `${name} ` : name] = name === "Age" ? AGE.Age : cell;
  });
  return definitions.length > 0 ? columns : { ...columns, ...AGE };
}

/** The objects of one resource, as kubectl lists them. */
export function resourceView(resource = route().resource ?? "services") {
  const { kind, namespaced, verbs } = cluster.resources.get(resource) ?? {};
  if (!kind || !verbs?.includes("watch")) return failure(`the cluster has no resource ${resource} that can be watched`);
  const name = followTable(resource);
  const { columns = "" } = route();
  const withTone = (/** @type {Row} */ row) => {
    const [live] = rowsWith(resource, "uid", row.uid);
    return live ? { ...row, status: live.status, tone: live.tone } : row;
  };
  const definitions = collection(name).columns ?? [];
  const hasMore = definitions.some((column) => column.priority > 0);
  const tools = [hasMore && select("Columns", columns, [["", "Main columns"], ["all", "All columns"]], (columns) => adjust({ columns }))];
  const all = resource in KINDS ? rows(name).map(withTone) : rows(name);
  const shown = tableColumns(definitions, Boolean(namespaced) && !cluster.namespace, columns === "all");
  return list(pluralOf(resource), [name], ["pods", "nodes"].includes(resource) ? { ...shown, ...USAGE } : shown, all, tools);
}

/**
 * Returns a name such as `NetworkPolicies`: the resource's plural, with the capitals of its kind.
 * @param {string} resource
 */
export function pluralOf(resource) {
  const { kind = "", plural = resource } = cluster.resources.get(resource) ?? {};
  return [...plural].map((letter, index) => (kind[index]?.toLowerCase() === letter ? kind[index] : letter)).join("");
}
