//! Runs the watcher of `plugins_registry` with a handler for each type of plugin.

use coracle_plugins::Watcher;
use k8s_openapi::api::core::v1::ObjectReference;

use crate::context::Ctx;

/// Registers plugins until the kubelet stops. A failed registration becomes an event of the Node.
pub(crate) async fn run(ctx: Ctx) {
    let name = Some(ctx.config.node_name.clone());
    let node = ObjectReference { kind: Some("Node".to_owned()), name: name.clone(), uid: name, ..Default::default() };
    let watcher = Watcher::new(ctx.config.root_dir.join("plugins_registry"));
    watcher.on_failure(move |message| ctx.events.warning(&node, "PluginRegistrationFailed", message)).run().await;
}
