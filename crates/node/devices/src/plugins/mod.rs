//! The device plugin manager. Source: kubelet `cm/devicemanager`.

mod allocation;
mod gpus;
mod registration;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use coracle_api_types::Object;
use coracle_cri::ContainerConfig;
use coracle_plugins::device::{ContainerEdits, Device, HEALTHY, Options};
use coracle_plugins::pod_resources::Devices;
use coracle_tasks::locked;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceHealth, ResourceStatus};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::checkpoint::Checkpoint;
use crate::dra::DraManager;
use crate::locks::Locks;
use crate::{Error, Shared};

/// The number of devices of an extended resource.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResourceCount {
    /// The Node's capacity.
    pub total: usize,
    /// The Node's allocatable amount.
    pub healthy: usize,
    /// What admission allows. While a plugin restarts, its pods wait instead of failing.
    pub admissible: usize,
}

#[derive(Clone)]
pub(crate) struct PluginManager(Arc<Inner>);

struct Inner {
    shared: Arc<Shared>,
    checkpoint: Checkpoint<State>,
    /// By resource name. A resource whose plugin is gone stays, so that the Node reports it as 0.
    resources: Mutex<BTreeMap<String, Resource>>,
    /// By resource name; held from choosing devices until they are in the checkpoint.
    locks: Locks,
    found: Mutex<gpus::Found>,
    dra: DraManager,
}

/// What is known of a resource in this process.
#[derive(Default)]
struct Resource {
    endpoint: Option<Endpoint>,
    /// By ID. `None` until the plugin has sent its list, and after it is gone.
    devices: Option<BTreeMap<String, Device>>,
    /// Whether its plugin has sent a list to this process.
    was_listed: bool,
    /// Ends the task that follows the current plugin.
    replaced: CancellationToken,
}

#[derive(Clone)]
struct Endpoint {
    socket: PathBuf,
    options: Options,
}

/// The content of the checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct State {
    /// The IDs that each resource last had.
    devices: BTreeMap<String, BTreeSet<String>>,
    /// The resources that have had built-in devices.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    gpus: BTreeSet<String>,
    /// By pod UID.
    pods: BTreeMap<String, Vec<Allocation>>,
}

/// The devices of one resource in one container.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Allocation {
    container: String,
    resource: String,
    ids: BTreeSet<String>,
    edits: ContainerEdits,
    /// Whether the plugin must be called before each start of the container.
    needs_pre_start: bool,
    /// Whether the IDs are those of built-in GPUs, and not of a plugin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_built_in: bool,
}

impl PluginManager {
    pub fn start(shared: Arc<Shared>, dra: DraManager) -> Result<Self, Error> {
        let checkpoint = Checkpoint::open(shared.config.root_dir.join("device-plugins.json"))?;
        let (resources, locks, found) = Default::default();
        let manager = Self(Arc::new(Inner { shared, checkpoint, resources, locks, found, dra }));
        // Before any pod is admitted, and before the Node would report that it has none.
        manager.look_for_gpus();
        manager.accept_registrations()?;
        Ok(manager)
    }

    pub fn counts(&self) -> BTreeMap<String, ResourceCount> {
        let known: BTreeMap<String, usize> =
            self.0.checkpoint.read(|state| state.devices.iter().map(|(name, ids)| (name.clone(), ids.len())).collect());
        let resources = locked(&self.0.resources);
        let each = resources.iter().map(|(name, resource)| {
            let count = match &resource.devices {
                Some(devices) => {
                    let healthy = devices.values().filter(|device| device.health == HEALTHY).count();
                    ResourceCount { total: devices.len(), healthy, admissible: healthy }
                }
                None => {
                    // As upstream, the capacity is 0 from a restart until the plugin is back.
                    let admissible = known.get(name).copied().unwrap_or(0);
                    ResourceCount { total: if resource.was_listed { admissible } else { 0 }, healthy: 0, admissible }
                }
            };
            (name.clone(), count)
        });
        let mut counts = each.collect();
        drop(resources);
        self.count_gpus(&mut counts);
        counts
    }

    pub fn holders(&self) -> Vec<String> {
        self.0.checkpoint.read(|state| state.pods.keys().cloned().collect())
    }

    pub(crate) fn release(&self, uid: &str) -> Result<(), String> {
        let release = |state: &mut State| {
            state.pods.remove(uid);
            Ok(())
        };
        if self.0.checkpoint.read(|state| state.pods.contains_key(uid)) && self.0.checkpoint.update(release)? {
            self.0.shared.notify();
        }
        Ok(())
    }

