//! Follows the cluster's settings that decide what a worker runs and which CAs it trusts.

use anyhow::Result;
use coracle_api_types::k8s_openapi::api::core::v1::ConfigMap;
use coracle_bootstrap::{Addon, ClusterSettings, DataDir};
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_instance::Scope;
use coracle_instance::cluster_network::{CONFIG_MAP, ClusterNetwork};
use tokio_util::sync::CancellationToken;

/// Returns a token that is cancelled once the control plane publishes other settings than those that are `running`.
pub(super) fn follow(
    client: &Client,
    data_dir: DataDir,
    running: ClusterSettings,
    installed: tokio::sync::watch::Receiver<(String, String)>,
    scope: &Scope,
) -> CancellationToken {
    let by_name = ListParams::default().fields(&format!("metadata.name={CONFIG_MAP}"));
    let maps = Informer::<ConfigMap>::start(Api::namespaced(client, "kube-system"), by_name, scope.stop.clone());
    scope.spawn("CA rotation", coracle_join::trust::follow(client.clone(), maps.clone(), data_dir.clone(), installed));
    let outdated = CancellationToken::new();
    let signal = outdated.clone();
    scope.spawn("cluster settings", async move {
        let mut changes = maps.subscribe();
        loop {
            for map in changes.next().await.into_iter().filter_map(|change| change.new) {
                match store_if_changed(&map, &data_dir, &running) {
                    Ok(true) => signal.cancel(),
                    Ok(false) => {}
                    Err(error) => tracing::warn!("failed to take over the cluster's settings: {error:#}"),
                }
            }
        }
    });
    outdated
}

/// The next start has the new settings even if it cannot reach the API server.
fn store_if_changed(map: &ConfigMap, data_dir: &DataDir, running: &ClusterSettings) -> Result<bool> {
    let ClusterNetwork { domain, disabled, .. } =
        ClusterNetwork::from_config_map(&map.data.clone().unwrap_or_default())?;
    let is_switched = |addon: &Addon| disabled.contains(addon.name()) == running.runs(*addon);
    if domain == running.cluster_domain && !Addon::ALL.iter().filter(|addon| **addon != Addon::Metrics).any(is_switched)
    {
        return Ok(false);
    }
    tracing::warn!(domain, ?disabled, "the cluster's settings have changed; restarting, while the pods keep running");
    let settings = ClusterSettings { cluster_domain: domain, disabled, ..coracle_bootstrap::load_settings(data_dir)? };
    coracle_bootstrap::save_settings(data_dir, &settings)?;
    Ok(true)
}
