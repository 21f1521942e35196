//! `--cni-chain`: whether a node offers its built-in network to CNI add-ons, and runs their plugins.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use coracle_cri::PodNetwork;
use coracle_instance::{Names, Scope};
use coracle_network::cni::chain::{self, Chain, Delegate};
use coracle_network::cni::offer::{self, Found};
use coracle_network::cni::{Config, Plugins};

use super::{AgentConfig, network_socket};

/// Returns the network that the runtime is to use, and whether the plugins of add-ons run. It must precede the start of the
/// runtime, whose directory tells that the node is not new.
pub(super) fn around(
    built_in: Arc<dyn PodNetwork>,
    config: &AgentConfig,
    names: &Names,
    kubelet_client: coracle_client::Client,
    scope: &Scope,
) -> Result<(Arc<dyn PodNetwork>, bool)> {
    let cni = &config.options.node.network.cni;
    let state_dir = coracle_instance::configs::cni_state_dir(&config.data_dir);
    if names.cni_cidrs.is_some() || config.options.node.runtime.remote.is_some() {
        ensure!(
            cni.is_chained != Some(true),
            "omit --cni-chain: with --network cni or --container-runtime-endpoint, all plugins of the configuration run anyway"
        );
        if names.cni_cidrs.is_some() {
            offer::uninstall(&state_dir).context("remove the CNI configuration of the built-in network")?;
        }
        return Ok((built_in, true));
    }

    let marker = config.data_dir.root().join(coracle_instance::configs::CNI_CHAIN_MARKER);
    let is_new = !config.data_dir.node().join("runtime").exists();
    if is_new && cni.is_chained != Some(false) && owns_machine(config, names) {
        std::fs::create_dir_all(&state_dir).with_context(|| format!("create {}", state_dir.display()))?;
        coracle_host::fs::replace(&marker, &[], true)?;
    }

    let is_on = cni.is_chained.unwrap_or_else(|| marker.exists());
    warn_of_skipped_plugins(&state_dir, is_on.then_some(cni.conf_dir.as_path()));
    let socket = network_socket::path(&names.host);
    if !is_on || !install(config, &socket, &state_dir)? {
        return Ok((built_in, false));
    }

    let delegate = Delegate::new(built_in);
    scope.spawn("pod network socket", network_socket::serve(network_socket::listen(&socket)?, delegate.clone()));
    let plugins = Plugins::new(cni.clone(), names.pod_cidrs(), &state_dir);
    let addresses = Box::new(super::pod_addresses::DryRun { client: kubelet_client, pod_cidrs: names.pod_cidrs() });
    Ok((Arc::new(Chain { delegate, plugins, conf_dir: cni.conf_dir.clone(), addresses }), true))
}

/// Returns whether the node may write to the machine's CNI directories unasked.
fn owns_machine(config: &AgentConfig, names: &Names) -> bool {
    let is_worker = config.api.is_none();
    let is_server = config.settings.init.is_some() || is_worker || crate::is_service();

    // An ordinary user's node and those of `--nodes` share the machine's files, but not its network.
    let conf_dir = &config.options.node.network.cni.conf_dir;
    let [own, first] = ["self", "1"].map(|pid| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok());
    let has_own_files = own == first || *conf_dir != Config::default().conf_dir;

    // Another kubelet may have the usual port, and the configurations would then be in use.
    let has_usual_port = names.kubelet.is_some_and(|socket| socket.port() == coracle_well_known::ports::KUBELET);
    is_server && has_own_files && (has_usual_port || chain::configurations(conf_dir).is_empty())
}

/// Writes the files, and returns whether there is a configuration. A read-only `/etc` stops only a node that has the flag.
fn install(config: &AgentConfig, socket: &Path, state_dir: &Path) -> Result<bool> {
    let cni = &config.options.node.network.cni;
    let found = if cni.is_chained.is_some() { Found::Prepared } else { Found::LeftBehind };
    if let Err(error) = offer::install_config(&cni.conf_dir.join(chain::FILE), socket, state_dir, found) {
        let message = format!("--cni-chain: write to {} (see --cni-conf-dir): {error}", cni.conf_dir.display());
        ensure!(cni.is_chained.is_none(), message);
        tracing::warn!("this node runs no CNI plugins: {message}");
        return Ok(false);
    }

    // Without a record, the files are those of another node on this machine.
    if let Some(dir) = cni.bin_dirs.first().filter(|_| offer::recorded_config(state_dir).is_some())
        && let Err(error) = offer::install_plugin(&dir.join(offer::PLUGIN), &config.options.node.shim, state_dir)
    {
        tracing::warn!(%error, "failed to write the CNI plugin to {}, which Multus needs: set --cni-bin-dir", dir.display());
    }
    Ok(true)
}

/// `in_use` is the directory whose plugins run from this start on.
fn warn_of_skipped_plugins(state_dir: &Path, in_use: Option<&Path>) {
    let earlier = offer::recorded_config(state_dir);
    let Some(dir) = earlier.as_deref().and_then(Path::parent) else { return };
    if Some(dir) != in_use && chain::has_add_ons(dir) {
        let dir = dir.display();
        tracing::warn!("new pods start without the CNI plugins in {dir}: pass --cni-chain --cni-conf-dir {dir}");
    }
}
