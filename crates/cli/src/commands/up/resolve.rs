//! Validates the flags of `coracle up`, and turns them into the configuration of a cluster.

use std::net::SocketAddr;
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use clap::ArgMatches;
use coracle_bootstrap::{Addon, ClusterSettings, DataDir, FORMAT_VERSION};
use coracle_instance::reservations::Defaults;
use coracle_supervisor::{AgentOptions, ApiOptions, Components, Config, SecurePorts};

use super::{Options, network};
use crate::commands::components::scheduler_config;
use crate::commands::init::InitFlags;
use crate::commands::restore::Requested;
use crate::commands::rootless;
use crate::flags::ip_families::{self, primary};
use crate::flags::values::{absolute, address, check_node_name};
use crate::settings::Stored;

/// What the flags mean. A start, a dry run and `config show` all get it from [`Options::check`].
pub struct Checked {
    /// This machine's node.
    pub agent: AgentOptions,
    /// The API server.
    pub api: ApiOptions,
    parts: Components,
    scheduler: coracle_scheduler::Config,
}

impl Options {
    /// Returns whether the cluster is to run pods.
    pub fn has_node(&self) -> bool {
        !self.no_node
    }

    /// Returns the data directory, with an absolute path.
    pub fn data_dir(&self) -> Result<DataDir> {
        let default = || coracle_location::default_data_dir(coracle_instance::is_root());
        Ok(DataDir::new(&absolute(&self.data_dir.clone().unwrap_or_else(default))?))
    }

    /// Adds the fields of `--kubelet-config` to the flags, which were parsed from `matches`, and warns about flags that
    /// have no effect.
    pub fn read_kubelet_config(&mut self, matches: &ArgMatches) -> Result<()> {
        let shared = ["cluster_domain", "cloud_provider"];
        if self.no_node {
            for flag in crate::commands::service::flags_of::<crate::flags::agent::AgentFlags>(matches, &shared)? {
                complain!(
                    "coracle: warning: --{} has no effect with --no-node",
                    crate::flags::agent_kubelet::name_of(&flag)
                );
            }
        }
        let data_dir = self.data_dir()?;
        self.agent.read_kubelet_config(matches, &data_dir)
    }

    /// Checks that the host can run pods, if it is to.
    pub fn preflight(&self, data_dir: &DataDir) -> Result<()> {
        crate::config::check_is_not_for_join(data_dir)?;
        if self.no_node {
            Ok(())
        } else {
            crate::commands::doctor::preflight(data_dir.root(), &self.ignore_preflight_errors)
        }
    }

    /// Returns the name under which this machine joins a cluster.
    pub fn node_name(&self) -> Result<String> {
        let name = self.node_name.clone().unwrap_or_else(coracle_instance::default_node_name);
        check_node_name(&name).map(|()| name)
    }

    /// Returns whether the flags or the data directory name an etcd.
    pub fn uses_etcd(&self) -> Result<bool> {
        let stored = coracle_bootstrap::EtcdLocation::load(&self.data_dir()?)?;
        Ok(stored.is_some() || !self.api.options()?.storage.servers.is_empty())
    }

    /// Parses and checks the flags, as far as that is possible without the cluster's settings.
    pub fn check(&self) -> Result<Checked> {
        tracing_subscriber::EnvFilter::try_new(&self.log).context("--log")?;
        check_settings(self)?;
        let backups = self.backups.schedule()?;
        let acme = self.acme.config(!self.disable.has_ingress())?;
        let scheduler = scheduler_config::load_embedded(self.scheduler_config.as_deref())?;
        let agent = AgentOptions { published: self.publish.published(), ..self.agent.options(&self.data_dir()?)? };
        agent.node.check(primary(&self.pod_cidr))?;

        let parts = Components {
            scheduler: !self.no_scheduler,
            controllers: !self.no_controllers,
            ingress: !self.disable.has_ingress(),
            acme,
            load_balancer: self.load_balancer(&agent)?,
            registry_port: self.registry.port(),
            controller_settings: self.controllers.settings(self.node_monitor_grace_period),
            secure_ports: SecurePorts {
                scheduler: self.scheduler_secure_port,
                controller_manager: self.controller_manager_secure_port,
            },
        };
        Ok(Checked { agent, api: ApiOptions { backups, ..self.api_options()? }, parts, scheduler })
    }

    fn api_options(&self) -> Result<ApiOptions> {
        let mut options = self.api.options()?;
        if let Some(requested) = &self.kubernetes_version {
            let version = requested.0.clone().map_err(|error| anyhow::anyhow!("--kubernetes-version: {error}"))?;
            options.serving.version = coracle_apiserver::VersionChoice::ForNewCluster(version);
        }
        Ok(options)
    }

