// Walks the dashboard's lists and the pages of each kind, on a wide and on a narrow screen, and by keyboard.

import assert from "node:assert/strict";

import { create, deployment, kubectl, object, until } from "./harness.mjs";

/** @typedef {import("./harness.mjs").Tab} Tab */

const GATEWAY = "gateway.networking.k8s.io";

/** @type {(kind: string, group: string, columns?: object[]) => object} */
const definition = (kind, group, columns) => ({
  apiVersion: "apiextensions.k8s.io/v1",
  kind: "CustomResourceDefinition",
  metadata: { name: `${kind.toLowerCase()}s.${group}`, annotations: { "api-approved.kubernetes.io": "unapproved, for a test" } },
  spec: {
    group,
    scope: "Namespaced",
    names: { kind, plural: `${kind.toLowerCase()}s` },
    versions: [{ name: "v1", served: true, storage: true, additionalPrinterColumns: columns, schema: { openAPIV3Schema: { type: "object", "x-kubernetes-preserve-unknown-fields": true } } }],
  },
});

/**
 * Creates a shop behind an Ingress, one of whose Services selects no pod, and a Deployment that crashes.
 * @param {string} text The content of its ConfigMap.
 */
export function createApplication(text) {
  const service = (/** @type {string} */ name, /** @type {string} */ app) =>
    ({ apiVersion: "v1", kind: "Service", metadata: { name }, spec: { selector: { app }, ports: [{ name: "http", port: 80, targetPort: 8080 }] } });
  const path = (/** @type {string} */ path, /** @type {string} */ name) => ({ path, pathType: "Prefix", backend: { service: { name, port: { number: 80 } } } });
  const container = {
    command: ["sh", "-c", "httpd -p 8080 -h /etc/shop; while sleep 1; do echo order $((i+=1)) on $HOSTNAME; done"],
    ports: [{ name: "http", containerPort: 8080 }],
    env: [{ name: "PASSWORD", valueFrom: { secretKeyRef: { name: "password", key: "key" } } }],
    volumeMounts: [{ name: "data", mountPath: "/data" }, { name: "settings", mountPath: "/etc/shop" }],
  };
  const volumes = [{ name: "data", persistentVolumeClaim: { claimName: "orders" } }, { name: "settings", configMap: { name: "settings" } }];
  create(
    { apiVersion: "v1", kind: "ConfigMap", metadata: { name: "settings" }, data: { "index.html": text } },
    { apiVersion: "v1", kind: "PersistentVolumeClaim", metadata: { name: "orders" }, spec: { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "10Mi" } } } },
    deployment("shop", 2, container, { volumes, nodeSelector: { "kubernetes.io/hostname": "node-1" } }),
    deployment("crasher", 1, { command: ["sh", "-c", "echo no database; exit 3"] }, { nodeName: "node-1" }),
    service("shop", "shop"),
    service("cart", "carts"),
    { apiVersion: "networking.k8s.io/v1", kind: "Ingress", metadata: { name: "shop" }, spec: { rules: [{ host: "shop.example", http: { paths: [path("/", "shop"), path("/cart", "cart")] } }] } },
    definition("Widget", "example.com", [{ name: "Size", type: "string", jsonPath: ".spec.size" }]),
    definition("HTTPRoute", GATEWAY),
  );
  kubectl(["wait", "--for=condition=Established", "crd", "--all", "--timeout=120s"]);
  const widget = (/** @type {string} */ name, /** @type {string} */ size) => ({ apiVersion: "example.com/v1", kind: "Widget", metadata: { name }, spec: { size } });
  const rules = [{ matches: [{ path: { type: "Exact", value: "/sale" } }], backendRefs: [{ name: "shop", port: 80 }] }];
  create(widget("a", "2Gi"), widget("b", "512Mi"), widget("c", "10Gi"),
    { apiVersion: `${GATEWAY}/v1`, kind: "HTTPRoute", metadata: { name: "sale" }, spec: { parentRefs: [{ name: "front" }], rules } });
}

