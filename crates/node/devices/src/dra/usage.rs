//! Which prepared devices a container uses.

use coracle_api_types::Object;
use coracle_plan_core::devices::claim_name;
use coracle_plugins::dra::Device;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceHealth, ResourceStatus};

use super::DraManager;

/// The devices that a container gets through one entry of `resources.claims`, or through an extended resource.
pub(crate) struct UsedClaim {
    pub name: String,
    /// Its name in `allocatedResourcesStatus`, if it is reported there.
    pub status_name: Option<String>,
    /// Each with the name of its driver.
    pub devices: Vec<(String, Device)>,
}

impl DraManager {
    /// Fails if one of the claims is not prepared.
    pub(crate) fn claims_of(&self, pod: &Pod, container: &Container) -> Result<Vec<UsedClaim>, String> {
        let mut all = Vec::new();
        for used in container.resources.iter().flat_map(|resources| resources.claims.iter().flatten()) {
            let mut entries = pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten());
            let name = entries.find(|entry| entry.name == used.name).map(|entry| claim_name(pod, entry));
            let Some(name) = name.transpose()?.flatten() else { continue };
            let request = used.request.as_deref().unwrap_or_default();
            let status_name =
                Some(format!("claim:{}{}{request}", used.name, if request.is_empty() { "" } else { "/" }));
            all.push(UsedClaim { name: name.to_owned(), status_name, devices: self.devices(pod, name, request)? });
        }
        for status in pod.status.iter().filter_map(|status| status.extended_resource_claim_status.as_ref()) {
            for mapping in status.request_mappings.iter().filter(|mapping| mapping.container_name == container.name) {
                let devices = self.devices(pod, &status.resource_claim_name, &mapping.request_name)?;
                all.push(UsedClaim { name: status.resource_claim_name.clone(), status_name: None, devices });
            }
        }
        Ok(all)
    }

    pub fn health(&self, pod: &Pod, container: &Container) -> Vec<ResourceStatus> {
        let each = self.claims_of(pod, container).unwrap_or_default().into_iter().filter_map(|claim| {
            let mut resources: Vec<ResourceHealth> = Vec::new();
            for (driver, device) in &claim.devices {
                let named = || format!("{driver}/{}/{}", device.pool_name, device.device_name);
                let resource_id = device.cdi_device_ids.first().cloned().unwrap_or_else(named);
                if !resources.iter().any(|other| other.resource_id == resource_id) {
                    let (health, message) = self.health_of(driver, device);
                    resources.push(ResourceHealth { resource_id, health: Some(health.to_owned()), message });
                }
            }
            let name = claim.status_name.filter(|_| !resources.is_empty())?;
            Some(ResourceStatus { name, resources: Some(resources) })
        });
        each.collect()
    }

    /// Returns the devices of a claim for one request, or for all if that is empty.
    fn devices(&self, pod: &Pod, name: &str, request: &str) -> Result<Vec<(String, Device)>, String> {
        let is_requested = |device: &&Device| {
            let mut names = device.request_names.iter().filter_map(|name| name.split('/').next());
            request.is_empty() || device.request_names.is_empty() || names.any(|name| name == request)
        };
        let found = self.0.checkpoint.read(|state| {
            let record = state.values().find(|record| record.name == name && record.pods.contains(pod.uid()))?;
            let mut all = Vec::new();
            for (driver, devices) in &record.drivers {
                all.extend(
                    devices.as_ref()?.iter().filter(is_requested).map(|device| (driver.clone(), device.clone())),
                );
            }
            Some(all)
        });
        found.ok_or_else(|| format!("ResourceClaim {name} is not prepared"))
    }
}
