// Signs in, chooses the view, and redraws it.

import { FAST_MS, closeUnwanted, contact, maintain, messageOf, signIn } from "./api.js";
import { objectView } from "./detail.js";
import { failure, h, href, note, redraw, route, select, update } from "./dom.js";
import { createView } from "./editor.js";
import { eventsView, resourceView, workloadsView } from "./lists.js";
import { kindsView, navigation } from "./nav.js";
import { overview, sampleCluster } from "./overview.js";
import { searchView } from "./search.js";
import { cluster, connect, follow, rows, showNamespace } from "./store.js";
import { problemsView } from "./why.js";

/** @typedef {import("./dom.js").Child} Child */

const REDRAW_EVERY_MS = 500;
/** On a large cluster the page rests this many times as long as a redraw takes, so that it stays responsive. */
const REST_FACTOR = 8;
/** @type {Map<string, () => Child>} */
const PAGES = new Map(Object.entries({
  overview,
  problems: problemsView,
  workloads: workloadsView,
  pods: () => resourceView("pods"),
  events: eventsView,
  resources: () => resourceView(),
  kinds: kindsView,
  find: searchView,
  create: createView,
  object: objectView,
}));

const root = /** @type {HTMLElement} */ (document.getElementById("app"));
const brand = h("a.brand", { href: "#" }, h("img", { src: "/icon.svg", alt: "" }), "Coracle");
const focusMain = () => root.querySelector("main")?.focus({ preventScroll: true });
let timer = 0;
/** On a narrow screen, the navigation takes the place of the page. */
let showsMenu = false;

/** @param {boolean} on */
function showMenu(on) {
  showsMenu = on;
  redraw();
}

/** @param {Child[]} content */
function frame(...content) {
  const namespaces = [...new Set(["", cluster.home, cluster.namespace, ...rows("namespaces").map((row) => row.name)])].sort();
  const outage = contact.error || cluster.error;
  return [
    h("button.skip", { onclick: focusMain }, "Skip to the page"),
    h("header.top", {},
      h("button.menu", { "aria-expanded": String(showsMenu), "aria-controls": "areas", onclick: () => showMenu(!showsMenu) }, "Menu"),
      brand,
      h("span.note", {}, h("strong", {}, cluster.context), ` ${cluster.server}`),
      select("Namespace", cluster.namespace, namespaces.map((name) => [name, name || "All namespaces"]), showNamespace),
      h("a", { href: href({ view: "find" }) }, "Find"),
      h("a", { href: href({ view: "create" }) }, "Create"),
    ),
    h("div.body", { class: showsMenu ? "shows-menu" : "", onclick: (/** @type {any} */ { target }) => void (target.closest("#areas a") && showMenu(false)) },
      navigation(),
      h("main", { tabindex: -1 },
        failure(outage && `Not up to date. This is the state of ${new Date(contact.seen).toLocaleTimeString()}: ${outage}`),
        h("div", { key: route().view, class: outage ? "old" : "" }, content),
      ),
    ),
  ];
}

function draw() {
  const started = performance.now();
  const { view = "overview", name, resource } = route();
  // Browsers allow only six connections to a host, so a hidden tab keeps nothing but its shell.
  if (document.hidden) return closeUnwanted(["terminal"]);
  follow();
  try {
    if (cluster.scope === cluster.namespace) sampleCluster();
    update(root, frame((PAGES.get(view) ?? overview)()));
  } catch (error) {
    update(root, frame(failure(`This page cannot be shown: ${messageOf(error)}`)));
    reportError(error);
  }
  closeUnwanted();
  maintain();
  document.title = `${name ?? resource ?? view} · ${cluster.context} · Coracle`;
  drawIn(Math.max(REDRAW_EVERY_MS, REST_FACTOR * (performance.now() - started)));
}

/** @param {number} ms */
function drawIn(ms) {
  clearTimeout(timer);
  timer = window.setTimeout(draw, ms);
}

addEventListener("hashchange", () => {
  // A link that is pasted into an open tab changes only the fragment.
  if (route().token) return location.reload();
  scrollTo(0, 0);
  showsMenu = false;
  if (!document.activeElement?.closest(".tabs")) focusMain();
});
addEventListener("keydown", (event) => {
  const filter = root.querySelector("input[type=search]");
  if (event.key !== "/" || !(filter instanceof HTMLElement) || document.activeElement?.closest("input, textarea, select, dialog")) return;
  event.preventDefault();
  filter.focus();
});

const showOnly = (/** @type {Child} */ message) => update(root, [h("header.top", {}, brand), h("main", {}, message)]);
showOnly(note("Connecting…"));
for (;;) {
  try {
    await signIn();
    await connect();
    break;
  } catch (error) {
    showOnly(failure(messageOf(error)));
    await new Promise((resolve) => setTimeout(resolve, FAST_MS));
  }
}
for (const type of ["redraw", "hashchange", "resize", "visibilitychange"]) addEventListener(type, () => drawIn(0));
draw();
