//! Runs the watcher of `plugins_registry` with a handler for each type of plugin.

use std::sync::Arc;

use async_trait::async_trait;
use coracle_plugins::{Handler, Plugin, Refused, Watcher, registration};

use crate::context::Ctx;

/// Registers plugins until the kubelet stops. A failed registration becomes an event of the Node.
pub(crate) async fn run(ctx: Ctx) {
    let node = ctx.node_reference();
    let watcher = Watcher::new(ctx.config.root_dir.join("plugins_registry"));
    let watcher = watcher.handle(registration::CSI_PLUGIN, Arc::new(crate::volumes::csi::Registrar(ctx.clone())));
    let watcher =
        watcher.handle(registration::DEVICE_PLUGIN, Arc::new(Local(ctx.clone(), ctx.devices.device_plugin_handler())));
    let watcher = watcher.handle(registration::DRA_PLUGIN, Arc::new(Local(ctx.clone(), ctx.devices.dra_handler())));
    watcher.on_failure(move |message| ctx.events.warning(&node, "PluginRegistrationFailed", message)).run().await;
}

/// Passes plugins to a handler with their endpoints in this node's root directory.
struct Local(Ctx, Arc<dyn Handler>);

impl Local {
    fn locate(&self, plugin: &Plugin) -> Plugin {
        Plugin { endpoint: self.0.config.host_path(&plugin.endpoint), ..plugin.clone() }
    }
}

#[async_trait]
impl Handler for Local {
    async fn register(&self, plugin: &Plugin) -> Result<(), Refused> {
        self.1.register(&self.locate(plugin)).await
    }

    async fn deregister(&self, plugin: &Plugin) {
        self.1.deregister(&self.locate(plugin)).await;
    }
}
