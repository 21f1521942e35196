// A shell in a container. The server emulates the terminal: this shows its screen and sends the keys.

import { jsonLines, keep, messageOf, post, request } from "./api.js";
import { adjust, h, redraw, route, section, select, update } from "./dom.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {{rows: string[][][], applicationCursor?: boolean, bracketedPaste?: boolean}} Frame */
/** @typedef {{key: string, target: object, id: string, size: string, ended: string, frame: Frame, sent: Promise<unknown>, screen?: HTMLElement}} Shell */

const ESC = "\x1b";
/** @type {Record<string, string>} */
const CURSOR_KEYS = { ArrowUp: "A", ArrowDown: "B", ArrowRight: "C", ArrowLeft: "D", Home: "H", End: "F" };
/** @type {Record<string, string>} */
const ESCAPED_KEYS = {
  Escape: "", Insert: "[2~", Delete: "[3~", PageUp: "[5~", PageDown: "[6~", F1: "OP", F2: "OQ", F3: "OR", F4: "OS",
  F5: "[15~", F6: "[17~", F7: "[18~", F8: "[19~", F9: "[20~", F10: "[21~",
};
/** @type {Record<string, string>} */
const PLAIN_KEYS = { Enter: "\r", Backspace: "\x7f", Tab: "\t" };
const WHEEL_ROWS = 3;
/** The code of a key that an input method has taken. Safari ends a composition before the Enter that confirms it. */
const INPUT_METHOD_KEY = 229;

/** @type {Shell | undefined} */
let shell;
let opened = 0;

/**
 * Returns what xterm sends for a key, or nothing for text and for the browser's own keys.
 * @type {(event: KeyboardEvent, applicationCursor?: boolean) => string | undefined}
 */
function sequence({ key, ctrlKey, altKey, shiftKey, metaKey }, applicationCursor) {
  if (metaKey || (shiftKey && (ctrlKey || key === "Tab" || key === "Insert"))) return undefined;
  if (key in CURSOR_KEYS) return ESC + (ctrlKey ? "[1;5" : applicationCursor ? "O" : "[") + CURSOR_KEYS[key];
  if (key in ESCAPED_KEYS) return ESC + ESCAPED_KEYS[key];
  if (key in PLAIN_KEYS) return (altKey ? ESC : "") + PLAIN_KEYS[key];
  if (ctrlKey && !altKey && /^[a-uw-z[\\\] ]$/.test(key)) return String.fromCharCode(key.charCodeAt(0) & 0x1f);
  return altKey && !ctrlKey && /^[a-z.]$/.test(key) ? ESC + key : undefined;
}

/**
 * Requests go one at a time, so that keys stay in order.
 * @type {(to: Shell, input: object) => void}
 */
function send(to, input) {
  // A failure shows on the screen's stream.
  to.sent = to.sent.then(async () => to.ended || post("/terminal/input", { id: to.id, ...input })).catch(() => {});
}

/** @type {(to: Shell) => void} */
function paint(to) {
  const run = (/** @type {string[]} */ [text, color, background, classes]) =>
    h("span", { class: classes, style: `${color && `--ink:${color};`}${background && `--paper:${background}`}` }, text);
  if (to.screen) update(to.screen, to.frame.rows.map((runs) => h("div", {}, runs.map(run))));
}

/** @type {(to: Shell, signal: AbortSignal) => Promise<void>} */
async function connect(to, signal) {
  /** @type {(value?: unknown) => void} */
  let connected = () => {};
  to.sent = new Promise((resolve) => (connected = resolve));
  try {
    const body = { ...to.target, size: { rows: 24, columns: 80 } };
    for await (const line of jsonLines(await request("/terminal", { method: "POST", body, signal }))) {
      if (line.rows) paint(Object.assign(to, { frame: line }));
      else connected(Object.assign(to, line));
    }
  } catch (error) {
    to.ended = signal.aborted ? "The shell was closed when you left this page." : messageOf(error);
  }
  to.ended ||= "The connection was closed.";
  redraw();
}

