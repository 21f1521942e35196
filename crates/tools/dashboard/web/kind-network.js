// The pages of Services, Ingresses, Gateways and routes.

import { SLOW_MS, loaded, remote } from "./api.js";
import { badge, chips, grid, h, note, pairs, section } from "./dom.js";
import { nameLink, referenceLink } from "./lists.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {(subject: import("./detail.js").Subject) => import("./detail.js").Page} KindPage */

const GATEWAY_GROUP = "gateway.networking.k8s.io";
const ENDPOINTS_MAX = 200;

/** @type {(list: any, show: (item: any) => any) => any[]} */
const each = (list, show) => (Array.isArray(list) ? list.map(show) : []);

/** @type {(status: any) => Child[]} */
const addresses = (status) => chips(each(status.loadBalancer?.ingress, (one) => one.ip ?? one.hostname));

/** @type {(conditions: any) => Child[]} */
const verdicts = (conditions) =>
  each(conditions, ({ type, status, reason, message }) => {
    const isGood = (status === "True") !== (type === "Conflicted");
    return h("span", { title: message }, badge({ status: isGood ? reason : `${type}: ${reason}`, tone: isGood ? "good" : "bad" }), " ");
  });

/** @type {(namespace: string, name: string) => Child} */
function endpoints(namespace, name) {
  const query = new URLSearchParams({ labelSelector: `kubernetes.io/service-name=${name}` });
  const slices = remote(`/cluster/apis/discovery.k8s.io/v1/namespaces/${encodeURIComponent(namespace)}/endpointslices?${query}`, SLOW_MS);
  return section("Endpoints", [], loaded(slices, ({ items }) => {
    const cells = each(items, (slice) => each(slice.endpoints, ({ addresses, conditions, targetRef, nodeName }) => [
      addresses[0],
      each(slice.ports, (port) => port.port).join(", "),
      badge(conditions?.terminating ? { status: "Terminating", tone: "busy" } : conditions?.ready === false ? { status: "Not ready", tone: "bad" } : { status: "Ready", tone: "good" }),
      targetRef && referenceLink(targetRef, targetRef.namespace ?? namespace),
      nameLink("Node", nodeName),
    ])).flat();
    if (cells.length === 0) return note("None.");
    return [grid(["Address", "Ports", "State", "Target", "Node"], cells.slice(0, ENDPOINTS_MAX)), cells.length > ENDPOINTS_MAX && note(`And ${cells.length - ENDPOINTS_MAX} more.`)];
  }));
}

/** @type {KindPage} */
const service = ({ object: { spec, status }, namespace, name }) => ({
  facts: {
    Type: spec.type,
    "Cluster IP": chips(spec.clusterIPs ?? []),
    "External address": [...addresses(status), ...chips(spec.externalIPs ?? []), spec.externalName],
    Selector: pairs(spec.selector),
    Affinity: spec.sessionAffinity !== "None" && spec.sessionAffinity,
    "External traffic": spec.externalTrafficPolicy,
  },
  sections: [
    spec.ports && section("Ports", [], grid(["Name", "Port", "Target port", "Node port", "Protocol"], each(spec.ports, (port) => [port.name, port.port, port.targetPort, port.nodePort, port.protocol]))),
    spec.type !== "ExternalName" && endpoints(namespace, name),
  ],
});

/**
 * Links the host of a rule to its site. A cluster without root lists the ports that stand for 80 and 443.
 * @type {(spec: any, status: any, host: string, path?: string) => Child}
 */
function site(spec, status, host, path = "/") {
  const [address] = status.loadBalancer?.ingress ?? [];
  const name = host === "*" ? (address?.hostname ?? address?.ip) : host;
  if (!/^[\w.-]+$/.test(name ?? "")) return host;
  const hasTls = each(spec.tls, (tls) => tls.hosts).flat().some((one) => one === host || one === host.replace(/^[^.]+/, "*"));
  const port = address?.ip === "127.0.0.1" && address.ports?.[Number(hasTls)]?.port;
  const url = `${hasTls ? "https" : "http"}://${name}${port ? `:${port}` : ""}${/^\/[\w./~%-]*/.exec(path)?.[0] ?? "/"}`;
  return h("a", { href: url, target: "_blank", rel: "noreferrer" }, host);
}

