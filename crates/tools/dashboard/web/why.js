// What `coracle why` says: of one object, and of the namespace or cluster.

import { SLOW_MS, about, loaded, remote } from "./api.js";
import { h, href, note, section } from "./dom.js";
import { linkTo } from "./lists.js";
import { count } from "./model.js";
import { cluster } from "./store.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {{object: string, namespace: string, resource: string, name: string}} Named */
/** @typedef {Named & {summary: string, details: string[], remedies: string[]}} Finding */

/** A diagnosis connects to the ports of pods. */
export const DIAGNOSE_EVERY_MS = 10_000;
const AFFECTED_MAX = 20;
const CAUSES_MAX = 3;

/** @type {(named: Named) => Child} */
const link = (named) => (cluster.resources.has(named.resource) ? h("a", { href: linkTo(named) }, named.object) : named.object);

/** Shows what is between backticks as code. @type {(text: string) => Child[]} */
const prose = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", {}, part) : part));

/** @type {(title: string, texts: string[], name?: string) => Child} */
const bullets = (title, texts, name = "div") => texts.length > 0 && h(name, {}, h("h3", {}, title), h("ul", {}, texts.map((text) => h("li", {}, prose(text)))));

/** @type {(findings: Finding[], tone: string) => Child[]} */
function chain(findings, tone) {
  const item = (/** @type {Finding} */ finding, /** @type {number} */ index) =>
    h("li", {}, index > 0 && "because ", h("strong", {}, link(finding)), prose(` ${finding.summary}`), finding.details.length > 0 && h("pre", {}, finding.details.join("\n")));
  const remedies = findings.findLast((finding) => finding.remedies.length > 0)?.remedies ?? [];
  return [h("ol.chain", { class: tone }, findings.map(item)), bullets("What would help", remedies, "div.remedies")];
}

/** @type {(subject: import("./detail.js").Subject) => Child} */
export function whySection(subject) {
  const every = subject.row?.tone === "busy" ? SLOW_MS : DIAGNOSE_EVERY_MS;
  return section("Why", [], loaded(remote(about("why", subject), every), ({ healthy, verdict, chain: first, others = [], checked = [], unchecked = [], notes = [] }) => [
    ...[first, ...others].flatMap((findings) => chain(findings, healthy ? "good" : verdict === "unknown" ? "idle" : "bad")),
    bullets("Also", notes),
    verdict !== "broken" && bullets("Checked", checked, "div.note"),
    bullets("Not checked", unchecked, "div.note"),
  ]));
}

const survey = () => remote(`/problems?${new URLSearchParams({ namespace: cluster.namespace })}`, DIAGNOSE_EVERY_MS);

/** The first root causes, for the overview. */
export function causesSection() {
  /** @type {{cause: Finding}[]} */
  const problems = survey().data?.problems ?? [];
  const line = (/** @type {{cause: Finding}} */ { cause }) =>
    h("p", {}, cause.namespace && h("span.note", {}, `${cause.namespace} `), h("strong", {}, link(cause)), prose(` ${cause.summary}`));
  return problems.length > 0 && section("Causes", [h("a", { href: href({ view: "problems" }) }, `Show all ${count(problems.length)}`)], problems.slice(0, CAUSES_MAX).map(line));
}

export function problemsView() {
  const problem = (/** @type {{cause: Finding, affected: Named[]}} */ { cause, affected }) =>
    h("article.card", {},
      cause.namespace && !cluster.namespace && h("h3", {}, cause.namespace),
      chain([cause], "bad"),
      affected.length > 0 && h("p.keys", {}, h("span.note", {}, "Affects"), affected.slice(0, AFFECTED_MAX).map((one) => h("span", {}, link(one))),
        affected.length > AFFECTED_MAX && h("span.note", {}, `and ${count(affected.length - AFFECTED_MAX)} more`)),
    );
  return h("div.stack", {}, h("h1", {}, "Problems"), loaded(survey(), ({ problems, examined, unchecked, notes = [] }) => [
    note(`${count(problems.length)} root ${problems.length === 1 ? "cause" : "causes"} among ${count(examined)} objects.`),
    ...problems.map(problem),
    bullets("Also", notes),
    bullets("Not checked", unchecked, "div.note"),
  ]));
}