    /// Makes the checks that come before a start, and prints the settings.
    pub async fn dry_run(&self, init: Option<&InitFlags>) -> Result<ExitCode> {
        let data_dir = self.data_dir()?;
        let checked = self.check()?;
        crate::commands::restore::open_for_cluster(&self.backups, &data_dir, &self.requested())?;
        self.kubeconfigs.targets()?;
        self.preflight(&data_dir)?;
        let defaults = find_defaults(self, &data_dir).await?;
        let settings = resolve_settings(self, init, &data_dir, &defaults).await?;
        network::warn_of_ranges(self.has_node(), &settings).await?;
        if !self.no_node {
            checked.agent.check_files(&data_dir)?;
        }
        let listen = address(&settings.listen)?;
        let forward = if data_dir.lock_holder().is_none() { rootless::forward_api(listen)? } else { None };
        let listen = forward.as_ref().map_or(listen, |held| held.address);
        let config = checked.into_config(self, init, &data_dir, settings, listen);
        config.check_start().await?;
        if coracle_upgrade::offered::is_this_process(&data_dir) {
            let admin = crate::commands::token::admin_client(&data_dir)?;
            coracle_upgrade::offered::check_cluster(&admin, !self.disable.has_ingress()).await?;
            coracle_upgrade::offered::check_node(&data_dir)?;
        }

        // A start logs this warning, but a dry run has no log.
        let backups = &config.api.backups;
        if !backups.interval.is_zero()
            && let Err(error) = backups.destination.location().and(backups.destination.key())
        {
            complain!("coracle: warning: automatic backups will fail: {error:#}");
        }
        crate::config::finish_dry_run(&data_dir)
    }

    pub(super) fn requested(&self) -> Requested<'_> {
        Requested {
            node_name: self.node_name.as_deref(),
            pod_cidr: primary(&self.pod_cidr),
            service_cidr: primary(&self.service_cidr),
        }
    }

    fn load_balancer(&self, agent: &AgentOptions) -> Result<coracle_supervisor::LoadBalancer> {
        use coracle_supervisor::LoadBalancer;
        let is_disabled = self.disable.has_load_balancer();
        match (is_disabled, agent.node.kubelet.cloud.is_external, self.load_balancer_range.as_slice()) {
            (false, false, ranges) => Ok(LoadBalancer::BuiltIn(ranges.to_vec())),
            (true, _, []) => Ok(LoadBalancer::Disabled),
            (false, true, []) => Ok(LoadBalancer::External),
            (true, _, _) => bail!("--load-balancer-range and --disable load-balancer exclude each other"),
            (false, true, _) => {
                bail!(
                    "with --cloud-provider=external, give --load-balancer-range to `coracle cloud-controller-manager`"
                )
            }
        }
    }
}

impl Checked {
    /// Adds the cluster's settings, and returns all that the components are started with.
    pub(super) fn into_config(
        self,
        options: &Options,
        init: Option<&InitFlags>,
        data_dir: &DataDir,
        settings: ClusterSettings,
        listen: SocketAddr,
    ) -> Config {
        let Self { agent, mut api, parts, scheduler } = self;
        api.accounts.use_domain(&settings.cluster_domain);
        if let Some(init) = init {
            init.configure_storage(&mut api.storage);
        }

        Config {
            listen,
            data_dir: data_dir.clone(),
            agent,
            settings,
            node: !options.no_node,
            local_nodes: options.local_nodes.options(),
            simulated_nodes: options.simulated.options(),
            parts,
            api,
            scheduler,
            accept_data_loss: options.accept_data_loss,
        }
    }
}

/// Chooses a free port and free networks for a new cluster.
pub(super) async fn find_defaults(options: &Options, data_dir: &DataDir) -> Result<Defaults> {
    let lacks_cidr = !options.no_node && (options.pod_cidr.is_none() || options.service_cidr.is_none());
    let is_new = !data_dir.store().exists() || is_restored_under_a_name(options, data_dir);
    match is_new && (options.listen.is_none() || lacks_cidr) {
        true => Defaults::find(data_dir, !options.no_node, |address| rootless::forward_api(address).is_ok()).await,
        false => Ok(Defaults::default()),
    }
}

/// Such a cluster is one of several on its host, where the port in its backup may be taken.
fn is_restored_under_a_name(options: &Options, data_dir: &DataDir) -> bool {
    options.backups.from.is_some() && coracle_bootstrap::named::name_of(data_dir.root()).is_some()
}

