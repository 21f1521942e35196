// Scale, restart and delete. Each asks first.

import { messageOf, refresh, request } from "./api.js";
import { failure, h, update } from "./dom.js";
import { cluster, pathOf } from "./store.js";

/** @typedef {import("./dom.js").Child} Child */

const RESTARTABLE = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];
const REPLICAS_MAX = 2 ** 31 - 1;

/**
 * Returns the buttons for an object.
 * @param {string} resource
 * @param {any} object
 * @returns {Child[]}
 */
export function actions(resource, object) {
  const { uid, name, namespace = "" } = object.metadata;
  const { subresources = [], verbs = [] } = cluster.resources.get(resource) ?? {};
  const path = pathOf(resource, namespace, name);
  const target = `${object.kind} ${name}${namespace && ` in namespace ${namespace}`}`;
  // The UID keeps a change from reaching a new object of the same name.
  const patch = (/** @type {string} */ path, /** @type {object} */ spec) => request(path, { method: "PATCH", body: { metadata: { uid }, spec } });
  const scale = () => {
    const input = h("input", { name: "replicas", type: "number", min: 0, max: REPLICAS_MAX, required: true, value: String(object.spec?.replicas ?? "") });
    ask("Scale", target, h("label", {}, "Replicas", input), (form) => patch(`${path}/scale`, { replicas: Number(form.get("replicas")) }));
  };
  const restart = () =>
    ask("Restart", target, "Its pods are replaced as its update strategy says.", async () => {
      if (object.spec.paused) throw new Error("a paused Deployment cannot restart: resume its rollout first");
      await patch(path, { template: { metadata: { annotations: { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() } } } });
    });
  const remove = () =>
    ask("Delete", target, `Everything ${resource === "namespaces" ? "in it" : "that it owns"} is deleted too.`, () =>
      request(path, { method: "DELETE", body: { preconditions: { uid }, propagationPolicy: "Background" } }));
  return [
    subresources.includes("scale") && h("button", { onclick: scale }, "Scale"),
    RESTARTABLE.includes(resource) && h("button", { onclick: restart }, "Restart"),
    verbs.includes("delete") && h("button.danger", { onclick: remove }, "Delete"),
  ];
}

/** @type {(verb: string, target: string, detail: Child, act: (form: FormData) => Promise<unknown>) => void} */
function ask(verb, target, detail, act) {
  const dialog = /** @type {HTMLDialogElement} */ (document.getElementById("dialog"));
  const onsubmit = async (/** @type {any} */ event) => {
    event.preventDefault();
    event.submitter.disabled = true;
    try {
      await act(new FormData(event.target));
      dialog.close();
      refresh();
    } catch (error) {
      update(event.target.querySelector(".outcome"), [failure(messageOf(error))]);
      event.submitter.disabled = false;
    }
  };
  update(dialog, [h("form", { key: Symbol(), onsubmit },
    h("h2", { id: "question" }, `${verb} ${target}?`),
    h("p", {}, detail),
    h("div.outcome"),
    h("footer", {},
      h("button", { type: "button", onclick: () => dialog.close() }, "Cancel"),
      h("button.primary", { class: verb === "Delete" ? "danger" : "" }, verb),
    ),
  )]);
  dialog.showModal();
}
