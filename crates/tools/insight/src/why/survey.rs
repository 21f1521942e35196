//! All that is wrong in a namespace or in the cluster, by root cause.

use std::collections::HashMap;
use std::fmt;

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_problems::Severity;
use serde::Serialize;

use super::exam::{Gap, unlisted};
use super::facts::View;
use super::fetch::{Examined, Roots};
use super::fields::{controller, listed};
use super::report::{gap_lines, lines, section};
use super::{Finding, Subject, Verdict};
use crate::counted;

/// Entry points come first, so that they lead the lists of affected objects.
const NAMESPACED: &[&str] = &[
    "gateways.gateway.networking.k8s.io",
    "httproutes.gateway.networking.k8s.io",
    "grpcroutes.gateway.networking.k8s.io",
    "tlsroutes.gateway.networking.k8s.io",
    "ingresses.networking.k8s.io",
    "services",
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "cronjobs.batch",
    "jobs.batch",
    "replicasets.apps",
    "replicationcontrollers",
    "pods",
    "persistentvolumeclaims",
    "horizontalpodautoscalers.autoscaling",
    "poddisruptionbudgets.policy",
    "networkpolicies.networking.k8s.io",
    "resourcequotas",
];
/// An ordinary user may not list these, and their faults show in pods too.
const OPTIONAL: &[&str] = &["rolebindings.rbac.authorization.k8s.io", "roles.rbac.authorization.k8s.io"];
const CLUSTER_SCOPED: &[&str] = &[
    "nodes",
    "namespaces",
    "persistentvolumes",
    "apiservices.apiregistration.k8s.io",
    "validatingwebhookconfigurations.admissionregistration.k8s.io",
    "mutatingwebhookconfigurations.admissionregistration.k8s.io",
];
/// Their examinations cover what they own.
const OWNERS: &[&str] =
    &["Deployment", "ReplicaSet", "StatefulSet", "DaemonSet", "CronJob", "Job", "ReplicationController"];

/// The problems of a namespace or a cluster.
#[derive(Debug, Serialize)]
pub struct Survey {
    /// Whether the verdict is `healthy`.
    pub healthy: bool,
    /// Tells a broken cluster from one that could not be checked.
    pub verdict: Verdict,
    /// The number of objects that were examined.
    pub examined: usize,
    /// Those that affect the most objects are first.
    pub problems: Vec<Problem>,
    /// What could not be checked, and why.
    pub unchecked: Vec<String>,
    /// What does not run because somebody wants it so, such as a suspended CronJob.
    pub notes: Vec<String>,
}

/// A root cause.
#[derive(Debug, Serialize)]
pub struct Problem {
    /// What is wrong, and what would help.
    pub cause: Finding,
    /// The other objects that do not work because of it.
    pub affected: Vec<Subject>,
}

/// Returns the objects to examine in a namespace, or in the cluster if it is empty.
pub(super) fn members(view: &View<'_>, namespace: &str) -> Roots {
    let mut roots = Roots::default();
    let cluster_scoped = CLUSTER_SCOPED.iter().filter(|_| namespace.is_empty());
    for resource in NAMESPACED.iter().chain(OPTIONAL).chain(cluster_scoped) {
        match view.list(resource, namespace) {
            Ok(objects) => {
                let subjects = objects.iter().filter(|object| stands_alone(object));
                roots.subjects.extend(subjects.map(|it| view.subject(resource, it.namespace(), it.name())));
            }
            Err(reason) => {
                let is_essential = !OPTIONAL.contains(resource) && !resource.contains(".gateway.");
                roots.gaps.push(Gap { text: unlisted(resource, namespace, reason), is_essential });
            }
        }
    }
    if namespace.is_empty() {
        // One request instead of one for each namespace.
        for resource in ["events", "endpointslices.discovery.k8s.io"] {
            view.peek(resource, "");
        }
    } else if view.find("namespaces", "", namespace).is_some_and(coracle_api_meta::Value::is_deleting) {
        roots.subjects.push(view.subject("namespaces", "", namespace));
    }
    // Custom resources often explain what their operators have not made.
    let custom = view.discovery.preferred().into_iter().filter(|resource| {
        let has = |list: &[String], word: &str| list.iter().any(|it| it == word);
        let is_custom = resource.gvr.group.contains('.') && !resource.gvr.group.ends_with(".k8s.io");
        is_custom && resource.namespaced && has(&resource.subresources, "status") && has(&resource.verbs, "list")
    });
    for resource in custom {
        let name = Subject::new(resource, "", "").resource;
        match view.list(&name, namespace) {
            Ok(objects) => {
                let reporting = objects.iter().filter(|object| object["status"].get("conditions").is_some());
                roots.subjects.extend(reporting.map(|it| Subject::new(resource, it.namespace(), it.name())));
            }
            Err(reason) => roots.gaps.push(Gap { text: unlisted(&name, namespace, reason), is_essential: false }),
        }
    }
    roots
}

