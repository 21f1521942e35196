//! Decides which built-in objects to create, repair and delete: roles, classes, ConfigMaps, Services and endpoints.
//!
//! [`plan`] compares a [`Cluster`] with a [`Snapshot`]. The plan lists what it has looked up, so the caller begins with
//! an empty snapshot, reads what is missing and plans again. A part that lacks a read plans nothing, and holds up no
//! other part. [`Attempts`] decides when each write is sent.
//!
//! # Several control planes
//!
//! Each control plane runs the planner, because an election needs a write that admission can refuse. During a rolling
//! restart their settings and releases differ, and they must not undo each other's writes for ever. So a control plane
//! imposes its settings, and removes the objects of disabled parts, once for each start. [`Memory`] records for which
//! objects that is done. Afterwards it only repairs what users have changed or deleted.

mod attempts;
mod config_maps;
mod difference;
mod dns;
mod ingress;
mod key;
mod monitoring;
mod rbac;
mod runtime_classes;
mod storage;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_json::Value;

pub use self::attempts::{Attempts, Outcome};
pub use self::config_maps::{
    IDENTITY_CONFIG_MAP, MIRRORS_KEY, MIRRORS_SOURCE_KEY, OWN_USER, SCHEDULER_CONFIG_MAP, SCHEDULER_PROFILES_KEY,
    kubeadm_warning,
};
pub use self::dns::coredns_warning;
pub use self::key::{Key, Resource};
pub use self::rbac::{AGENT_ROLE, LOCAL_AGENT_GROUP};
use self::view::View;

/// The field manager of the objects that have no other.
pub const FIELD_MANAGER: &str = "coracle-addons";

/// What the built-in objects are derived from.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Cluster {
    /// Whether no agent can reach the control plane. Then only the announcement of the registry is planned.
    pub is_api_only: bool,
    /// Whether an agent runs in the control plane's process.
    pub has_local_agent: bool,
    /// Whether Coracle writes as [`OWN_USER`].
    pub has_own_user: bool,
    /// Whether the built-in provisioner is enabled.
    pub runs_local_path: bool,
    /// Whether the built-in Ingress controller is enabled.
    pub runs_ingress: bool,
    /// Whether a node has a GPU of NVIDIA.
    pub has_nvidia_gpus: bool,
    /// `None` if the built-in DNS is disabled.
    pub dns: Option<Dns>,
    /// `None` until the cluster may have a worker.
    pub workers: Option<Workers>,
    /// The profiles of `--scheduler-config`, in JSON.
    pub scheduler_profiles: Option<String>,
    /// The value of `--registry-port`.
    pub registry_port: Option<u16>,
}

/// The built-in DNS.
#[derive(Debug, Clone, PartialEq)]
pub struct Dns {
    /// The name server in pods' resolv.conf.
    pub cluster_ip: IpAddr,
    /// The address of each node's server, by node name.
    pub servers: BTreeMap<String, IpAddr>,
}

/// What joining machines and workers read.
#[derive(Debug, Clone, PartialEq)]
pub struct Workers {
    /// The group of bootstrap tokens.
    pub bootstrap_group: &'static str,
    /// The data of the ConfigMap `coracle-config`.
    pub settings: Value,
    /// Such as `v1.36.2`.
    pub kubernetes_release: String,
    /// The name server in pods' resolv.conf, whoever serves it.
    pub dns_ip: IpAddr,
    /// The ConfigMap `cluster-info`, if the cluster has a `--control-plane-endpoint`.
    pub cluster_info: Option<Value>,
    /// The ConfigMap with this control plane's names and settings.
    pub server_record: Value,
}

/// The objects that each key selects, with their managed fields.
pub type Snapshot = BTreeMap<Key, Vec<Value>>;

/// What one process remembers between plans.
#[derive(Debug, Clone, Default)]
pub struct Memory {
    /// The objects for which the work of this start is done.
    settled: BTreeSet<Key>,
    /// The objects that users can replace, and that have existed.
    seen: BTreeSet<Key>,
    /// The cluster domain that was published before this start.
    former_domain: Option<String>,
    /// Whether the IngressClass was the default when it was last seen.
    was_default_class: Option<bool>,
}

/// The result of one comparison.
#[derive(Debug, Default)]
pub struct Plan {
    /// What the plan has looked up. A change of any of it needs a new plan.
    pub reads: BTreeSet<Key>,
    /// The objects that should exist.
    pub objects: Vec<Key>,
    /// At most one for each object.
    pub writes: Vec<Write>,
    /// Sentences about configuration that has no effect.
    pub warnings: Vec<String>,
    /// Whether the address of cluster DNS leads to the built-in servers.
    pub serves_dns: bool,
    /// The memory for the next plan.
    pub memory: Memory,
}

/// One request.
#[derive(Debug, Clone, PartialEq)]
pub struct Write {
    /// The object.
    pub key: Key,
    /// What happens to it.
    pub action: Action,
    /// The field manager.
    pub manager: &'static str,
    /// The precondition of a patch or a deletion: a changed object may be someone else's.
    pub resource_version: String,
    /// Whether it waits for the responses to the writes that are sent with it.
    pub is_last: bool,
    /// Whether it brings back an object that a user may be about to replace.
    is_delayed: bool,
    /// Whether it completes this start's work on the object.
    settles: bool,
}

/// What a [`Write`] does.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Creates this object.
    Create(Value),
    /// Applies this JSON merge patch.
    Patch(Value),
    /// Applies this JSON merge patch to the status.
    PatchStatus(Value),
    /// Deletes the object.
    Delete,
}

/// Returns the writes that the cluster needs. An unchanged cluster needs none.
#[must_use]
pub fn plan(cluster: &Cluster, snapshot: &Snapshot, memory: &Memory) -> Plan {
    type Part = fn(&Cluster, &mut View<'_>) -> view::Read<()>;

    let all: &[Part] = &[
        config_maps::identity,
        rbac::roles,
        rbac::former_roles,
        dns::services,
        dns::coredns_configuration,
        storage::class,
        runtime_classes::nvidia,
        ingress::ingress_class,
        ingress::gateway_class,
        ingress::removal,
        monitoring::services,
        config_maps::scheduler,
        config_maps::registry,
        config_maps::cluster_info,
        config_maps::server_record,
        config_maps::settings,
    ];
    let parts: &[Part] = if cluster.is_api_only { &[config_maps::registry as Part] } else { all };

    let mut view = View::new(snapshot, memory);
    for part in parts {
        // The plan lists the read that is missing.
        let _ = part(cluster, &mut view);
    }
    view.finish()
}

impl Memory {
    /// Records a write that has succeeded.
    pub fn written(&mut self, write: &Write) {
        if write.settles {
            self.settled.insert(write.key.clone());
        }
    }
}
