//! The flags of kube-controller-manager that `coracle up` and `coracle controller-manager` share.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, Id, value_parser};
use coracle_controllers::{
    AutoscalerSettings, Choice as ControllerChoice, Controller, NodeSettings, Settings as ControllerSettings,
};

use super::api::duration;
use crate::settings::{Declare as _, Scope};

const WORKER_FLAGS: &[(&str, Controller)] = &[
    ("concurrent-cron-job-syncs", Controller::CronJob),
    ("concurrent-daemonset-syncs", Controller::DaemonSet),
    ("concurrent-deployment-syncs", Controller::Deployment),
    ("concurrent-device-taint-eviction-syncs", Controller::DeviceTaintEviction),
    ("concurrent-disruption-syncs", Controller::Disruption),
    ("concurrent-endpoint-syncs", Controller::Endpoints),
    ("concurrent-ephemeralvolume-syncs", Controller::EphemeralVolume),
    ("concurrent-gc-syncs", Controller::GarbageCollector),
    ("concurrent-horizontal-pod-autoscaler-syncs", Controller::Autoscaler),
    ("concurrent-job-syncs", Controller::Job),
    ("concurrent-namespace-syncs", Controller::Namespace),
    ("concurrent-rc-syncs", Controller::Replication),
    ("concurrent-replicaset-syncs", Controller::ReplicaSet),
    ("concurrent-resource-quota-syncs", Controller::ResourceQuota),
    ("concurrent-resourceclaim-syncs", Controller::ResourceClaim),
    ("concurrent-service-endpoint-syncs", Controller::EndpointSlice),
    ("concurrent-serviceaccount-token-syncs", Controller::ServiceAccountToken),
    ("concurrent-statefulset-syncs", Controller::StatefulSet),
    ("concurrent-ttl-after-finished-syncs", Controller::TtlAfterFinished),
    ("mirroring-concurrent-service-endpoint-syncs", Controller::Mirroring),
];

