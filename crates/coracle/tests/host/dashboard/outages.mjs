// Freezes and stops the cluster under the dashboard.

import assert from "node:assert/strict";

import { cluster, object, until } from "./harness.mjs";

/** @typedef {import("./harness.mjs").Tab} Tab */

/** Less than the five times the length of the freeze that a slow request would rest. */
const RECOVERY_MS_MAX = 30_000;

/** @param {Tab} tab */
async function seesOneNoticeAndOldData({ page, sees }) {
  await sees("main > [role=alert]", "Not up to date");
  assert.equal(await page.locator("[role=alert]:visible").count(), 1);
  assert.equal(await page.locator("main > div").evaluate((content) => getComputedStyle(content).filter), "grayscale(1)");
}

/** @param {Tab} tab */
async function recoversFromAFreeze(tab) {
  const { page, show, sees } = tab;
  await show(object("configmaps", "settings"));
  await sees("section[aria-label=Data]", "index.html");
  cluster.signal("SIGSTOP");
  await seesOneNoticeAndOldData(tab);
  await sees(".old", "index.html");
  cluster.signal("SIGCONT");
  // The request that waited through the freeze, and then another.
  const response = () => page.waitForResponse(/configmaps\/settings$/, { timeout: RECOVERY_MS_MAX });
  await response().then(response);
  await page.locator("main > [role=alert]").waitFor({ state: "detached", timeout: RECOVERY_MS_MAX });
}

/** @param {Tab} tab */
async function recoversFromAStop(tab) {
  const { page, show, sees } = tab;
  await show({});
  await sees("section[aria-label=Causes]", "root cause");
  const late = await tab.sibling();
  await cluster.stop();
  await seesOneNoticeAndOldData(tab);
  await sees(".old .total", /^4Nodes/);
  await late.goto(page.url());
  await late.locator("[role=alert]").waitFor();

  await cluster.start();
  for (const one of [late, page]) await one.locator("main > div:not(.old) .node", { hasText: "node-1" }).waitFor({ timeout: RECOVERY_MS_MAX });
  await late.close();
  await until("the errors to go", async () => (await page.locator("[role=alert]").count()) === 0);
}

export const OUTAGES = [recoversFromAFreeze, recoversFromAStop];
