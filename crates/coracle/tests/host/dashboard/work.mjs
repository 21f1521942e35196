// Works in the dashboard: follows logs, uses a shell, edits and undoes, and drains a node.

import assert from "node:assert/strict";

import { create, deployment, kubectl, object, until } from "./harness.mjs";

/** @typedef {import("./harness.mjs").Tab} Tab */

/** Longer than the page keeps a response that no view has asked for. */
const HIDDEN_MS = 11_000;

const get = (/** @type {string} */ what, /** @type {string} */ path) => kubectl(["get", what, "-o", `jsonpath={${path}}`]);

/** @param {Tab} tab */
async function followsAndSearchesTheLogsOfAWorkload({ page, show, sees }) {
  await show(object("deployments.apps", "shop", "Logs"));
  await page.getByLabel("Search").fill("ORDER 1 ");
  await until("a line of each pod", async () => (await page.locator(".log mark").count()) === 2);
  const [first] = kubectl(["get", "pods", "-l", "app=shop", "-o", "name"]).split("\n");
  kubectl(["delete", first]);
  // The deleted pod's line stays, and the other's does not repeat.
  await sees("section[aria-label=Logs] > .note", /^3 of \d+ lines/);
  const lines = (await page.locator(".log").innerText()).trim().split("\n");
  assert.equal(new Set(lines).size, 3, String(lines));
}

/** @param {Tab} tab */
async function holdsABusyLogThatIsRead({ page, show, sees }) {
  create(deployment("busy", 1, { command: ["sh", "-c", "seq 1500; while sleep 0.2; do echo $((i+=1)) more; done"] }, { nodeName: "node-1" }));
  await show(object("deployments.apps", "busy", "Logs"));
  await sees(".log", "1 more");
  const log = page.locator(".log");
  const state = () => page.locator("section[aria-label=Logs] > .note").innerText();
  await log.evaluate((element) => element.scrollTo(0, 1000));
  await sees("section[aria-label=Logs] > .note", "Paused");
  const view = () => log.evaluate((element) => [element.scrollTop, element.textContent]);
  const read = await view();
  const counted = await state();
  await until("more lines", async () => (await state()) !== counted);
  assert.deepEqual(await view(), read);
  await log.evaluate((element) => element.scrollTo(0, element.scrollHeight));
  await until("the log to go on", async () => (await log.textContent()) !== read[1]);
  await page.getByLabel("Search").fill("absent");
  await sees("section[aria-label=Logs] > .note", /^0 of .*Older lines .* are not loaded/);
  kubectl(["delete", "deployment/busy"]);
}

/** @param {Tab} tab */
async function opensAShell({ page, show, sees, click, hide, screenshot }) {
  await show(object("deployments.apps", "talker", "Terminal"));
  await click("main", "Open a shell");
  await sees(".terminal", "#");
  const enter = (/** @type {string} */ line) => page.keyboard.insertText(line).then(() => page.keyboard.press("Enter"));
  await page.keyboard.type("echo $((6*7))x");
  await page.keyboard.press("Backspace");
  await page.keyboard.press("Enter");
  await sees(".terminal div", /^42 +$/);
  await enter(String.raw`printf '\033[31m<b id=injected>%s\033[m\n' red`);
  await sees(".terminal span[style*=ansi-1]", /^<b id=injected>red$/);
  assert.equal(await page.locator("#injected").count(), 0);
  const devtools = await page.context().newCDPSession(page);
  // A dead key and an input method, with what each shows before it commits. The shell's editor may lack UTF-8.
  await enter("echo reading; head -n 1 | od -An -tx1");
  await sees(".terminal div", /^reading +$/);
  for (const [preedit, text] of [["´", "é"], ["jiu", "旧"]]) {
    await page.keyboard.type("a");
    await devtools.send("Input.imeSetComposition", { text: preedit, selectionStart: preedit.length, selectionEnd: preedit.length });
    await devtools.send("Input.insertText", { text });
  }
  await page.keyboard.press("Enter");
  await sees(".terminal div", "61 c3 a9 61 e6 97 a7 0a");
  await enter("stty size");
  await sees(".terminal div", new RegExp(`^${await page.locator(".terminal div div div").count()} 1\\d\\d +$`));
  await screenshot("terminal");
  await enter("yes flood");
  await sees(".terminal div", /^flood +$/);
  await page.keyboard.press("Control+c");
  await enter("exit 7");
  await sees("[role=status]", /ended.*7/);
  await click("main", "Open a shell");
  await sees("[role=status]", "Shift+Tab");
  await enter("exec sleep 4242");
  const isRunning = () => kubectl(["exec", "deployment/talker", "--", "ps"]).includes("sleep 4242");
  await until("the command", isRunning);
  await hide(() => page.waitForTimeout(HIDDEN_MS));
  await page.waitForResponse(/deployments\/talker$/);
  await page.keyboard.insertText("still here");
  await sees(".terminal div", "still here");
  assert.ok(isRunning());
  await page.keyboard.press("Shift+Tab");
  assert.equal(await page.evaluate(() => document.activeElement?.textContent), "Open a shell");
  await click("main .tabs", "Summary");
  await until("the shell to end with its page", () => !isRunning());
}

