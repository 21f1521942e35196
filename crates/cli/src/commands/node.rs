//! `up --nodes` and `coracle node`: further nodes on this machine.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{ArgMatches, Args, Subcommand};
use coracle_bootstrap::DataDir;
use coracle_local_nodes::control::{self, NodeRow, Request};
use coracle_local_nodes::{self as local_nodes, NODES_MAX};

use crate::flags::agent::AgentFlags;
use crate::flags::agent_kubelet::name_of;
use crate::settings::{Declare as _, Lifetime, Store};

/// The IDs of the agent's flags that apply to the first node only.
const FIRST_NODE_IDS: [&str; 15] = [
    "pod_manifest_path",
    "kubelet_address",
    "kubelet_healthz_bind_address",
    // The others learn it from the control plane.
    "cluster_domain",
    "provider_id",
    "node_ip",
    "node_external_ip",
    "node_labels",
    "register_with_taints",
    "healthz_bind_address",
    "metrics_bind_address",
    "container_runtime_endpoint",
    "image_service_endpoint",
    "runtime_request_timeout",
    "cgroup_driver",
];
/// Kubelets renew their Leases every ten seconds.
const GRACE_PERIOD_MIN: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub struct LocalNodeFlags {
    /// Adds nodes on this machine until there are this many, each with its own network namespace, address, data directory
    /// and process. They come back with every later start; see `coracle node`.
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["no_node", "no_controllers"],
        value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MAX)))]
    #[arg(lifetime = Lifetime::Kept(Store::Implied("the added nodes")))]
    nodes: Option<u8>,
    /// The flags that the added nodes get.
    #[arg(skip)]
    inherited: Vec<String>,
}

impl LocalNodeFlags {
    /// Takes the flags for the added nodes from the command line of `up`, and from those that stand for the fields of its
    /// `--kubelet-config`.
    pub fn inherit(&mut self, matches: &ArgMatches, from_file: &[String]) -> Result<()> {
        self.inherited = crate::commands::service::flags_of::<AgentFlags>(matches, &["kubelet_config"])?;
        self.inherited.extend_from_slice(from_file);
        self.inherited.retain(|flag| is_inherited(flag));
        let Some((_, up)) = matches.subcommand() else { return Ok(()) };
        for id in ["log", "ignore_preflight_errors"] {
            let flag = |value: &std::ffi::OsStr| format!("--{}={}", id.replace('_', "-"), value.to_string_lossy());
            self.inherited.extend(up.get_raw(id).into_iter().flatten().map(flag));
        }
        Ok(())
    }

    pub fn options(&self) -> local_nodes::Options {
        local_nodes::Options { count: self.nodes, flags: self.inherited.clone() }
    }
}

/// Whether the added nodes get a flag, given as `--name=value`. A metrics address that stands for all addresses fits them too.
fn is_inherited(flag: &str) -> bool {
    let metrics =
        flag.strip_prefix("--metrics-bind-address=").and_then(|value| value.parse::<std::net::SocketAddr>().ok());
    metrics.is_some_and(|address| address.ip().is_unspecified())
        || !FIRST_NODE_IDS.contains(&name_of(flag).replace('-', "_").as_str())
}

/// Parses `--node-monitor-grace-period`.
pub fn grace_period(text: &str) -> Result<Duration, String> {
    let period = Some(crate::flags::api::duration(text)?).filter(|period| *period >= GRACE_PERIOD_MIN);
    period.ok_or_else(|| format!("must be at least {GRACE_PERIOD_MIN:?}, because nodes send a heartbeat every 10s"))
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Lists the added nodes.
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        location: coracle_location::ClusterLocation,
    },
    /// Adds a node and waits until it is Ready.
    Add {
        /// Name of the node [default: node-2, or the next free number].
        name: Option<String>,
        #[command(flatten)]
        location: coracle_location::ClusterLocation,
    },
    /// Cordons any node of the cluster and evicts its pods, within their PodDisruptionBudgets. It can take their volumes along.
    Drain(super::volume_move::DrainOptions),
    /// Stops a node. Its pods get their preStop hooks and grace periods, and its files stay.
    Stop {
        /// Name of the node.
        name: String,
        /// Kills the pods at once, as a power cut would.
        #[arg(long)]
        now: bool,
        #[command(flatten)]
        location: coracle_location::ClusterLocation,
    },
    /// Starts a stopped node and waits until it is Ready.
    Start {
        /// Name of the node.
        name: String,
        #[command(flatten)]
        location: coracle_location::ClusterLocation,
    },
    /// Stops a node, and deletes its Node and its files.
    #[command(visible_alias = "remove")]
    Rm {
        /// Name of the node.
        name: String,
        /// Removes the node even if it has persistent volumes, whose data is lost.
        #[arg(long, short)]
        force: bool,
        #[command(flatten)]
        location: coracle_location::ClusterLocation,
    },
}

