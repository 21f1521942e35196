// The pages of claims, volumes, ConfigMaps and Secrets.

import { chips, h, note, redraw, section } from "./dom.js";
import { COLUMNS, nameLink, table } from "./lists.js";
import { FORMATS } from "./model.js";
import { rowsWith } from "./store.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("./detail.js").Subject} Subject */

const PODS_MAX = 50;
const VALUE_CHARACTERS_MAX = 100_000;
/** @type {Set<string>} The keys of the Secret on the page that the user asked for. They are never in a link. */
const revealed = new Set();
addEventListener("hashchange", () => revealed.clear());

/** @type {(subject: Subject) => Child} */
function mountedBy({ object, namespace, name }) {
  const pods = rowsWith("pods", "namespace", namespace).filter((pod) => pod.mounts.includes(`${object.kind}/${name}`));
  return pods.length > 0 && section("Mounted by", [], table(COLUMNS.pods, pods.slice(0, PODS_MAX)));
}

/** @type {(text: string) => Child} */
const value = (text) => h("pre.code.value", { tabindex: 0 }, text.slice(0, VALUE_CHARACTERS_MAX), text.length > VALUE_CHARACTERS_MAX && "…");

/** @param {string} base64 */
const sizeOf = (base64) => {
  const bytes = atob(base64).length;
  return bytes < 1024 ? `${bytes} bytes` : FORMATS.memory(bytes);
};

/** @type {(base64: string) => Child[]} */
function decoded(base64) {
  try {
    return [value(new TextDecoder("utf-8", { fatal: true }).decode(Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0))))];
  } catch {
    return [note("Binary data, in base64:"), value(base64)];
  }
}

/** @type {(key: string, tools: Child[], content: Child[]) => Child} */
const entry = (key, tools, content) => h("article.change", { key }, h("header", {}, h("strong", {}, key), tools), content);

/** @type {(entries: Child[]) => Child} */
const data = (entries) => section("Data", [], entries.length > 0 ? entries : note("None."));

/** @type {(pair: [string, any]) => Child} */
function secretEntry([key, base64]) {
  const isShown = revealed.has(key);
  const onclick = () => {
    if (!revealed.delete(key)) revealed.add(key);
    redraw();
  };
  const button = h("button", { onclick, "aria-label": `${isShown ? "Hide" : "Show"} ${key}` }, isShown ? "Hide" : "Show");
  return entry(key, [h("span.note", {}, sizeOf(base64 ?? "")), button], isShown ? decoded(base64 ?? "") : []);
}

/** @type {(name: string) => Child} */
const storageClass = (name) => nameLink("StorageClass", name, "", "storage.k8s.io/v1");

/** @type {import("./detail.js").Pages} */
export const STORAGE_PAGES = {
  persistentvolumeclaims(subject) {
    const { spec, status } = subject.object;
    const facts = {
      Phase: status.phase,
      Requested: spec.resources?.requests?.storage,
      Capacity: status.capacity?.storage,
      Access: chips(spec.accessModes ?? []),
      Mode: spec.volumeMode,
      Class: storageClass(spec.storageClassName),
      Volume: nameLink("PersistentVolume", spec.volumeName),
    };
    return { facts, sections: [mountedBy(subject)] };
  },
  persistentvolumes: ({ object: { spec, status } }) => ({
    facts: {
      Phase: status.phase,
      Capacity: spec.capacity?.storage,
      Access: chips(spec.accessModes ?? []),
      "When released": spec.persistentVolumeReclaimPolicy,
      Class: storageClass(spec.storageClassName),
      Claim: nameLink("PersistentVolumeClaim", spec.claimRef?.name, spec.claimRef?.namespace),
      Source: (spec.local ?? spec.hostPath)?.path ?? (spec.csi && `${spec.csi.driver} ${spec.csi.volumeHandle}`) ?? (spec.nfs && `${spec.nfs.server}:${spec.nfs.path}`),
    },
  }),
  configmaps(subject) {
    const { data: texts = {}, binaryData = {}, immutable } = subject.object;
    const entries = [
      ...Object.entries(texts).map(([key, text]) => entry(key, [], [value(text)])),
      ...Object.entries(binaryData).map(([key, base64]) => entry(key, [h("span.note", {}, `binary, ${sizeOf(base64 ?? "")}`)], [])),
    ];
    return { facts: { Immutable: immutable && "Yes" }, sections: [data(entries), mountedBy(subject)] };
  },
  secrets(subject) {
    const { data: values = {}, type, immutable } = subject.object;
    return { facts: { Type: type, Immutable: immutable && "Yes" }, sections: [data(Object.entries(values).map(secretEntry)), mountedBy(subject)] };
  },
};
