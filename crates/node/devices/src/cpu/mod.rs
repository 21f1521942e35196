//! The CPU manager: exclusive CPUs for the containers of Guaranteed pods, and a shared pool for all others.

mod policy;
mod set;
mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_pods::admission::Rejection;
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

use self::policy::{Pools, exclusive_count};
pub use self::set::{CpuSet, InvalidCpuSet};
use self::topology::Topology;
use crate::checkpoint::Checkpoint;
use crate::reuse::containers;
use crate::{Error, Shared};

/// `--cpu-manager-policy`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum CpuPolicy {
    /// All containers run on all CPUs.
    #[default]
    None,
    /// Containers of Guaranteed pods that request whole CPUs get them exclusively.
    Static(StaticPolicy),
}

/// The settings of the static policy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StaticPolicy {
    /// `--reserved-cpus`. If `None`, enough CPUs for `reserved_millis` are chosen.
    pub reserved_cpus: Option<CpuSet>,
    /// The CPU that is reserved for the system, in millicores.
    pub reserved_millis: u64,
    /// `full-pcpus-only`.
    pub full_cores: bool,
    /// `strict-cpu-reservation`.
    pub strict_reservation: bool,
}

/// Assigns CPUs to containers.
pub struct CpuManager {
    shared: Arc<Shared>,
    pools: Option<Pools>,
    /// All CPUs, if containers may still be restricted by the static policy of an earlier start.
    restored: Option<CpuSet>,
    checkpoint: Checkpoint<State>,
}

/// The content of the checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct State {
    /// Whether containers may be restricted to some CPUs.
    is_static: bool,
    /// Exclusive CPUs by pod UID and container name.
    pods: BTreeMap<String, BTreeMap<String, CpuSet>>,
}

impl State {
    fn assigned(&self) -> BTreeSet<u32> {
        self.pods.values().flat_map(BTreeMap::values).flat_map(|cpus| &cpus.0).copied().collect()
    }
}

impl CpuManager {
    pub(crate) fn open(shared: Arc<Shared>) -> Result<Self, Error> {
        let path = shared.config.root_dir.join("cpus.json");
        let checkpoint = Checkpoint::<State>::open(path.clone())?;
        let topology = || Topology::read(Path::new("/sys")).map_err(Error::CpuPolicy);
        let CpuPolicy::Static(policy) = &shared.config.cpu else {
            let restored = checkpoint.read(|state| state.is_static).then(topology).transpose()?;
            return Ok(Self { shared, pools: None, restored: restored.map(|all| CpuSet(all.cpus())), checkpoint });
        };
        let pools = Pools::new(topology()?, policy.clone()).map_err(Error::CpuPolicy)?;
        let updated = checkpoint.update(|state| {
            state.is_static = true;
            let lost = CpuSet(&state.assigned() - &pools.allocatable());
            if lost.0.is_empty() {
                Ok(())
            } else {
                Err(format!("pods hold the CPUs {lost}, which are now reserved or offline"))
            }
        });
        updated.map_err(|reason| Error::Checkpoint { path, reason })?;
        Ok(Self { shared, pools: Some(pools), restored: None, checkpoint })
    }

    /// Returns whether the CPUs of running containers must be kept in line with [`Self::cpuset_of`].
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.checkpoint.read(|state| state.is_static)
    }

    /// Records that all containers have their CPUs, which completes a change back to the policy `none`.
    pub fn set_applied(&self) {
        let reset = |state: &mut State| {
            *state = State::default();
            Ok(())
        };
        if let Some(Err(error)) = self.pools.is_none().then(|| self.checkpoint.update(reset)) {
            tracing::warn!(error, "failed to remove the checkpoint of the CPU manager");
        }
    }

    /// Returns the CPUs that a container may run on, or `None` if it is unrestricted.
    #[must_use]
    pub fn cpuset_of(&self, uid: &str, container: &str) -> Option<CpuSet> {
        let Some(pools) = &self.pools else { return self.restored.clone() };
        let shared = || self.checkpoint.read(|state| CpuSet(pools.shared(&state.assigned())));
        Some(self.exclusive_of(uid, container).unwrap_or_else(shared))
    }

    /// Returns whether a container of the pod is entitled to exclusive CPUs.
    #[must_use]
    pub fn is_exclusive(&self, pod: &Pod) -> bool {
        self.pools.is_some() && containers(pod).any(|(container, _)| exclusive_count(pod, container) > 0)
    }

    /// Returns whether a resize would change the number of exclusive CPUs of a container, which is not possible.
    #[must_use]
    pub fn prevents_resize(&self, old: &Pod, new: &Pod) -> bool {
        let counts = |pod| containers(pod).map(move |(container, _)| exclusive_count(pod, container));
        self.pools.is_some() && !counts(old).eq(counts(new))
    }

    pub(crate) fn exclusive_of(&self, uid: &str, container: &str) -> Option<CpuSet> {
        self.checkpoint.read(|state| state.pods.get(uid)?.get(container).cloned())
    }

    pub(crate) fn allocatable(&self) -> BTreeSet<u32> {
        self.pools.as_ref().map(Pools::allocatable).unwrap_or_default()
    }

    pub(crate) fn admit(&self, pod: &Pod) -> Result<(), Rejection> {
        self.pools.as_ref().map_or(Ok(()), |pools| pools.admit(pod))
    }

    pub(crate) fn allocate(&self, pod: &Pod) -> Result<(), String> {
        let Some(pools) = self.pools.as_ref().filter(|_| self.is_exclusive(pod)) else { return Ok(()) };
        self.update(|state| {
            if !state.pods.contains_key(pod.uid()) {
                let cpus = pools.assign(pod, &state.assigned())?;
                state.pods.insert(pod.uid().to_owned(), cpus);
            }
            Ok(())
        })
    }

    pub(crate) fn release(&self, uid: &str) -> Result<(), String> {
        self.update(|state| {
            state.pods.remove(uid);
            Ok(())
        })
    }

    pub(crate) fn holders(&self) -> Vec<String> {
        self.checkpoint.read(|state| state.pods.keys().cloned().collect())
    }

    fn update(&self, change: impl FnOnce(&mut State) -> Result<(), String>) -> Result<(), String> {
        if self.checkpoint.update(change)? {
            self.shared.notify();
        }
        Ok(())
    }
}
