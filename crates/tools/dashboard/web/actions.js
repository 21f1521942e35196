// Scale, restart, cordon, drain and delete.

import { post, request } from "./api.js";
import { ask } from "./dialog.js";
import { grid, h, note } from "./dom.js";
import { cluster, pathOf } from "./store.js";

/** @typedef {import("./dom.js").Child} Child */

const RESTARTABLE = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];
/** @type {Record<string, string>} What a deletion takes with it, where that is more than what the object owns. */
const LOSSES = {
  namespaces: "Everything in it is deleted too, and so is the data of its PVCs, unless their PVs have the reclaim policy Retain.",
  persistentvolumeclaims: "Its data is deleted too, unless its PV has the reclaim policy Retain.",
  persistentvolumes: "Its data may be deleted too, unless it has the reclaim policy Retain.",
  "customresourcedefinitions.apiextensions.k8s.io": "All objects of this kind are deleted too, in every namespace, with everything that they own.",
};
const DRAIN_ROUND_MS = 2000;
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
    const input = h("input", { name: "replicas", type: "number", min: 0, max: REPLICAS_MAX, required: true, defaultValue: String(object.spec?.replicas ?? "") });
    ask("Scale", target, h("label", {}, "Replicas", input), (form) => patch(`${path}/scale`, { replicas: Number(form.get("replicas")) }));
  };
  const restart = () =>
    ask("Restart", target, "Its pods are replaced as its update strategy says.", async () => {
      if (object.spec.paused) throw new Error("a paused Deployment cannot restart: resume its rollout first");
      await patch(path, { template: { metadata: { annotations: { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() } } } });
    });
  const remove = () =>
    ask("Delete", target, LOSSES[resource] ?? "Everything that it owns is deleted too.", () =>
      request(path, { method: "DELETE", body: { preconditions: { uid }, propagationPolicy: "Background" } }));
  const cordon = (/** @type {boolean} */ on) => () =>
    ask(on ? "Cordon" : "Uncordon", target, on ? "It gets no new pods. Those on it stay." : "It can get new pods again.", () => patch(path, { unschedulable: on || null }));
  const isCordoned = Boolean(object.spec?.unschedulable);
  return [
    resource === "nodes" && h("button", { onclick: cordon(!isCordoned) }, isCordoned ? "Uncordon" : "Cordon"),
    resource === "nodes" && h("button", { onclick: () => drain(name, target) }, "Drain"),
    subresources.includes("scale") && h("button", { onclick: scale }, "Scale"),
    RESTARTABLE.includes(resource) && h("button", { onclick: restart }, "Restart"),
    verbs.includes("delete") && h("button.danger", { onclick: remove }, "Delete"),
  ];
}

/** @type {(node: string, target: string) => void} */
function drain(node, target) {
  const choice = (/** @type {string} */ name, /** @type {string} */ text) => h("label", {}, h("input", { type: "checkbox", name }), text);
  const detail = async () => [
    h("p", {}, "It is cordoned, and its pods are evicted, except those of DaemonSets. Cancel stops further evictions."),
    await post("/drain", { node, dryRun: true }).then((response) => response.json()).then((text) => h("pre.code", {}, text), (error) => note(error.message)),
    choice("emptyDir", "Also pods with emptyDir volumes, whose data is lost (--delete-emptydir-data)"),
    choice("force", "Also pods that no controller replaces (--force)"),
  ];
  ask("Drain", target, detail, async (form, report) => {
    for (;;) {
      /** @type {{pod: string, reason: string}[]} */
      const remaining = await (await post("/drain", { node, deleteEmptydirData: form.has("emptyDir"), force: form.has("force") })).json();
      const progress = grid(["Waiting for", "Because"], remaining.map(({ pod, reason }) => [pod, h("span.message", {}, reason)]));
      if (remaining.length === 0 || !report(progress)) return;
      await new Promise((resolve) => setTimeout(resolve, DRAIN_ROUND_MS));
      if (!report(progress)) return;
    }
  });
}
