//! The examination of one object: its faults, what it depends on, and what was and was not checked.

use coracle_api_meta::{ObjectExt as _, Value};

use super::facts::View;
use super::fields::{message, time};
use super::{Subject, access, gateway, generic, ingress, job, pod, policy, scaling, service, storage, workload};

/// For how long a restart or a warning counts against an object.
pub const RECENT_SECONDS: i64 = 600;
/// The kinds for which only an Event tells that they are set aside. Pods and routes are judged by their planners.
const MAY_BE_SET_ASIDE: [&str; 13] = [
    "CronJob",
    "DaemonSet",
    "Deployment",
    "Endpoints",
    "HorizontalPodAutoscaler",
    "Job",
    "NetworkPolicy",
    "PersistentVolumeClaim",
    "PodDisruptionBudget",
    "ReplicaSet",
    "ReplicationController",
    "Service",
    "StatefulSet",
];

/// Which users of an object a fault reaches, or which faults reach a user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Reach {
    /// Whatever is served.
    #[default]
    Traffic,
    /// Connections to this port of a Service.
    Port(i64),
    /// The object itself and its owners. What it serves still works.
    Object,
}

impl Reach {
    /// Whether a user with this interest is hit by a fault.
    pub fn includes(self, fault: Self) -> bool {
        match (self, fault) {
            (Self::Port(used), Self::Port(broken)) => used == broken,
            (user, fault) => user == Self::Object || fault != Self::Object,
        }
    }
}

/// One thing that is wrong with an object.
#[derive(Debug, Clone, Default)]
pub struct Fault {
    /// Continues a sentence that begins with the object.
    pub summary: String,
    pub details: Vec<String>,
    pub remedies: Vec<String>,
    /// The object whose faults explain this one, and which of them do.
    pub cause: Option<(Subject, Reach)>,
    /// It is a fault only if the cause has one.
    pub is_conditional: bool,
    /// Somebody probably wants it so, as with a suspended CronJob.
    pub is_deliberate: bool,
    pub reach: Reach,
    /// The other end of the link that is broken.
    pub towards: Option<Subject>,
}

impl Fault {
    pub fn new(summary: impl Into<String>) -> Self {
        Self { summary: summary.into(), ..Self::default() }
    }

    pub fn details(mut self, details: impl IntoIterator<Item = String>) -> Self {
        self.details.extend(details.into_iter().filter(|detail| !detail.is_empty()));
        self
    }

    pub fn remedy(self, remedy: impl Into<String>) -> Self {
        self.remedies([remedy])
    }

    pub fn remedies(mut self, remedies: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.remedies.extend(remedies.into_iter().map(Into::into).filter(|remedy: &String| !remedy.is_empty()));
        self
    }

    pub fn because(self, cause: Subject) -> Self {
        Self { cause: Some((cause, Reach::Object)), ..self }
    }

    /// Continues the summary with that of a cause in the same object, whose remedies replace those of the symptom.
    pub fn explained_by(self, cause: Self) -> Self {
        let summary = format!("{}, because {}", self.summary, cause.summary);
        Self { summary, remedies: cause.remedies, ..self }.details(cause.details)
    }

    /// Makes this a fault only if `cause` has one within `interest`.
    pub fn if_broken(self, cause: Subject, interest: Reach) -> Self {
        Self { cause: Some((cause, interest)), is_conditional: true, ..self }
    }

    pub fn deliberate(self) -> Self {
        Self { is_deliberate: true, ..self }
    }

    pub fn reach(self, reach: Reach) -> Self {
        Self { reach, ..self }
    }

    pub fn towards(self, other: Subject) -> Self {
        Self { towards: Some(other), ..self }
    }
}

/// Something that could not be checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gap {
    pub text: String,
    /// Without it the object cannot be called healthy.
    pub is_essential: bool,
}

/// Whether the examined object is there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Presence {
    #[default]
    Found,
    Missing,
    Unreadable,
}

