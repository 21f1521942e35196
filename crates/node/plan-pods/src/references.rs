//! Finds the objects that the kubelet watches for a pod.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, Volume};

/// The names of the ConfigMaps and Secrets that a pod uses.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct References {
    /// In the pod's namespace.
    pub config_maps: BTreeSet<String>,
    /// In the pod's namespace, including pull secrets.
    pub secrets: BTreeSet<String>,
}

/// Returns the ConfigMaps and Secrets that a pod's volumes, environment and image pulls refer to.
pub fn references(pod: &Pod) -> References {
    let mut found = References::default();
    let Some(spec) = &pod.spec else { return found };
    for volume in spec.volumes.iter().flatten() {
        found.add_volume(volume);
    }
    let init = spec.init_containers.as_deref().unwrap_or_default();
    for container in spec.containers.iter().chain(init) {
        for source in container.env_from.iter().flatten() {
            found.config_maps.extend(source.config_map_ref.iter().map(|reference| reference.name.clone()));
            found.secrets.extend(source.secret_ref.iter().map(|reference| reference.name.clone()));
        }
        for source in container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref()) {
            found.config_maps.extend(source.config_map_key_ref.iter().map(|selector| selector.name.clone()));
            found.secrets.extend(source.secret_key_ref.iter().map(|selector| selector.name.clone()));
        }
    }
    found.secrets.extend(spec.image_pull_secrets.iter().flatten().map(|reference| reference.name.clone()));
    found
}

impl References {
    fn add_volume(&mut self, volume: &Volume) {
        self.config_maps.extend(volume.config_map.iter().map(|source| source.name.clone()));
        self.secrets.extend(volume.secret.iter().filter_map(|source| source.secret_name.clone()));
        let projected = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
        for source in projected {
            self.config_maps.extend(source.config_map.iter().map(|source| source.name.clone()));
            self.secrets.extend(source.secret.iter().map(|source| source.name.clone()));
        }
    }
}
