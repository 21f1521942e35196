//! The flags of `coracle up`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use coracle_supervisor::SecurePorts;

use crate::flags::api_server::ApiServerFlags;
use crate::flags::controllers::ControllerFlags;
use crate::flags::ip_families::IpFamily;
use crate::settings::{Declare as _, InBackup, Lifetime, Scope, Store, stores};

#[derive(Debug, Args)]
#[command(after_long_help = crate::flags::upstream::help())]
pub struct Options {
    #[command(flatten)]
    pub config: crate::config::ConfigFlags,
    #[command(flatten)]
    pub kubeconfigs: crate::flags::kubeconfigs::Options,
    /// Data directory of the cluster [default: /var/lib/coracle, or ~/.local/share/coracle for users other than root].
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Address of the API server [default: 127.0.0.1:6443, or the next free port].
    #[arg(long, value_name = "ADDRESS:PORT", lifetime = Lifetime::Kept(stores::LISTEN))]
    pub(super) listen: Option<String>,
    /// Name of this node [default: the hostname].
    #[arg(long, value_name = "NAME", lifetime = Lifetime::Fixed(stores::NODE_NAME))]
    pub(super) node_name: Option<String>,
    /// IP families of pods and Services, the primary one first, such as IPv4,IPv6. A second one can be added to an
    /// existing cluster [default: those of the ranges, or IPv4; on a host with IPv6 and no IPv4, IPv6 for `init` and
    /// IPv4,IPv6 for `up`].
    #[arg(long, value_name = "FAMILY[,FAMILY]", value_delimiter = ',', ignore_case = true)]
    #[arg(lifetime = Lifetime::Fixed(Store::Implied("the ranges")))]
    pub(super) ip_families: Vec<IpFamily>,
    /// IP range of pods, or one of each IP family [default: 10.244.0.0/24 or fd00:10:244::/64, or the next free one].
    #[arg(long, value_name = "CIDR[,CIDR]", lifetime = Lifetime::Fixed(stores::POD_CIDR))]
    pub(super) pod_cidr: Option<String>,
    /// IP range of Services, or one of each IP family [default: 10.96.0.0/16 or fd00:10:96::/112, or the next free one].
    #[arg(long, value_name = "CIDR[,CIDR]", visible_alias = "service-cluster-ip-range")]
    #[arg(lifetime = Lifetime::Fixed(stores::SERVICE_CIDR))]
    pub(super) service_cidr: Option<String>,
    #[command(flatten)]
    pub(super) overlay: crate::flags::overlay::OverlayFlags,
    #[command(flatten)]
    pub(super) local_nodes: crate::commands::node::LocalNodeFlags,
    /// Runs only the control plane, which does not need root.
    #[arg(long, conflicts_with_all = crate::flags::agent_kubelet::node_ids())]
    pub(super) no_node: bool,
    /// Disables the scheduler, for use with an external one.
    #[arg(long)]
    pub(super) no_scheduler: bool,
    /// A KubeSchedulerConfiguration with the scheduler's profiles, plugins and extenders.
    #[arg(long, value_name = "FILE", conflicts_with = "no_scheduler", scope = Scope::Cluster)]
    pub(super) scheduler_config: Option<PathBuf>,
    /// Disables the controllers, for use with an external kube-controller-manager.
    #[arg(long, conflicts_with_all = ControllerFlags::ids())]
    pub(super) no_controllers: bool,
    #[command(flatten)]
    pub(super) disable: crate::flags::disable::DisableFlag,
    #[command(flatten)]
    pub(super) acme: crate::flags::acme::AcmeFlags,
    /// Addresses of which each LoadBalancer Service gets one, as CIDRs or FIRST-LAST. Nodes announce them by ARP or NDP,
    /// and with `--network bgp` or `ipip` also by BGP [default: Services get the nodes' addresses].
    #[arg(long, value_name = "RANGE,...", value_delimiter = ',', scope = Scope::Cluster)]
    #[arg(in_backup = InBackup::Listed)]
    pub(super) load_balancer_range: Vec<coracle_load_balancer::Range>,
    /// How long a node may send no heartbeat before it is NotReady and tainted; at least 15s [default: 50s].
    #[arg(long, value_name = "DURATION", value_parser = crate::commands::node::grace_period, conflicts_with = "no_controllers")]
    #[arg(scope = Scope::Cluster)]
    pub(super) node_monitor_grace_period: Option<Duration>,
    /// HTTPS port of the scheduler's health checks and metrics; 0 for none. If it is in use, a free one is taken.
    #[arg(long, value_name = "PORT", default_value_t = SecurePorts::default().scheduler, conflicts_with = "no_scheduler")]
    pub(super) scheduler_secure_port: u16,
    /// HTTPS port of the controller manager's health checks and metrics; 0 for none. If it is in use, a free one is taken.
    #[arg(long, value_name = "PORT", default_value_t = SecurePorts::default().controller_manager, conflicts_with = "no_controllers")]
    pub(super) controller_manager_secure_port: u16,
    /// Also deploys a small web application, calls it through its Service and prints the response.
    #[arg(long, conflicts_with_all = ["no_node", "no_scheduler", "no_controllers"])]
    pub(super) demo: bool,
    /// Applies this file, or the manifests in and below this directory, at the start and when they change, CRDs first.
    /// Removing a file deletes nothing. `coracle status` shows the errors.
    #[arg(long, value_name = "PATH")]
    pub(super) apply: Option<PathBuf>,
    #[command(flatten)]
    pub(super) registry: crate::flags::registry::RegistryFlags,
    #[command(flatten)]
    pub(super) publish: crate::flags::publish::PublishFlags,
    /// Whether `cluster run` has started this process.
    #[arg(skip)]
    pub(super) is_for_run: bool,
    /// Whether `--detach` has started this process.
    #[arg(skip)]
    pub(super) is_in_background: bool,
    #[arg(skip)]
    pub(super) flags_to_remember: Option<String>,
    /// Starts with the readable part of a store that is damaged, lacks writes or cannot be decrypted. Without this flag
    /// such a store is rejected.
    #[arg(long, lifetime = Lifetime::Run)]
    pub accept_data_loss: bool,
    /// Starts despite the errors of these checks of `coracle doctor`, such as `cgroups,kernel` or `all`.
    #[arg(long, value_name = "CHECKS", value_delimiter = ',')]
    pub(super) ignore_preflight_errors: Vec<coracle_doctor::Ignored>,
    /// Log level on standard error: `warn`, `info`, `debug`, or a filter such as `coracle_kubelet=debug`.
    #[arg(long, value_name = "FILTER", default_value = "warn,boringtun=off")]
    pub(super) log: String,
    #[command(flatten)]
    pub(super) docker: crate::flags::docker_socket::DockerSocketFlags,
    #[command(flatten)]
    pub(super) agent: crate::flags::agent::AgentFlags,
    #[command(flatten)]
    pub(super) controllers: ControllerFlags,
    /// The Kubernetes version of a new cluster, from 1.34 to 1.37. `coracle upgrade` raises it later [default: 1.37].
    #[arg(long, value_name = "VERSION", value_parser = crate::flags::kubernetes_version::requested)]
    #[arg(lifetime = Lifetime::Fixed(Store::Objects))]
    pub kubernetes_version: Option<crate::flags::kubernetes_version::Requested>,
    #[command(flatten)]
    pub(super) api: ApiServerFlags,
    #[command(flatten)]
    pub(super) simulated: crate::flags::simulated::SimulatedFlags,
    #[command(flatten)]
    pub backups: crate::flags::backup::BackupFlags,
}