/** Each page, with an element and a text that it must show. @returns {[string, Record<string, string>, string, string | RegExp][]} */
function pages() {
  const pod = kubectl(["get", "pods", "-l", "app=shop", "-o", "jsonpath={.items[0].metadata.name}"]);
  const section = (/** @type {string} */ name) => `section[aria-label='${name}']`;
  return [
    ["overview", {}, ".node", "node-1"],
    ["problems", { view: "problems" }, ".card", "exit"],
    ["workloads", { view: "workloads" }, "tr:has(.badge.bad)", "crasher"],
    ["pods", { view: "pods" }, "tr", /shop.*1\/1Running.*\d [KMG]iB$/],
    ["nodes", { view: "resources", resource: "nodes" }, "tr", /node-1.*\d [KMG]iB$/],
    ["events", { view: "events" }, "td", "Scheduled"],
    ["kinds", { view: "kinds" }, "td", "Widget"],
    ["create", { view: "create" }, "button", "Review"],
    ["pod", object("pods", pod), ".container", /Ready.*busybox:1.*http 8080\/TCP.*PASSWORD from key of Secret password.*\/data from data/],
    ["workload", object("deployments.apps", "crasher"), ".title .badge.bad", /./],
    ["service", object("services", "shop"), section("Endpoints"), new RegExp(`8080Readypod/${pod}`)],
    ["ingress", object("ingresses.networking.k8s.io", "shop"), section("Rules"), "shop.example/cartPrefixcart:80"],
    ["route", object(`httproutes.${GATEWAY}`, "sale"), section("Rules"), "Exact /saleservice/shop:80"],
    ["claim", object("persistentvolumeclaims", "orders"), section("Mounted by"), pod],
    ["configmap", object("configmaps", "settings"), section("Data"), "index.html"],
    ["node", object("nodes", "node-1"), section("Resources"), "memory"],
    ["application", object("ingresses.networking.k8s.io", "shop", "Application"), ".picture", "orders"],
    ["logs", object("deployments.apps", "shop", "Logs"), ".log", "order 2"],
    ["yaml", object("services", "shop", "YAML"), "pre", "targetPort: 8080"],
  ];
}

/** @param {Tab} tab */
async function showsEachPageWideAndNarrow({ page, show, sees, click, screenshot }) {
  for (const [name, state, selector, text] of pages()) {
    await show(state);
    await sees(selector, text);
    await until("the page to load", async () => (await page.getByText("Loading…").count()) === 0);
    assert.equal(await page.locator("[role=alert]").count(), 0, name);
    await screenshot(name);
    await page.setViewportSize({ width: 390, height: 800 });
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 390, `${name} is too wide`);
    await screenshot(`narrow-${name}`);
    await page.setViewportSize({ width: 1280, height: 900 });
  }
  await page.setViewportSize({ width: 390, height: 800 });
  await click(".top", "Menu");
  await click(".areas", "Nodes");
  await sees("main td", "node-1");
  await page.setViewportSize({ width: 1280, height: 900 });
}

/** @param {Tab} tab */
async function listsEachKindOfTheNavigation({ page, sees }) {
  const links = await page.locator(".areas a[href*=resources]").evaluateAll((all) => all.map((link) => [link.getAttribute("href") ?? "", link.textContent ?? ""]));
  assert.ok(links.length > 25, String(links));
  for (const [href, name] of links) {
    await page.evaluate((href) => void (location.hash = href), href);
    await sees(`section[aria-label$='${name}']`, /Name|None\./);
  }
}

/** @param {Tab} tab */
async function sortsAndFiltersByKeyboard({ page, show, sees }) {
  await show({ view: "resources", resource: "widgets.example.com" });
  await sees("tbody", /^adefault2Gi.*bdefault512Mi.*cdefault10Gi/);
  await page.keyboard.press("/");
  // The table's scrolling region, Name, Namespace, Size.
  for (const key of ["Tab", "Tab", "Tab", "Tab", "Enter"]) await page.keyboard.press(key);
  await sees("tbody", /^b.*512Mi.*2Gi.*10Gi/);
  await page.keyboard.press("Enter");
  await sees("tbody", /^c.*10Gi.*2Gi.*512Mi/);
  kubectl(["patch", "widget/b", "--type=merge", "-p", '{"spec":{"size":"1Ti"}}']);
  await sees("tbody", /^bdefault1Ti/);
  await page.keyboard.press("/");
  await page.keyboard.type("10gi");
  await until("one row", async () => (await page.locator("main tbody tr").count()) === 1);
  for (const key of ["Tab", "Tab", "Tab", "Tab", "Tab", "Enter"]) await page.keyboard.press(key);
  await sees("h1", /^c$/);
}

/** @param {Tab} tab */
async function marksTheBrokenLink({ page, show, sees }) {
  await show(object("ingresses.networking.k8s.io", "shop", "Application"));
  await sees(".picture .link.bad", /./);
  await sees(".chain.bad", "service/cart");
  await page.locator(".picture .box.good", { hasText: "orders" }).click();
  await sees("h1", "orders");
}

/** @param {Tab} tab */
async function plotsThePastOfANewPage({ page, show }) {
  const path = "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods?lastHour=true&labelSelector=app%3Dshop";
  await until("a point in the past", () => JSON.parse(kubectl(["get", "--raw", path])).points[0]?.[0] > 10);
  await show(object("deployments.apps", "shop"));
  await page.reload();
  // The requests are known only since the page opened.
  const start = async (/** @type {string} */ line) => parseFloat((await page.locator(`section[aria-label=Memory] path.${line}`).getAttribute("d"))?.slice(1) ?? "");
  await until("usage from before the page opened", async () => (await start("used")) < (await start("requested")) - 1);
}

