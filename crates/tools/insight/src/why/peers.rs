//! Finds pods that wait for each other: each needs another to be ready before it can become ready itself.

use coracle_api_meta::{ObjectExt as _, Value};

use super::container::{self, Container};
use super::exam::{Exam, Fault};
use super::facts::View;
use super::fields::{command_line, controller, has_ended, is_ready, label_map, name, texts};
use super::{Subject, calls};

/// The Services of one cycle.
const CYCLE_MAX: usize = 4;
const PROBES: [&str; 2] = ["startupProbe", "readinessProbe"];
const PUBLISH: &str = "`publishNotReadyAddresses: true`";

/// Returns the cause if the examined pod, which is not ready, waits for pods that wait for it.
pub fn deadlock(exam: &Exam<'_>) -> Option<Fault> {
    among_members(exam.view, exam.object).or_else(|| through_services(exam.view, exam.object))
}

/// The members of a StatefulSet find each other as `HOSTNAME.SUBDOMAIN`.
fn among_members(view: &View<'_>, pod: &Value) -> Option<Fault> {
    let subdomain = pod["spec"]["subdomain"].as_str()?;
    let waiting = container::most_telling(pod).filter(Container::has_started)?;
    let text = blocking_text(view, pod, &waiting);
    let peers = peers_in(&text, subdomain);
    let service = view.find("services", pod.namespace(), subdomain).filter(|_| !peers.is_empty())?;

    let mut summaries = Vec::new();
    let mut remedies = Vec::new();
    if is_closed(view, service) {
        summaries.push(format!("service/{subdomain} gives a pod a DNS name only once it is ready"));
        remedies.push(format!("set {PUBLISH} in service/{subdomain}"));
    }
    if let Some((set, later)) = later_member(view, pod, &peers) {
        summaries.push(format!("statefulset/{set} creates {later} only once this pod is ready"));
        remedies.push(format!("create statefulset/{set} again with `podManagementPolicy: Parallel`"));
    }
    (!remedies.is_empty())
        .then(|| Fault::new(format!("it waits for its peers, but {}", summaries.join(", and "))).remedies(remedies))
}

/// Returns each HOSTNAME of a `HOSTNAME.SUBDOMAIN`. A script may compute its end, as in `db-$i`.
fn peers_in<'a>(text: &'a str, subdomain: &str) -> Vec<&'a str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"-.${}".contains(c));
    let pairs = words.filter_map(|word| word.split_once('.'));
    pairs.filter(|(host, rest)| !host.is_empty() && rest.split('.').next() == Some(subdomain)).map(|it| it.0).collect()
}

/// Returns the pod's StatefulSet and one of `peers` that it has not created, since it starts its pods in order.
fn later_member<'a, 'b>(view: &View<'a>, pod: &Value, peers: &[&'b str]) -> Option<(&'a str, &'b str)> {
    let owner = controller(pod).filter(|owner| owner["kind"] == "StatefulSet")?;
    let set = view.find("statefulsets.apps", pod.namespace(), name(owner))?;
    if set["spec"]["podManagementPolicy"] == "Parallel" {
        return None;
    }

    let ordinal = |host: &str| host.strip_prefix(set.name())?.strip_prefix('-')?.parse::<i64>().ok();
    let end = set["spec"]["ordinals"]["start"].as_i64().unwrap_or(0) + set["spec"]["replicas"].as_i64().unwrap_or(1);
    let later = ordinal(pod.name())? + 1..end;
    let is_absent = |peer: &str| view.peek("pods", pod.namespace()).iter().all(|other| other.name() != peer);
    let peer = peers.iter().find(|peer| ordinal(peer).is_some_and(|it| later.contains(&it)) && is_absent(peer))?;
    Some((set.name(), peer))
}

fn through_services(view: &View<'_>, pod: &Value) -> Option<Fault> {
    let cycle = cycle(view, pod, pod, &mut Vec::new())?;
    let first = &cycle.first()?.object;
    let steps: Vec<&str> = cycle.iter().map(|service| service.object.as_str()).collect();
    let summary = format!(
        "it waits for {}, which sends nothing to this pod until it is ready",
        steps.join(", whose pods wait for ")
    );
    Some(
        Fault::new(summary).remedy(format!("let one side become ready without the other, or set {PUBLISH} in {first}")),
    )
}

/// Returns the Services that lead from `from` back to `start`. `seen` bounds the search.
fn cycle(view: &View<'_>, start: &Value, from: &Value, seen: &mut Vec<Subject>) -> Option<Vec<Subject>> {
    let waiting = container::most_telling(from).filter(Container::has_started)?;
    let text = blocking_text(view, from, &waiting);

    for subject in calls::needed_services(view, from, &text) {
        if seen.len() == CYCLE_MAX || seen.contains(&subject) {
            continue;
        }
        let Some(service) = view.get(&subject).ok().flatten().filter(|it| is_closed(view, it)) else { continue };
        seen.push(subject.clone());

        let pods = selected(view, service);
        let rest = match pods.iter().any(|pod| pod.uid() == start.uid()) {
            true => Some(Vec::new()),
            false => cycle(view, start, pods.first()?, seen),
        };
        if let Some(rest) = rest {
            return Some(std::iter::once(subject).chain(rest).collect());
        }
    }
    None
}

/// Returns the text that shows what a container waits for: its log, its probes, and all of an init container's settings.
fn blocking_text(view: &View<'_>, pod: &Value, waiting: &Container<'_>) -> String {
    let spec = waiting.spec;
    let mut parts: Vec<&str> = PROBES.iter().flat_map(|probe| texts(&spec[*probe]["exec"]["command"])).collect();
    if waiting.must_finish() {
        parts.extend(command_line(spec));
        parts.extend(spec["env"].items().iter().map(|variable| variable.str_at(&["value"])));
    }
    parts.extend(waiting.last_log(view, pod));
    parts.join(" ")
}

fn selected<'a>(view: &View<'a>, service: &Value) -> Vec<&'a Value> {
    let labels = label_map(&service["spec"]["selector"]);
    let pods = view.peek("pods", service.namespace()).iter();
    pods.filter(|pod| labels.matches(pod.labels()) && !has_ended(pod)).collect()
}

/// Whether the Service has pods, and publishes none because none is ready.
fn is_closed(view: &View<'_>, service: &Value) -> bool {
    let pods = selected(view, service);
    service["spec"]["publishNotReadyAddresses"] != true && !pods.is_empty() && !pods.into_iter().any(is_ready)
}
