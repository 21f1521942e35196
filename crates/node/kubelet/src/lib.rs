//! The node agent. It registers the node, runs the pods bound to it, reports their status, and serves logs, exec,
//! attach, port-forward and metrics.
//!
//! [`Kubelet::start`] takes a [`Config`] and its [`Deps`]. `plan-pods` decides what to do for a pod, and this crate
//! executes it. Each pod has a worker task that is woken by pod updates, runtime events, probe results and timers, and
//! never polls. A second task sends the pod's status, so that a slow API server delays no container. The runtime is
//! used only through the CRI traits.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod admission;
mod api;
mod backup_hooks;
mod cgroups;
mod cleanup;
mod clock;
mod cloud;
mod config;
mod container;
mod context;
mod devices;
mod dns;
mod env;
mod env_file;
mod error;
mod eviction;
mod execute;
mod fieldpath;
mod gc;
mod hooks;
mod hosts;
mod images;
mod log_dirs;
mod logs;
mod metrics;
mod node;

mod objects;
mod plugins;
mod pod_certificates;
mod probes;
mod pull_records;
mod pull_secrets;
mod qos_cgroups;
mod reporter;
mod resize;
mod results;
mod sandbox;
mod sandbox_failures;
mod security;
mod shutdown;
mod source;
mod stand_in;
mod stop;
mod stop_plan;
mod termination;
mod tokens;
mod trust_bundles;
mod users;
mod volumes;
mod withdrawal;
mod worker;

pub use api::BoxIo;
pub use api::backup::{ClaimUser, EXPORT_UPGRADE_HEADER, ExportStream, Exporter, Pods, export_stream};
pub use api::health::SelfTest;
pub use api::images::SharedImages;
pub use backup_hooks::{BackupHold, BackupHook};
pub use cgroups::CgroupTree;
pub use cloud::Cloud;
pub use config::{Config, Deps, Reserved, ServingTls};
pub use coracle_devices::cpu::{CpuPolicy, CpuSet, StaticPolicy};
pub use coracle_plan_pods::eviction::{Amount, EvictionPolicy, PolicyError, Signal};
pub use coracle_plan_pods::gc::{ContainerGcPolicy, ImageGcPolicy};
pub use coracle_plan_pods::pull_policy::{PullVerification, without_version};
pub use coracle_plan_pods::sysctls::SysctlPattern;
pub use error::{Error, Result};
pub use log_dirs::LogDirs;
pub use node::demands::HostDemands;
pub use node::readiness::is_refusal;
pub use node::start::{InProcessConnector, Kubelet, Updater};
pub use pull_records::is_image_public;
pub use shutdown::Shutdown;
pub use stand_in::StandIn;
pub use stop_plan::stop_pods;
pub use volumes::host_path::HostPaths;

/// What tests use beside the public items.
#[doc(hidden)]
pub mod internals {
    pub use crate::node::start::PodsOnly;
    pub use crate::volumes::device::format_and_mount;
    pub use crate::volumes::empty_dir::{Medium, set_up as set_up_empty_dir};
    pub use crate::volumes::local::mount as mount_local;
    pub use crate::volumes::mount_options::MountOptions;
}
