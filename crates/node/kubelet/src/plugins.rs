//! Runs the watcher of `plugins_registry` with a handler for each type of plugin.

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use coracle_host::Context as _;
use coracle_plugins::{Handler, Plugin, Refused, Watcher, registration};

use crate::context::Ctx;

/// Registers plugins until the kubelet stops. A failed registration becomes an event of the Node.
pub(crate) async fn run(ctx: Ctx) {
    let root = ctx.config.root_dir.clone();
    if let Ok(Err(error)) = coracle_tasks::spawn_blocking(move || share_socket_dirs(&root)).await {
        tracing::warn!(%error, "plugins that SELinux confines cannot create their sockets");
    }

    let node = ctx.node_reference();
    let watcher = Watcher::new(ctx.config.root_dir.join("plugins_registry"));
    let watcher = watcher.handle(registration::CSI_PLUGIN, Arc::new(crate::volumes::csi::Registrar(ctx.clone())));
    let watcher =
        watcher.handle(registration::DEVICE_PLUGIN, Arc::new(Local(ctx.clone(), ctx.devices.device_plugin_handler())));
    let watcher = watcher.handle(registration::DRA_PLUGIN, Arc::new(Local(ctx.clone(), ctx.devices.dra_handler())));
    watcher.on_failure(move |message| ctx.events.warning(&node, "PluginRegistrationFailed", message)).run().await;
}

/// Lets confined containers create sockets in the kubelet's directories. Source: kubelet `setupDataDirs`.
fn share_socket_dirs(root: &Path) -> coracle_selinux::Result<()> {
    let Ok(labels) = coracle_selinux::policy::load() else { return Ok(()) };
    for dir in ["plugins", "plugins_registry", "device-plugins"].map(|name| root.join(name)) {
        std::fs::create_dir_all(&dir).context(|| format!("create {}", dir.display()))?;
        coracle_selinux::files::set_label(&dir, &labels.shared_file())?;
    }
    Ok(())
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
