//! The node lifecycle controller: deletes Nodes whose instance is gone, and taints those whose instance is shut down.

use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, Taint};
use coracle_client::{DeleteParams, Patch, PatchParams, reference_to};
use coracle_json::json;
use coracle_tasks::warn_limited;

use crate::{Context, InstanceState, Instances, Result, has_taint, is_ready, taints};

const TAINT_SHUTDOWN: &str = "node.cloudprovider.kubernetes.io/shutdown";

pub(crate) async fn run(context: Context<'_>, instances: &dyn Instances, period: Duration) {
    loop {
        for node in context.nodes.list() {
            if let Err(error) = sync(&context, instances, &node).await
                && !error.is_stale()
            {
                warn_limited!(node = node.name(), %error, "failed to check the instance of a Node");
            }
        }
        tokio::time::sleep(period).await;
    }
}

async fn sync(context: &Context<'_>, instances: &dyn Instances, node: &Node) -> Result<()> {
    if is_ready(node) {
        return set_shutdown_taint(context, node, false).await;
    }
    match instances.state(node).await? {
        InstanceState::Running => Ok(()),
        InstanceState::ShutDown => set_shutdown_taint(context, node, true).await,
        InstanceState::Gone => {
            let message = format!("Deleting node {} because it does not exist in the cloud provider", node.name());
            context.events.normal(&reference_to(node), "DeletingNode", &message);
            Ok(context.api.delete(node.name(), &DeleteParams::uid(node.uid())).await?)
        }
    }
}

async fn set_shutdown_taint(context: &Context<'_>, node: &Node, is_set: bool) -> Result<()> {
    if has_taint(node, TAINT_SHUTDOWN) == is_set {
        return Ok(());
    }
    let taint = Taint { key: TAINT_SHUTDOWN.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() };
    let others = taints(node).iter().filter(|taint| taint.key != TAINT_SHUTDOWN);
    let all: Vec<&Taint> = others.chain(is_set.then_some(&taint)).collect();
    let patch = json!({"metadata": {"resourceVersion": node.resource_version()}, "spec": {"taints": all}});
    context.api.patch(node.name(), &Patch::Merge(patch), &PatchParams::default()).await?;
    Ok(())
}
