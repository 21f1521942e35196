// Keeps a live copy of the cluster's rows, and samples of its load.

import { jsonLines, messageOf, remote, request } from "./api.js";
import { redraw } from "./dom.js";
import { KINDS, amount, fieldsOf, sum, toRow } from "./model.js";

/** @typedef {import("./model.js").Row} Row */
/** @typedef {import("./model.js").Amount} Amount */
/** @typedef {{group: string, version: string, plural: string, kind: string, namespaced: boolean, verbs: string[], subresources: string[]}} Resource */
/** @typedef {{rows: Map<string, Row>, listed?: Map<string, Row>, loaded: boolean, error?: string}} Collection */
/** @typedef {{time: number, used?: Amount, requested: Amount}} Sample */

const EVENTS_MAX = 5000;
const RECONNECT_MS = 3000;
const METRICS_EVERY_MS = 5000;
const SAMPLE_EVERY_MS = 2000;
const SAMPLES_MAX = 450;
const SERIES_MAX = 50;

export const cluster = {
  server: "",
  /** The namespace that is shown. Empty for all. */
  namespace: "",
  /** @type {Map<string, Resource>} By names such as `deployments.apps`. */
  resources: new Map(),
  /** Why the rows are out of date. */
  error: "",
};

/** @type {Map<string, Collection>} */
const collections = new Map();
/** @type {Map<string, {key: string, stop: AbortController}>} */
const streams = new Map();
/** @type {Map<string, any>} Emptied by every change. */
const derived = new Map();
/** @type {Map<string, Sample[]>} */
const series = new Map();

/** Loads the resources and chooses the namespace: all, unless the user named one or may not see all. */
export async function connect() {
  const about = await (await request("/about")).json();
  cluster.server = about.server;
  for (const resource of about.resources) cluster.resources.set([resource.plural, resource.group].filter(Boolean).join("."), resource);
  const seesAll = await request("/cluster/api/v1/pods?limit=1").then(() => true, () => false);
  cluster.namespace = sessionStorage.getItem("namespace") ?? (about.explicitNamespace || !seesAll ? about.namespace : "");
}

/** @param {string} namespace */
export function showNamespace(namespace) {
  sessionStorage.setItem("namespace", namespace);
  cluster.namespace = namespace;
  for (const name of collections.keys()) if (cluster.resources.get(name)?.namespaced) collections.delete(name);
  derived.clear();
  redraw();
}

/**
 * Watches the usual resources and one more. A hidden tab watches nothing: browsers allow only six connections to a host.
 * @param {string | undefined} extra
 */
export function follow(extra) {
  stream("usual", document.hidden ? [] : Object.keys(KINDS));
  stream("extra", document.hidden || !extra || extra in KINDS ? [] : [extra]);
}

/** @type {(slot: string, names: string[]) => void} */
function stream(slot, names) {
  const key = `${cluster.namespace} ${names}`;
  if (streams.get(slot)?.key === key) return;
  streams.get(slot)?.stop.abort();
  const stop = new AbortController();
  streams.set(slot, { key, stop });
  if (names.length > 0) void read(names.filter((name) => cluster.resources.has(name)), stop.signal);
}

/** @type {(names: string[], signal: AbortSignal) => Promise<void>} */
async function read(names, signal) {
  const body = names.map((name) => {
    const { group, version, plural, namespaced } = cluster.resources.get(name) ?? {};
    return { group, version, plural, namespace: namespaced ? cluster.namespace : "", fields: fieldsOf(name) };
  });
  while (!signal.aborted) {
    try {
      const response = await request("/watch", { method: "POST", body, signal });
      cluster.error = "";
      for await (const [index, type, data] of jsonLines(response)) if (!signal.aborted) apply(names[index], type, data);
    } catch (error) {
      if (!signal.aborted) cluster.error = messageOf(error);
    }
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
  }
}

/** @type {(name: string, type: string, data: any) => void} */
function apply(name, type, data) {
  const target = collection(name);
  const rows = target.listed ?? target.rows;
  // The first list is shown as it arrives. A later one replaces the rows when it is complete.
  if (type === "begin") target.listed = target.loaded ? new Map() : (target.rows = new Map());
  if (type === "end") Object.assign(target, { rows, listed: undefined, loaded: true, error: undefined });
  if (type === "error") target.error = data;
  if (type === "put") for (const object of data) rows.set(object.metadata.uid, toRow(name, object));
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
export const rows = (name) => cached(name, () => [...collection(name).rows.values()]);

/** @type {(name: string, field: string, value: string) => Row[]} */
export function rowsWith(name, field, value) {
  const index = cached(`${name} by ${field}`, () => {
    /** @type {Map<string, Row[]>} */
    const groups = new Map();
    for (const row of rows(name)) if (!groups.get(row[field])?.push(row)) groups.set(row[field], [row]);
    return groups;
  });
  return index.get(value) ?? [];
}

/** @type {(uid: string) => Row[]} */
export function podsOwnedBy(uid) {
  const between = ["replicasets.apps", "jobs.batch"].flatMap((name) => rowsWith(name, "owner", uid));
  return [uid, ...between.map((row) => row.uid)].flatMap((owner) => rowsWith("pods", "owner", owner));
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

/**
 * Returns what nodes, or the pods of a namespace, use now, by name.
 * @param {string} [namespace]
 * @returns {Map<string, Amount>}
 */
export function usage(namespace) {
  const path = namespace ? `namespaces/${encodeURIComponent(namespace)}/pods` : "nodes";
  /** @type {any[]} */
  const items = remote(`/cluster/apis/metrics.k8s.io/v1beta1/${path}`, METRICS_EVERY_MS).data?.items ?? [];
  const total = (/** @type {any} */ item) => sum((item.containers ?? [item]).map((/** @type {any} */ one) => amount(one.usage)));
  return new Map(items.map((item) => [item.metadata.name, total(item)]));
}

/**
 * Adds a sample to a series if one is due, and returns the series. The cluster itself keeps only the latest values.
 * @param {string} key
 * @param {() => {used: Amount[], pods: Row[]}} measure
 */
export function sample(key, measure) {
  const samples = series.get(key) ?? [];
  series.delete(key);
  series.set(key, samples);
  for (const oldest of [...series.keys()].slice(0, -SERIES_MAX)) series.delete(oldest);
  const { loaded, error } = collection("pods");
  if ((loaded || error) && Date.now() - (samples.at(-1)?.time ?? 0) >= SAMPLE_EVERY_MS) {
    const { used, pods } = measure();
    const requested = sum(pods.filter((pod) => pod.node).map((pod) => pod.requested));
    samples.push({ time: Date.now(), used: used.length > 0 ? sum(used) : undefined, requested });
    samples.splice(0, samples.length - SAMPLES_MAX);
  }
  return samples;
}
