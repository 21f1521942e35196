//! End-to-end user scenarios, grouped into modules.

mod access;
mod bad_input;
mod clients;
mod config;
pub mod faults;
pub mod killed;
mod kubelet;
mod network;
mod node;
mod pods;
pub mod proxy;
pub mod rbac;
pub mod reset;
pub mod restart;
mod verbs;
mod workloads;

use std::time::Duration;

use coracle_testkit::{Cluster, Kubectl, Registry};

/// State shared by the scenarios.
pub struct World {
    pub cluster: Cluster,
    /// The busybox image, in a local registry.
    pub image: String,
    /// The same image under another tag.
    pub other_image: String,
    /// A third tag, for the one scenario that must observe an image pull.
    pub own_image: String,
    pub registry: Registry,
}

/// Timeout for operations that include a pod start.
pub const SOON: Duration = Duration::from_secs(180);

impl World {
    /// Creates a namespace for one scenario.
    pub fn namespace(&self, name: &str) -> Kubectl {
        let namespace = name.replace('_', "-");
        let _ = self.cluster.kubectl("default").ok(&["create", "namespace", &namespace]);
        self.cluster.kubectl(&namespace)
    }
}

impl World {
    /// Pushes the image with the reference `1.0` from an OCI layout to the registry.
    pub fn push(&self, layout: &std::path::Path, name: &str) {
        self.registry.push(layout, "1.0", name).expect("push");
    }

    /// Returns the name of the pod bridge.
    pub fn bridge(&self) -> String {
        let settings = std::fs::read(self.cluster.data_dir().join("cluster.json")).expect("settings");
        let settings: coracle_json::Value = coracle_json::from_slice(&settings).expect("JSON");
        settings["instance"].as_str().expect("instance").replace("coracle-", "cor")
    }
}

type Scenario = fn(&World, &Kubectl);

/// The scenarios that can run in parallel, slowest first.
pub const ALL: &[(&str, Scenario)] = &[
    ("registries", faults::registry_failures),
    ("port_taken", pods::port_conflict_between_containers),
    ("autoscaling", workloads::autoscaling),
    ("discovery", verbs::discovery),
    ("reading", verbs::reading),
    ("writing", verbs::writing),
    ("server_side_apply", verbs::server_side_apply),
    ("init_containers", pods::init_containers_wait_for_services),
    ("probes", pods::probes_and_hooks),
    ("failed_hook", pods::failed_hook),
    ("unready", pods::unready_while_a_hook_runs),
    ("another_image", pods::image_update),
    ("limits", pods::limits_and_security),
    ("by_hand", node::kubelet_admission),
    ("removed_by_force", node::force_deletion),
    ("resize", node::resized_in_place),
    ("full_volumes", node::full_volumes),
    ("pull_secrets", node::pull_secrets),
    ("attached", node::attach),
    ("own_users", node::user_namespaces),
    ("of_a_file", node::static_pod),
    ("file_comes_back", node::static_pod_restored),
    ("local_volumes", node::local_volumes),
    ("provisioned_volumes", node::provisioned_volumes),
    ("reclaimed_host_paths", node::reclaimed_host_paths),
    ("configuration", config::every_source_of_configuration),
    ("service_accounts", config::pods_call_the_api),
    ("deployments", workloads::scale_rollout_and_rollback),
    ("services", workloads::service_types),
    ("networking", network::services_names_and_host_ports),
    ("quotas", workloads::quota_under_rapid_creation),
    ("garbage", workloads::garbage_collection),
    ("exec", access::exec_logs_copy_and_forward),
    ("rotated_logs", kubelet::rotated_logs),
    ("hooks", kubelet::hooks),
    ("debugged", kubelet::ephemeral_container),
    ("profiles", kubelet::profiles_and_sizes),
    ("older_terminal", kubelet::tty_over_spdy),
    ("health", kubelet::proxy_health_and_metrics),
    ("killed_shim", faults::killed_shim),
    ("python", clients::python),
    ("javascript", clients::javascript),
    ("helm", clients::helm),
    ("bad_manifests", bad_input::manifests),
    ("bad_images", bad_input::images),
    ("images_in_use", bad_input::images_in_use),
];
