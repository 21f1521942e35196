//! Runs the watcher of `plugins_registry` with a handler for each type of plugin.

use std::sync::Arc;

use coracle_plugins::{Watcher, registration};

use crate::context::Ctx;

/// Registers plugins until the kubelet stops. A failed registration becomes an event of the Node.
pub(crate) async fn run(ctx: Ctx) {
    let node = ctx.node_reference();
    let watcher = Watcher::new(ctx.config.root_dir.join("plugins_registry"));
    let watcher = watcher.handle(registration::CSI_PLUGIN, Arc::new(crate::volumes::csi::Registrar(ctx.clone())));
    watcher.on_failure(move |message| ctx.events.warning(&node, "PluginRegistrationFailed", message)).run().await;
}
