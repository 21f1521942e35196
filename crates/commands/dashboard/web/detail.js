// The page of one object: why it is as it is, its load, pods, events, logs, YAML and history.

import { actions } from "./actions.js";
import { remote } from "./api.js";
import { plots } from "./charts.js";
import { adjust, badge, failure, h, href, note, route, search, section, select } from "./dom.js";
import { COLUMNS, filtered, newestFirst, pages, progress, referenceLink, table, troubleFirst } from "./lists.js";
import { duration, toRow } from "./model.js";
import { cluster, pathOf, podsOwnedBy, rowsWith, sample, usage } from "./store.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("./model.js").Row} Row */
/** @typedef {{resource: string, namespace: string, name: string, object: any, row?: Row}} Subject */

const FAST_MS = 1500;
const SLOW_MS = 4000;
const LOG_LINES_MAX = 1000;
const LOG_BYTES_MAX = 2 << 20;
const REVISIONS_MAX = 10;
const POD_CHOICES_MAX = 200;
/** A log that is scrolled this close to its end follows new lines. */
const FOLLOW_PIXELS_MAX = 40;

export function objectView() {
  const { resource = "", namespace = "", name = "", tab = "Summary" } = route();
  const kind = cluster.resources.get(resource)?.kind;
  if (!kind || !name) return failure(`the cluster has no object ${resource}/${name}`);
  const { data: object, error } = remote(pathOf(resource, namespace, name), FAST_MS);
  const row = object && toRow(resource, object);
  /** @type {Subject} */
  const subject = { resource, namespace, name, object, row };
  const hasLogs = resource !== "nodes" && podsOf(subject).length > 0;
  const tabs = new Map([["Summary", summary], ["Events", events], ["Logs", logs], ["YAML", yaml], ["History", changes]]);
  const tabLink = (/** @type {string} */ to) =>
    (to !== "Logs" || hasLogs) && h("a", { href: href({ view: "object", resource, namespace, name, tab: to }), "aria-current": to === tab && "page" }, to);
  return h("div.stack", { key: `${resource}/${namespace}/${name}` },
    h("header.title", {},
      note(namespace ? `${kind} in ${namespace}` : kind),
      h("h1", {}, name),
      row?.status && badge(row),
      row && progress(row),
      h("div.actions", {}, object ? actions(resource, object) : []),
    ),
    h("nav.tabs", {}, [...tabs.keys()].map(tabLink)),
    failure(error),
    // A deleted object still has events and a history.
    (object || tab === "Events" || tab === "History") && tabs.get(tab)?.(subject),
  );
}

/** @type {(subject: Subject) => Row[]} */
function podsOf({ resource, name, row }) {
  if (!row) return [];
  return resource === "pods" ? [row] : resource === "nodes" ? rowsWith("pods", "node", name) : podsOwnedBy(row.uid);
}

/** @type {(what: string, subject: Subject) => string} */
const insight = (what, { resource, namespace, name }) => `/${what}?${new URLSearchParams({ resource, namespace, name })}`;

/** @type {(response: import("./api.js").Remote, show: (data: any) => Child | Child[]) => Child | Child[]} */
const loaded = ({ data, error }, show) => (data === undefined ? failure(error) || note("Loading…") : show(data));

/** @type {(subject: Subject) => Child} */
function summary(subject) {
  const { resource, namespace, name, object, row } = subject;
  const pods = podsOf(subject);
  const isRunning = resource === "nodes" || pods.some((pod) => pod.node);
  const used = isRunning ? usage(namespace) : new Map();
  const names = resource === "nodes" ? [name] : pods.map((pod) => pod.name);
  const measure = () => ({ used: names.flatMap((name) => used.get(name) ?? []), pods });
  const revisions = ["replicasets.apps", "jobs.batch"].flatMap((name) => rowsWith(name, "owner", object.metadata.uid));
  revisions.sort((a, b) => b.created - a.created);
  return h("div.stack", {},
    h("div.pair", {}, section("Why", [], loaded(remote(insight("why", subject), SLOW_MS), why)), facts(object)),
    isRunning && plots(sample(object.metadata.uid, measure), row?.allocatable),
    revisions.length > 0 && section(resource.endsWith(".batch") ? "Jobs" : "Rollouts", [], table(COLUMNS.workloads, revisions.slice(0, REVISIONS_MAX))),
    resource !== "pods" && pods.length > 0 && section("Pods", [search("Filter")], pages(COLUMNS.pods, filtered(pods).sort(troubleFirst))),
  );
}

