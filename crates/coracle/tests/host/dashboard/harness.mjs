// Runs a cluster, `coracle dashboard`, kubectl and Chromium. The arguments are the binary and flags for `coracle up`.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { openSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";

const WAIT_MS_MAX = 120_000;
const START_MS_MAX = 400_000;
const POLL_MS = 50;
const CHROMIUM_FLAGS = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"];

/** @type {typeof import("playwright-core")} */
const { chromium } = createRequire(new URL("../../../../../target/web/", import.meta.url))("playwright-core");

/** @type {(args: string[], input?: string) => string} */
export const kubectl = (args, input) => execFileSync("kubectl", args, { input, encoding: "utf8" }).trim();

/** @type {(...items: object[]) => string} */
export const create = (...items) => kubectl(["create", "-f", "-"], JSON.stringify({ apiVersion: "v1", kind: "List", items }));

/** @type {(name: string, replicas: number, container: object, pod?: object) => object} */
export const deployment = (name, replicas, container, pod) => ({
  apiVersion: "apps/v1",
  kind: "Deployment",
  metadata: { name },
  spec: {
    replicas,
    selector: { matchLabels: { app: name } },
    template: {
      metadata: { labels: { app: name } },
      spec: { terminationGracePeriodSeconds: 0, containers: [{ name: "main", image: "busybox:1", ...container }], ...pod },
    },
  },
});

/** @typedef {Awaited<ReturnType<typeof open>>} Tab */

/** The state of an object's page. @type {(resource: string, name: string, tab?: string) => Record<string, string>} */
export const object = (resource, name, tab = "Summary") => ({ view: "object", resource, namespace: resource === "nodes" ? "" : "default", name, tab });

/** @type {(what: string, condition: () => unknown, msMax?: number) => Promise<void>} */
export async function until(what, condition, msMax = WAIT_MS_MAX) {
  const deadline = Date.now() + msMax;
  while (!(await condition())) {
    if (Date.now() > deadline) throw new Error(`timed out waiting for ${what}`);
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

/** @type {import("node:child_process").ChildProcess} */
let up;
process.on("exit", () => up?.kill("SIGKILL"));

export const cluster = {
  async start() {
    const log = openSync("coracle.log", "w");
    const flags = ["--data-dir=data", "--kubeconfig=kubeconfig", "--resolv-conf=", ...process.argv.slice(3)];
    up = spawn(process.argv[2], ["up", ...flags], { stdio: ["ignore", log, log] });
    up.unref();
    const output = () => readFileSync("coracle.log", "utf8");
    await until("the cluster", () => up.exitCode !== null || output().includes("Ready after"), START_MS_MAX);
    if (up.exitCode !== null) throw new Error(output());
  },
  async create() {
    await cluster.start();
    execFileSync(process.argv[2], ["image", "load", "image", "--data-dir=data"]);
  },
  signal: (/** @type {NodeJS.Signals} */ signal) => up.kill(signal),
  stop: () => up.kill() && once(up, "exit"),
};

/** @param {string[]} flags */
export async function startDashboard(...flags) {
  const child = spawn(process.argv[2], ["dashboard", ...flags], { stdio: ["ignore", "pipe", "inherit"] });
  process.on("exit", () => child.kill());
  let output = "";
  child.stdout.on("data", (chunk) => (output += chunk));
  const links = () => output.match(/http:\S+#token=\w+(?=\n)/g) ?? [];
  await until("the link", () => links().length > 0 || child.exitCode !== null);
  return { links, origin: new URL(links()[0] ?? "").origin, stop: () => child.kill() };
}

export function launch() {
  const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
  return chromium.launch({ executablePath, args: CHROMIUM_FLAGS, chromiumSandbox: process.getuid?.() !== 0 });
}

/**
 * Opens a link in a new profile. `problems` collects exceptions, violations of the policy and requests to other origins.
 * @param {import("playwright-core").Browser} browser
 * @param {string} link
 */
export async function open(browser, link) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 900 } });
  context.setDefaultTimeout(WAIT_MS_MAX);
  const page = await context.newPage();
  /** @type {string[]} */
  const problems = [];
  page.on("pageerror", (error) => problems.push(String(error.stack)));
  page.on("console", (message) => /Content Security Policy/.test(message.text()) && problems.push(message.text()));
  page.on("request", (request) => new URL(request.url()).origin !== new URL(link).origin && problems.push(request.url()));
  await page.goto(link);
  return {
    page,
    problems,
    /** Waits until an element shows a text. */
    sees: (/** @type {string} */ selector, /** @type {string | RegExp} */ hasText) => page.locator(selector, { hasText }).first().waitFor(),
    click: (/** @type {string} */ selector, /** @type {string} */ text) => page.locator(selector).getByText(text, { exact: true }).first().click(),
    show: (/** @type {Record<string, string>} */ state) => page.goto(`${new URL(link).origin}/#${new URLSearchParams(state)}`),
    /** Opens an empty page of the same profile. */
    sibling: () => context.newPage(),
    /** Visits another tab of the browser while `meanwhile` runs. */
    async hide(/** @type {() => Promise<unknown>} */ meanwhile) {
      // Playwright keeps its pages visible, and only its own session with the page can end that.
      const session = Reflect.get(page, "_connection").toImpl(page).delegate._mainFrameSession._client;
      await session.send("Emulation.setFocusEmulationEnabled", { enabled: false });
      const { browserContextId } = (await session.send("Target.getTargetInfo")).targetInfo;
      const control = await browser.newBrowserCDPSession();
      const other = await control.send("Target.createTarget", { url: "about:blank", browserContextId });
      await until("the page to be hidden", () => page.evaluate(() => document.hidden));
      await meanwhile();
      await control.send("Target.closeTarget", other);
      await session.send("Emulation.setFocusEmulationEnabled", { enabled: true });
    },
    /** Saves a picture if $CORACLE_SCREENSHOTS names a directory. */
    async screenshot(/** @type {string} */ name) {
      if (process.env.CORACLE_SCREENSHOTS) await page.screenshot({ path: `${process.env.CORACLE_SCREENSHOTS}/${name}.png`, fullPage: true });
    },
  };
}
