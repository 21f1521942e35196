//! Offers the GPUs of the host's CDI specs as devices, for as long as no program of their vendor offers them.
//!
//! A built-in device is named after its device node, and a vendor's plugin names the same GPU by its UUID or PCI address. So when
//! one takes over from the other, a GPU that a pod still holds is recognized by its aliases.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use coracle_api_types::Object;
use coracle_cdi::{Fingerprint, Gpu, Gpus, Host, NVIDIA, VENDORS, VISIBLE_DEVICES, Vendor};
use coracle_cri::ContainerConfig;
use coracle_plugins::device::{Device, HEALTHY};
use coracle_tasks::locked;
use coracle_well_known::names::VISIBLE_GPUS;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::{Allocation, PluginManager, ResourceCount};

/// Whoever mounts one of these directories of the kubelet manages or monitors the node's devices.
const MANAGERS_DIRS: [&str; 2] = ["device-plugins", "pod-resources"];
const STANDARD_ROOT: &str = "/var/lib/kubelet";

/// The latest look at the host.
#[derive(Default)]
pub(super) struct Found {
    fingerprint: Fingerprint,
    gpus: Vec<Gpus>,
    /// Whether a look is under way. It can hang in a driver.
    is_looking: bool,
}

impl PluginManager {
    /// Looks for GPUs again in the background, if a driver or a spec has changed.
    pub fn follow_gpus(&self) {
        if !self.0.shared.config.offers_gpus || std::mem::replace(&mut locked(&self.0.found).is_looking, true) {
            return;
        }
        let manager = self.clone();
        let look = coracle_tasks::spawn_blocking(move || {
            let fingerprint = Host::real().fingerprint();
            if fingerprint != locked(&manager.0.found).fingerprint {
                manager.look_for_gpus();
            }
            locked(&manager.0.found).is_looking = false;
        });
        self.0.shared.spawn(async { drop(look.await) });
    }

    /// Returns the GPUs that the host has, whoever offers them.
    pub fn gpus(&self) -> Vec<Gpus> {
        locked(&self.0.found).gpus.clone()
    }

    /// Blocks.
    pub(super) fn look_for_gpus(&self) {
        if !self.0.shared.config.offers_gpus {
            return;
        }
        let host = Host::real();
        let fingerprint = host.fingerprint();
        let gpus = host.gpus();
        let kinds = gpus.iter().filter(|gpus| !gpus.devices.is_empty()).map(|gpus| gpus.vendor.kind.to_owned());
        self.store(|state| state.gpus.extend(kinds));

        let mut found = locked(&self.0.found);
        found.fingerprint = fingerprint;
        if found.gpus != gpus {
            found.gpus = gpus;
            self.0.shared.notify();
        }
    }

    /// Returns the GPUs that are the built-in devices of a resource.
    pub(super) fn built_in(&self, resource: &str) -> Option<Gpus> {
        let gpus = self.gpus().into_iter().find(|gpus| gpus.vendor.kind == resource && !gpus.devices.is_empty())?;
        if self.is_managed_by_vendor(gpus.vendor) { None } else { Some(gpus) }
    }

    /// Returns the built-in devices of a resource by their IDs.
    pub(super) fn built_in_devices(&self, resource: &str) -> Option<BTreeMap<String, Device>> {
        let gpus = self.built_in(resource)?;
        let health = if gpus.are_usable() { HEALTHY } else { "Unhealthy" };
        let device = |gpu: Gpu| (gpu.id.clone(), Device { id: gpu.id, health: health.to_owned(), topology: None });
        Some(gpus.devices.into_iter().map(device).collect())
    }

    /// Returns the resources that have, or once had, built-in devices.
    pub(super) fn gpu_resources(&self) -> BTreeSet<String> {
        let mut names = self.0.checkpoint.read(|state| state.gpus.clone());
        // The checkpoint lacks them while the disk is full.
        names
            .extend(self.gpus().iter().filter(|gpus| !gpus.devices.is_empty()).map(|gpus| gpus.vendor.kind.to_owned()));
        names
    }

    /// Adds the built-in devices to the counts of the plugins. A resource whose GPUs are gone stays, with 0.
    pub(super) fn count_gpus(&self, counts: &mut BTreeMap<String, ResourceCount>) {
        for resource in self.gpu_resources() {
            let devices = self.built_in_devices(&resource);
            let count = counts.entry(resource).or_default();
            if let Some(devices) = devices {
                let healthy = devices.values().filter(|device| device.health == HEALTHY).count();
                // A pod that is bound already waits for the driver's repair, and its Event says what is wrong.
                *count = ResourceCount { total: devices.len(), healthy, admissible: devices.len() };
            }
        }
    }