pub async fn run(command: Command) -> Result<ExitCode> {
    let (location, request, verb) = match command {
        Command::Drain(options) => return super::volume_move::drain(&options).await.map(|()| ExitCode::SUCCESS),
        Command::Ls { location } => (location, Request::List, None),
        Command::Add { name, location } => (location, Request::Add { name }, Some("Added")),
        Command::Stop { name, now, location } => {
            if !now {
                stop_pods(&location.data_dir(coracle_instance::is_root())?, &name).await?;
            }
            (location, Request::Stop { name }, Some("Stopped"))
        }
        Command::Start { name, location } => (location, Request::Start { name }, Some("Started")),
        Command::Rm { name, force, location } => (location, Request::Remove { name, force }, Some("Removed")),
    };
    let data_dir = location.data_dir(coracle_instance::is_root())?;
    if let Request::Start { name } = &request
        && control::call(&data_dir, &Request::List).await?.iter().any(|node| node.name == *name && node.running)
    {
        say!("{name} is already running. To restart it, run `coracle node stop {name}` first.");
        return Ok(ExitCode::SUCCESS);
    }
    let nodes = control::call(&data_dir, &request).await?;
    match verb {
        Some(verb) => nodes.iter().for_each(|node| say!("{verb} {} ({}).", node.name, node.address)),
        None => print_table(&nodes),
    }
    Ok(ExitCode::SUCCESS)
}

/// This process waits for the pods, so that the user sees the progress and can interrupt it.
async fn stop_pods(data_dir: &DataDir, name: &str) -> Result<()> {
    let nodes = control::call(data_dir, &Request::StopAgent { name: name.to_owned() }).await?;
    let instance = coracle_bootstrap::load_settings(data_dir)?.instance;
    for node in nodes {
        local_nodes::stop_pods(&instance, Some(node.data_dir.as_ref())).await?;
    }
    Ok(())
}

fn print_table(nodes: &[NodeRow]) {
    let width = nodes.iter().map(|node| node.name.len()).fold("NAME".len(), usize::max);
    say!("{:<width$}   {:<7}   {:<13}   {:<7}   DATA DIRECTORY", "NAME", "STATE", "ADDRESS", "PID");
    for NodeRow { name, address, running, pid, data_dir } in nodes {
        let state = if *running { "Running" } else { "Stopped" };
        let pid = pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        say!("{name:<width$}   {state:<7}   {address:<13}   {pid:<7}   {data_dir}");
    }
}

/// Turns the command line of a local node's agent into that of `coracle join`, in the node's namespaces. Any other is
/// returned as it is.
pub fn enter_if_local_node(arguments: Vec<String>) -> Result<Vec<String>, String> {
    match arguments.as_slice() {
        [_, command, rest @ ..] if command == local_nodes::COMMAND => {
            let mut join = local_nodes::enter(rest).map_err(|error| format!("{error:#}"))?;
            // The file describes the first node, which passes on the keys that suit the others.
            join.push("--config=".to_owned());
            Ok(join)
        }
        _ => Ok(arguments),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_nodes_get_a_metrics_address_only_if_it_names_no_interface() {
        assert!(is_inherited("--metrics-bind-address=0.0.0.0:10249") && is_inherited("--max-pods=5"));
        assert!(!is_inherited("--metrics-bind-address=192.0.2.1:10249") && !is_inherited("--node-ip=0.0.0.0"));
    }
}
