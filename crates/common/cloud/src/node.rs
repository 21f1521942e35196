//! The node controller: initializes new Nodes from their instances, and keeps their addresses current.

use std::net::IpAddr;
use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, NodeAddress};
use coracle_client::{Patch, PatchParams, reference_to};
use coracle_json::{Value, json};
use coracle_tasks::warn_limited;
use tokio::time::{Instant, sleep_until};

use crate::{Context, Error, Instance, Instances, RETRY_DELAY, Result, has_taint, taints};

const TAINT_UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
/// The kubelet's `--node-ip`.
const PROVIDED_IPS: &str = "alpha.kubernetes.io/provided-node-ip";

pub(crate) async fn run(context: Context<'_>, instances: &dyn Instances, refresh_period: Duration) {
    let mut changes = context.nodes.subscribe();
    let mut next_refresh = Instant::now();
    loop {
        let refresh = Instant::now() >= next_refresh;
        let mut failed = false;
        if refresh {
            next_refresh = Instant::now() + refresh_period;
        }
        for node in context.nodes.list().iter().filter(|node| refresh || has_taint(node, TAINT_UNINITIALIZED)) {
            let Err(error) = sync(&context, instances, node).await else { continue };
            failed = true;
            if !error.is_stale() {
                warn_limited!(node = node.name(), %error, "failed to sync a Node with its instance");
                context.events.warning(&reference_to(&**node), "SyncFailed", &error.to_string());
            }
        }
        tokio::select! {
            _ = changes.next() => {}
            () = sleep_until(next_refresh) => {}
            () = tokio::time::sleep(RETRY_DELAY), if failed => {}
        }
    }
}

/// The addresses go first, so that no pod is scheduled to a node without them.
async fn sync(context: &Context<'_>, instances: &dyn Instances, node: &Node) -> Result<()> {
    let instance = instances.describe(node).await?;
    let params = PatchParams::default();
    let mut version = node.resource_version().to_owned();
    let addresses = addresses(node, &instance)?;
    if !instance.addresses.is_empty() && addresses != current_addresses(node) {
        let patch = json!({"metadata": {"resourceVersion": version}, "status": {"addresses": addresses}});
        version = context.api.patch_status(node.name(), &Patch::Merge(patch), &params).await?.resource_version().into();
    }
    if has_taint(node, TAINT_UNINITIALIZED) {
        context.api.patch(node.name(), &Patch::Merge(initialization(node, &instance, &version)), &params).await?;
        context.events.normal(&reference_to(node), "Synced", "Node synced successfully");
    }
    Ok(())
}

fn initialization(node: &Node, instance: &Instance, version: &str) -> Value {
    let kept: Vec<_> = taints(node).iter().filter(|taint| taint.key != TAINT_UNINITIALIZED).collect();
    let own_id = node.spec.as_ref().and_then(|spec| spec.provider_id.as_ref()).filter(|id| !id.is_empty());
    json!({"metadata": {"resourceVersion": version, "labels": instance.labels},
        "spec": {"taints": kept, "providerID": own_id.unwrap_or(&instance.provider_id)}})
}

fn current_addresses(node: &Node) -> &[NodeAddress] {
    node.status.as_ref().and_then(|status| status.addresses.as_deref()).unwrap_or_default()
}

/// The kubelet's `--node-ip` goes first and replaces the other addresses of its type. Source: `GetNodeAddressesFromNodeIP`.
fn addresses(node: &Node, instance: &Instance) -> Result<Vec<NodeAddress>> {
    let mut chosen: Vec<NodeAddress> = Vec::new();
    for text in node.annotation(PROVIDED_IPS).into_iter().flat_map(|ips| ips.split(',')) {
        let is_it = |ip: IpAddr| text.parse() == Ok(ip);
        let before = chosen.len();
        chosen.extend(instance.addresses.iter().filter(|entry| entry.address.parse().is_ok_and(is_it)).cloned());
        if chosen.len() == before {
            return Err(Error::Provider(format!("--node-ip {text} is not an address of the instance")));
        }
    }
    let hostnames = current_addresses(node).iter().filter(|entry| entry.type_ == "Hostname");
    for more in [instance.addresses.clone(), hostnames.cloned().collect()] {
        let types: Vec<String> = chosen.iter().map(|entry| entry.type_.clone()).collect();
        chosen.extend(more.into_iter().filter(|entry| !types.contains(&entry.type_)));
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kubelets_address_must_be_the_instances() {
        let entries = [("InternalIP", "192.0.2.1"), ("InternalIP", "192.0.2.2"), ("ExternalIP", "203.0.113.1")];
        let entries = entries.map(|(type_, address)| NodeAddress { type_: type_.into(), address: address.into() });
        let instance = Instance { addresses: entries.into(), ..Instance::default() };
        let with = |annotations: Value| {
            let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"annotations": annotations},
                "status": {"addresses": [{"type": "Hostname", "address": "a"}]}});
            let found = addresses(&Node::from_value(&node).expect("a Node"), &instance).ok()?;
            Some(found.into_iter().map(|entry| entry.address).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(with(json!({})).as_deref(), Some("192.0.2.1 192.0.2.2 203.0.113.1 a"));
        assert_eq!(with(json!({(PROVIDED_IPS): "192.0.2.2"})).as_deref(), Some("192.0.2.2 203.0.113.1 a"));
        assert_eq!(with(json!({(PROVIDED_IPS): "192.0.2.3"})), None);
    }
}
