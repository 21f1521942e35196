// What `coracle why` says: of one object, and of the namespace or cluster.

import { SLOW_MS, about, loaded, remote } from "./api.js";
import { h, href, note, section } from "./dom.js";
import { linkTo } from "./lists.js";
import { WORKLOADS, count, isStarting } from "./model.js";
import { cluster, podsOwnedBy, rowsWith } from "./store.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {{object: string, namespace: string, resource: string, name: string}} Named */
/** @typedef {Named & {summary: string, details: string[], remedies: string[]}} Finding */
/** @typedef {{cause: Finding, affected: Named[]}} Problem */

/** A diagnosis connects to the ports of pods. */
export const DIAGNOSE_EVERY_MS = 10_000;
const AFFECTED_MAX = 20;
const CAUSES_MAX = 3;
/** The kinds that are not ready for a moment whenever a pod starts. */
const START_WITH_PODS = ["pods", "persistentvolumeclaims", "replicasets.apps", ...WORKLOADS];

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

/** @type {(named: Named) => import("./model.js").Row | undefined} */
const rowOf = ({ resource, namespace, name }) => rowsWith(resource, "name", name).find((row) => row.namespace === namespace);

/** @type {(problem: Problem) => boolean} */
function isOnlyStarting({ cause, affected }) {
  if (!START_WITH_PODS.includes(cause.resource)) return false;
  const own = rowOf(cause);
  const named = [cause, ...affected].flatMap((one) => (one.resource === "pods" && rowOf(one)) || []);
  const pods = own && named.length === 0 ? podsOwnedBy(own.uid) : named;
  return own?.tone !== "bad" && pods.length > 0 && pods.every((pod) => isStarting(pod, Date.now()));
}

/** Shows the survey, in which the problems of pods that are only starting are apart. @param {(survey: any) => Child[]} show */
const survey = (show) =>
  loaded(remote(`/problems?${new URLSearchParams({ namespace: cluster.namespace })}`, DIAGNOSE_EVERY_MS), (found) => {
    const starting = new Set(found.problems.filter(isOnlyStarting));
    return show({ ...found, problems: found.problems.filter((/** @type {Problem} */ one) => !starting.has(one)), starting: [...starting] });
  });

/** @type {(survey: {problems: Problem[], starting: Problem[], examined: number, verdict: string}) => Child} */
function outcome({ problems, starting, examined, verdict }) {
  const found = problems.length === 0 ? "No problem was found" : `${count(problems.length)} root ${problems.length === 1 ? "cause" : "causes"}`;
  const gap = verdict === "unknown" ? ", but not all could be checked" : "";
  return note(`${found} among ${count(examined)} objects${gap}.${starting.length > 0 ? " Some pods are still starting." : ""}`);
}

/** The first root causes, for the overview. A Service or an Ingress can be broken while every count is green. */
export function causesSection() {
  const line = (/** @type {Problem} */ { cause }) =>
    h("p", {}, cause.namespace && h("span.note", {}, `${cause.namespace} `), h("strong", {}, link(cause)), prose(` ${cause.summary}`));
  return section("Causes", [h("a", { href: href({ view: "problems" }) }, "Show all")], survey((found) => [
    found.problems.length > 0 && h("div.chain.bad", {}, found.problems.slice(0, CAUSES_MAX).map(line)),
    outcome(found),
  ]));
}

export function problemsView() {
  const card = (/** @type {string} */ tone) => (/** @type {Problem} */ { cause, affected }) =>
    h("article.card", {},
      cause.namespace && !cluster.namespace && h("h3", {}, cause.namespace),
      chain([cause], tone),
      affected.length > 0 && h("p.keys", {}, h("span.note", {}, "Affects"), affected.slice(0, AFFECTED_MAX).map((one) => h("span", {}, link(one))),
        affected.length > AFFECTED_MAX && h("span.note", {}, `and ${count(affected.length - AFFECTED_MAX)} more`)),
    );
  return h("div.stack", {}, h("h1", {}, "Problems"), survey((found) => [
    outcome(found),
    ...found.problems.map(card("bad")),
    found.starting.length > 0 && h("h2", {}, "Still starting"),
    ...found.starting.map(card("busy")),
    bullets("Also", found.notes ?? []),
    bullets("Not checked", found.unchecked, "div.note"),
  ]));
}