#[derive(Debug, Default)]
pub struct Examination {
    pub kind: String,
    pub presence: Presence,
    /// Its state, for when it has no fault.
    pub summary: String,
    /// The most telling one is first.
    pub faults: Vec<Fault>,
    /// The objects that it sends traffic to, owns or mounts, each with a label.
    pub links: Vec<(Subject, String)>,
    /// The name of its controller, whose pods tend to fail alike.
    pub owner: Option<String>,
    pub checked: Vec<String>,
    pub gaps: Vec<Gap>,
    /// What is doubtful or past, and no fault.
    pub notes: Vec<String>,
    /// It runs an image that has been replaced, so a survey shows its notes too.
    pub is_outdated: bool,
}

impl Examination {
    pub fn dependencies(&self) -> impl Iterator<Item = &Subject> {
        let causes = self.faults.iter().filter_map(|fault| Some(&fault.cause.as_ref()?.0));
        self.links.iter().map(|(subject, _)| subject).chain(causes)
    }
}

/// An examination in progress.
pub struct Exam<'a> {
    pub view: &'a View<'a>,
    pub object: &'a Value,
    pub result: Examination,
}

pub fn examine<'a>(view: &'a View<'a>, subject: &Subject) -> Examination {
    let kind = view.discovery.find(&subject.resource).map(|resource| resource.kind.clone()).unwrap_or_default();
    let mut result = Examination { kind, ..Examination::default() };
    let object = match view.get(subject) {
        Ok(Some(object)) => object,
        Ok(None) => {
            return Examination {
                presence: Presence::Missing,
                faults: vec![generic::missing(view, subject)],
                ..result
            };
        }
        Err(reason) => {
            // A pod that runs shows that these are there.
            let is_essential = !["secrets", "configmaps"].contains(&subject.resource.as_str());
            result.gaps.push(Gap { text: format!("{}: {reason}", subject.object), is_essential });
            return Examination { presence: Presence::Unreadable, summary: "cannot be read".to_owned(), ..result };
        }
    };
    let mut exam = Exam { view, object, result };
    let check: fn(&mut Exam<'_>) = match subject.resource.as_str() {
        "namespaces" => generic::namespace,
        _ if object.is_deleting() => generic::deletion,
        "pods" => pod::examine,
        "nodes" => generic::node,
        "services" => service::examine,
        "configmaps" | "secrets" => generic::data,
        "persistentvolumeclaims" => storage::claim,
        "persistentvolumes" => storage::volume,
        "resourcequotas" => scaling::quota,
        "horizontalpodautoscalers.autoscaling" => scaling::autoscaler,
        "poddisruptionbudgets.policy" => scaling::budget,
        "deployments.apps" => workload::deployment,
        "replicasets.apps" | "statefulsets.apps" | "daemonsets.apps" | "replicationcontrollers" => workload::set,
        "jobs.batch" => job::job,
        "cronjobs.batch" => job::cron_job,
        "ingresses.networking.k8s.io" => ingress::examine,
        "networkpolicies.networking.k8s.io" => policy::examine,
        "gateways.gateway.networking.k8s.io" => gateway::gateway,
        name if name.ends_with("routes.gateway.networking.k8s.io") => gateway::route,
        name if name.ends_with("bindings.rbac.authorization.k8s.io") => access::binding,
        name if name.ends_with("roles.rbac.authorization.k8s.io") => access::role,
        name if name.ends_with("webhookconfigurations.admissionregistration.k8s.io") => access::webhooks,
        _ => generic::any,
    };
    check(&mut exam);
    if MAY_BE_SET_ASIDE.contains(&exam.result.kind.as_str()) {
        pod::check_template_node(&mut exam);
        set_aside(&mut exam);
    }
    exam.result
}

/// Reports first that a component skips this version of the object, because the other faults follow from that.
fn set_aside(exam: &mut Exam<'_>) {
    // Not being allowed to read Events is a gap only where another check needs them.
    if exam.view.list("events", exam.namespace()).is_err() {
        return;
    }

    let applies = |event: &&Value| [coracle_budget::SET_ASIDE, "TooManyPorts"].contains(&event.str_at(&["reason"]));
    let Some(event) = exam.events().into_iter().rfind(applies) else { return };
    if event["involvedObject"]["resourceVersion"] == exam.object.resource_version() {
        let fault = Fault::new(format!("is set aside: {}", message(event)));
        exam.result.faults.insert(0, fault.remedy("make the object smaller, or split it into several"));
    } else if exam.view.age(last_seen(event)).is_none_or(|age| age <= RECENT_SECONDS) {
        // An Event that repeats keeps the version that it first named, so this one may still hold.
        exam.note(format!("was recently set aside: {}", message(event)));
    }
}

