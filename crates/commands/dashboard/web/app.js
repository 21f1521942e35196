// Signs in, chooses the view, and redraws it.

import { messageOf, signIn } from "./api.js";
import { objectView } from "./detail.js";
import { failure, h, href, route, select, update } from "./dom.js";
import { chosenResource, eventsView, podsView, resourcesView, workloadsView } from "./lists.js";
import { overview, sampleCluster } from "./overview.js";
import { cluster, connect, follow, rows, showNamespace } from "./store.js";

const REDRAW_EVERY_MS = 500;
/** On a large cluster the page rests this many times as long as a redraw takes, so that it stays responsive. */
const REST_FACTOR = 8;
const PAGES = new Map([
  ["overview", overview],
  ["workloads", workloadsView],
  ["pods", podsView],
  ["events", eventsView],
  ["resources", resourcesView],
]);

const root = /** @type {HTMLElement} */ (document.getElementById("app"));
const brand = h("a.brand", { href: "#" }, h("img", { src: "/icon.svg", alt: "" }), "Coracle");
let timer = 0;

/** @param {string} view */
function header(view) {
  const link = (/** @type {string} */ name) => h("a", { href: href({ view: name }), "aria-current": name === view && "page" }, name[0].toUpperCase() + name.slice(1));
  const namespaces = [...new Set(["", cluster.namespace, ...rows("namespaces").map((row) => row.name)])].sort();
  return h("header.top", {},
    brand,
    h("nav.tabs", {}, [...PAGES.keys()].map(link)),
    h("span.note", {}, cluster.server),
    select("Namespace", cluster.namespace, namespaces.map((name) => [name, name || "All namespaces"]), showNamespace),
  );
}

function draw() {
  const started = performance.now();
  const { view = "overview", name } = route();
  follow(view === "resources" ? chosenResource() : undefined);
  if (document.hidden) return;
  try {
    sampleCluster();
    const content = view === "object" ? objectView() : (PAGES.get(view) ?? overview)();
    update(root, [header(view), h("main", { key: view }, failure(cluster.error && `Not up to date: ${cluster.error}`), content)]);
  } catch (error) {
    update(root, [header(view), h("main", {}, failure(`This page cannot be shown: ${messageOf(error)}`))]);
    reportError(error);
  }
  document.title = `${name ?? view} · Coracle`;
  drawIn(Math.max(REDRAW_EVERY_MS, REST_FACTOR * (performance.now() - started)));
}

/** @param {number} ms */
function drawIn(ms) {
  clearTimeout(timer);
  timer = window.setTimeout(draw, ms);
}

// A link that is pasted into an open tab changes only the fragment.
addEventListener("hashchange", () => (route().token ? location.reload() : scrollTo(0, 0)));
try {
  await signIn();
  await connect();
  for (const type of ["redraw", "hashchange", "resize", "visibilitychange"]) addEventListener(type, () => drawIn(0));
  draw();
} catch (error) {
  update(root, [h("header.top", {}, brand), h("main", {}, failure(messageOf(error)))]);
}
