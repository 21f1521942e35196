// Keeps a live copy of the cluster's rows.

import { contact, keep, probe, readLines, remote, request } from "./api.js";
import { redraw, route } from "./dom.js";
import { KINDS, WORKLOADS, fieldsOf, toRow, withPods, withTime } from "./model.js";

/** @typedef {import("./model.js").Row} Row */
/** @typedef {{group: string, version: string, plural: string, kind: string, namespaced: boolean, verbs: string[], subresources: string[]}} Resource */
/** @typedef {{rows: Map<string, Row>, listed?: Map<string, Row>, loaded: boolean, error?: string, columns?: any[]}} Collection */

const TABLE = "the table";
const EVENTS_MAX = 5000;
const DISCOVER_EVERY_MS = 20_000;
/** What is derived from the rows also depends on the time. */
const DERIVED_MS_MAX = 10_000;

export const cluster = {
  server: "",
  /** Its name in the kubeconfig. */
  context: "",
  /** The namespace of the kubeconfig. The user may not be allowed to list it among the others. */
  home: "",
  /** Whether the user may list the pods of all namespaces. */
  seesAll: false,
  /** The namespace that the user has chosen. Empty for all. */
  namespace: "",
  /** The namespace of the rows, which differs from the chosen one on the page of an object outside it. */
  scope: "",
  /** @type {Map<string, Resource>} By names such as `deployments.apps`. */
  resources: new Map(),
  /** Why the rows are out of date. */
  error: "",
};

/** @type {Map<string, Collection>} */
const collections = new Map();
/** @type {Map<string, any>} Emptied by every change. */
const derived = new Map();
setInterval(() => derived.clear(), DERIVED_MS_MAX);

/** @param {Resource[]} resources */
function setResources(resources) {
  cluster.resources = new Map(resources.map((resource) => [[resource.plural, resource.group].filter(Boolean).join("."), resource]));
}

/** Loads the resources and chooses the namespace: all, unless the user named one or may not see all. */
export async function connect() {
  const about = await (await request("/about")).json();
  cluster.server = about.server;
  cluster.context = about.context;
  setResources(about.resources);
  cluster.home = about.namespace;
  cluster.seesAll = await request("/cluster/api/v1/pods?limit=1").then(() => true, (error) => (error.cause === 403 ? false : Promise.reject(error)));
  cluster.namespace = sessionStorage.getItem("namespace") ?? (about.explicitNamespace || !cluster.seesAll ? about.namespace : "");
}

/** @param {string} namespace */
export function showNamespace(namespace) {
  sessionStorage.setItem("namespace", namespace);
  cluster.namespace = namespace;
  redraw();
}

/** Returns the namespace whose rows the page needs. */
function neededScope() {
  const { view, resource, namespace } = route();
  if (view !== "object") return cluster.namespace;
  if (cluster.seesAll && (!cluster.namespace || resource === "nodes")) return "";
  return namespace ?? cluster.namespace;
}

/** Watches the resources that most pages need, and notices new CRDs. */
export function follow() {
  const resources = remote("/about", DISCOVER_EVERY_MS).data?.resources;
  if (resources) setResources(resources);
  if (cluster.scope !== neededScope()) {
    cluster.scope = neededScope();
    for (const name of collections.keys()) if (cluster.resources.get(name)?.namespaced) collections.delete(name);
    derived.clear();
  }
  const names = Object.keys(KINDS).filter((name) => cluster.resources.has(name));
  // After an outage the server's own retries would take longer.
  keep("usual", `${cluster.scope} ${contact.recoveries}`, (signal) => watch(names.map(subscription), signal, (index) => names[index]));
}

/**
 * Watches a resource as the table that kubectl shows, and returns the name of its collection.
 * @param {string} resource
 */
export function followTable(resource) {
  keep("table", `${cluster.scope} ${resource} ${contact.recoveries}`, (signal) => {
    collections.delete(TABLE);
    derived.clear();
    void watch([{ ...subscription(resource), table: true }], signal, () => TABLE, resource);
  });
  return TABLE;
}

