//! The users' work that fails, for `coracle status`: pods that do not run, workloads that cannot create pods, and
//! Pending PVCs.
//!
//! A survey examines every object, which takes long on a large cluster. So a scan first finds the failing objects by
//! their status, and sorts them into groups that fail alike. Only one object of each group is then examined.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::Client;
use coracle_kubectl::Discovery;
use futures::future::join_all;
use serde::Serialize;
use tokio::time::timeout;

use super::exam::Presence;
use super::facts::{UNREAD, View};
use super::fetch::{Examined, Inquiry, Roots, reason};
use super::fields::{condition, controller, is_ready, name};
use super::workload::CANNOT_CREATE;
use super::{Finding, Subject};
use crate::snapshot;

const SCAN_TIME_MAX: Duration = Duration::from_secs(10);
const EXAMINATION_TIME_MAX: Duration = Duration::from_secs(5);
/// The objects of smaller groups are counted by their status.
const EXAMINED_MAX: usize = 50;
const EXAMPLES_MAX: usize = 5;
const PODS: &str = "pods";
const CLAIMS: &str = "persistentvolumeclaims";
/// A Deployment creates its pods through a ReplicaSet, and a CronJob through a Job.
const SCANNED: [(&str, &str); 7] = [
    ("v1", PODS),
    ("v1", CLAIMS),
    ("v1", "replicationcontrollers"),
    ("apps/v1", "replicasets"),
    ("apps/v1", "statefulsets"),
    ("apps/v1", "daemonsets"),
    ("batch/v1", "jobs"),
];

/// The result of [`failing_work`].
#[derive(Debug, Default)]
pub struct FailingWork {
    /// Those that affect the most objects are first.
    pub causes: Vec<Failing>,
    /// The resources that were not read to their end, each with the reason.
    pub unread: Vec<String>,
}

/// The work that fails for one cause.
#[derive(Debug, Default, Serialize)]
pub struct Failing {
    /// The number of pods that do not run, or are not ready.
    pub pods: usize,
    /// The number of workloads that cannot create pods.
    pub workloads: usize,
    /// The number of Pending PVCs.
    pub claims: usize,
    /// The root cause, as it was found for one of these objects.
    pub cause: Finding,
    /// A few of these objects.
    pub examples: Vec<Subject>,
}

/// Objects of one controller that have the same status.
struct Group {
    example: Subject,
    /// The UID of the controller of pods, or else of the object itself.
    owner: String,
    /// What their status says. It continues a sentence that begins with the object.
    state: String,
    count: usize,
}

/// What was found among the objects of one resource.
struct Scan {
    groups: Vec<Group>,
    /// The UIDs of the Jobs that have completed although some of their pods failed.
    recovered_jobs: Vec<String>,
    /// Why there may be more.
    failure: Option<String>,
}

impl Failing {
    /// Returns the number of objects.
    #[must_use]
    pub fn count(&self) -> usize {
        self.pods + self.workloads + self.claims
    }
}

/// Finds the failing work of all namespaces, within a few seconds. Changes nothing, and asks no node.
#[coracle_tasks::boxed]
pub async fn failing_work(client: &Client) -> FailingWork {
    let mut groups = Vec::new();
    let mut unread = Vec::new();
    let mut recovered_jobs = BTreeSet::new();
    for scan in join_all(SCANNED.map(|resource| scan(client, resource))).await {
        groups.extend(scan.groups);
        unread.extend(scan.failure);
        recovered_jobs.extend(scan.recovered_jobs);
    }
    groups.retain(|group: &Group| !recovered_jobs.contains(&group.owner));
    if groups.is_empty() {
        return FailingWork { causes: Vec::new(), unread };
    }
    groups.sort_by_key(|group| std::cmp::Reverse(group.count));

    let subjects = Vec::from_iter(groups.iter().take(EXAMINED_MAX).map(|group| group.example.clone()));
    let examine = async {
        let discovery = &Discovery::load(client).await.ok()?;
        let roots = |_: &View<'_>| Roots { subjects: subjects.clone(), gaps: Vec::new() };
        Some(Inquiry { client, discovery, enters_pods: false }.gather_objects(&roots).await)
    };
    // Without examinations, the status of each object stands for its cause.
    let examined = timeout(EXAMINATION_TIME_MAX, examine).await.ok().flatten().unwrap_or_default();
    FailingWork { causes: by_cause(&groups, &examined), unread }
}

