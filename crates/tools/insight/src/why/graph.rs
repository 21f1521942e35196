//! An application as nodes and links, from its entry points to its pods and volumes.

use std::collections::{HashMap, HashSet};

use coracle_api_meta::{ObjectExt as _, Value};
use serde::Serialize;

use super::exam::{Examination, Presence, examine};
use super::facts::View;
use super::fetch::{Examined, Roots};
use super::fields::{controller, label_map};
use super::{Subject, gateway, ingress, references};

const OWNERS_MAX: usize = 3;
const ENTRY_POINTS_MAX: usize = 32;

/// The objects of an application, and how they are connected.
#[derive(Debug, Serialize)]
pub struct Graph {
    /// ReplicaSets of Deployments are left out, unless one is a cause.
    pub nodes: Vec<Node>,
    /// Each leads to a column that is not further left.
    pub links: Vec<Link>,
}

/// An object in a [`Graph`].
#[derive(Debug, Serialize)]
pub struct Node {
    /// Unique in the graph.
    pub id: String,
    /// The object.
    #[serde(flatten)]
    pub subject: Subject,
    /// Such as `Deployment`.
    pub kind: String,
    /// 0 for Gateways and classes, 1 routes and Ingresses, 2 Services, 3 workloads, 4 pods, 5 what pods use.
    pub column: u8,
    /// Whether it works.
    pub state: State,
    /// Its state or its first fault, in one line.
    pub summary: String,
}

/// Whether the object of a [`Node`] works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// No fault was found.
    Healthy,
    /// It does not work because of another object.
    Affected,
    /// It is a root cause.
    Broken,
    /// Another object names it, and it does not exist.
    Missing,
    /// It could not be checked.
    Unknown,
}

/// Traffic, ownership or use.
#[derive(Debug, Serialize)]
pub struct Link {
    /// The ID of a node.
    pub from: String,
    /// The ID of a node.
    pub to: String,
    /// Such as a path or a port. May be empty.
    pub label: String,
    /// What is wrong, if this link is broken.
    pub problem: Option<String>,
}

/// Returns an object, and after it the Services, Ingresses and routes that lead to it.
pub(super) fn with_entry_points(view: &View<'_>, subject: &Subject) -> Roots {
    let mut subjects = vec![subject.clone()];
    let namespace = subject.namespace.as_str();
    let Ok(Some(object)) = view.get(subject) else { return Roots { subjects, gaps: Vec::new() } };
    let mut services = Vec::from_iter((subject.resource == "services").then_some(object));
    let pod = if subject.resource == "pods" { object } else { &object["spec"]["template"] };
    if let Some(labels) = pod.labels() {
        let selects = |service: &&Value| label_map(&service["spec"]["selector"]).matches(Some(labels));
        services.extend(view.peek("services", namespace).iter().filter(selects));
    }
    subjects.extend(services.iter().map(|service| view.subject_of(service)).filter(|service| service != subject));
    let is_ours = |name: &str| services.iter().any(|service| service.name() == name);
    for resource in ["ingresses.networking.k8s.io"].iter().chain(gateway::ROUTES).filter(|_| !services.is_empty()) {
        let leads_here = |entry: &&Value| {
            let mut references = entry["spec"]["rules"].items().iter().flat_map(|rule| rule["backendRefs"].items());
            ingress::backends(entry).iter().any(|(_, backend)| is_ours(backend.str_at(&["service", "name"])))
                || references.any(|backend| is_ours(backend.str_at(&["name"])))
        };
        subjects.extend(view.peek(resource, namespace).iter().filter(leads_here).map(|it| view.subject_of(it)));
    }
    subjects.truncate(ENTRY_POINTS_MAX);
    Roots { subjects, gaps: Vec::new() }
}

/// Like [`with_entry_points`], and adds the workloads of the pods, and for a volume the pods that use it.
pub(super) fn application(view: &View<'_>, subject: &Subject) -> Roots {
    let mut roots = with_entry_points(view, subject);
    if ["persistentvolumeclaims", "configmaps", "secrets"].contains(&subject.resource.as_str()) {
        let users = view.peek("pods", &subject.namespace).iter().filter(|pod| {
            references::of(&pod["spec"]).iter().any(|it| it.resource == subject.resource && it.name == subject.name)
        });
        for pod in users.take(ENTRY_POINTS_MAX) {
            roots.subjects.extend(with_entry_points(view, &view.subject_of(pod)).subjects);
        }
    }
    let mut queue = roots.subjects.clone();
    let mut seen = HashSet::new();
    while let Some(subject) = queue.pop() {
        if subject.resource == "pods" {
            roots.subjects.extend(view.get(&subject).ok().flatten().and_then(|pod| workload_of(view, pod)));
        } else if seen.insert(subject.clone()) {
            queue.extend(examine(view, &subject).links.into_iter().map(|(to, _)| to));
        }
    }
    roots
}