/** @param {Tab} tab */
async function editsAfterADiffAndAWhatIf({ page, show, sees, click, screenshot }) {
  await show(object("deployments.apps", "web", "YAML"));
  await click("main", "Edit");
  const editor = page.getByLabel("YAML text");
  const original = await editor.inputValue();
  const review = (/** @type {string} */ text) => editor.fill(text).then(() => click("main", "Review"));
  await review(original.replace("  replicas: 5", "  replica: 5"));
  await sees("dialog [role=alert]", 'unknown field "spec.replica"');
  assert.ok(await page.locator("dialog button.primary").isDisabled());
  await click("dialog", "Cancel");
  await review(original.replace("cpu: 500m", 'cpu: "500"'));
  await sees("dialog .added", 'cpu: "500"');
  await sees("dialog .what-if", "5 pods would stay pending");
  await screenshot("review");
  await click("dialog", "Cancel");
  await review(original.replace("  replicas: 5", "  replicas: 3"));
  await sees("dialog .added", "replicas: 3");
  kubectl(["label", "deployment/web", "changed=meanwhile"]);
  await click("dialog", "Apply");
  await sees("dialog [role=alert]", "someone else has changed it");
  kubectl(["label", "deployment/web", "changed-"]);
  await click("dialog", "Apply");
  await until("three replicas", () => get("deployment/web", ".spec.replicas") === "3");
  await click("main .tabs", "History");
  await page.locator(".change", { hasText: "update by" }).filter({ hasText: "+  replicas: 3" }).getByText("Undo").click();
  await sees("dialog .added", "replicas: 5");
  await click("dialog", "Undo");
  await until("five replicas", () => get("deployment/web", ".spec.replicas") === "5");
  await click(".top", "Create");
  await review("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: typed}\ndata: {a: b}\n---\n{apiVersion: v1, kind: ServiceAccount, metadata: {name: typed-too}}\n");
  await sees("dialog .added", "a: b");
  await click("dialog", "Apply");
  await sees("h1", "typed");

  await click(".top", "Find");
  await page.getByLabel("Name, namespace or kind").fill("typed");
  await sees("main tr", "typed-toodefaultServiceAccount");
}

/** @param {Tab} tab */
async function createsObjectsThatNeedEachOther({ page, show, sees, click }) {
  const review = async (/** @type {object[]} */ ...objects) => {
    await show({ view: "create" });
    await page.getByLabel("YAML text").fill(objects.map((one) => JSON.stringify({ apiVersion: "v1", ...one })).join("\n---\n"));
    await click("main", "Review");
  };
  const pod = (/** @type {object} */ metadata, /** @type {object} */ spec) =>
    ({ kind: "Pod", metadata, spec: { schedulingGates: [{ name: "never" }], containers: [{ name: "main", image: "busybox:1" }], ...spec } });
  const account = { kind: "ServiceAccount", metadata: { name: "robot" } };
  await review(account, pod({ name: "robot" }, { serviceAccountName: "robot", restartPolicy: "Sometimes" }));
  await sees("dialog [role=alert]", "spec.restartPolicy");
  await click("dialog", "Cancel");
  await review(account, pod({ name: "robot" }, { serviceAccountName: "robot" }));
  await click("dialog", "Apply");
  await sees("h1", "robot");
  assert.equal(get("pod/robot", ".spec.serviceAccountName"), "robot");
  kubectl(["delete", "pod/robot"]);

  const namespace = { kind: "Namespace", metadata: { name: "new" } };
  const metadata = { name: "password", namespace: "new" };
  await review(namespace, { kind: "Service", metadata, spec: { ports: [{ port: 99999 }] } });
  await sees("dialog [role=alert]", "99999");
  await click("dialog", "Cancel");
  // The namespace that stands in for the new one has a Secret of this name.
  await review(namespace, { kind: "Secret", metadata, stringData: { key: "marlin" } }, pod(metadata, {}));
  await sees("dialog .added", "key: (hidden)");
  assert.doesNotMatch(await page.locator("dialog").innerText(), /marlin|bWFybGlu|Warning/);
  await click("dialog", "Apply");
  await sees("h1", /^new$/);
  kubectl(["delete", "pod/password", "--namespace=new"]);
}

/** @param {Tab} tab */
async function cordonsAndDrains({ page, show, sees, click, screenshot }) {
  await until("web to be ready", () => get("deployment/web", ".status.readyReplicas") === "5");
  const node = kubectl(["get", "pods", "-l", "app=web", "-o", "jsonpath={.items[0].spec.nodeName}"]);
  create(
    { apiVersion: "v1", kind: "Pod", metadata: { name: "bare" }, spec: { nodeName: node, containers: [{ name: "main", image: "busybox:1" }] } },
    { apiVersion: "policy/v1", kind: "PodDisruptionBudget", metadata: { name: "web" }, spec: { maxUnavailable: 0, selector: { matchLabels: { app: "web" } } } },
  );
  await show(object("nodes", node));
  for (const verb of ["Cordon", "Uncordon", "Drain"]) {
    await click(".actions", verb);
    await click("dialog", verb);
  }
  await sees("dialog", "would be lost");
  await sees("dialog [role=alert]", "default/bare");
  assert.equal(get(`node/${node}`, ".spec.unschedulable"), "");
  await page.getByLabel("no controller replaces").check();
  await click("dialog", "Drain");
  await sees("dialog td", "disruption budget");
  await screenshot("drain");
  kubectl(["delete", "pdb/web"]);
  await page.locator("dialog").waitFor({ state: "hidden" });
  assert.equal(kubectl(["get", "pods", "--field-selector", `spec.nodeName=${node}`, "-o", "name"]), "");
  await sees(".title .badge", "Cordoned");
}

export const WORK = [
  followsAndSearchesTheLogsOfAWorkload, holdsABusyLogThatIsRead, opensAShell, editsAfterADiffAndAWhatIf, createsObjectsThatNeedEachOther, cordonsAndDrains,
];
