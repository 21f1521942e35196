//! Makes the status of a CloudNativePG `Cluster` agree with its volumes.
//!
//! CloudNativePG promotes the instance that the status names, even if that instance is behind, and then rewinds the real
//! primary. Restarting the pods does not prevent that. Source: `reconcilePrimary` and `verifyPgDataCoherenceForPrimary`
//! of its instance manager.

use std::collections::BTreeMap;

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};

use super::{Product, Repair, Role, Roles};
use crate::Item;
use crate::operators::Workload;

pub(crate) const CLUSTERS: &str = "postgresql.cnpg.io/clusters";
pub(crate) const FENCED: &str = "cnpg.io/fencedInstances";
const ROLE_LABELS: [&str; 2] = ["cnpg.io/instanceRole", "role"];

pub(super) struct CloudNativePg;

impl Product for CloudNativePg {
    fn has_role(&self, claim: &Item) -> bool {
        has_data(claim)
    }

    fn is_primary(&self, claim: &Item) -> bool {
        label(claim, ROLE_LABELS[0]) == "primary"
    }

    fn repair<'a>(&self, workload: &Workload<'a>, roles: &Roles) -> Vec<Repair<'a>> {
        let repair = |(cluster, claims): (&'a Item, Vec<&'a Item>)| {
            let Some(primary) = find_primary(&claims, roles) else { return fence(cluster) };

            let mut edits = vec![(cluster, with_primary(cluster.value.clone(), primary))];
            edits.extend(claims.iter().map(|claim| (*claim, with_role(claim, primary))));
            let label = cluster.full_label();
            let message =
                format!("{label} gets new pods. Its primary is {primary}, whose volume has the latest writes");
            Repair { database: cluster, edits, is_fenced: false, message }
        };
        clusters(workload).into_iter().map(repair).collect()
    }

    fn rewind<'a>(&self, workload: &Workload<'a>) -> Vec<(&'a Item, Value)> {
        let patch = |cluster: &Item| with_primary(json!({}), cluster.value.str_at(&["status", "currentPrimary"]));
        clusters(workload).into_iter().map(|(cluster, _)| (cluster, patch(cluster))).collect()
    }
}

/// Returns the `Cluster` objects that choose a primary among several instances, each with its PVCs.
fn clusters<'a>(workload: &Workload<'a>) -> Vec<(&'a Item, Vec<&'a Item>)> {
    let mut claims = BTreeMap::<_, Vec<_>>::new();
    for &claim in workload.claims.values() {
        claims.entry(label(claim, "cnpg.io/cluster")).or_default().push(claim);
    }

    let writable = workload.state().filter(|item| item.collection == CLUSTERS && !is_replica_cluster(&item.value));
    let clusters = writable.filter_map(|cluster| Some((cluster, claims.remove(cluster.value.name())?)));
    clusters.filter(|(_, claims)| claims.iter().filter(|claim| has_data(claim)).count() > 1).collect()
}

/// Returns whether all instances follow another cluster. Source: `Cluster.IsReplica`.
fn is_replica_cluster(cluster: &Value) -> bool {
    let replica = &cluster["spec"]["replica"];
    let own_name = replica["self"].as_str().filter(|name| !name.is_empty()).unwrap_or(cluster.name());
    !replica.is_null() && replica["enabled"].as_bool().unwrap_or(replica.str_at(&["primary"]) != own_name)
}

/// Returns the instance that has the latest writes, or `None` if the volumes do not tell.
fn find_primary<'a>(claims: &[&'a Item], roles: &Roles) -> Option<&'a str> {
    let mut survivors = Vec::new();
    for claim in claims.iter().copied().filter(|claim| has_data(claim)) {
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

/// Keeps the instances from running PostgreSQL until the user has named the primary.
fn fence(cluster: &Item) -> Repair<'_> {
    let message = format!(
        "{} is fenced, because its primary is unknown and another instance may lack rows: see \"A fenced database\" in the manual",
        cluster.full_label()
    );

    let mut value = cluster.value.clone();
    value["metadata"]["annotations"][FENCED] = json!(r#"["*"]"#);
    Repair { database: cluster, edits: vec![(cluster, value)], is_fenced: true, message }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_cluster_is_enabled_or_names_another_primary() {
        for (replica, expected) in [
            (Value::Null, false),
            (json!({"enabled": true}), true),
            (json!({"enabled": false, "primary": "east"}), false),
            (json!({"primary": "east"}), true),
            (json!({"primary": "db"}), false),
            (json!({"primary": "east", "self": "east"}), false),
        ] {
            let cluster = json!({"metadata": {"name": "db"}, "spec": {"replica": replica}});
            assert_eq!(is_replica_cluster(&cluster), expected, "{cluster}");
        }
    }
}