/// Returns the workload that a pod belongs to, as far up as can be read.
fn workload_of(view: &View<'_>, pod: &Value) -> Option<Subject> {
    let mut workload = None;
    let mut object = Some(pod);
    for _ in 0..OWNERS_MAX {
        let Some(owner) = object.and_then(controller).filter(|it| matches!(it.api_version(), "apps/v1" | "batch/v1"))
        else {
            break;
        };
        let subject = view.referent(owner, pod.namespace(), super::fields::name(owner));
        object = view.get(&subject).ok().flatten();
        workload = object.map(|_| subject).or(workload);
    }
    workload
}

fn id(subject: &Subject) -> String {
    format!("{}/{}/{}", subject.resource, subject.namespace, subject.name)
}

fn column(kind: &str) -> u8 {
    match kind {
        "Gateway" | "GatewayClass" | "IngressClass" => 0,
        kind if kind == "Ingress" || kind.ends_with("Route") => 1,
        "Service" => 2,
        "Pod" => 4,
        "PersistentVolumeClaim" | "PersistentVolume" | "ConfigMap" | "Secret" | "ServiceAccount" | "StorageClass" => 5,
        _ => 3,
    }
}

impl Graph {
    pub(super) fn of(examined: &Examined) -> Self {
        let mut graph = Self { nodes: Vec::new(), links: Vec::new() };
        let mut queue = examined.roots.subjects.iter().rev().collect::<Vec<_>>();
        let mut seen = HashSet::new();
        while let Some(subject) = queue.pop() {
            let Some(examination) = examined.all.get(subject).filter(|_| seen.insert(subject)) else { continue };
            graph.nodes.push(node(examined, subject, examination));
            for (to, label) in links(examined, examination) {
                let Some(target) = examined.all.get(to) else { continue };
                let own = examination.faults.iter().find(|fault| fault.towards.as_ref() == Some(to));
                let missing = (target.presence == Presence::Missing).then(|| format!("{} does not exist", to.object));
                let problem = own.map(|fault| fault.summary.clone()).or(missing);
                // An Ingress names its class, and a route its Gateway, but traffic flows the other way.
                let is_reversed = column(&target.kind) < column(&examination.kind).min(2);
                let (from, next) = if is_reversed { (id(to), id(subject)) } else { (id(subject), id(to)) };
                graph.links.push(Link { from, to: next, label: label.to_owned(), problem });
                queue.push(to);
            }
        }
        graph.route_through_workloads();
        graph
    }

    /// Replaces the links from a Service to the pods of a workload by one link to the workload.
    fn route_through_workloads(&mut self) {
        let columns: HashMap<&str, u8> = self.nodes.iter().map(|node| (node.id.as_str(), node.column)).collect();
        let joins = |link: &Link, from: u8| {
            (columns.get(link.from.as_str()), columns.get(link.to.as_str())) == (Some(&from), Some(&4))
        };
        let owners: HashMap<String, String> =
            self.links.iter().filter(|link| joins(link, 3)).map(|link| (link.to.clone(), link.from.clone())).collect();
        for link in self.links.iter_mut().filter(|link| joins(link, 2)) {
            link.to = owners.get(&link.to).unwrap_or(&link.to).clone();
        }
        self.links
            .sort_by_key(|link| (link.from.clone(), link.to.clone(), link.problem.is_none(), link.label.is_empty()));
        self.links.dedup_by(|later, first| {
            let is_same = (&later.from, &later.to) == (&first.from, &first.to);
            if is_same && !later.label.is_empty() && !first.label.contains(&later.label) {
                first.label = format!("{}, {}", first.label, later.label).trim_start_matches(", ").to_owned();
            }
            is_same
        });
    }
}

/// Returns the links of an object, with a ReplicaSet replaced by its pods unless it is a cause itself.
fn links<'a>(examined: &'a Examined, examination: &'a Examination) -> Vec<(&'a Subject, &'a str)> {
    let mut found = Vec::new();
    for (to, label) in &examination.links {
        let is_passed = |it: &&Examination| {
            examination.kind == "Deployment" && it.kind == "ReplicaSet" && it.faults.iter().all(|it| it.cause.is_some())
        };
        match examined.all.get(to).filter(is_passed) {
            Some(set) => found.extend(set.links.iter().map(|(to, label)| (to, label.as_str()))),
            None => found.push((to, label.as_str())),
        }
    }
    found
}

fn node(examined: &Examined, subject: &Subject, examination: &Examination) -> Node {
    let chains = examined.chains(subject);
    let shown = chains.iter().find(|chain| chain.len() == 1).or(chains.first());
    let state = match (examination.presence, shown.map(Vec::len)) {
        (Presence::Missing, _) => State::Missing,
        (_, Some(1)) => State::Broken,
        (_, Some(_)) => State::Affected,
        (Presence::Found, None) if examination.gaps.iter().all(|gap| !gap.is_essential) => State::Healthy,
        (_, None) => State::Unknown,
    };
    let summary = shown.and_then(|chain| chain.first()).map_or(&examination.summary, |(_, fault)| &fault.summary);
    let kind = examination.kind.clone();
    Node { id: id(subject), subject: subject.clone(), column: column(&kind), kind, state, summary: summary.clone() }
}