impl<'a> Exam<'a> {
    pub fn namespace(&self) -> &'a str {
        self.object.namespace()
    }

    /// Names an object in the same namespace.
    pub fn neighbor(&self, resource: &str, name: &str) -> Subject {
        self.view.subject(resource, self.namespace(), name)
    }

    pub fn state(&mut self, summary: impl Into<String>) {
        self.result.summary = summary.into();
    }

    pub fn fault(&mut self, fault: Fault) {
        self.result.faults.push(fault);
    }

    pub fn link(&mut self, to: &Subject, label: impl Into<String>) {
        let link = (to.clone(), label.into());
        if !self.result.links.contains(&link) {
            self.result.links.push(link);
        }
    }

    pub fn checked(&mut self, what: impl Into<String>) {
        self.result.checked.push(what.into());
    }

    pub fn note(&mut self, note: impl Into<String>) {
        self.result.notes.push(note.into());
    }

    /// Records a check that could not be made, and without which the object cannot be called healthy.
    pub fn unknown(&mut self, text: String) {
        self.result.gaps.push(Gap { text, is_essential: true });
    }

    /// Records a lesser check that could not be made.
    pub fn skipped(&mut self, text: String) {
        self.result.gaps.push(Gap { text, is_essential: false });
    }

    /// Lists objects without which the object cannot be called healthy.
    pub fn list(&mut self, resource: &str, namespace: &str) -> Option<&'a [Value]> {
        let listed = self.view.list(resource, namespace);
        listed.inspect_err(|reason| self.unknown(unlisted(resource, namespace, reason))).ok()
    }

    /// Returns the object's events, oldest first.
    pub fn events(&mut self) -> Vec<&'a Value> {
        // Those of cluster-scoped objects are in the default namespace.
        let namespace = Some(self.namespace()).filter(|it| !it.is_empty()).unwrap_or("default");
        let listed = self.view.list("events", namespace);
        let all = listed.inspect_err(|reason| self.skipped(unlisted("events", namespace, reason))).unwrap_or_default();
        // The names of events begin with the name of their object.
        let name = self.object.name();
        let named = all[all.partition_point(|event| event.name() < name)..].iter();
        let named = named.take_while(|event| event.name().starts_with(name));
        let mut events: Vec<&Value> = named.filter(|it| it["involvedObject"]["uid"] == self.object.uid()).collect();
        events.sort_by_key(|event| (time(last_seen(event)), event.resource_version().parse::<u64>().ok()));
        events
    }

    /// Returns the latest Warning event of each reason that is at most `seconds` old, as `Reason: message`.
    pub fn warnings(&mut self, seconds: i64) -> Vec<String> {
        let mut reasons = Vec::new();
        let mut lines = Vec::new();
        for event in self.events().into_iter().rev().filter(|event| event["type"] == "Warning") {
            if self.view.age(last_seen(event)).is_none_or(|age| age <= seconds) && !reasons.contains(&&event["reason"])
            {
                reasons.push(&event["reason"]);
                lines.insert(0, event_line(event));
            }
        }
        lines
    }
}

pub fn unlisted(resource: &str, namespace: &str, reason: &str) -> String {
    let resource = resource.split('.').next().unwrap_or_default();
    format!("{resource}{}{namespace}: {reason}", if namespace.is_empty() { "" } else { " in namespace " })
}

/// Returns the field that says when an event last happened.
pub fn last_seen(event: &Value) -> &Value {
    let fields = [&event["series"]["lastObservedTime"], &event["lastTimestamp"], &event["eventTime"]];
    fields.into_iter().find(|field| !field.is_null()).unwrap_or(&event["metadata"]["creationTimestamp"])
}

pub fn event_line(event: &Value) -> String {
    format!("{}: {}", event.str_at(&["reason"]), message(event).trim_end())
}