    /// Removes from `free` the GPUs that other pods may hold under the names of another source.
    pub(super) fn exclude_foreign_gpus(
        &self,
        pod: &Pod,
        resource: &str,
        is_built_in: bool,
        free: &mut BTreeSet<String>,
    ) {
        let Some(vendor) = vendor_of(resource) else { return };
        let held = self.held_gpus(pod, vendor, !is_built_in);
        if held.is_empty() {
            return;
        }
        // A GPU has no UUID before its first use.
        coracle_tasks::blocking(|| self.look_for_gpus());
        let gpus = Vec::from_iter(self.gpus().into_iter().filter(|it| it.vendor == vendor).flat_map(|it| it.devices));
        free.retain(|id| held.iter().all(|other| are_distinct(&gpus, id, other)));
    }

    /// Fails while another pod has a built-in GPU that the DRA driver of this name could give out again. Its names for
    /// devices are its own.
    pub(crate) fn check_dra_driver(&self, pod: &Pod, driver: &str) -> Result<(), String> {
        match VENDORS.into_iter().find(|vendor| vendor.dra_driver == driver) {
            Some(vendor) if !self.held_gpus(pod, vendor, true).is_empty() => Err(format!(
                "DRA driver {driver} must wait until the pods have ended that got {} before it was installed",
                vendor.kind
            )),
            _ => Ok(()),
        }
    }

    /// Returns the CDI devices of built-in GPUs. Their names may have changed since they were assigned, so it looks again.
    pub(super) fn cdi_devices(&self, resource: &str, ids: &BTreeSet<String>) -> Result<Vec<String>, String> {
        coracle_tasks::blocking(|| self.look_for_gpus());
        let gpus = self.gpus().into_iter().find(|gpus| gpus.vendor.kind == resource);
        let name_of = |id: &String| match gpus.iter().flat_map(|gpus| &gpus.devices).find(|gpu| gpu.id == *id) {
            Some(gpu) => Ok(format!("{resource}={}", gpu.name)),
            None => {
                let problem = gpus.as_ref().and_then(|gpus| gpus.problem.as_ref()).map(ToString::to_string);
                let remedy = problem.as_deref().unwrap_or("load its driver again, or recreate the pod");
                Err(format!("the pod's GPU {id} of {resource} is gone: {remedy}"))
            }
        };
        ids.iter().map(name_of).collect()
    }

    /// Does for the built-in runtime what NVIDIA's device plugin expects of NVIDIA's runtime.
    ///
    /// That plugin names a container's GPUs only in a variable, which the container could set itself. So the runtime is told
    /// the assigned devices instead. The plugin's own pod has no limit, and is recognized by what it is allowed to do.
    pub(super) fn grant_visible_gpus(&self, pod: &Pod, container: &Container, config: &mut ContainerConfig) {
        if !self.gpus().iter().any(|gpus| gpus.vendor == NVIDIA && !gpus.devices.is_empty()) {
            return;
        }
        let mut allocations = self.allocations(pod, container);
        allocations.retain(|allocation| vendor_of(&allocation.resource) == Some(NVIDIA));
        let has_claims = container.resources.as_ref().is_some_and(|resources| resources.claims.is_some());
        if allocations.is_empty() && !has_claims && manages_devices(pod, container, &self.0.shared.config.root_dir) {
            config.annotations.insert(VISIBLE_GPUS.to_owned(), String::new());
        }

        allocations.retain(|it| it.edits.envs.get(VISIBLE_DEVICES).is_some_and(|value| value != "void"));
        let names = BTreeSet::from_iter(allocations.iter().flat_map(|it| &it.ids).map(|id| without_replica(id)));
        if !names.is_empty() {
            config.annotations.insert(VISIBLE_GPUS.to_owned(), Vec::from_iter(names).join(","));
        }
    }

    /// A plugin that has gone counts until its devices are forgotten, because it is usually restarting.
    fn is_managed_by_vendor(&self, vendor: &'static Vendor) -> bool {
        let is_vendors = |resource: &String| vendor_of(resource) == Some(vendor);
        let is_registered =
            locked(&self.0.resources).iter().any(|(name, it)| is_vendors(name) && it.endpoint.is_some());
        is_registered
            || self.0.checkpoint.read(|state| state.devices.keys().any(is_vendors))
            || self.0.dra.has_driver(vendor.dra_driver)
    }