#[derive(Debug, Args)]
#[command(next_help_heading = "Controllers")]
pub struct ControllerFlags {
    /// Controllers to run, by upstream's names or aliases. `*` stands for all, and `-NAME` turns one off.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', default_value = "*", value_parser = choice)]
    #[arg(scope = Scope::Cluster)]
    controllers: Vec<ControllerChoice>,
    /// Whether objects are deleted after their owners.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_value = "true", default_missing_value = "true", action = clap::ArgAction::Set)]
    #[arg(scope = Scope::Cluster)]
    enable_garbage_collector: bool,
    /// How long a new node may take to post its status.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = positive_duration)]
    #[arg(scope = Scope::Cluster)]
    node_startup_grace_period: Duration,
    /// Failed nodes of a zone per second whose pods are evicted; 0 for none.
    #[arg(long, value_name = "RATE", default_value = "0.1", value_parser = not_negative, scope = Scope::Cluster)]
    node_eviction_rate: f64,
    /// The eviction rate in an unhealthy zone that is large.
    #[arg(long, value_name = "RATE", default_value = "0.01", value_parser = not_negative, scope = Scope::Cluster)]
    secondary_node_eviction_rate: f64,
    /// A zone is unhealthy if this fraction of its nodes is not ready, and at least three.
    #[arg(long, value_name = "FRACTION", default_value = "0.55", value_parser = not_negative, scope = Scope::Cluster)]
    unhealthy_zone_threshold: f64,
    /// In an unhealthy zone with up to this many nodes, evictions stop.
    #[arg(long, value_name = "COUNT", default_value = "50", scope = Scope::Cluster)]
    large_cluster_size_threshold: usize,
    /// Finished pods beyond this number are deleted; 0 or less keeps all.
    #[arg(long, value_name = "COUNT", default_value = "12500", allow_negative_numbers = true, scope = Scope::Cluster)]
    terminated_pod_gc_threshold: i32,
    /// Default and longest validity of the certificates for CertificateSigningRequests.
    #[arg(long, value_name = "DURATION", default_value = "8760h", value_parser = positive_duration)]
    #[arg(scope = Scope::Cluster)]
    cluster_signing_duration: Duration,
    /// Time between two decisions of an HPA.
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = positive_duration)]
    #[arg(scope = Scope::Cluster)]
    horizontal_pod_autoscaler_sync_period: Duration,
    /// How far usage may be from its target before an HPA scales.
    #[arg(long, value_name = "FRACTION", default_value = "0.1", value_parser = not_negative, scope = Scope::Cluster)]
    horizontal_pod_autoscaler_tolerance: f64,
    /// An HPA does not scale below its highest recommendation of this period.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration, scope = Scope::Cluster)]
    horizontal_pod_autoscaler_downscale_stabilization: Duration,
    /// For this long after a pod's start, its CPU usage counts only while it is ready.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration, scope = Scope::Cluster)]
    horizontal_pod_autoscaler_cpu_initialization_period: Duration,
    /// A pod that became unready this soon after its start counts as never ready.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration, scope = Scope::Cluster)]
    horizontal_pod_autoscaler_initial_readiness_delay: Duration,
    /// Most endpoints that are put into one EndpointSlice.
    #[arg(long, value_name = "COUNT", default_value = "100", value_parser = value_parser!(u16).range(1..=1000))]
    #[arg(scope = Scope::Cluster)]
    max_endpoints_per_slice: u16,
    /// Most addresses of a subset of Endpoints that are mirrored.
    #[arg(long, value_name = "COUNT", default_value = "1000", value_parser = value_parser!(u16).range(1..=1000))]
    #[arg(scope = Scope::Cluster)]
    mirroring_max_endpoints_per_subset: u16,
    /// How long changes of pods are gathered before Endpoints are written.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration, scope = Scope::Cluster)]
    endpoint_updates_batch_period: Duration,
    /// How long changes of pods are gathered before EndpointSlices are written.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration, scope = Scope::Cluster)]
    endpointslice_updates_batch_period: Duration,
    /// How long changes of Endpoints are gathered before they are mirrored.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration, scope = Scope::Cluster)]
    mirroring_endpointslice_updates_batch_period: Duration,
    /// Time between two recounts of a quota in which nothing changes; 0 for none.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration, scope = Scope::Cluster)]
    resource_quota_sync_period: Duration,
    /// Time between two checks of a node in which nothing changes; 0 for none.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration, scope = Scope::Cluster)]
    node_monitor_period: Duration,
    /// Time between two checks of a namespace in which nothing changes; 0 for none.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration, scope = Scope::Cluster)]
    namespace_sync_period: Duration,
    /// Time between two checks of a PV or PVC in which nothing changes; 0 for none.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration, scope = Scope::Cluster)]
    pvclaimbinder_sync_period: Duration,
    /// A token Secret that its ServiceAccount lists is invalidated after this time without use, and deleted after another.
    #[arg(long, value_name = "DURATION", default_value = "8760h", value_parser = positive_duration)]
    #[arg(scope = Scope::Cluster)]
    legacy_service_account_token_clean_up_period: Duration,
    /// Whether a mounted volume stays attached to a node that has not been ready for six minutes.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_value = "false", default_missing_value = "true", action = clap::ArgAction::Set)]
    #[arg(scope = Scope::Cluster)]
    disable_force_detach_on_timeout: bool,
    /// Whether PVCs without a volume are handed to their provisioner.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_value = "true", default_missing_value = "true", action = clap::ArgAction::Set)]
    #[arg(scope = Scope::Cluster)]
    enable_dynamic_provisioning: bool,
    #[command(flatten)]
    workers: Workers,
}

