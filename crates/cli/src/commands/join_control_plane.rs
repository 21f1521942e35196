//! `coracle join --control-plane`: makes this machine a further control plane. It takes the flags of `up`, which a
//! worker does not, so it is parsed as a hidden command of its own.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::{ArgMatches, Args};
use coracle_bootstrap::DataDir;
use coracle_ha::{self as ha, CertificateKey, Joining};

use crate::commands::up::Checked;
use crate::flags::agent_kubelet::name_of;
use crate::flags::secret::Secret;
use crate::settings::{Declare as _, Lifetime};
use crate::signals::Signals;

/// The name of the hidden command.
pub const COMMAND: &str = "join-control-plane";
/// The flags of `up` whose values come from the cluster.
pub const INHERITED: [&str; 8] =
    ["listen", "ip-families", "pod-cidr", "service-cidr", "network", "network-cross-subnet", "etcd-servers", "no-node"];

#[derive(Debug, Args)]
#[group(id = "join-control-plane")]
pub struct Options {
    #[command(flatten)]
    discovery: crate::commands::join::DiscoveryFlags,
    /// Key of the uploaded certificates, from `coracle init --upload-certs` or `coracle token create --control-plane`.
    #[arg(long, value_name = "KEY", value_parser = Secret(CertificateKey::parse), lifetime = Lifetime::Setup)]
    certificate_key: Option<CertificateKey>,
    /// Address that this API server and its etcd member publish [default: this node's address].
    #[arg(long, value_name = "IP", lifetime = Lifetime::Setup)]
    apiserver_advertise_address: Option<IpAddr>,
    /// The etcd program, for a cluster with stacked etcd [default: etcd in $PATH].
    #[arg(long, value_name = "FILE", lifetime = Lifetime::Setup)]
    etcd_binary: Option<PathBuf>,
    /// Runs in the foreground, as on a host without systemd, instead of installing the service.
    #[arg(long, lifetime = Lifetime::Setup)]
    foreground: bool,
    #[command(flatten)]
    up: crate::commands::up::Options,
}

pub async fn run(mut options: Options, matches: &ArgMatches) -> Result<ExitCode> {
    ensure!(coracle_instance::is_root(), "running pods needs root: run this as root");
    ensure!(options.up.backups.from.is_none(), "--from creates a cluster: use it with `coracle init`");
    let flags = crate::commands::service::flags_of::<crate::commands::up::Options>(matches, &[])?;
    if let Some(flag) = flags.iter().map(|flag| name_of(flag)).find(|flag| INHERITED.contains(flag)) {
        anyhow::bail!("--{flag} cannot be chosen when joining, because the cluster determines it: omit the flag");
    }
    options.up.read_kubelet_config(matches)?;
    let checked = options.up.check()?;
    let data_dir = options.up.data_dir()?;
    if data_dir.exists() {
        check_is_member(&options, &data_dir)?;
        crate::config::check_keeps_protections(&data_dir)?;
        if options.up.config.dry_run {
            return options.up.dry_run(None).await;
        }
    } else if options.up.config.dry_run {
        let Joining { discovery, node_name, node, .. } = joining(&options, checked, &data_dir).await?;
        coracle_join::check_join(&discovery, &node_name, &node).await?;
    } else if let Some(code) = enroll(&options, checked, &data_dir).await? {
        return Ok(code);
    }
    if options.up.config.dry_run {
        return crate::config::finish_dry_run(&data_dir);
    }
    let result = if options.foreground || !crate::commands::service::should_install() {
        crate::commands::up::run_with(options.up, None).await
    } else {
        crate::commands::service::install_cluster("init", &options.up, flags).await.map(|()| ExitCode::SUCCESS)
    };
    if ha::is_joining(&data_dir) {
        undo(&data_dir).await;
    }
    result
}

/// A machine that has joined starts again with the same command.
fn check_is_member(options: &Options, data_dir: &DataDir) -> Result<()> {
    let has_joined =
        coracle_bootstrap::EtcdLocation::load(data_dir)?.is_some() && options.discovery.matches_ca(data_dir)?;
    ensure!(
        has_joined,
        "{} holds a worker or another cluster: remove it first with `coracle reset`",
        data_dir.root().display()
    );
    Ok(())
}

/// Checks the flags and the host.
async fn joining(options: &Options, checked: Checked, data_dir: &DataDir) -> Result<Joining> {
    let remedy =
        "`coracle token create --print-join-command --control-plane` on a control plane prints the whole command";
    let node_name = options.up.node_name()?;
    let discovery = options.discovery.discovery().await?;
    let joining = Joining {
        discovery: discovery.with_context(|| format!("this machine has not joined: {remedy}"))?,
        key: options.certificate_key.clone().with_context(|| format!("--certificate-key is missing: {remedy}"))?,
        node_name,
        node: checked.agent.node,
        advertise_address: options.apiserver_advertise_address,
        etcd_binary: options.etcd_binary.clone(),
        has_encryption_config: checked.api.encryption_provider_config.is_some(),
    };
    options.up.preflight(data_dir)?;
    Ok(joining)
}

/// Returns an exit code if it was interrupted.
async fn enroll(options: &Options, checked: Checked, data_dir: &DataDir) -> Result<Option<ExitCode>> {
    let joining = joining(options, checked, data_dir).await?;
    let mut signals = Signals::new()?;
    let lock = data_dir.lock()?;
    let enrolled = tokio::select! {
        enrolled = ha::enroll(data_dir, &joining) => enrolled.map(|()| None),
        code = signals.received() => Ok(Some(code)),
    };
    if !matches!(enrolled, Ok(None))
        && let Err(error) = lock.undo_first_start()
    {
        complain!("coracle: failed to clean up after the failed join: {error}");
    }
    enrolled
}

/// Takes back a join whose first start has failed. A member that stayed in etcd would count against its quorum.
async fn undo(data_dir: &DataDir) {
    // Another process may be starting it.
    let Ok(_lock) = data_dir.lock() else { return };
    if let Err(error) = coracle_reset::leave(data_dir).await {
        complain!("coracle: {error:#}");
    }
    // The volumes may be from before a `coracle reset --keep-volumes`.
    let leftovers = coracle_reset::reset(data_dir, coracle_reset::Keep::Workloads).await;
    for leftover in leftovers.unwrap_or_else(|error| vec![format!("{error:#}")]) {
        complain!("coracle: failed to remove {leftover}");
    }
}
