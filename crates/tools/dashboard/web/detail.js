// The page of one object: its title, actions and tabs, and its summary.

import { actions } from "./actions.js";
import { FAST_MS, loaded, remote } from "./api.js";
import { plots } from "./charts.js";
import { badge, chips, facts, failure, grid, h, href, note, pairs, route, search, section } from "./dom.js";
import { yamlTab } from "./editor.js";
import { historyTab } from "./history.js";
import { NETWORK_PAGES } from "./kind-network.js";
import { NODE_PAGES } from "./kind-nodes.js";
import { POD_PAGES } from "./kind-pods.js";
import { STORAGE_PAGES } from "./kind-storage.js";
import { COLUMNS, filtered, newestFirst, pages, progress, referenceLink, table, troubleFirst } from "./lists.js";
import { sample, usage, withLastHour } from "./load.js";
import { logsTab } from "./logs.js";
import { WORKLOADS, ago, selectorText, toRow } from "./model.js";
import { pictureTab } from "./picture.js";
import { assessed, cluster, pathOf, podsOwnedBy, rowsWith } from "./store.js";
import { terminalTab } from "./terminal.js";
import { whySection } from "./why.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("./model.js").Row} Row */
/** @typedef {{resource: string, namespace: string, name: string, object: any, row?: Row, pods: Row[]}} Subject */
/** @typedef {{facts?: Record<string, Child | Child[]>, sections?: Child[]}} Page What a kind adds to the summary. */
/** @typedef {Record<string, (subject: Subject) => Page>} Pages By resource. */

const REVISIONS_MAX = 10;
const ANNOTATION_CHARACTERS_MAX = 200;
/** It has a copy of the whole object, with a Secret's values. */
const LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration";
const KIND_PAGES = { ...POD_PAGES, ...NETWORK_PAGES, ...STORAGE_PAGES, ...NODE_PAGES };
const IN_PICTURES = [...WORKLOADS, "pods", "replicasets.apps", "persistentvolumeclaims", ...Object.keys(NETWORK_PAGES)];
/** @type {Record<string, (subject: Subject) => Child>} */
const TABS = { Summary: summary, Application: pictureTab, Events: events, Logs: logsTab, Terminal: terminalTab, YAML: yamlTab, History: historyTab };

export function objectView() {
  const { resource = "", namespace = "", name = "", tab = "Summary" } = route();
  const kind = cluster.resources.get(resource)?.kind;
  if (!kind || !name) return failure(`the cluster has no object ${resource}/${name}`);
  const { data: object, error, isDeleted } = remote(pathOf(resource, namespace, name), FAST_MS);
  const row = object && assessed(toRow(resource, object));
  const pods = !row ? [] : resource === "pods" ? [row] : resource === "nodes" ? rowsWith("pods", "node", name) : podsOwnedBy(row.uid);
  const hasContainers = resource !== "nodes" && pods.length > 0;
  /** @type {Record<string, boolean>} */
  const offered = { Application: IN_PICTURES.includes(resource), Logs: hasContainers, Terminal: hasContainers };
  const tabLink = (/** @type {string} */ to) =>
    (offered[to] ?? true) && h("a", { href: href({ view: "object", resource, namespace, name, tab: to }), "aria-current": to === tab && "page" }, to);
  return h("div.stack", { key: `${resource}/${namespace}/${name}` },
    h("header.title", {},
      note(namespace ? `${kind} in ${namespace}` : kind),
      h("h1", {}, name),
      row?.status && badge(row),
      row && progress(row),
      h("div.actions", {}, object ? actions(resource, object) : []),
    ),
    h("nav.tabs", { "aria-label": "Tabs" }, Object.keys(TABS).map(tabLink)),
    isDeleted ? h("p.note", { role: "status" }, `This ${kind} was deleted.`) : failure(error),
    // A deleted object still has events and a history.
    (object || tab === "Events" || tab === "History") && Object.hasOwn(TABS, tab) && TABS[tab]({ resource, namespace, name, object, row, pods }),
  );
}