    /// Returns the IDs of the vendor's GPUs that other pods have, either as built-in devices or from a plugin.
    fn held_gpus(&self, pod: &Pod, vendor: &'static Vendor, is_built_in: bool) -> Vec<String> {
        let is_wanted = |it: &&Allocation| it.is_built_in == is_built_in && vendor_of(&it.resource) == Some(vendor);
        self.0.checkpoint.read(|state| {
            let others = state.pods.iter().filter(|(uid, _)| *uid != pod.uid()).flat_map(|(_, all)| all);
            others.filter(is_wanted).flat_map(|allocation| allocation.ids.iter().cloned()).collect()
        })
    }
}

fn vendor_of(resource: &str) -> Option<&'static Vendor> {
    VENDORS.into_iter().find(|vendor| vendor.resource_prefixes.iter().any(|prefix| resource.starts_with(prefix)))
}

/// With time slicing, NVIDIA's plugin has the IDs `UUID::0`, `UUID::1` and so on.
fn without_replica(id: &str) -> &str {
    id.split("::").next().unwrap_or(id)
}

/// Returns whether two IDs are known to be different GPUs. A MIG device, for one, does not say whose part it is.
fn are_distinct(gpus: &[Gpu], first: &str, second: &str) -> bool {
    let find = |id| gpus.iter().position(|gpu| gpu.has_name(without_replica(id)));
    matches!((find(first), find(second)), (Some(first), Some(second)) if first != second)
}

/// Returns whether a container is privileged, or mounts the kubelet's sockets for devices. Pod Security allows both only at
/// the level `privileged`.
fn manages_devices(pod: &Pod, container: &Container, root_dir: &Path) -> bool {
    let is_managers_dir = |path: &str| {
        let roots = [Path::new(STANDARD_ROOT), root_dir];
        roots.iter().any(|root| MANAGERS_DIRS.iter().any(|dir| Path::new(path) == root.join(dir)))
    };
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut sockets = volumes.filter(|volume| volume.host_path.as_ref().is_some_and(|it| is_managers_dir(&it.path)));
    container.security_context.as_ref().is_some_and(|context| context.privileged == Some(true))
        || sockets.any(|volume| container.volume_mounts.iter().flatten().any(|mount| mount.name == volume.name))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_gpu_is_free_only_if_it_is_known_to_be_another() {
        let gpu = |name: &str, alias: &str| Gpu {
            id: format!("nvidia{name}"),
            name: name.to_owned(),
            aliases: vec![alias.to_owned()],
        };
        let gpus = [gpu("0", "GPU-a"), gpu("1", "GPU-b")];
        let distinct = ["GPU-a", "GPU-a::3", "GPU-b", "GPU-b::0", "MIG-c"].map(|id| are_distinct(&gpus, "nvidia0", id));
        assert_eq!(distinct, [false, false, true, true, false]);
    }

    #[test]
    fn only_resources_of_gpus_replace_the_built_in_devices() {
        let names =
            ["nvidia.com/gpu.shared", "nvidia.com/mig-1g.5gb", "amd.com/cpx_nps4", "nvidia.com/hostdev", "a.io/gpu"];
        assert_eq!(names.map(|name| vendor_of(name).is_some()), [true, true, true, false, false]);
    }

    #[test]
    fn a_tenant_cannot_pass_for_a_manager_of_devices() {
        let manages = |volume, context| {
            let container = json!({"name": "c", "volumeMounts": [{"name": "device-plugins", "mountPath": "/a"}], "securityContext": context});
            let pod: Pod =
                coracle_json::from_value(json!({"spec": {"containers": [container], "volumes": [volume]}})).unwrap();
            manages_devices(&pod, &pod.spec.as_ref().unwrap().containers[0], Path::new("/data/kubelet"))
        };
        let host_path = |name: &str, path: &str| json!({"name": name, "hostPath": {"path": path}});
        assert!(manages(host_path("device-plugins", "/var/lib/kubelet/device-plugins/"), json!({})));
        assert!(manages(host_path("other", "/a"), json!({"privileged": true})));
        assert!(!manages(host_path("device-plugins", "/tmp/device-plugins"), json!({})));
        assert!(!manages(host_path("not-mounted", "/data/kubelet/device-plugins"), json!({})));
        assert!(!manages(json!({"name": "device-plugins", "emptyDir": {}}), json!({})));
    }
}
