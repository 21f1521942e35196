// Uses the dashboard on a cluster with 5,000 simulated nodes and 5,000 pods, and prints how long each step takes.

import assert from "node:assert/strict";

import { cluster, create, deployment, launch, open, startDashboard, until } from "./harness.mjs";

const ELEMENTS_MAX = 5000;

await cluster.create();
const dashboard = await startDashboard();
const browser = await launch();
const { page, problems, sees, click, screenshot } = await open(browser, dashboard.links()[0] ?? "");

/** @type {(name: string, action: () => Promise<unknown>) => Promise<void>} */
async function step(name, action) {
  const started = Date.now();
  await action();
  console.log(`${name}: ${Date.now() - started} ms`);
  assert.ok((await page.locator("*").count()) < ELEMENTS_MAX);
}

try {
  await step("load the nodes", () => sees(".total", /^5,001Nodes/));
  for (let index = 1; index <= 10; index += 1) {
    create(deployment(`web-${index}`, 500, { resources: { requests: { cpu: `${index * 300}m` } } }, { nodeSelector: { "coracle.local/simulated": "true" } }));
    await step(`follow pods ${index * 500}`, () => sees(".total", new RegExp(`Pods${(index * 500).toLocaleString("en")} ready`)));
  }
  await screenshot("large");
  await step("open a node on the map", async () => {
    await page.locator("canvas").last().click({ position: { x: 3, y: 3 } });
    await sees("h1", "sim-");
  });
  await step("list the pods", async () => {
    await click(".areas", "Pods");
    await sees("footer", "1–50 of 5,000");
  });
  await step("find a node", async () => {
    await click(".areas", "Overview");
    await page.getByLabel("Filter nodes").fill("sim-04321");
    await until("one node", async () => (await page.locator(".node").count()) === 1);
  });
  assert.deepEqual(problems, []);
} finally {
  await browser.close();
  dashboard.stop();
}