/** @type {(subject: Subject) => Child} */
function summary(subject) {
  const { resource, object, pods } = subject;
  const page = KIND_PAGES[resource]?.({ ...subject, object: { spec: {}, status: {}, ...object } }) ?? {};
  const revisions = ["replicasets.apps", "jobs.batch"].flatMap((name) => rowsWith(name, "owner", object.metadata.uid));
  revisions.sort((a, b) => b.created - a.created);
  return h("div.stack", {},
    h("div.pair", {}, whySection(subject), details(object, page)),
    load(subject),
    page.sections ?? [],
    revisions.length > 0 && section(resource.endsWith(".batch") ? "Jobs" : "Rollouts", [], table(COLUMNS.workloads, revisions.slice(0, REVISIONS_MAX))),
    resource !== "pods" && pods.length > 0 && section(resource === "nodes" && cluster.scope ? `Pods in ${cluster.scope}` : "Pods", [search("Filter")], pages(COLUMNS.pods, filtered(pods).sort(troubleFirst))),
    conditions(object),
  );
}

/** @type {(subject: Subject) => Child} */
function load({ resource, namespace, name, object, row, pods }) {
  if (resource !== "nodes" && !pods.some((pod) => pod.node)) return false;
  const used = usage(namespace);
  const names = resource === "nodes" ? [name] : pods.map((pod) => pod.name);
  const samples = sample(object.metadata.uid, () => ({ used: names.flatMap((name) => used.get(name) ?? []), pods }));
  const isOne = resource === "nodes" || resource === "pods";
  const selector = isOne ? `metadata.name=${name}` : selectorText(object.spec?.selector);
  return plots(selector ? withLastHour(samples, namespace, { [isOne ? "fieldSelector" : "labelSelector"]: selector }) : samples, row?.allocatable);
}

/** @type {(object: any, page: Page) => Child} */
function details({ metadata }, page) {
  const shortened = (/** @type {string} */ text) => (text.length > ANNOTATION_CHARACTERS_MAX ? `${text.slice(0, ANNOTATION_CHARACTERS_MAX)}…` : text);
  const annotations = Object.entries(metadata.annotations ?? {}).filter(([key]) => key !== LAST_APPLIED);
  return section("Details", [], facts({
    Created: ago(metadata.creationTimestamp),
    Owner: (metadata.ownerReferences ?? []).map((/** @type {any} */ owner) => referenceLink(owner, metadata.namespace)),
    ...page.facts,
    Labels: pairs(metadata.labels),
    Annotations: chips(annotations.map(([key, value]) => shortened(`${key}=${value}`))),
    Finalizers: chips(metadata.finalizers ?? []),
  }));
}

/** @type {(object: any) => Child} */
function conditions({ status }) {
  /** @type {any[]} */
  const all = Array.isArray(status?.conditions) ? status.conditions : [];
  // In a custom resource these can be anything.
  const text = (/** @type {unknown} */ value) => (typeof value === "string" ? value : (JSON.stringify(value) ?? ""));
  const cells = all.map((one) => [text(one?.type), text(one?.status), ago(text(one?.lastTransitionTime)), text(one?.reason), h("span.message", {}, text(one?.message))]);
  return all.length > 0 && section("Conditions", [], grid(["Type", "Status", "Since", "Reason", "Message"], cells));
}

/** @type {(subject: Subject) => Child} */
function events({ resource, namespace, name }) {
  const escaped = name.replace(/[\\,=]/g, "\\$&");
  const fieldSelector = `involvedObject.kind=${cluster.resources.get(resource)?.kind},involvedObject.name=${escaped}`;
  const scope = namespace && `namespaces/${encodeURIComponent(namespace)}/`;
  return section("Events", [], loaded(remote(`/cluster/api/v1/${scope}events?${new URLSearchParams({ fieldSelector })}`, FAST_MS), ({ items }) => {
    const found = (items ?? []).map((/** @type {any} */ item) => toRow("events", item)).sort(newestFirst);
    return found.length > 0 ? pages(COLUMNS.events, found) : note("None.");
  }));
}
