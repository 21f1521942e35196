//! Reports drivers in the CSINode and the Node, and volumes in `volumesInUse`. Source: `csi/nodeinfomanager`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_client::{Api, DeleteParams, Patch, PatchParams};
use coracle_json::{Value, json};
use coracle_plugins::csi::NodeInfo;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, VolumeNodeResources};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use super::RETRY;
use crate::context::Context;
use crate::{Error, Result};

/// The node's IDs by driver, as JSON.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
/// The limit of writes that conflict with those of others.
const ATTEMPTS_MAX: usize = 10;

/// Creates the CSINode once the Node exists.
pub(super) async fn create(ctx: &Context) {
    let mut retry = RETRY.delays();
    while let Err(error) = csi_node(ctx, &*registered_node(ctx).await).await {
        tracing::debug!(%error, "failed to create the CSINode");
        tokio::time::sleep(retry.failed()).await;
    }
}

/// Keeps the Node's `volumesInUse` equal to the volumes that must stay attached.
pub(super) async fn report_volumes(ctx: &Context) {
    let mut in_use = ctx.csi.in_use.subscribe();
    let mut nodes = ctx.admission.node_informer().subscribe();
    loop {
        let node = registered_node(ctx).await;
        let desired = in_use.borrow_and_update().clone();
        let stored = node.status.iter().flat_map(|status| status.volumes_in_use.iter().flatten());
        if stored.cloned().collect::<BTreeSet<_>>() != desired || *ctx.csi.reported.borrow() != desired {
            // A volume that comes back during the write must wait for the next one.
            ctx.csi.reported.send_modify(|reported| reported.retain(|name| desired.contains(name)));
            let patch = Patch::Merge(json!({"status": {"volumesInUse": Some(&desired).filter(|all| !all.is_empty())}}));
            let api = Api::<Node>::all(&ctx.client);
            if let Err(error) = api.patch_status(node.name(), &patch, &PatchParams::default()).await {
                coracle_tasks::warn_limited!(%error, "failed to report the volumes in use");
                tokio::time::sleep(RETRY.first).await;
                continue;
            }
            ctx.csi.reported.send_replace(desired);
        }
        tokio::select! {
            _ = in_use.changed() => {}
            _ = nodes.next() => {}
        }
    }
}

/// Adds, updates or, without `info`, removes a driver. Topology labels are never removed.
pub(super) async fn set_driver(ctx: &Context, name: &str, info: Option<&NodeInfo>) -> Result<()> {
    registered_node(ctx).await;
    for _ in 1..ATTEMPTS_MAX {
        match try_set_driver(ctx, name, info).await {
            Err(Error::Client(error)) if error.is_conflict() || error.is_already_exists() => {}
            result => return result,
        }
    }
    try_set_driver(ctx, name, info).await
}

async fn try_set_driver(ctx: &Context, name: &str, info: Option<&NodeInfo>) -> Result<()> {
    let nodes = Api::<Node>::all(&ctx.client);
    let node = nodes.get(&ctx.config.node_name).await?;
    if let Some(patch) = node_patch(&node, name, info)? {
        nodes.patch(node.name(), &Patch::Merge(patch), &PatchParams::default()).await?;
    }
    let api = Api::<CSINode>::all(&ctx.client);
    let mut object = csi_node(ctx, &node).await?;
    let desired = info.map(|info| entry(name, info));
    let current = object.spec.drivers.extract_if(.., |driver| driver.name == name).next();
    if current == desired {
        return Ok(());
    }
    // Only the limit of an entry can be changed in place.
    if let (Some(current), Some(desired)) = (&current, &desired)
        && (&current.node_id, &current.topology_keys) != (&desired.node_id, &desired.topology_keys)
    {
        object = api.update(&object).await?;
    }
    object.spec.drivers.extend(desired);
    Ok(api.update(&object).await.map(drop)?)
}

fn entry(name: &str, info: &NodeInfo) -> CSINodeDriver {
    let keys = info.accessible_topology.iter().flat_map(|topology| topology.segments.keys().cloned());
    let count = Some(i32::try_from(info.max_volumes_per_node).unwrap_or(i32::MAX));
    CSINodeDriver {
        name: name.to_owned(),
        node_id: info.node_id.clone(),
        topology_keys: Some(keys.collect::<Vec<_>>()).filter(|keys| !keys.is_empty()),
        allocatable: (info.max_volumes_per_node > 0).then_some(VolumeNodeResources { count }),
    }
}

