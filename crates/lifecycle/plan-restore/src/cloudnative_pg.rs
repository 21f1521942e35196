//! Makes the status of a CloudNativePG `Cluster` agree with its volumes.
//!
//! CloudNativePG promotes the instance that the status names, even if that instance is behind, and then rewinds the real
//! primary. Restarting the pods does not prevent that. Source: `reconcilePrimary` and `verifyPgDataCoherenceForPrimary`
//! of its instance manager.

use std::collections::BTreeMap;

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};

use crate::item::{CLAIMS, VOLUMES, of_collection};
use crate::local_volume::LocalVolume;
use crate::operators::Workload;
use crate::{Item, Report};

pub(crate) const CLUSTERS: &str = "postgresql.cnpg.io/clusters";
pub(crate) const FENCED: &str = "cnpg.io/fencedInstances";
const ROLE_LABELS: [&str; 2] = ["cnpg.io/instanceRole", "role"];

/// What the data directory of an instance says about that instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It last ran as a primary, on this timeline. Each promotion begins a higher timeline.
    Primary(u32),
    /// It last ran as a replica, and had reached this timeline.
    Replica(u32),
    /// The directory was lost with its machine.
    Lost,
}

/// The roles by the name of the PV. A volume that could not be read has no entry.
pub type Roles = BTreeMap<String, Role>;

/// Returns the PVs that hold the data directory of an instance.
#[must_use]
pub fn data_volumes(items: &[Item]) -> Vec<LocalVolume> {
    let claims = Vec::from_iter(of_collection(items, CLAIMS).filter(|it| has_data(it)).map(|it| it.key().name));
    let volumes = of_collection(items, VOLUMES).filter_map(|item| LocalVolume::of(&item.value));
    volumes.filter(|volume| claims.contains(&volume.claim)).collect()
}

/// Returns the `Cluster` objects of an application that choose a primary among several instances.
pub(crate) fn clusters<'a>(application: &Workload<'a>) -> Vec<&'a Item> {
    let clusters = application.state().filter(|item| item.collection == CLUSTERS);
    // A replica cluster takes no writes.
    let writable = clusters.filter(|cluster| cluster.value["spec"]["replica"]["enabled"] != true);
    writable.filter(|cluster| claims(application, cluster).filter(|it| has_data(it)).count() > 1).collect()
}

/// Returns the PVCs of one `Cluster`.
pub(crate) fn claims<'a>(application: &Workload<'a>, cluster: &Item) -> impl Iterator<Item = &'a Item> {
    application.claims.values().copied().filter(|claim| label(claim, "cnpg.io/cluster") == cluster.value.name())
}

/// Returns the instance that has the latest writes, or `None` if the volumes do not tell.
pub(crate) fn find_primary<'a>(application: &Workload<'a>, cluster: &Item, roles: &Roles) -> Option<&'a str> {
    let mut survivors = Vec::new();
    for claim in claims(application, cluster).filter(|claim| has_data(claim)) {
        match *roles.get(claim.value.str_at(&["spec", "volumeName"]))? {
            Role::Primary(timeline) => survivors.push((timeline, true, instance_of(claim))),
            Role::Replica(timeline) => survivors.push((timeline, false, instance_of(claim))),
            Role::Lost => {}
        }
    }

    // A primary that has crashed looks like a primary until it runs again, but its timeline is lower.
    survivors.sort_unstable();
    match survivors[..] {
        [.., (rival, true, _), (timeline, true, _)] if rival == timeline => None,
        [(_, _, name)] | [.., (_, true, name)] => Some(name),
        _ => None,
    }
}

/// Makes the status of a `Cluster`, or a merge patch for it, name this primary.
pub(crate) fn with_primary(mut cluster: Value, primary: &str) -> Value {
    cluster["status"]["currentPrimary"] = json!(primary);
    cluster["status"]["targetPrimary"] = json!(primary);
    cluster
}

/// Returns a PVC with the labels by which the operator starts the primary first.
pub(crate) fn with_role(claim: &Item, primary: &str) -> Value {
    let role = if instance_of(claim) == primary { "primary" } else { "replica" };
    let mut value = claim.value.clone();
    for name in ROLE_LABELS {
        value["metadata"]["labels"][name] = json!(role);
    }
    value
}

/// Returns whether a PVC is labelled as the primary's.
pub(crate) fn is_of_primary(claim: &Item) -> bool {
    label(claim, ROLE_LABELS[0]) == "primary"
}

/// Returns a `Cluster` whose instances run no PostgreSQL until the user has named the primary.
pub(crate) fn fence(cluster: &Item, report: &mut Report) -> Value {
    report.lose(format!(
        "{} is fenced, because its primary is unknown and another instance may lack rows: see \"A fenced database\" in the manual",
        cluster.full_label()
    ));

    let mut value = cluster.value.clone();
    value["metadata"]["annotations"][FENCED] = json!(r#"["*"]"#);
    value
}

fn has_data(claim: &Item) -> bool {
    label(claim, "cnpg.io/pvcRole") == "PG_DATA"
}

fn instance_of(claim: &Item) -> &str {
    label(claim, "cnpg.io/instanceName")
}

fn label<'a>(item: &'a Item, name: &str) -> &'a str {
    item.value.str_at(&["metadata", "labels", name])
}