    /// Adds what the plugins returned for a container. The container's own variables and mounts win.
    pub(crate) fn edit(&self, pod: &Pod, container: &Container, config: &mut ContainerConfig) -> Result<(), String> {
        for Allocation { edits, resource, ids, is_built_in, .. } in self.allocations(pod, container) {
            if is_built_in {
                config.cdi_devices.extend(self.cdi_devices(&resource, &ids)?);
            }
            for (name, value) in edits.envs {
                if !config.envs.iter().any(|(other, _)| *other == name) {
                    config.envs.push((name, value));
                }
            }
            for mount in edits.mounts {
                if !config.mounts.iter().any(|other| other.container_path == mount.container_path) {
                    let container_path = mount.container_path;
                    let host_path = mount.host_path;
                    let readonly = mount.read_only;
                    config.mounts.push(coracle_cri::Mount {
                        container_path,
                        host_path,
                        readonly,
                        ..Default::default()
                    });
                }
            }
            for node in edits.devices {
                if !config.devices.iter().any(|other| other.container_path == node.container_path) {
                    let container_path = node.container_path;
                    let host_path = node.host_path;
                    let permissions = node.permissions;
                    config.devices.push(coracle_cri::Device { container_path, host_path, permissions });
                }
            }
            for (name, value) in edits.annotations {
                config.annotations.entry(name).or_insert(value);
            }
            config.cdi_devices.extend(edits.cdi_devices.into_iter().map(|device| device.name));
        }
        self.grant_visible_gpus(pod, container, config);
        Ok(())
    }

    pub fn health(&self, pod: &Pod, container: &Container) -> Vec<ResourceStatus> {
        let each = self.allocations(pod, container).into_iter().map(|Allocation { resource, ids, .. }| {
            let devices = ids.into_iter().map(|resource_id| {
                let health = match self.device(&resource, &resource_id) {
                    Some(device) if device.health == HEALTHY => "Healthy",
                    Some(_) => "Unhealthy",
                    None => "Unknown",
                };
                ResourceHealth { resource_id, health: Some(health.to_owned()), message: None }
            });
            let resources = Some(devices.collect());
            ResourceStatus { name: resource, resources }
        });
        each.collect()
    }

    /// Lists a container's devices for the pod-resources API.
    pub fn devices_of(&self, pod: &Pod, container: &Container) -> Vec<Devices> {
        let allocations = self.allocations(pod, container);
        let each = allocations.iter().flat_map(|allocation| allocation.ids.iter().map(|id| (&allocation.resource, id)));
        each.map(|(resource, id)| self.listed(resource, id)).collect()
    }

    /// Lists the healthy devices for the pod-resources API.
    pub fn allocatable(&self) -> Vec<Devices> {
        let resources = self.resource_names();
        let each =
            resources.iter().flat_map(|resource| self.healthy(resource).into_iter().map(move |id| (resource, id)));
        each.map(|(resource, id)| self.listed(resource, &id)).collect()
    }

    fn listed(&self, resource: &str, id: &str) -> Devices {
        let topology = self.device(resource, id).and_then(|device| device.topology);
        Devices { resource_name: resource.to_owned(), device_ids: vec![id.to_owned()], topology }
    }

    fn allocations(&self, pod: &Pod, container: &Container) -> Vec<Allocation> {
        self.0.checkpoint.read(|state| {
            let all = state.pods.get(pod.uid()).into_iter().flatten();
            all.filter(|allocation| allocation.container == container.name).cloned().collect()
        })
    }

    fn resource_names(&self) -> BTreeSet<String> {
        let mut names = self.gpu_resources();
        names.extend(locked(&self.0.resources).keys().cloned());
        names
    }

    fn device(&self, resource: &str, id: &str) -> Option<Device> {
        match self.built_in_devices(resource) {
            Some(mut devices) => devices.remove(id),
            None => locked(&self.0.resources).get(resource)?.devices.as_ref()?.get(id).cloned(),
        }
    }

    fn healthy(&self, resource: &str) -> BTreeSet<String> {
        let of_plugin = || locked(&self.0.resources).get(resource)?.devices.clone();
        let devices = self.built_in_devices(resource).or_else(of_plugin).into_iter().flatten();
        devices.filter(|(_, device)| device.health == HEALTHY).map(|(id, _)| id).collect()
    }
}
