// Follows and searches the logs of a pod, or of all pods of a workload.

import { keep, readLines } from "./api.js";
import { adjust, failure, h, note, route, search, section, select } from "./dom.js";
import { compare, troubleFirst } from "./lists.js";
import { count } from "./model.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {{namespace: string, pod: string, container: string, previous: boolean}} Source */
/** @typedef {{time: string, source: string, text: string}} Line */
/** @typedef {{last: string, repeatsUntil: string, error: string}} Position */

/** The server's limits. */
const SOURCES_MAX = 30;
const TAIL_LINES = 1000;
const KEPT_LINES_MAX = 20_000;
const KEPT_CHARACTERS_MAX = 16 << 20;
const SHOWN_LINES_MAX = 1000;
const POD_CHOICES_MAX = 200;
/** A log that is scrolled this close to its end follows new lines. */
const FOLLOW_PIXELS_MAX = 40;
// eslint-disable-next-line no-control-regex -- the colors that programs write for terminals
const COLORS = /\x1b\[[\d;]*m/g;

const fresh = (key = "") => ({ key, characters: 0, error: "", lines: /** @type {Line[]} */ ([]), positions: /** @type {Map<string, Position>} */ (new Map()) });
let log = fresh();
/** The lines on the page, and how far they were scrolled when they last followed the log. */
let shown = { key: "", top: 0, lines: /** @type {Line[]} */ ([]) };

/** @type {(source: Source) => string} */
const nameOf = ({ pod, container }) => `${pod}/${container}`;

/** @type {(source: string, type: string, data: any) => void} */
function receive(source, type, data) {
  const position = log.positions.get(source) ?? { last: "", repeatsUntil: "", error: "" };
  log.positions.set(source, position);
  position.error = type === "error" ? data : "";
  if (type === "begin") position.repeatsUntil = position.last;
  if (type !== "lines") return;
  for (const [time, text] of data) {
    if (time <= position.repeatsUntil) continue;
    position.last = time;
    log.characters += text.length;
    log.lines.push({ time, source, text: text.replace(COLORS, "") });
  }
  if (log.lines.length > 1.5 * KEPT_LINES_MAX || log.characters > KEPT_CHARACTERS_MAX) {
    log.lines = inOrder().slice(-Math.min(KEPT_LINES_MAX, log.lines.length >> 1));
    log.characters = log.lines.reduce((total, line) => total + line.text.length, 0);
  }
}

const inOrder = () => log.lines.sort((a, b) => compare(a.time, b.time));

/** @type {(text: string, wanted: string) => Child[]} */
function marked(text, wanted) {
  const at = wanted ? text.toLowerCase().indexOf(wanted) : -1;
  return at < 0 ? [text] : [text.slice(0, at), h("mark", {}, text.slice(at, at + wanted.length)), text.slice(at + wanted.length)];
}

/** @type {(sources: Source[], showsTime: boolean) => Child[]} */
function lines(sources, showsTime) {
  const wanted = (route().filter ?? "").toLowerCase();
  const found = inOrder().filter((line) => line.text.toLowerCase().includes(wanted));
  const showsSource = log.positions.size > 1;
  const key = `${log.key} ${wanted}`;
  const box = document.querySelector(".log");
  // A narrower window also moves the end away, but not the top.
  const isPaused = box && shown.key === key && Math.min(shown.top, box.scrollHeight - box.clientHeight) - box.scrollTop > FOLLOW_PIXELS_MAX;
  if (!isPaused) shown = { key, top: 0, lines: found.slice(-SHOWN_LINES_MAX) };
  const updated = (/** @type {Element} */ element) => {
    if (isPaused) return;
    element.scrollTo(0, element.scrollHeight);
    shown.top = element.scrollTop;
  };
  const line = (/** @type {Line} */ { time, source, text }) =>
    h("span", {}, h("span.note", {}, showsTime && `${new Date(time).toLocaleTimeString()} `, showsSource && `${source} `), marked(text, wanted), "\n");
  const errors = sources.map(nameOf).flatMap((name) => log.positions.get(name)?.error || []);
  return [
    failure(log.error || [...new Set(errors)].join("\n")),
    shown.lines.length > 0 && h("pre.code.log", { updated, tabindex: 0 }, shown.lines.map(line)),
    note([
      `${wanted ? `${count(found.length)} of ` : ""}${count(log.lines.length)} lines.`,
      isPaused ? "Paused: scroll to the end to follow." : found.length > SHOWN_LINES_MAX && `The last ${count(SHOWN_LINES_MAX)} are shown.`,
      (wanted || log.lines.length >= TAIL_LINES) && `Older lines than the last ${count(TAIL_LINES)} of a container are not loaded: kubectl logs has them.`,
    ].filter(Boolean).join(" ")),
  ];
}

/** @type {(subject: import("./detail.js").Subject) => Child} */
export function logsTab({ namespace, object, pods }) {
  const { pod = "", container = "", previous = "", times = "" } = route();
  const started = pods.filter((one) => one.node).toSorted(troubleFirst);
  const chosen = started.filter((one) => !pod || one.name === pod);
  const all = chosen.flatMap((one) => one.containers.map((/** @type {string} */ name) => ({ namespace, pod: one.name, container: name, previous: Boolean(previous) })));
  const wanted = all.filter((source) => !container || source.container === container);
  const sources = wanted.slice(0, SOURCES_MAX).sort((a, b) => compare(nameOf(a), nameOf(b)));
  // The lines of pods that have gone stay, until the user chooses another log.
  const key = [object.metadata.uid, pod, container, previous].join();
  if (log.key !== key) log = fresh(key);
  keep("logs", `${key} ${sources.map(nameOf)}`, (signal) => sources.length > 0 && readLines("/logs", sources, signal, {
    line: ([index, type, data]) => receive(nameOf(sources[index]), type, data),
    error: (message) => (log.error = message),
  }));
  const choices = (/** @type {string} */ every, /** @type {string[]} */ names) => [["", every], ...[...new Set(names)].filter(Boolean).map((name) => [name, name])];
  const tools = [
    object.kind !== "Pod" && select("Pod", pod, choices("All pods", [pod, ...started.slice(0, POD_CHOICES_MAX).map((one) => one.name)]), (pod) => adjust({ pod })),
    select("Container", container, choices("All containers", [container, ...all.map((one) => one.container)]), (container) => adjust({ container })),
    select("Run", previous, [["", "Current run"], ["true", "Previous run"]], (previous) => adjust({ previous })),
    select("Times", times, [["", "No times"], ["true", "With times"]], (times) => adjust({ times })),
    search("Search"),
  ];
  return section("Logs", tools,
    wanted.length > SOURCES_MAX && note(`Following ${SOURCES_MAX} of ${count(wanted.length)} containers, those in trouble first.`),
    lines(sources, Boolean(times)),
  );
}
