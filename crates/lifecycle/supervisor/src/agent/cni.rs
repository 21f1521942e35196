//! CNI on a node: other plugins as its pod network, and its own pod network as a plugin.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_cri::{PodNetwork, PodNetworkRequest};
use coracle_instance::{HostNames, Scope};
use coracle_network::cni::plugin;

use super::network_socket::{self, RemoteNetwork};

const INPUT_BYTES_MAX: u64 = 4 << 20;

/// Serves the pod network on the node's socket, to `coracle kubelet` or to our CNI plugin.
pub(crate) async fn serve_plugin(names: &HostNames, network: Arc<dyn PodNetwork>, scope: &Scope) -> Result<()> {
    let socket = network_socket::path(names);
    // A run of the plugin holds the lock of its records until the socket responds, so it must not find one yet.
    if plugin::records_of(&socket).exists() && !network_socket::is_served(&socket) {
        plugin::reconcile(&socket, &*network).await.context("adopt the pods of the CNI plugin")?;
    }
    scope.spawn("pod network socket", network_socket::serve(network_socket::listen(&socket)?, network));
    Ok(())
}

/// Runs this process as a CNI plugin.
#[must_use]
pub fn cni_plugin_main() -> ExitCode {
    let run = || -> std::io::Result<ExitCode> {
        let variables =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let mut input = Vec::new();
        std::io::stdin().take(INPUT_BYTES_MAX).read_to_end(&mut input)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (output, code) = match runtime.block_on(plugin::run(&variables.collect(), &input, connect)) {
            Ok(result) => (result, ExitCode::SUCCESS),
            Err(error) => (Some(error), ExitCode::FAILURE),
        };
        output.map_or(Ok(()), |output| writeln!(std::io::stdout(), "{output}")).map(|()| code)
    };
    run().unwrap_or_else(|error| {
        coracle_tasks::complain!("coracle: CNI plugin: {error}");
        ExitCode::FAILURE
    })
}

fn connect(socket: &Path, live: &[PodNetworkRequest]) -> Arc<dyn PodNetwork> {
    Arc::new(RemoteNetwork::new(socket.to_owned()).with_sandboxes(live))
}