/// Returns the changes to the Node's IDs and topology labels, if there are any.
fn node_patch(node: &Node, name: &str, info: Option<&NodeInfo>) -> Result<Option<Value>> {
    let stored = node.annotation(NODE_IDS).and_then(|text| coracle_json::from_slice(text.as_bytes()).ok());
    let mut ids: BTreeMap<String, String> = stored.unwrap_or_default();
    let id = info.map(|info| info.node_id.clone());
    let previous = ids.remove(name);
    let mut labels = BTreeMap::new();
    for (key, value) in
        info.and_then(|info| info.accessible_topology.as_ref()).into_iter().flat_map(|all| &all.segments)
    {
        match node.label(key) {
            None => drop(labels.insert(key, value)),
            Some(existing) if existing == value => {}
            Some(existing) => {
                return Err(Error::message(format!(
                    "detected topology value collision: driver reported {key:?}:{value:?} but existing label is {key:?}:{existing:?}"
                )));
            }
        }
    }
    if previous == id && labels.is_empty() {
        return Ok(None);
    }
    ids.extend(id.map(|id| (name.to_owned(), id)));
    let annotations = json!({NODE_IDS: (!ids.is_empty()).then(|| json!(ids).to_string())});
    let version = node.resource_version();
    Ok(Some(json!({"metadata": {"resourceVersion": version, "annotations": annotations, "labels": labels}})))
}

/// Returns the CSINode, which is created if it is missing or belongs to an earlier Node of this name.
async fn csi_node(ctx: &Context, node: &Node) -> coracle_client::Result<CSINode> {
    let api = Api::<CSINode>::all(&ctx.client);
    if let Some(found) = api.get_opt(node.name()).await? {
        if found.metadata.owner_references.iter().flatten().any(|owner| owner.uid == node.uid()) {
            return Ok(found);
        }
        api.delete(node.name(), &DeleteParams::default()).await?;
    }
    let mut object = CSINode::default();
    object.metadata.name = Some(node.name().to_owned());
    object.metadata.owner_references = Some(vec![OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node.name().to_owned(),
        uid: node.uid().to_owned(),
        ..OwnerReference::default()
    }]);
    api.create(&object).await
}

async fn registered_node(ctx: &Context) -> Arc<Node> {
    let mut changes = ctx.admission.node_informer().subscribe();
    loop {
        if let Some(node) = ctx.admission.node_informer().get("", &ctx.config.node_name) {
            return node;
        }
        changes.next().await;
    }
}

#[cfg(test)]
mod tests {
    use coracle_plugins::csi::Topology;

    use super::*;

    #[test]
    fn node_gets_the_id_and_keeps_its_labels() {
        let metadata = json!({"labels": {"zone": "a"}, "annotations": {NODE_IDS: r#"{"old":"1"}"#}});
        let node = Node::from_value(&json!({"metadata": metadata})).expect("a node");
        let patch = |name: &str, segment: Option<(&str, &str)>| {
            let info = segment.map(|(key, value)| NodeInfo {
                node_id: "1".to_owned(),
                max_volumes_per_node: 0,
                accessible_topology: Some(Topology { segments: [(key.to_owned(), value.to_owned())].into() }),
            });
            node_patch(&node, name, info.as_ref()).map_err(|error| error.to_string())
        };
        assert_eq!([patch("old", Some(("zone", "a"))), patch("new", None)], [Ok(None), Ok(None)]);
        assert!(patch("new", Some(("zone", "b"))).is_err_and(|error| error.contains("collision")));
        let added = patch("new", Some(("rack", "r"))).expect("no collision").expect("a patch");
        assert_eq!(added["metadata"]["annotations"][NODE_IDS], json!(r#"{"new":"1","old":"1"}"#));
        assert_eq!(added["metadata"]["labels"], json!({"rack": "r"}));
        assert!(
            patch("old", None).expect("no collision").expect("a patch")["metadata"]["annotations"][NODE_IDS].is_null()
        );
    }
}