/** @param {Tab} tab */
async function showsCapacityCausesAndSites({ page, show, sees, screenshot }) {
  await show({});
  await sees(".top strong", "coracle");
  await sees("section[aria-label=Workloads] td", "default");
  await sees("section[aria-label=Causes] p", "default");
  const memory = page.locator("section[aria-label=Memory]");
  assert.equal(`of ${await memory.locator(".y span").first().innerText()}`, await memory.locator("header .note").innerText());
  await screenshot("causes");

  await show(object("ingresses.networking.k8s.io", "shop"));
  await sees("a[href='http://shop.example/cart']", "shop.example");
}

/** @param {Tab} tab */
async function sortsByExactUsage({ page, show, sees }) {
  const [low, high] = kubectl(["get", "pods", "-l", "app=shop", "-o", "jsonpath={.items[*].metadata.name}"]).split(" ");
  // Both are shown as 1 GiB.
  const items = [[low, "1028Mi"], [high, "1072Mi"]].map(([name, memory]) => ({ metadata: { name, namespace: "default" }, containers: [{ usage: { memory } }] }));
  await page.route("**/metrics.k8s.io/v1beta1/pods", (route) => route.fulfill({ json: { items } }));
  await show({ view: "pods", sort: "Memory", order: "descending" });
  await sees("tbody", new RegExp(`^${high}.*?1 GiB${low}`));
  await show({ view: "pods", sort: "Memory" });
  await sees("tbody", new RegExp(`^${low}.*?1 GiB${high}`));
  await page.unrouteAll();
}

/** @param {Tab} tab */
async function showsACauseWhileAllCountsAreGreen({ page, show, sees }) {
  kubectl(["create", "namespace", "green"]);
  const metadata = { name: "typo", namespace: "green" };
  const starting = { command: ["sleep", "600"], readinessProbe: { tcpSocket: { port: 80 }, initialDelaySeconds: 600 } };
  create(
    { ...deployment("slow", 1, starting, { nodeName: "node-1" }), metadata: { ...metadata, name: "slow" } },
    { apiVersion: "v1", kind: "Service", metadata, spec: { selector: { app: "slwo" }, ports: [{ port: 80 }] } },
    { apiVersion: "networking.k8s.io/v1", kind: "Ingress", metadata, spec: { defaultBackend: { service: { name: "typo", port: { number: 80 } } } } },
  );
  await show({});
  await page.getByLabel("Namespace").selectOption("green");
  await sees("section[aria-label=Causes]", /service\/typo.*1 root cause among.*still starting/);
  assert.equal(await page.locator(".total .bad").count(), 0);
  assert.doesNotMatch(await page.locator("main").innerText(), /healthy/);
}

/** Another namespace is still chosen. @param {Tab} tab */
async function showsAnObjectWhateverNamespaceIsChosen({ page, show, sees }) {
  await show(object("deployments.apps", "shop"));
  await sees("section[aria-label=Pods] td", "shop-");
  await sees("main .tabs", "LogsTerminal");
  await show(object("nodes", "node-1"));
  for (const pod of ["shop-", "slow-"]) await sees("section[aria-label=Pods] td", pod);
  await page.getByLabel("Namespace").selectOption("All namespaces");
}

/** @param {Tab} tab */
async function saysWhatADeletionTakesAlong({ page, show, sees, click }) {
  for (const [resource, name, text] of [
    ["persistentvolumeclaims", "orders", "Its data is deleted too"],
    ["customresourcedefinitions.apiextensions.k8s.io", "widgets.example.com", "All objects of this kind"],
  ]) {
    await show(object(resource, name));
    await sees("h1", name);
    await click(".actions", "Delete");
    await sees("dialog", text);
    await page.keyboard.press("Escape");
  }
}

/** @param {Tab} tab */
async function leavesRoomBesideALongNameOnAPhone({ page, show, sees }) {
  create({ apiVersion: "v1", kind: "ConfigMap", metadata: { name: "long".repeat(30) } });
  await page.setViewportSize({ width: 390, height: 800 });
  await show({ view: "resources", resource: "configmaps" });
  await sees("td", "longlong");
  assert.ok(await page.locator("th").nth(2).evaluate((third) => third.getBoundingClientRect().right < innerWidth));
  await page.setViewportSize({ width: 1280, height: 900 });
}

export const PAGES = [
  showsCapacityCausesAndSites, listsEachKindOfTheNavigation, sortsAndFiltersByKeyboard, sortsByExactUsage, marksTheBrokenLink, plotsThePastOfANewPage,
  showsEachPageWideAndNarrow, showsACauseWhileAllCountsAreGreen, showsAnObjectWhateverNamespaceIsChosen, saysWhatADeletionTakesAlong,
  leavesRoomBesideALongNameOnAPhone,
];
