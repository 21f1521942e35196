// Describes elements as data and updates the document to match. Strings only ever become text nodes or attribute values.

/** @typedef {{tag: string, props: Record<string, any>, children: Child[]}} View */
/** @typedef {View | string | number | false | null | undefined} Child */

const SVG = "http://www.w3.org/2000/svg";
/** @type {WeakMap<Node, View>} */
const shown = new WeakMap();

/**
 * Besides attributes, `props` may have `on…` handlers, `key` (a change replaces the element), `value`, `defaultValue`, and `updated`,
 * which is called with the element after each update. With `keepsChildren`, only the first update sets the children.
 * @param {string} name The tag and classes, such as `div.card.wide`.
 * @param {Record<string, any>} [props]
 * @param {...(Child | Child[])} children
 * @returns {View}
 */
export function h(name, props = {}, ...children) {
  const [tag, ...classes] = name.split(".");
  return { tag, props: { ...props, class: [...classes, props.class ?? ""].join(" ").trim() || null }, children: children.flat() };
}

/**
 * Keeps the nodes that can stay, so that focus, selection and scrolling survive.
 * @param {Element} parent
 * @param {Child[]} children
 */
export function update(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes.item(index);
    const place = (/** @type {Node} */ node) => (old ? old.replaceWith(node) : parent.append(node));
    if (!child || typeof child !== "object") {
      const text = child || child === 0 ? String(child) : "";
      if (!(old instanceof Text)) place(new Text(text));
      else if (old.data !== text) old.data = text;
      return;
    }
    const before = old && shown.get(old);
    if (old instanceof Element && before?.tag === child.tag && before.props.key === child.props.key) {
      fill(old, before.props, child);
      return;
    }
    const namespace = child.tag === "svg" ? SVG : parent.namespaceURI;
    const element = document.createElementNS(namespace, child.tag);
    place(element);
    fill(element, {}, child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild?.remove();
}

/**
 * @param {Element} element
 * @param {Record<string, any>} before
 * @param {View} view
 */
function fill(element, before, view) {
  shown.set(element, view);
  if (!before.keepsChildren) update(element, view.children);
  for (const name of Object.keys({ ...before, ...view.props })) {
    const value = view.props[name];
    if (name === "value" && Reflect.get(element, name) !== value) Reflect.set(element, name, value);
    else if (value === before[name] || ["key", "keepsChildren", "updated", "value"].includes(name)) continue;
    else if (name === "defaultValue") Reflect.set(element, name, value ?? null);
    // Not every event has a property: Chromium has no `oncompositionend`.
    else if (name.startsWith("on")) {
      element.removeEventListener(name.slice(2), before[name]);
      element.addEventListener(name.slice(2), value);
    }
    // The content security policy forbids the style attribute, but not the CSS object model.
    else if (name === "style") Reflect.get(element, "style").cssText = value ?? "";
    else if (value === null || value === undefined || value === false) element.removeAttribute(name);
    else element.setAttribute(name, value === true ? "" : value);
  }
  view.props.updated?.(element);
}

/** Requests a redraw. */
export const redraw = () => void dispatchEvent(new Event("redraw"));

/** The state of the page is in the fragment, so that links, reloading and the back button work. */
export const route = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));

/** @param {Record<string, string>} state */
export const href = (state) => `#${new URLSearchParams(Object.entries(state).filter(([, value]) => value))}`;

/**
 * Changes a part of the state without an entry in the browser's history.
 * @param {Record<string, string>} change
 */
export function adjust(change) {
  history.replaceState(null, "", href({ ...route(), ...change }));
  redraw();
}

/**
 * @param {string} label
 * @param {string} value
 * @param {string[][]} options Pairs of value and text.
 * @param {(value: string) => void} choose
 */
export function select(label, value, options, choose) {
  const onchange = (/** @type {any} */ event) => choose(event.target.value);
  return h("select", { "aria-label": label, value, onchange }, options.map(([value, text]) => h("option", { value }, text)));
}

/** @param {string} label */
export function search(label) {
  const oninput = (/** @type {any} */ event) => adjust({ filter: event.target.value, page: "" });
  return h("input", { type: "search", placeholder: label, "aria-label": label, value: route().filter ?? "", oninput });
}

/**
 * @param {string} title
 * @param {Child[]} tools
 * @param {...(Child | Child[])} content
 */
export const section = (title, tools, ...content) =>
  h("section.card", { key: title, "aria-label": title }, h("header", {}, h("h2", {}, title), tools), ...content);

/** @param {string} text */
export const note = (text) => h("p.note", {}, text);

/** @param {string | undefined} text */
export const failure = (text) => text && h("p.failure", { role: "alert" }, text);

/** @param {{status: string, tone: string}} item */
export const badge = ({ status, tone }) => h("span.badge", { class: tone }, status);

/** @type {(child: Child) => string} */
export const textOf = (child) => (child && typeof child === "object" ? child.children.map(textOf).join("") : child || child === 0 ? String(child) : "");

/** @param {unknown[]} texts */
export const chips = (texts) => texts.map((text) => h("span.chip", {}, String(text)));

/** @param {Record<string, unknown>} [map] */
export const pairs = (map) => chips(Object.entries(map ?? {}).map(([key, value]) => `${key}=${value}`));

/**
 * Terms and their values. Those without a value are left out.
 * @param {Record<string, Child | Child[]>} entries
 */
export function facts(entries) {
  const shown = Object.entries(entries).filter(([, values]) => [values].flat().some((value) => value || value === 0));
  return h("dl", {}, shown.flatMap(([term, values]) => [h("dt", {}, term), h("dd", {}, values)]));
}

/**
 * A table that scrolls sideways by itself, also by keyboard.
 * @param {Child[]} headings Texts, or `th` elements.
 * @param {(Child | Child[])[][]} rows
 */
export const grid = (headings, rows) =>
  h("div.scroll", { tabindex: 0 }, h("table", {},
    h("thead", {}, h("tr", {}, headings.map((heading) => (typeof heading === "string" ? h("th", {}, heading) : heading)))),
    h("tbody", {}, rows.map((cells) => h("tr", {}, cells.map((cell) => h("td", {}, cell))))),
  ));

/** @param {string} text A unified diff. */
export function diff(text) {
  /** @type {Record<string, string>} */
  const classes = { "+": "added", "-": "removed", "@": "note" };
  return h("pre.code.diff", {}, text.trimEnd().split("\n").map((line) => h("span", { class: classes[line[0]] }, `${line}\n`)));
}
