// The dialog that asks before each change.

import { messageOf, refresh } from "./api.js";
import { failure, h, note, update } from "./dom.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {(progress: Child) => boolean} Report Shows progress, and returns whether the dialog is still open. */

const DESTRUCTIVE = ["Delete", "Drain"];

/**
 * @param {string} verb
 * @param {string} target
 * @param {Child | (() => Promise<Child[]>)} detail A function loads a preview. If that fails, the change is not offered.
 * @param {(form: FormData, report: Report) => Promise<unknown>} act
 */
export function ask(verb, target, detail, act) {
  const dialog = /** @type {HTMLDialogElement} */ (document.getElementById("dialog"));
  const key = Symbol();
  /** @type {{content: Child[], outcome: Child, isReady: boolean}} */
  const state = typeof detail === "function" ? { content: [note("Checking…")], outcome: "", isReady: false } : { content: [h("p", {}, detail)], outcome: "", isReady: true };
  let isOpen = true;
  const close = () => {
    isOpen = false;
    dialog.close();
  };
  const show = (/** @type {Partial<typeof state>} */ change) => {
    Object.assign(state, change);
    if (isOpen) update(dialog, [form()]);
    return isOpen;
  };
  const onsubmit = async (/** @type {any} */ event) => {
    event.preventDefault();
    show({ outcome: "", isReady: false });
    try {
      await act(new FormData(event.target), (outcome) => show({ outcome }));
      if (isOpen) close();
      refresh();
    } catch (error) {
      show({ outcome: failure(messageOf(error)), isReady: true });
    }
  };
  const form = () =>
    h("form", { key, onsubmit },
      h("h2", { id: "question" }, `${verb} ${target}?`),
      h("div.stack", {}, state.content),
      h("div.outcome", { "aria-live": "polite" }, state.outcome),
      h("footer", {},
        h("button", { type: "button", onclick: close }, "Cancel"),
        h("button.primary", { class: DESTRUCTIVE.includes(verb) ? "danger" : "", disabled: !state.isReady }, verb),
      ),
    );
  dialog.oncancel = close;
  dialog.classList.toggle("wide", typeof detail === "function");
  show({});
  dialog.showModal();
  if (typeof detail === "function") detail().then((content) => show({ content, isReady: true }), (error) => show({ content: [failure(messageOf(error))] }));
}