impl ControllerFlags {
    /// Returns the IDs of all these flags.
    pub fn ids() -> &'static [Id] {
        static IDS: LazyLock<Vec<Id>> = LazyLock::new(|| {
            ControllerFlags::augment_args(Command::new("coracle")).get_arguments().map(Arg::get_id).cloned().collect()
        });
        &IDS
    }

    /// Returns whether the flag with this long name is one of them.
    pub fn has(name: &str) -> bool {
        Self::ids().iter().any(|id| id.as_str().replace('_', "-") == name)
    }

    /// Also warns of names that have no effect. Each command has its own minimum for the nodes' `grace_period`.
    pub fn settings(&self, grace_period: Option<Duration>) -> ControllerSettings {
        let mut controllers = self.controllers.clone();
        if !self.enable_garbage_collector {
            controllers.insert(0, ControllerChoice::Disable(Controller::GarbageCollector));
        }
        for choice in &controllers {
            if let ControllerChoice::Other(Some(warning)) = choice {
                complain!("coracle: warning: {warning}");
            }
        }

        ControllerSettings {
            controllers,
            workers: self.workers.0.clone(),
            nodes: NodeSettings {
                grace_period: grace_period.unwrap_or(NodeSettings::default().grace_period),
                startup_grace_period: self.node_startup_grace_period,
                eviction_rate: self.node_eviction_rate,
                secondary_eviction_rate: self.secondary_node_eviction_rate,
                small_zone_nodes_max: self.large_cluster_size_threshold,
                unhealthy_zone_threshold: self.unhealthy_zone_threshold,
            },
            autoscalers: AutoscalerSettings {
                sync_period: self.horizontal_pod_autoscaler_sync_period,
                tolerance: self.horizontal_pod_autoscaler_tolerance,
                downscale_stabilization: self.horizontal_pod_autoscaler_downscale_stabilization,
                cpu_initialization_period: self.horizontal_pod_autoscaler_cpu_initialization_period,
                initial_readiness_delay: self.horizontal_pod_autoscaler_initial_readiness_delay,
            },
            finished_pods_max: usize::try_from(self.terminated_pod_gc_threshold).ok().filter(|count| *count > 0),
            signing_duration: self.cluster_signing_duration,
            quota_sync_period: self.resource_quota_sync_period,
            node_sync_period: self.node_monitor_period,
            namespace_sync_period: self.namespace_sync_period,
            binder_sync_period: self.pvclaimbinder_sync_period,
            legacy_token_period: self.legacy_service_account_token_clean_up_period,
            slice_endpoints_max: self.max_endpoints_per_slice.into(),
            mirrored_addresses_max: self.mirroring_max_endpoints_per_subset.into(),
            endpoints_batch_period: self.endpoint_updates_batch_period,
            slices_batch_period: self.endpointslice_updates_batch_period,
            mirroring_batch_period: self.mirroring_endpointslice_updates_batch_period,
            detaches_on_timeout: !self.disable_force_detach_on_timeout,
            provisions_volumes: self.enable_dynamic_provisioning,
        }
    }
}

/// The values of those [`WORKER_FLAGS`] that were given.
#[derive(Debug)]
struct Workers(BTreeMap<Controller, usize>);

impl Args for Workers {
    fn augment_args(command: Command) -> Command {
        command.args(WORKER_FLAGS.iter().map(|&(flag, controller)| {
            let help = format!("Workers of the {} [default: {}]", controller.name(), controller.default_workers());
            Arg::new(flag)
                .long(flag)
                .value_name("COUNT")
                .action(clap::ArgAction::Set)
                .value_parser(value_parser!(u16).range(1..))
                .help(help)
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Workers {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut workers = Self(BTreeMap::new());
        workers.update_from_arg_matches(matches)?;
        Ok(workers)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for &(flag, controller) in WORKER_FLAGS {
            self.0.extend(matches.get_one::<u16>(flag).map(|count| (controller, usize::from(*count))));
        }
        Ok(())
    }
}

fn choice(text: &str) -> Result<ControllerChoice, &'static str> {
    ControllerChoice::parse(text).ok_or("not in the list of known controllers")
}

fn positive_duration(text: &str) -> Result<Duration, String> {
    Some(duration(text)?).filter(|period| !period.is_zero()).ok_or_else(|| "must be positive".to_owned())
}

fn not_negative(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|number: &f64| number.is_finite() && *number >= 0.0).ok_or("not a number of 0 or more")
}