/** @param {{healthy: boolean, chain: {object: string, summary: string, details: string[], remedies: string[]}[]}} report */
function why({ healthy, chain }) {
  const remedies = chain.findLast((finding) => finding.remedies.length > 0)?.remedies ?? [];
  return [
    h("ol.chain", { class: healthy ? "good" : "bad" }, chain.map(({ object, summary, details }, index) =>
      h("li", {}, index > 0 && "because ", h("strong", {}, object), ` ${summary}`, details.length > 0 && h("pre", {}, details.join("\n"))))),
    remedies.length > 0 && h("div.remedies", {}, h("h3", {}, "What would help"), h("ul", {}, remedies.map((remedy) => h("li", {}, remedy)))),
  ];
}

/** @param {any} object */
function facts({ metadata, kind, spec, status }) {
  const chips = (/** @type {string[]} */ texts) => texts.map((text) => h("span.chip", {}, text));
  const pairs = (/** @type {object} */ map = {}) => chips(Object.entries(map).map(([key, value]) => `${key}=${value}`));
  /** @type {any[]} */
  const conditions = Array.isArray(status?.conditions) ? status.conditions : [];
  /** @type {Record<string, Child[]>} */
  const entries = {
    Age: [duration(Date.now() - Date.parse(metadata.creationTimestamp))],
    Owner: (metadata.ownerReferences ?? []).map((/** @type {any} */ owner) => referenceLink(owner, metadata.namespace)),
    Node: kind === "Pod" && spec?.nodeName ? [referenceLink({ kind: "Node", name: spec.nodeName }, "")] : [],
    Address: [status?.podIP, spec?.clusterIP].filter((address) => typeof address === "string"),
    Labels: pairs(metadata.labels),
    Conditions: chips(conditions.map((one) => `${one?.type}=${one?.status}`)),
  };
  const shown = Object.entries(entries).filter(([, values]) => values.length > 0);
  return section("Details", [], h("dl", {}, shown.flatMap(([term, values]) => [h("dt", {}, term), h("dd", {}, values)])));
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

/** @type {(subject: Subject) => Child} */
function logs(subject) {
  const state = route();
  const names = podsOf(subject).toSorted(troubleFirst).slice(0, POD_CHOICES_MAX).map((pod) => pod.name);
  const pod = names.includes(state.pod) ? state.pod : names[0];
  if (!pod) return note("No pods.");
  const path = pathOf("pods", subject.namespace, pod);
  const spec = remote(path, FAST_MS).data?.spec ?? {};
  const containers = ["containers", "initContainers", "ephemeralContainers"].flatMap((list) => spec[list] ?? []).map((one) => one.name);
  const container = containers.includes(state.container) ? state.container : containers[0];
  const { previous = "false" } = state;
  const tools = [
    names.length > 1 && select("Pod", pod, names.map((name) => [name, name]), (pod) => adjust({ pod })),
    select("Container", container ?? "", containers.map((name) => [name, name]), (container) => adjust({ container })),
    select("Run", previous, [["false", "Current run"], ["true", "Previous run"]], (previous) => adjust({ previous })),
  ];
  const query = new URLSearchParams({ container, previous, tailLines: String(LOG_LINES_MAX), limitBytes: String(LOG_BYTES_MAX) });
  const onscroll = (/** @type {any} */ { target }) =>
    target.toggleAttribute("data-held", target.scrollHeight - target.scrollTop - target.clientHeight > FOLLOW_PIXELS_MAX);
  const updated = (/** @type {Element} */ element) => element.hasAttribute("data-held") || element.scrollTo(0, element.scrollHeight);
  const show = (/** @type {string} */ text) => (text ? h("pre.code.log", { onscroll, updated, tabindex: 0 }, text) : note("The log is empty."));
  return section("Logs", tools, container ? loaded(remote(`${path}/log?${query}`, FAST_MS, "text"), show) : note("Loading…"));
}

/** @type {(subject: Subject) => Child} */
function yaml(subject) {
  return section("YAML", [], loaded(remote(insight("yaml", subject), SLOW_MS, "text"), (text) => h("pre.code", {}, text)));
}

/** @type {(subject: Subject) => Child} */
function changes(subject) {
  /** @type {Record<string, string>} */
  const classes = { "+": "added", "-": "removed", "@": "note" };
  const change = (/** @type {any} */ { revision, time, user, impersonator, agent, verb, diff }) => {
    const who = `${impersonator ? `${impersonator} as ` : ""}${user}${agent ? ` (${agent})` : ""}`;
    const lines = diff.trimEnd().split("\n").map((/** @type {string} */ line) => h("span", { class: classes[line[0]] }, `${line}\n`));
    return h("article.change", {},
      h("header", {}, h("strong", {}, `${verb} by ${who}`), h("span.note", {}, `${new Date(time).toLocaleString()} · revision ${revision}`)),
      h("pre.code.diff", {}, lines),
    );
  };
  return section("History", [], loaded(remote(insight("history", subject), SLOW_MS), (all) => all.toReversed().map(change)));
}