fn stands_alone(object: &Value) -> bool {
    match object.kind() {
        // An active one stands for its objects, which are listed.
        "Namespace" => object.is_deleting(),
        // The bindings that come with a cluster name ServiceAccounts that it may never need.
        "Role" | "RoleBinding" => object["metadata"]["labels"].get("kubernetes.io/bootstrapping").is_none(),
        "APIService" => object["spec"].get("service").is_some_and(|service| !service.is_null()),
        "Pod" | "ReplicaSet" | "Job" if !object.is_deleting() => {
            controller(object).is_none_or(|owner| !OWNERS.contains(&owner.kind()) || owner.api_version().contains('.'))
        }
        _ => true,
    }
}

impl Survey {
    pub(super) fn of(examined: &Examined) -> Self {
        let mut problems = Vec::<Problem>::new();
        let mut places = HashMap::new();
        let mut notes = Vec::new();
        for chain in examined.roots.subjects.iter().flat_map(|subject| examined.chains(subject)) {
            let Some(&(subject, fault)) = chain.last() else { continue };
            if chain.iter().all(|(_, fault)| fault.is_deliberate) {
                notes.push((examined.cause_key(&chain), format!("{} {}", subject.seen_from(""), fault.summary)));
                continue;
            }
            let place = *places.entry(examined.cause_key(&chain)).or_insert_with(|| {
                problems.push(Problem { cause: Finding::new(subject, fault), affected: Vec::new() });
                problems.len() - 1
            });
            let Problem { cause, affected } = &mut problems[place];
            for (subject, fault) in chain.iter().rev() {
                if cause.remedies.is_empty() {
                    cause.remedies.clone_from(&fault.remedies);
                }
                if **subject != cause.subject && !affected.contains(subject) {
                    affected.push((*subject).clone());
                }
            }
        }
        let mut notes: Vec<String> =
            notes.into_iter().filter(|it| !places.contains_key(&it.0)).map(|it| it.1).collect();
        let outdated: std::collections::BTreeMap<_, _> = examined.all.iter().filter(|(_, it)| it.is_outdated).collect();
        for (subject, examination) in outdated {
            notes.extend(examination.notes.iter().map(|note| format!("{} {note}", subject.seen_from(""))));
        }
        let rank = |subject: &Subject| NAMESPACED.iter().position(|resource| *resource == subject.resource);
        problems.iter_mut().for_each(|problem| problem.affected.sort_by_key(rank));
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.affected.len()));
        let all = examined.reachable(&examined.roots.subjects).into_iter().filter_map(|it| examined.all.get(it));
        let gaps: Vec<&Gap> = examined.roots.gaps.iter().chain(all.flat_map(|it| &it.gaps)).collect();
        let verdict = Verdict::of(!problems.is_empty(), &gaps);
        let healthy = verdict == Verdict::Healthy;
        let unchecked = gap_lines(gaps);
        Self { healthy, verdict, examined: examined.all.len(), problems, unchecked, notes: lines(&notes) }
    }

    /// Adds what the control plane has published, unless the examination of its subject has found the cause.
    pub(super) fn add_control_plane(&mut self, published: &[coracle_problems::Problem]) {
        let object = "the control plane".to_owned();
        let subject = Subject { object, ..Subject::default() };
        for problem in published {
            let is_subject = |known: &Subject| known.object == problem.subject;
            if self.problems.iter().any(|it| is_subject(&it.cause.subject) || it.affected.iter().any(is_subject)) {
                continue;
            }

            match problem.severity {
                Severity::Error => {
                    let cause = Finding::new(&subject, &super::helpers::fault(problem));
                    self.problems.insert(0, Problem { cause, affected: Vec::new() });
                    self.verdict = Verdict::Broken;
                    self.healthy = false;
                }
                Severity::Warning => self.notes.push(problem.to_string()),
                Severity::Unknown => self.unchecked.push(problem.to_string()),
            }
        }
    }
}

impl fmt::Display for Survey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let objects = counted(self.examined, "object");
        match self.verdict {
            Verdict::Healthy => writeln!(f, "no fault was found in {objects}.")?,
            Verdict::Unknown => writeln!(f, "no fault was found in {objects}, but not all could be checked.")?,
            Verdict::Broken => writeln!(f, "{} in {objects}.", counted(self.problems.len(), "problem"))?,
        }
        for Problem { cause, affected } in &self.problems {
            writeln!(f, "\n{} {}", cause.subject.seen_from(""), cause.summary)?;
            cause.details.iter().flat_map(|detail| detail.lines()).try_for_each(|line| writeln!(f, "    {line}"))?;
            if !affected.is_empty() {
                writeln!(f, "  Affects {}", listed(affected.iter().map(|it| it.seen_from(&cause.subject.namespace))))?;
            }
            cause.remedies.iter().try_for_each(|remedy| writeln!(f, "  - {remedy}"))?;
        }
        section(f, "Not checked", &self.unchecked)?;
        section(f, "Notes", &self.notes)
    }
}
