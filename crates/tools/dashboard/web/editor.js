// Shows and edits YAML. A change is applied after its diff and what-if were shown.

import { SLOW_MS, about, loaded, messageOf, post, remote, request } from "./api.js";
import { ask } from "./dialog.js";
import { diff, failure, h, note, redraw, section } from "./dom.js";
import { linkTo } from "./lists.js";
import { cluster, resourceOf } from "./store.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {{original: string, text: string, error?: string}} Draft */

const NEW = "the new objects";
/** @type {Map<string, Draft>} By object. A draft survives a look at other pages. */
const drafts = new Map();

addEventListener("beforeunload", (event) => {
  if ([...drafts.values()].some(({ original, text }) => text !== original)) event.preventDefault();
});

/** @type {(key: string, target: string, namespace: string, draft: Draft) => Child[]} */
function editor(key, target, namespace, draft) {
  const send = async (/** @type {boolean} */ dryRun) => (await post("/edit", { namespace, original: draft.original, text: draft.text, dryRun })).json();
  const preview = async () => {
    const { diff: text, warnings, whatIf } = await send(true);
    if (!text) throw new Error("nothing would change");
    return [
      ...warnings.map((/** @type {string} */ warning) => h("p.failure.busy", {}, `Warning: ${warning}`)),
      diff(text),
      h("div", {}, h("h3", {}, "What if"), h("pre.what-if", {}, whatIf)),
    ];
  };
  const apply = async () => {
    const applied = await send(false);
    drafts.delete(key);
    if (key === NEW) location.hash = linkTo({ ...applied, resource: resourceOf(applied) ?? "" });
  };
  const cancel = () => {
    drafts.delete(key);
    redraw();
  };
  const oninput = (/** @type {any} */ event) => void (draft.text = event.target.value);
  return [
    h("textarea.code", { "aria-label": "YAML text", spellcheck: "false", autocapitalize: "off", wrap: "off", value: draft.text, oninput }),
    h("footer", {}, h("button", { onclick: cancel }, "Cancel"), h("button.primary", { onclick: () => ask("Apply", target, preview, apply) }, "Review")),
  ];
}

/** @type {(subject: import("./detail.js").Subject) => Child} */
export function yamlTab(subject) {
  const key = about("editable", subject);
  const draft = drafts.get(key);
  if (draft && !draft.error) return section("YAML", [], editor(key, `the changes to ${subject.object.kind} ${subject.name}`, subject.namespace, draft));
  const edit = async () => {
    const loading = request(key).then((response) => response.text());
    drafts.set(key, await loading.then((text) => ({ original: text, text }), (error) => ({ original: "", text: "", error: messageOf(error) })));
    redraw();
  };
  const canEdit = cluster.resources.get(subject.resource)?.verbs.includes("update");
  return section("YAML", [canEdit && h("button", { onclick: edit }, subject.resource === "secrets" ? "Show the values and edit" : "Edit")],
    failure(draft?.error),
    loaded(remote(about("yaml", subject), SLOW_MS, "text"), (text) => h("pre.code", {}, text)),
  );
}

export function createView() {
  const draft = drafts.get(NEW) ?? { original: "", text: "" };
  drafts.set(NEW, draft);
  const hint = `YAML or JSON, with --- between objects. One that names no namespace goes to ${cluster.namespace || "that of your kubeconfig"}.`;
  return h("div.stack", {}, h("h1", {}, "Create"), section("YAML", [], note(hint), editor(NEW, NEW, cluster.namespace, draft)));
}
