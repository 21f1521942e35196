// The page of a node.

import { chips, grid, section } from "./dom.js";
import { nameLink } from "./lists.js";
import { FORMATS, count, quantity, sum } from "./model.js";
import { cluster, rowsWith } from "./store.js";

/** @type {import("./detail.js").Pages} */
export const NODE_PAGES = {
  nodes({ object: { spec, status }, name, pods }) {
    const { kubeletVersion, containerRuntimeVersion, osImage, kernelVersion, architecture, bootID } = status.nodeInfo ?? {};
    const running = pods.filter((pod) => !pod.finished);
    /** @type {Record<string, number>} */
    const requested = { ...sum(running.map((pod) => pod.requested)), pods: running.length };
    const resource = (/** @type {string} */ key) => {
      const format = key === "cpu" ? FORMATS.cpu : /memory|storage|hugepages/.test(key) ? FORMATS.memory : count;
      return [key, format(quantity(status.capacity[key])), format(quantity(status.allocatable?.[key])), key in requested && format(requested[key])];
    };
    const headings = ["Resource", "Capacity", "Allocatable", cluster.scope ? `Requested in ${cluster.scope}` : "Requested"];
    const others = bootID ? rowsWith("nodes", "machine", bootID).filter((node) => node.name !== name) : [];
    return {
      facts: {
        Addresses: chips((status.addresses ?? []).map((/** @type {any} */ one) => `${one.type} ${one.address}`)),
        "Pod range": chips(spec.podCIDRs ?? []),
        Taints: chips((spec.taints ?? []).map((/** @type {any} */ { key, value, effect }) => `${key}${value ? `=${value}` : ""}:${effect}`)),
        Kubelet: kubeletVersion,
        Runtime: containerRuntimeVersion,
        System: [osImage, kernelVersion, architecture].filter(Boolean).join(", "),
        "Same machine": others.map((node) => nameLink("Node", node.name)),
      },
      sections: [status.capacity && section("Resources", [], grid(headings, Object.keys(status.capacity).map(resource)))],
    };
  },
};
