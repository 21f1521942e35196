// Uses the dashboard on a cluster with one real node and three simulated ones.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { request } from "node:http";

import { cluster, create, deployment, kubectl, launch, object, open, startDashboard, until } from "./harness.mjs";
import { OUTAGES } from "./outages.mjs";
import { PAGES, createApplication } from "./pages.mjs";
import { WORK } from "./work.mjs";

const MARKUP = "<img src=x onerror=alert(1)><b id=injected>bold";
const simulated = { nodeSelector: { "coracle.local/simulated": "true" } };
const rbac = { apiVersion: "rbac.authorization.k8s.io/v1" };

await cluster.create();
create(
  deployment("talker", 1, { command: ["sh", "-c", `echo '${MARKUP}'; while sleep 1; do echo tick $((i+=1)); done`] }, { nodeName: "node-1" }),
  deployment("web", 2, { resources: { requests: { cpu: "500m", memory: "1Gi" } } }, simulated),
  deployment("huge", 1, { resources: { requests: { cpu: "1000" } } }),
  { apiVersion: "v1", kind: "Secret", metadata: { name: "password" }, stringData: { key: "swordfish" } },
  // RBAC allows nearly any name.
  { ...rbac, kind: "Role", metadata: { name: MARKUP, annotations: { note: MARKUP } } },
  { apiVersion: "v1", kind: "Event", metadata: { name: "markup" }, type: "Warning", reason: MARKUP, message: MARKUP,
    involvedObject: { ...rbac, kind: "Role", namespace: "default", name: MARKUP } },
);
createApplication(MARKUP);
const dashboard = await startDashboard();
const browser = await launch();
const tab = await open(browser, dashboard.links()[0] ?? "");
const { page, problems, sees, click, show, screenshot } = tab;
const field = (/** @type {string} */ path) => kubectl(["get", "deployment/web", "--ignore-not-found", "-o", `jsonpath={${path}}`]);

async function showsNodesAndPods() {
  await until("four nodes", async () => (await page.locator(".node").count()) === 4);
  await until("the pods of web", async () => (await page.locator(".node .squares a.good[title^='default/web-']").count()) === 2);
  await sees("section[aria-label=CPU]", "1 requested");
  await sees("section[aria-label=Memory]", /\d [KMG]iB used/);
  assert.doesNotMatch(page.url(), /token/);
  await screenshot("overview");
  const cutOff = await page.locator(".uneven .scroll").first().evaluate((workloads) => {
    const name = workloads.querySelector("td");
    if (!name) throw new Error("the table of workloads is empty");
    const suffix = document.createTextNode("-controller-manager-with-a-long-name");
    name.append(suffix);
    const pixels = workloads.scrollWidth - workloads.clientWidth;
    suffix.remove();
    return pixels;
  });
  assert.equal(cutOff, 0, "a long name must leave the Ready column visible");
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await page.emulateMedia({ colorScheme: "dark" });
  assert.notEqual(await background(), light);
  await page.locator(".waiting a.bad").click();
  await sees(".chain", /cpu/i);
  await sees(".remedies", "What would help");
  await screenshot("why");
}

async function acceptsALinkOnce() {
  const second = await open(browser, dashboard.links()[0] ?? "");
  await second.sees("[role=alert]", "each works once");
  await until("a new link", () => dashboard.links().length === 2);
  await second.page.goto(dashboard.links()[1]);
  await second.sees(".node", "node-1");
  await second.page.close();
}

async function refusesOtherHostsAndOrigins() {
  const authorization = `Bearer ${await page.evaluate(() => localStorage.getItem("session"))}`;
  const { port } = new URL(dashboard.origin);
  /** @type {(method: string, path: string, headers: Record<string, string>) => Promise<number | undefined>} */
  const status = (method, path, headers) =>
    new Promise((resolve, reject) => {
      request(dashboard.origin + path, { method, headers }, (response) => resolve(response.resume().statusCode)).on("error", reject).end();
    });
  const web = "/cluster/apis/apps/v1/namespaces/default/deployments/web";
  assert.equal(await status("GET", web, { authorization, origin: dashboard.origin }), 200);
  assert.equal(await status("GET", web, { authorization, host: `localhost:${port}` }), 200);
  for (const path of [web, "/about", "/yaml", "/editable", "/why", "/graph", "/problems", "/history"]) assert.equal(await status("GET", path, {}), 401, path);
  for (const path of ["/watch", "/session", "/logs", "/terminal", "/terminal/input", "/edit", "/undo", "/drain"]) assert.equal(await status("POST", path, { authorization: "Bearer " }), 401, path);
  for (const host of [`other.example:${port}`, `127.0.0.1.example:${port}`, "127.0.0.1"]) {
    assert.equal(await status("GET", "/", { host }), 403, host);
    assert.equal(await status("DELETE", web, { authorization, host }), 403, host);
  }
  for (const origin of ["http://other.example", "null", "http://127.0.0.1"]) {
    assert.equal(await status("DELETE", web, { authorization, origin }), 403, origin);
    assert.equal(await status("POST", "/terminal", { authorization, origin }), 403, origin);
  }
  assert.equal(await status("POST", web, { authorization }), 400);
  assert.equal(field(".metadata.name"), "web");
}