fn check_settings(options: &Options) -> Result<()> {
    requested_families(options, None)?;
    options.publish.check()?;
    // A service must start even if the directory has gone, which `status` then shows.
    if let Some(dir) = options.apply.as_ref().filter(|_| !crate::commands::service::is_supervised()) {
        coracle_apply::check(dir)?;
    }
    let lacks_services = options.disable.has(Addon::Dns) || options.disable.has(Addon::Proxy);
    ensure!(!options.demo || !lacks_services, "--demo needs the built-in dns and proxy, which --disable turns off");
    options.node_name.as_deref().map_or(Ok(()), check_node_name)?;
    if let Some(listen) = &options.listen {
        address(listen)?;
    }
    Ok(())
}

fn requested_families(options: &Options, init: Option<&InitFlags>) -> Result<ip_families::Requested> {
    let requested = ip_families::Requested {
        families: options.ip_families.clone(),
        pod_cidr: ip_families::secondary("--pod-cidr", options.pod_cidr.as_deref())?,
        service_cidr: ip_families::secondary("--service-cidr", options.service_cidr.as_deref())?,
        cluster_cidr: init.map(InitFlags::secondary_cluster_cidr).transpose()?.flatten(),
    };
    requested.validate()?;
    Ok(requested)
}

/// Combines the flags with what the cluster keeps. Writes nothing.
pub(super) async fn resolve_settings(
    options: &Options,
    init: Option<&InitFlags>,
    data_dir: &DataDir,
    defaults: &Defaults,
) -> Result<ClusterSettings> {
    ensure!(
        init.is_none() || !options.publish.is_given(),
        "--publish is for `coracle up`: a cluster of several machines serves at its nodes' addresses"
    );
    let text = |value: &Option<String>, fallback: &str| value.clone().unwrap_or_else(|| fallback.to_owned());
    let [pod_cidr, service_cidr] = network::primary_ranges(options, init, data_dir, &defaults.taken)?;
    let fresh = ClusterSettings {
        format_version: FORMAT_VERSION,
        node_name: text(&options.node_name, &coracle_instance::default_node_name()),
        pod_cidr,
        service_cidr,
        cluster_domain: options.agent.cluster_domain().unwrap_or("cluster.local").to_owned(),
        listen: text(&options.listen, &defaults.listen.to_string()),
        instance: coracle_instance::instance_name(data_dir.root()),
        ..ClusterSettings::default()
    };
    let mut settings = coracle_bootstrap::plan_settings(data_dir, fresh)?;
    let stored = Stored::read(data_dir);
    let resolved = crate::config::settings_with(&options.agent.kubelet.from_file, &stored);
    resolved.check_fixed(&stored)?;

    let needs_port = options.listen.is_none() && is_restored_under_a_name(options, data_dir);
    if needs_port && address(&settings.listen)?.ip() == defaults.listen.ip() {
        settings.listen = defaults.listen.to_string();
    }
    options.disable.apply(&mut settings)?;
    check_domain(options.agent.cluster_domain(), &settings)?;
    let families = requested_families(options, init)?;
    let second = network::secondary_ranges(options, init.is_some(), data_dir, &families, &settings).await?;
    families.apply(&mut settings, second)?;
    if let Some(init) = init {
        let listen = address(options.listen.as_ref().unwrap_or(&settings.listen))?;
        init.apply(&mut settings, listen, options.listen.is_some())?;
    }
    resolved.update(&mut settings);

    if init.is_some() {
        InitFlags::check_listens_on_virtual_ip(&settings)?;
    }
    options.local_nodes.options().check(data_dir, &settings)?;
    coracle_instance::cluster_network::validate_network(&settings)?;
    check_disjoint(&settings.pod_cidr, &settings.service_cidr)?;
    Ok(settings)
}

fn check_domain(requested: Option<&str>, settings: &ClusterSettings) -> Result<()> {
    let Some(domain) = requested.filter(|domain| *domain != settings.cluster_domain) else { return Ok(()) };
    let previous = &settings.cluster_domain;
    ensure!(!settings.is_joining(), "--cluster-domain {domain}: the cluster's domain is {previous}");
    tracing::warn!(
        "the cluster's domain changes to {domain}: recreate the running pods, which still search {previous}"
    );
    Ok(())
}

/// Checks that the pod and service CIDRs are of one family and do not overlap.
fn check_disjoint(pods: &str, services: &str) -> Result<()> {
    let (Ok(pod_net), Ok(service_net)) = (pods.parse::<ipnet::IpNet>(), services.parse::<ipnet::IpNet>()) else {
        return Ok(());
    };
    if pod_net.addr().is_ipv4() != service_net.addr().is_ipv4() {
        bail!(
            "--pod-cidr {pods} and --service-cidr {services} are not of the same family: set both, or choose the defaults with --ip-families"
        );
    }
    if pod_net.contains(&service_net) || service_net.contains(&pod_net) {
        bail!("--pod-cidr {pods} and --service-cidr {services} overlap: choose a different range for one of them");
    }
    Ok(())
}