/** @type {(to: Shell, box: HTMLElement) => void} */
function fit(to, box) {
  const cell = /** @type {HTMLElement} */ (box.querySelector(".ruler")).getBoundingClientRect();
  const size = { rows: Math.floor(box.clientHeight / cell.height), columns: Math.floor((10 * box.clientWidth) / cell.width) };
  // The page is hidden behind the menu.
  if (!size.rows || !size.columns) return;
  if (!to.screen?.isConnected) {
    // Frames are painted at once, outside the page's redraws.
    to.screen = box.appendChild(document.createElement("div"));
    box.querySelector("textarea")?.focus();
    paint(to);
  }
  if (to.size !== JSON.stringify(size)) send(to, { size });
  to.size = JSON.stringify(size);
}

/** @type {(to: Shell) => Child} */
function screen(to) {
  const onkeydown = (/** @type {KeyboardEvent} */ event) => {
    const pages = event.shiftKey && { PageUp: 1, PageDown: -1 }[event.key];
    const text = sequence(event, to.frame.applicationCursor);
    if (event.isComposing || event.keyCode === INPUT_METHOD_KEY || (!pages && text === undefined)) return;
    event.preventDefault();
    send(to, pages ? { scroll: pages * (to.frame.rows.length - 1) } : { text });
  };
  const oninput = (/** @type {any} */ { target, isComposing }) => {
    if (isComposing || !target.value) return;
    send(to, { text: target.value });
    target.value = "";
  };
  const onpaste = (/** @type {ClipboardEvent} */ event) => {
    event.preventDefault();
    // An escape in the text could end the paste early, and the rest would run.
    const text = (event.clipboardData?.getData("text") ?? "").replace(/\r?\n/g, "\r").replaceAll(ESC, "");
    send(to, { text: to.frame.bracketedPaste ? `${ESC}[200~${text}${ESC}[201~` : text });
  };
  const onwheel = (/** @type {WheelEvent} */ event) => {
    event.preventDefault();
    send(to, { scroll: -Math.sign(event.deltaY) * WHEEL_ROWS });
  };
  const onclick = (/** @type {any} */ event) => void (getSelection()?.isCollapsed && event.currentTarget.querySelector("textarea").focus());
  return h("div.terminal", { key: to.key, onclick, onwheel },
    h("div", { keepsChildren: true, updated: (/** @type {HTMLElement} */ box) => fit(to, box) },
      h("textarea.unseen", { "aria-label": "Terminal input", autocapitalize: "off", spellcheck: "false", onkeydown, oninput, oncompositionend: oninput, onpaste }),
      h("span.ruler", { "aria-hidden": "true" }, "0123456789"),
    ));
}

/** @type {(subject: import("./detail.js").Subject) => Child} */
export function terminalTab({ namespace, object, pods }) {
  const state = route();
  const running = pods.filter((one) => one.node && !one.finished);
  const pod = running.find((one) => one.name === state.pod) ?? running[0];
  /** @type {string[]} */
  const containers = pod?.containers ?? [];
  const container = [state.container, object.metadata.annotations?.["kubectl.kubernetes.io/default-container"], containers[0]].find((name) => containers.includes(name));
  const current = shell?.key.startsWith(object.metadata.uid) ? shell : undefined;
  if (current && !current.ended) keep("terminal", current.key, (signal) => connect(current, signal));
  const open = () => {
    opened += 1;
    shell = { key: `${object.metadata.uid} ${opened}`, target: { namespace, pod: pod?.name, container }, id: "", size: "", ended: "", frame: { rows: [] }, sent: Promise.resolve() };
    redraw();
  };
  const same = (/** @type {string[]} */ names) => names.map((name) => [name, name]);
  const tools = pod ? [
    running.length > 1 && select("Pod", pod.name, same(running.map((one) => one.name)), (pod) => adjust({ pod })),
    select("Container", container, same(containers), (container) => adjust({ container })),
    h("button.primary", { onclick: open }, "Open a shell"),
  ] : [];
  const hint = `${Object.values(current?.target ?? {}).join("/")}. Shift+Tab leaves the terminal, and Shift+Page Up scrolls back.`;
  return section("Terminal", tools,
    current && screen(current),
    h("p.note", { role: "status" }, current ? current.ended || hint : pod ? "The container needs `sh`. The shell ends when you leave this page." : "No pod is running."),
  );
}