async function showsMarkupAsText() {
  const seesText = async (/** @type {string} */ selector) => {
    await sees(selector, MARKUP);
    assert.equal(await page.locator("#injected, main img").count(), 0);
  };
  await click(".areas", "Events");
  await page.getByLabel("Filter").fill("onerror");
  await seesText("td .message");
  await click("td", `role/${MARKUP}`);
  await seesText("h1");
  for (const [tab, selector] of [["Summary", ".chain"], ["Events", ".badge"], ["YAML", "pre"], ["History", ".diff"]]) {
    await click("main .tabs", tab);
    await seesText(selector);
  }
  await click(".actions", "Delete");
  await seesText("dialog");
  await click("dialog", "Cancel");
  // Label values cannot hold markup, but a condition can.
  kubectl(["patch", "namespace/default", "--subresource=status", "-p", JSON.stringify({ status: { conditions: [{ type: MARKUP, status: "True" }] } })]);
  await show({ view: "object", resource: "namespaces", name: "default" });
  await seesText("section[aria-label=Conditions] td");
  await sees(".chip", "kubernetes.io/metadata.name=default");
  await show(object("deployments.apps", "talker", "Logs"));
  await seesText(".log");
  const before = await page.locator(".log").textContent();
  await until("new lines", async () => (await page.locator(".log").textContent()) !== before);
  await show(object("configmaps", "settings"));
  await seesText(".value");
  await assert.rejects(page.evaluate(() => void (document.createElement("p").innerHTML = "<b>")), /TrustedHTML/);
}

async function hidesSecrets() {
  await click(".areas", "Secrets");
  await click("td", "password");
  await sees("section[aria-label=Data]", "9 bytes");
  assert.doesNotMatch(await page.locator("body").innerText(), /swordfish|c3dvcmRmaXNo/);
  await page.getByLabel("Show key").click();
  await sees(".value", "swordfish");
  await screenshot("secret");
  await click("main .tabs", "YAML");
  await sees("pre", "key: (hidden)");
  await click("main .tabs", "Summary");
  await page.getByLabel("Show key").waitFor();
}

async function scalesRestartsAndDeletes() {
  await page.emulateMedia({ colorScheme: "light" });
  await click(".areas", "All workloads");
  await click("td", "web");
  await click(".actions", "Delete");
  await click("dialog", "Cancel");
  await click(".actions", "Scale");
  await page.getByLabel("Replicas").fill("5");
  assert.equal(field(".spec.replicas"), "2");
  await screenshot("scale");
  await click("dialog", "Scale");
  await sees(".title .progress", "5/5");
  await click(".actions", "Restart");
  await click("dialog", "Restart");
  await sees("section[aria-label=Rollouts] tr", "No replicas");
  assert.match(field(".spec.template.metadata.annotations"), /restartedAt/);
  await screenshot("deployment");
  await click(".actions", "Delete");
  await click("dialog", "Delete");
  await sees("[role=status]", "This Deployment was deleted");
  assert.equal(await page.locator("main [role=alert]").count(), 0);
  assert.equal(field(".metadata.name"), "");
  await click("main .tabs", "History");
  await sees(".change", /delete by .*coracle-dashboard/);
  await screenshot("history");
  await page.locator(".change button").first().click();
  await sees("dialog .diff", "restored (dry run)");
  await click("dialog", "Undo");
  await until("web to be restored", () => field(".spec.replicas") === "5");
}

async function hasOnlyTheCallersRights() {
  kubectl(["create", "serviceaccount", "reader"]);
  kubectl(["create", "role", "reader", "--verb=get,list,watch", "--resource=pods,deployments,replicasets"]);
  kubectl(["create", "rolebinding", "reader", "--role=reader", "--serviceaccount=default:reader"]);
  const config = JSON.parse(kubectl(["config", "view", "--raw", "--minify", "-o", "json"]));
  config.users[0].user = { token: kubectl(["create", "token", "reader"]) };
  writeFileSync("reader.json", JSON.stringify(config));
  const limited = await startDashboard("--kubeconfig=reader.json");
  const reader = await open(browser, limited.links()[0] ?? "");
  await reader.sees("section[aria-label=Nodes] [role=alert]", "forbidden");
  await reader.sees(".total", "?Nodes");
  await reader.page.getByLabel("Namespace").selectOption("All namespaces");
  await reader.page.reload();
  await reader.page.getByLabel("Namespace").selectOption("default");
  await reader.sees("section[aria-label=Workloads] td", "talker");
  await reader.show(object("deployments.apps", "talker", "Terminal"));
  await reader.click("main", "Open a shell");
  await reader.sees("[role=status]", 'resource "pods/exec"');
  await reader.click(".actions", "Delete");
  await reader.click("dialog", "Delete");
  await reader.sees("dialog [role=alert]", 'cannot delete resource "deployments"');
  limited.stop();
  await reader.sees("main > [role=alert]", "Not up to date");
  assert.deepEqual(reader.problems, []);
  await reader.page.close();
}

/** @type {((tab: import("./harness.mjs").Tab) => Promise<void>)[]} */
const scenarios = [
  showsNodesAndPods, acceptsALinkOnce, refusesOtherHostsAndOrigins, showsMarkupAsText, hidesSecrets, scalesRestartsAndDeletes,
  ...WORK, ...PAGES, hasOnlyTheCallersRights, ...OUTAGES,
];
try {
  for (const scenario of scenarios) {
    console.log(`${process.uptime().toFixed(1)} s: ${scenario.name}`);
    await scenario(tab);
    assert.deepEqual(problems, []);
  }
} catch (error) {
  console.error(problems, await page.locator("body").innerText());
  throw error;
} finally {
  await browser.close();
  dashboard.stop();
}
