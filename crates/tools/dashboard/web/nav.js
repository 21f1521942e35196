// The navigation by area, and the page of all kinds.

import { grid, h, href, note, route, search, section } from "./dom.js";
import { compare, pluralOf } from "./lists.js";
import { WORKLOADS } from "./model.js";
import { cluster } from "./store.js";

const GATEWAY = ["gateways", "httproutes", "grpcroutes", "tlsroutes"].map((plural) => `${plural}.gateway.networking.k8s.io`);
const RBAC = ["roles", "rolebindings", "clusterroles", "clusterrolebindings"].map((plural) => `${plural}.rbac.authorization.k8s.io`);
/** @type {Record<string, string>} Pages that are not the list of one resource. */
const VIEWS = { overview: "Overview", problems: "Problems", events: "Events", workloads: "All workloads", kinds: "All kinds" };
/** @type {Record<string, string[]>} Views and resources. Those that the cluster lacks are left out. */
const AREAS = {
  Cluster: ["overview", "problems", "nodes", "namespaces", "events", "kinds"],
  Workloads: ["workloads", "pods", ...WORKLOADS, "replicasets.apps"],
  Network: ["services", "ingresses.networking.k8s.io", ...GATEWAY, "networkpolicies.networking.k8s.io", "endpointslices.discovery.k8s.io"],
  Storage: ["persistentvolumeclaims", "persistentvolumes", "storageclasses.storage.k8s.io"],
  Configuration: ["configmaps", "secrets", "horizontalpodautoscalers.autoscaling", "poddisruptionbudgets.policy", "resourcequotas", "limitranges"],
  Access: ["serviceaccounts", ...RBAC],
};
const OPEN_AREAS = ["Cluster", "Workloads"];
/** The others are on the page of all kinds. */
const CUSTOM_LINKS_MAX = 60;

const listable = () => [...cluster.resources].filter(([, { verbs }]) => verbs.includes("watch")).sort(([, a], [, b]) => compare(a.kind, b.kind));

/** @param {string} name */
const linkOf = (name) => href(name in VIEWS ? { view: name } : { view: "resources", resource: name });

export function navigation() {
  const { view = "overview", resource } = route();
  const current = resource ?? view;
  const isCustom = (/** @type {string} */ group) => group.includes(".") && !group.endsWith(".k8s.io");
  const custom = listable().filter(([, { group }]) => isCustom(group)).map(([name]) => name).slice(0, CUSTOM_LINKS_MAX);
  const areas = { ...AREAS, "Custom resources": ["customresourcedefinitions.apiextensions.k8s.io", ...custom] };
  const link = (/** @type {string} */ name) =>
    h("a", { href: linkOf(name), title: name, "aria-current": name === current && "page" }, VIEWS[name] ?? (name.startsWith("customresourcedef") ? "Definitions" : pluralOf(name)));
  return h("nav.areas", { id: "areas", "aria-label": "Areas" }, Object.entries(areas).map(([area, names]) =>
    h("details", { open: OPEN_AREAS.includes(area) || names.includes(current) },
      h("summary", {}, area),
      names.filter((name) => name in VIEWS || cluster.resources.has(name)).map(link),
    )));
}

export function kindsView() {
  const words = (route().filter ?? "").toLowerCase().split(/\s+/);
  const found = listable().filter(([name, { kind }]) => words.every((word) => `${name} ${kind}`.toLowerCase().includes(word)));
  const cells = found.map(([name, { kind, group, version, namespaced }]) => [h("a", { href: linkOf(name) }, kind), group, version, namespaced ? "Namespace" : "Cluster"]);
  return h("div.stack", {},
    h("h1.unseen", {}, "All kinds"),
    section("All kinds", [search("Filter")], found.length > 0 ? grid(["Kind", "Group", "Version", "Scope"], cells) : note("None.")),
  );
}
