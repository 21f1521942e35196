//! Further nodes on the control plane's machine, for `up --nodes` and `coracle node`.
//!
//! Each is a worker like any other: a `coracle join` process with its own data directory, in a network namespace that is
//! attached to the cluster's [`Switch`]. The namespace outlives the process, as its pods do.

pub mod control;
mod dns_relay;
mod manager;
mod node_dir;
mod power;
mod process;
mod switch;

use anyhow::{Result, ensure};
use coracle_bootstrap::{ClusterSettings, DataDir};

pub use self::manager::LocalNodes;
use self::node_dir::NodeDir;
pub use self::power::{power_off_all, stop_pods};
pub use self::process::{COMMAND, enter};
pub use self::switch::{Switch, gateway};

/// Maximum number of nodes on one machine, including the first.
pub const NODES_MAX: u8 = 32;

/// Records a local node, which joins when the cluster next starts. `name` must be a DNS label.
pub fn register(cluster: &DataDir, name: &str, address: std::net::IpAddr) -> Result<()> {
    NodeDir::create(cluster, name, address).map(drop)
}

/// What the local nodes of a cluster are started with.
#[derive(Debug, Clone)]
pub struct Config {
    /// The cluster's data directory, which holds those of the nodes.
    pub data_dir: DataDir,
    /// The cluster's settings.
    pub settings: ClusterSettings,
    /// How many nodes there are to be, and their flags.
    pub options: Options,
    /// The resolver configuration of pods, whose servers on loopback are relayed.
    pub resolv_conf: std::path::PathBuf,
}

/// Options of the local nodes.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Nodes are added until there are this many, including the first.
    pub count: Option<u8>,
    /// Flags for each node's `coracle join`.
    pub flags: Vec<String>,
}

impl Options {
    fn is_needed(&self, data_dir: &DataDir) -> Result<bool> {
        Ok(self.count.is_some() || !NodeDir::list(data_dir)?.is_empty())
    }

    /// Fails if a cluster with these settings is to have local nodes but cannot.
    pub fn check(&self, data_dir: &DataDir, settings: &ClusterSettings) -> Result<()> {
        if !self.is_needed(data_dir)? {
            return Ok(());
        }
        ensure!(
            settings.init.is_none(),
            "other machines cannot reach the nodes of --nodes, so a cluster of `coracle init` cannot have any: omit the flag, and remove existing ones with `coracle node rm`"
        );
        let uses_cni = |settings: &ClusterSettings| settings.network.backend.as_deref() == Some("cni");
        if uses_cni(settings) {
            let problem = "the nodes of --nodes share the host's files, so the CNI plugins of one would overwrite the configuration and the addresses of the others";
            // Earlier releases accepted this, and such a cluster must start for its nodes to be removed.
            let had_both =
                !NodeDir::list(data_dir)?.is_empty() && uses_cni(&coracle_bootstrap::load_settings(data_dir)?);
            ensure!(had_both, "--network cni: {problem}: choose another --network, or run a single node");
            tracing::warn!("{problem}: remove them with `coracle node rm`");
        }
        Ok(())
    }

    /// Stores the networks of the local nodes in the settings, or gives them up if there is no such node. The caller must
    /// hold the data directory's lock.
    pub async fn configure(&self, data_dir: &DataDir, settings: &mut ClusterSettings) -> Result<()> {
        match (self.is_needed(data_dir)?, settings.local_nodes_cidr.is_some()) {
            (true, false) => switch::choose_cidrs(data_dir, settings).await?,
            (false, true) => {
                Switch::remove_if_unused(&settings.instance).await;
                settings.local_nodes_cidr = None;
                // With `init` the user may have chosen it.
                settings.cluster_cidr = settings.cluster_cidr.take().filter(|_| settings.init.is_some());
            }
            _ => return Ok(()),
        }
        Ok(coracle_bootstrap::save_settings(data_dir, settings)?)
    }
}
