// Finds objects of any kind by name.

import { loaded, remote } from "./api.js";
import { h, note, search, section } from "./dom.js";
import { COLUMNS, filtered, pages } from "./lists.js";
import { cluster } from "./store.js";

const LIST_EVERY_MS = 15_000;

export function searchView() {
  const { Name, Namespace, Kind } = COLUMNS.workloads;
  const names = remote(`/names?${new URLSearchParams({ namespace: cluster.namespace })}`, LIST_EVERY_MS);
  return h("div.stack", {}, h("h1.unseen", {}, "Find"), section("Find", [search("Name, namespace or kind")], loaded(names, ({ objects, incomplete }) => {
    const found = filtered(objects);
    return [
      ...pages({ Name, Namespace, Kind }, found),
      found.length === 0 && note("None."),
      incomplete.length > 0 && note(`Forbidden, or too many to search: ${incomplete.join(", ")}.`),
    ];
  })));
}
