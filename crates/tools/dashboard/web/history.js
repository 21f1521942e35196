// The changes to an object, each of which can be undone.

import { SLOW_MS, about, loaded, post, remote } from "./api.js";
import { ask } from "./dialog.js";
import { diff, h, section } from "./dom.js";

/** @type {(subject: import("./detail.js").Subject) => import("./dom.js").Child} */
export function historyTab(subject) {
  const { resource, namespace, name } = subject;
  const change = (/** @type {any} */ { revision, time, user, impersonator, agent, verb, diff: text }) => {
    const who = `${impersonator ? `${impersonator} as ` : ""}${user}${agent ? ` (${agent})` : ""}`;
    const undo = (/** @type {boolean} */ dryRun) => post("/undo", { resource, namespace, name, revision, dryRun });
    const onclick = () => ask("Undo", `the ${verb} by ${user}`, async () => [diff(await (await undo(true)).text())], () => undo(false));
    return h("article.change", { key: revision },
      h("header", {},
        h("strong", {}, `${verb} by ${who}`),
        h("span.note", {}, `${new Date(time).toLocaleString()} · revision ${revision}`),
        verb !== "create" && text && h("button", { onclick }, "Undo"),
      ),
      text && diff(text),
    );
  };
  return section("History", [], loaded(remote(about("history", subject), SLOW_MS), (all) => all.toReversed().map(change)));
}