async fn scan(client: &Client, (api_version, plural): (&str, &str)) -> Scan {
    let resource = api_version.split_once('/').map_or(plural.to_owned(), |(group, _)| format!("{plural}.{group}"));
    let mut groups = BTreeMap::new();
    let mut recovered_jobs = Vec::new();
    let mut visit = |object: &mut Value| {
        if condition(object, "Complete", "True").is_some() && object["status"]["failed"].as_u64() > Some(0) {
            recovered_jobs.push(object.uid().to_owned());
        }
        let Some(state) = failure(object) else { return Ok(()) };
        let owner = if plural == PODS { controller(object) } else { None };
        let owner = owner.map_or(object.uid(), |owner| owner.str_at(&["uid"]));
        let example = || Subject {
            object: format!("{}/{}", object.kind().to_lowercase(), object.name()),
            namespace: object.namespace().to_owned(),
            resource: resource.clone(),
            name: object.name().to_owned(),
        };
        let group = groups.entry((owner.to_owned(), state.clone()));
        group.or_insert_with(|| Group { example: example(), owner: owner.to_owned(), state, count: 0 }).count += 1;
        Ok(())
    };

    let fields = if plural == PODS { "status.phase!=Succeeded" } else { "" };
    let failure = match timeout(SCAN_TIME_MAX, snapshot::scan(client, (api_version, plural), fields, &mut visit)).await
    {
        Ok(result) => result.err().map(|error| reason(&error)),
        Err(_) => Some(format!("more than can be read in {SCAN_TIME_MAX:?}")),
    };
    let failure = failure.map(|reason| format!("{plural}: {reason}"));
    Scan { groups: groups.into_values().collect(), recovered_jobs, failure }
}

/// Returns what the status of an object says, if it says that the object fails.
fn failure(object: &Value) -> Option<String> {
    let status = &object["status"];
    let number = |field: &str| status[field].as_i64().unwrap_or_default();
    let lacks_pods = match object.kind() {
        _ if object.is_deleting() => false,
        "Pod" => return pod_failure(object),
        "PersistentVolumeClaim" => return (status["phase"] == "Pending").then(|| "is Pending".to_owned()),
        "DaemonSet" => number("currentNumberScheduled") < number("desiredNumberScheduled"),
        "Job" => {
            let has_ended = ["Complete", "Failed"].iter().any(|kind| condition(object, kind, "True").is_some());
            number("active") == 0 && !has_ended && object["spec"]["suspend"] != true
        }
        _ => number("replicas") < object["spec"]["replicas"].as_i64().unwrap_or(1),
    };
    lacks_pods.then(|| "has fewer pods than it wants".to_owned())
}

fn pod_failure(pod: &Value) -> Option<String> {
    let status = &pod["status"];
    let phase = pod.str_at(&["status", "phase"]);
    let is_replaced = phase == "Failed" && controller(pod).is_some_and(|owner| owner.kind() != "Job");
    if phase == "Succeeded" || is_replaced || is_ready(pod) {
        return None;
    }

    let mut containers = status["initContainerStatuses"].items().iter().chain(status["containerStatuses"].items());
    let waiting = containers.find_map(|it| Some((name(it), it["state"]["waiting"]["reason"].as_str()?)));
    Some(match (waiting, phase) {
        (Some((container, reason)), _) => format!("has the container {container} in {reason}"),
        (None, "Running") => "is not ready".to_owned(),
        (None, phase) => format!("is {phase}"),
    })
}

fn by_cause(groups: &[Group], examined: &Examined) -> Vec<Failing> {
    let mut causes = BTreeMap::<_, Failing>::new();
    for group in groups {
        let Some(cause) = cause_of(group, examined) else { continue };
        // Objects that each fail by themselves share a cause if they say the same. Another object is one cause.
        let is_work = SCANNED.iter().any(|(_, plural)| cause.subject.resource.split('.').next() == Some(plural));
        let evidence = cause.details.first().map_or("", String::as_str).replace(&cause.subject.name, "");
        let words = format!("{} {evidence}", cause.summary).replace(|it: char| it.is_ascii_digit(), "");
        let key = (words, (!is_work).then(|| cause.subject.clone()));

        let failing = causes.entry(key).or_insert_with(|| Failing { cause, ..Failing::default() });
        match group.example.resource.as_str() {
            PODS => failing.pods += group.count,
            CLAIMS => failing.claims += group.count,
            _ => failing.workloads += group.count,
        }
        if failing.examples.len() < EXAMPLES_MAX {
            failing.examples.push(group.example.clone());
        }
    }

    let mut causes = Vec::from_iter(causes.into_values());
    causes.sort_by_key(|failing| std::cmp::Reverse(failing.count()));
    causes
}

/// Returns `None` if the examination has shown that the group does not fail, as with a PVC that no pod uses yet.
fn cause_of(Group { example, state, .. }: &Group, examined: &Examined) -> Option<Finding> {
    let unexplained = || Some(Finding { subject: example.clone(), summary: state.clone(), ..Finding::default() });
    match examined.all.get(example).map(|examination| examination.presence) {
        Some(Presence::Found) => {}
        Some(Presence::Missing) => return None,
        Some(Presence::Unreadable) | None => return unexplained(),
    }

    let mut chains = examined.chains(example);
    if chains.is_empty() && example.resource == CLAIMS {
        return unexplained();
    }
    chains.retain(|chain| !chain.iter().all(|(_, fault)| fault.is_deliberate));
    if ![PODS, CLAIMS].contains(&example.resource.as_str()) {
        // A workload that waits for one of its pods is counted with that pod.
        chains.retain(|chain| chain.len() == 1);
        chains.sort_by_key(|chain| chain.iter().all(|(_, fault)| fault.summary != CANNOT_CREATE));
    }
    let (subject, fault) = chains.first()?.last()?;
    let mut cause = Finding::new(subject, fault);
    cause.details.retain(|detail| !detail.ends_with(UNREAD));
    Some(cause)
}