/** @type {KindPage} */
function ingress({ object: { spec, status }, namespace }) {
  const backend = (/** @type {any} */ { service, resource }) =>
    service ? [nameLink("Service", service.name, namespace), `:${service.port?.number ?? service.port?.name}`] : `${resource?.kind} ${resource?.name}`;
  const rules = each(spec.rules, ({ host = "*", http }) => each(http?.paths, (path) => [site(spec, status, host, path.path), path.path, path.pathType, backend(path.backend)])).flat();
  if (spec.defaultBackend) rules.push(["*", "", "Default backend", backend(spec.defaultBackend)]);
  return {
    facts: { Class: nameLink("IngressClass", spec.ingressClassName, "", "networking.k8s.io/v1"), Address: addresses(status) },
    sections: [
      section("Rules", [], grid(["Host", "Path", "Type", "Backend"], rules)),
      spec.tls && section("TLS", [], grid(["Hosts", "Secret"], each(spec.tls, (tls) => [chips(tls.hosts ?? ["*"]), nameLink("Secret", tls.secretName, namespace) || "the default certificate"]))),
    ],
  };
}

/** @type {(reference: any, kind: string, group: string, namespace: string) => Child} */
const gatewayLink = (reference, kind, group, namespace) =>
  referenceLink({ apiVersion: `${reference.group ?? group}/`, kind: reference.kind ?? kind, name: reference.name }, reference.namespace ?? namespace);

/** @type {KindPage} */
const gateway = ({ object: { spec, status }, namespace }) => ({
  facts: { Class: nameLink("GatewayClass", spec.gatewayClassName, "", `${GATEWAY_GROUP}/v1`), Address: chips(each(status.addresses, (one) => one.value)) },
  sections: [section("Listeners", [], grid(["Name", "Host", "Port", "Protocol", "Certificates", "Routes", "State"], each(spec.listeners, (listener) => {
    const state = each(status.listeners, (one) => one).find((one) => one.name === listener.name);
    const certificates = each(listener.tls?.certificateRefs, (one) => h("div", {}, gatewayLink(one, "Secret", "", namespace)));
    return [listener.name, listener.hostname ?? "*", listener.port, listener.protocol, certificates, state?.attachedRoutes, verdicts(state?.conditions)];
  })))],
});

/** @type {(match: any) => string} */
function matchText({ path, method, headers, queryParams }) {
  const call = typeof method === "object" ? `${method?.service ?? "*"}/${method?.method ?? "*"}` : method;
  return [call, path && `${path.type ?? "PathPrefix"} ${path.value}`, ...each(headers, (one) => `${one.name}: ${one.value}`), ...each(queryParams, (one) => `?${one.name}=${one.value}`)].filter(Boolean).join(" ");
}

/** @type {KindPage} */
function gatewayRoute({ object: { spec, status }, namespace }) {
  const backend = (/** @type {any} */ one) => h("div", {}, gatewayLink(one, "Service", "", namespace), `:${one.port}`, (one.weight ?? 1) !== 1 && `, weight ${one.weight}`);
  const parent = (/** @type {any} */ one) => {
    const state = each(status.parents, (it) => it).find(({ parentRef }) => ["name", "sectionName", "port"].every((field) => parentRef?.[field] === one[field]));
    return [gatewayLink(one, "Gateway", GATEWAY_GROUP, namespace), String(one.sectionName ?? ""), state ? verdicts(state.conditions) : "No controller has answered."];
  };
  return {
    facts: { Hosts: chips(each(spec.hostnames, String)) },
    sections: [
      section("Rules", [], grid(["Matches", "Filters", "Backends"], each(spec.rules, (rule) => [chips(each(rule.matches, matchText)), chips(each(rule.filters, (one) => one.type)), each(rule.backendRefs, backend)]))),
      section("Parents", [], grid(["Gateway", "Listener", "State"], each(spec.parentRefs, parent))),
    ],
  };
}

/** @type {import("./detail.js").Pages} */
export const NETWORK_PAGES = {
  services: service,
  "ingresses.networking.k8s.io": ingress,
  [`gateways.${GATEWAY_GROUP}`]: gateway,
  ...Object.fromEntries(["httproutes", "grpcroutes", "tlsroutes"].map((plural) => [`${plural}.${GATEWAY_GROUP}`, gatewayRoute])),
};