/** @param {string} name */
function subscription(name) {
  const { group, version, plural, namespaced } = cluster.resources.get(name) ?? {};
  return { group, version, plural, namespace: namespaced ? cluster.scope : "", fields: fieldsOf(name) };
}

/** @type {(body: object[], signal: AbortSignal, nameOf: (index: number) => string, resource?: string) => Promise<void>} */
const watch = (body, signal, nameOf, resource) =>
  readLines("/watch", body, signal, {
    line: ([index, type, data]) => apply(nameOf(index), resource ?? nameOf(index), type, data),
    error: (message) => (cluster.error = message),
  });

/** @type {(name: string, resource: string, type: string, data: any) => void} */
function apply(name, resource, type, data) {
  const target = collection(name);
  const rows = target.listed ?? target.rows;
  // The first list is shown as it arrives. A later one replaces the rows when it is complete.
  if (type === "begin") target.listed = target.loaded ? new Map() : (target.rows = new Map());
  if (type === "end") Object.assign(target, { rows, listed: undefined, loaded: true, error: undefined });
  if (type === "error") {
    target.error = data;
    void probe().then(redraw);
  }
  if (type === "columns") target.columns = data;
  if (type === "put") for (const object of data) rows.set(object.metadata.uid, toRow(resource, object));
  if (type === "delete") for (const object of data) rows.delete(object.metadata.uid);
  if (name === "events" && rows.size > 2 * EVENTS_MAX) {
    for (const row of [...rows.values()].sort((a, b) => b.seen - a.seen).slice(EVENTS_MAX)) rows.delete(row.uid);
  }
  derived.clear();
  if (type === "end") redraw();
}

/** @type {(name: string) => Collection} */
export function collection(name) {
  const found = collections.get(name) ?? { rows: new Map(), loaded: false };
  collections.set(name, found);
  return found;
}

/** @type {<T>(key: string, compute: () => T) => T} */
function cached(key, compute) {
  if (!derived.has(key)) derived.set(key, compute());
  return derived.get(key);
}

/** @type {(name: string) => Row[]} */
export const rows = (name) => cached(name, () => [...collection(name).rows.values()].map(name === TABLE ? (row) => row : assessed));

/** @type {(row: Row) => Row} */
export const assessed = (row) =>
  row.resource === "pods" ? withTime(row, Date.now()) : WORKLOADS.includes(row.resource) ? withPods(row, podsOwnedBy(row.uid)) : row;

/** @type {(all: Row[], field: string) => Map<string, Row[]>} */
function groupBy(all, field) {
  const groups = new Map();
  for (const row of all) if (!groups.get(row[field])?.push(row)) groups.set(row[field], [row]);
  return groups;
}

/** @type {(name: string, field: string, value: string) => Row[]} */
export const rowsWith = (name, field, value) => cached(`${name} by ${field}`, () => groupBy(rows(name), field)).get(value) ?? [];

/** @type {(uid: string) => Row[]} */
export function podsOwnedBy(uid) {
  // Not through `rows`, which needs this function for Jobs.
  const between = cached("owners of pods", () => groupBy(["replicasets.apps", "jobs.batch"].flatMap((name) => [...collection(name).rows.values()]), "owner"));
  return [uid, ...(between.get(uid) ?? []).map((row) => row.uid)].flatMap((owner) => rowsWith("pods", "owner", owner));
}

/** @type {(name: string, namespace: string, object: string) => string} */
export function pathOf(name, namespace, object) {
  const { group, version, plural, namespaced } = cluster.resources.get(name) ?? {};
  const scope = namespaced ? `namespaces/${encodeURIComponent(namespace)}/` : "";
  return `/cluster/${group ? `apis/${group}` : "api"}/${version}/${scope}${plural}/${encodeURIComponent(object)}`;
}

/**
 * Returns the name of the resource that a reference points to.
 * @param {{apiVersion?: string, kind?: string}} reference
 */
export function resourceOf({ apiVersion = "", kind }) {
  const group = apiVersion.includes("/") ? apiVersion.split("/")[0] : "";
  return [...cluster.resources].find(([, resource]) => resource.kind === kind && resource.group === group)?.[0];
}
