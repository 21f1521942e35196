// What nodes and pods use: now, since the page opened, and in the last hour.

import { contact, remote } from "./api.js";
import { amount, sum } from "./model.js";
import { cluster, collection } from "./store.js";

/** @typedef {import("./model.js").Amount} Amount */
/** @typedef {{time: number, used?: Amount, requested?: Amount}} Sample */

const METRICS = "/cluster/apis/metrics.k8s.io/v1beta1";
const METRICS_EVERY_MS = 5000;
const LAST_HOUR_EVERY_MS = 30_000;
const SAMPLE_EVERY_MS = 2000;
const SAMPLES_MAX = 450;
const SERIES_MAX = 50;

/** @type {Map<string, Sample[]>} */
const series = new Map();
/** @type {WeakMap<object, number>} */
const arrivals = new WeakMap();
/** @type {WeakMap<object, Map<string, Amount>>} */
const indexes = new WeakMap();

/** @type {(item: any) => Amount} */
const total = (item) => sum((item.containers ?? [item]).map((/** @type {any} */ one) => amount(one.usage)));

/** @param {string} [namespace] */
const metricsPath = (namespace) => `${METRICS}/${namespace ? `namespaces/${encodeURIComponent(namespace)}/pods` : "nodes"}`;

/**
 * Returns what nodes, or the pods of a namespace, use now, by name.
 * @param {string} [namespace]
 * @returns {Map<string, Amount>}
 */
export function usage(namespace) {
  /** @type {any[]} */
  const items = remote(metricsPath(namespace), METRICS_EVERY_MS).data?.items ?? [];
  return new Map(items.map((item) => [item.metadata.name, total(item)]));
}

/**
 * Returns what the node or pod of a row uses now, if that is known.
 * @param {import("./model.js").Row} row
 * @returns {Amount | undefined}
 */
export function usageOf({ resource, namespace, name }) {
  const path = resource === "pods" && !cluster.scope ? `${METRICS}/pods` : metricsPath(namespace);
  /** @type {any[] | undefined} */
  const items = remote(path, METRICS_EVERY_MS).data?.items;
  if (!items) return undefined;
  const index = indexes.get(items) ?? new Map(items.map((item) => [`${item.metadata.namespace ?? ""}/${item.metadata.name}`, total(item)]));
  indexes.set(items, index);
  return index.get(`${namespace}/${name}`);
}

/**
 * Adds a sample to a series if one is due, and returns the series.
 * @param {string} key
 * @param {() => {used: Amount[], pods: import("./model.js").Row[]}} measure
 */
export function sample(key, measure) {
  const samples = series.get(key) ?? [];
  series.delete(key);
  series.set(key, samples);
  for (const oldest of [...series.keys()].slice(0, -SERIES_MAX)) series.delete(oldest);
  const { loaded, error } = collection("pods");
  if ((loaded || error) && !contact.error && Date.now() - (samples.at(-1)?.time ?? 0) >= SAMPLE_EVERY_MS) {
    const { used, pods } = measure();
    const requested = sum(pods.filter((pod) => pod.node).map((pod) => pod.requested));
    samples.push({ time: Date.now(), used: used.length > 0 ? sum(used) : undefined, requested });
    samples.splice(0, samples.length - SAMPLES_MAX);
  }
  return samples;
}

/**
 * Adds the cluster's record of the last hour where the page has no samples. Only Coracle's own metrics have one.
 * @param {Sample[]} samples
 * @param {string} namespace Empty for nodes.
 * @param {Record<string, string>} [selectors]
 * @returns {Sample[]}
 */
export function withLastHour(samples, namespace, selectors) {
  const { data } = remote(`${metricsPath(namespace)}?${new URLSearchParams({ lastHour: "true", ...selectors })}`, LAST_HOUR_EVERY_MS);
  if (!data?.points) return samples;
  // Points have ages, not times, so the browser's clock need not agree with the cluster's.
  const arrived = arrivals.get(data) ?? Date.now();
  arrivals.set(data, arrived);
  const points = data.points.map((/** @type {number[]} */ [age, cpu, memory]) => ({ time: arrived - 1000 * age, used: { cpu, memory } }));
  const isMissing = (/** @type {Sample} */ point) => !samples.some(({ time, used }) => used && Math.abs(time - point.time) < 2 * SAMPLE_EVERY_MS);
  const latest = samples.at(-1)?.time ?? Infinity;
  return [...points.filter(isMissing).filter((/** @type {Sample} */ point) => point.time < latest), ...samples].sort((a, b) => a.time - b.time);
}
