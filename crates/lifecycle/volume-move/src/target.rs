//! Chooses the node that some volumes move to, or says why it cannot take them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_backup::placement::{Problem, place};
use coracle_client::Client;
use coracle_json::{Value, from_value, json};
use coracle_order::CollectOrdered as _;
use coracle_well_known::volume_dirs::disk_of;

use crate::volume::Volume;
use crate::{api, copy};

/// Returns `wanted`, or else the best other node than `source`, if the volumes fit there and their pods can run there.
pub(crate) fn choose(
    client: &Client,
    volumes: &[Volume],
    pods: &[Value],
    source: &str,
    wanted: Option<&str>,
) -> Result<String> {
    pods.iter().try_for_each(|pod| check_not_pinned(client, pod, wanted))?;

    let mut cluster = Vec::new();
    for (resource, kind) in [("nodes", "Node"), ("namespaces", "Namespace"), ("pods", "Pod")] {
        for mut object in api::list(client, resource, "")? {
            object["apiVersion"] = json!("v1");
            object["kind"] = json!(kind);
            cluster.push(object);
        }
    }
    let nodes =
        cluster.iter().filter(|it| it.kind() == "Node" && wanted.map_or(it.name() != source, |name| it.name() == name));
    let nodes: BTreeMap<&str, &Value> = nodes.map(|node| (node.name(), node)).collect_ordered();
    ensure!(!nodes.is_empty(), "there is no {}", wanted.map_or("other node".to_owned(), |name| format!("node {name}")));

    let sizes =
        volumes.iter().map(|volume| Ok((volume, copy::measure(client, volume)?))).collect::<Result<Vec<_>>>()?;
    let claims: Vec<String> = volumes.iter().map(|volume| volume.local.claim.clone()).collect();
    let place_among = |candidates: &BTreeSet<String>| {
        place(&Problem { cluster: &cluster, candidates, workloads: pods, settled: &BTreeMap::new(), unplaced: &claims })
    };

    let mut candidates: BTreeSet<String> = nodes.keys().map(|name| (*name).to_owned()).collect();
    let mut reasons = Vec::new();
    while let Some(best) = place_among(&candidates)?.into_values().next() {
        let name = best.node;
        match place_among(&[name.clone()].into())?.into_values().find_map(|choice| choice.obstacle) {
            Some(obstacle) => reasons.push(format!("its pod cannot run on node {name}: {obstacle}")),
            None => match check_storage(client, nodes.get(name.as_str()).context("the node is gone")?, &sizes) {
                Ok(()) => return Ok(name),
                Err(error) => reasons.push(format!("{error:#}")),
            },
        }
        candidates.remove(&name);
    }
    bail!("PVC {} cannot move: {}", claims.join(", "), reasons.join("; "))
}

/// A pod does not show whether its `nodeName` is from the scheduler or from its template.
fn check_not_pinned(client: &Client, pod: &Value, wanted: Option<&str>) -> Result<()> {
    for owner in api::items(&pod["metadata"]["ownerReferences"]) {
        let resource = match owner.kind() {
            "ReplicaSet" => "replicasets.apps",
            "StatefulSet" => "statefulsets.apps",
            "Job" => "jobs.batch",
            "ReplicationController" => "replicationcontrollers",
            _ => continue,
        };
        let Some(owner) = api::get(client, resource, pod.namespace(), owner.str_at(&["name"]))? else { continue };
        let node = owner.str_at(&["spec", "template", "spec", "nodeName"]);
        ensure!(
            node.is_empty() || wanted == Some(node),
            "the template of pod {} has nodeName: {node}",
            pod.object_key()
        );
    }
    Ok(())
}

fn check_storage(client: &Client, node: &Value, sizes: &[(&Volume, u64)]) -> Result<()> {
    let mut needed = BTreeMap::new();
    for (volume, bytes) in sizes.iter().filter(|(volume, _)| volume.local.node != node.name()) {
        if let Some(name) = volume.object["spec"]["storageClassName"].as_str().filter(|name| !name.is_empty())
            && let Some(class) = api::get(client, "storageclasses.storage.k8s.io", "", name)?
        {
            let is_allowed = coracle_provisioner::allows(&from_value(class)?, &from_value(node)?);
            ensure!(is_allowed, "the class {name} does not allow node {}", node.name());
        }

        let on_disk: &mut u64 = needed.entry(disk_of(&volume.local.dir)).or_default();
        *on_disk = on_disk.saturating_add(*bytes);
        copy::find_room(client, node.name(), &volume.local.dir, *on_disk)?;
    }
    Ok(())
}
