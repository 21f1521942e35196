//! Gives the image store the registry settings of this start, and the mirrors that the cluster publishes.

use coracle_api_types::k8s_openapi::api::core::v1::ConfigMap;
use coracle_client::{Api, Informer, ListParams};
use coracle_image::ImageStore;
use coracle_instance::Scope;
use coracle_instance::cluster_network::CONFIG_MAP;
use coracle_tasks::{blocking, warn_limited};

use super::AgentConfig;
use super::clients::{Clients, Identity};

const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(10);

pub(super) fn start(images: &ImageStore, config: &AgentConfig, clients: &Clients, scope: &Scope) {
    if let Err(error) = images.save_registries() {
        tracing::warn!(%error, "failed to save the registry settings for image commands");
    }

    let may_have_joined = config.api.is_none() || config.settings.init.is_some();
    if !may_have_joined || !config.options.node.registries.mirrors.is_empty() {
        save(images, "");
        return;
    }

    let client = clients.client(Identity::Agent, "coracle-images");
    let by_name = ListParams::default().fields(&format!("metadata.name={CONFIG_MAP}"));
    let maps = Informer::start(Api::namespaced(&client, "kube-system"), by_name, scope.stop.clone());
    scope.spawn("registry mirrors", follow(maps, images.clone()));
}

async fn follow(maps: Informer<ConfigMap>, images: ImageStore) {
    let mut changes = maps.subscribe();
    loop {
        changes.next().await;
        while let Some(map) = maps.get("kube-system", CONFIG_MAP) {
            let published = map.data.as_ref().and_then(|data| data.get(coracle_addons::MIRRORS_KEY));
            if blocking(|| save(&images, published.map_or("", String::as_str))) {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns whether it has succeeded.
fn save(images: &ImageStore, published: &str) -> bool {
    let Err(error) = images.save_cluster_mirrors(published) else { return true };
    warn_limited!(%error, "failed to save the cluster's registry mirrors");
    false
}
