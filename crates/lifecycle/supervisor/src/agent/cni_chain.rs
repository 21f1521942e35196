//! `--cni-chain`: CNI plugins after the built-in network.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use coracle_cri::PodNetwork;
use coracle_instance::Names;
use coracle_network::cni::Plugins;
use coracle_network::cni::chain::{self, Chain};

use super::AgentConfig;

/// Returns the network that the runtime is to use.
pub(super) fn after(built_in: Arc<dyn PodNetwork>, config: &AgentConfig, names: &Names) -> Result<Arc<dyn PodNetwork>> {
    let cni = &config.options.cni;
    if !cni.is_chained {
        return Ok(built_in);
    }
    ensure!(
        names.cni_cidrs.is_none() && config.options.runtime.remote.is_none(),
        "omit --cni-chain: with --network cni or --container-runtime-endpoint, all plugins of the configuration run anyway"
    );

    let state_dir = coracle_instance::configs::cni_state_dir(&config.data_dir);
    chain::install(&cni.conf_dir, &state_dir)
        .with_context(|| format!("--cni-chain: write to {}", cni.conf_dir.display()))?;
    Ok(Arc::new(Chain { built_in, plugins: Plugins::new(cni.clone(), names.pod_cidrs(), &state_dir) }))
}
