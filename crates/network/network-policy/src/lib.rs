//! Enforces NetworkPolicies on one node.
//!
//! [`new`] returns two halves. The [`Gate`] wraps the pod network that the runtime calls: it learns each sandbox's
//! addresses, and does not let its setup finish before the rules cover it. The [`Enforcer`] watches the API and applies
//! what `plan-policy` decides.
//!
//! While the cluster has no policy there is no table, and only NetworkPolicies are watched. The table of an earlier run
//! stays until the informers have synced, and is then replaced in one transaction.
//!
//! The Ingress proxy marks its sockets; the policy table judges marked packets as those of a pod, and gives them the
//! last address of the pod CIDR, by which other nodes know them.

mod enforcer;
mod gate;
mod tables;

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_client::{Api, Client, Informer, ListParams};
use coracle_cri::PodNetwork;
use coracle_host_net::Kernel;
use ipnet::IpNet;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use enforcer::Enforcer;
pub use gate::Gate;
pub use tables::reset;

/// How to find this node's pods, and where to put their rules.
#[derive(Debug, Clone)]
pub struct Config {
    /// The name of this node's Node object.
    pub node_name: String,
    /// Name of the nftables tables.
    pub table: String,
    /// The bridge of the pod network.
    pub bridge: String,
    /// The node's pod CIDRs, one per address family.
    pub pod_cidrs: Vec<IpNet>,
    /// Those of the other nodes.
    pub peer_cidrs: watch::Receiver<BTreeSet<IpNet>>,
    /// The ranges of ClusterIPs.
    pub service_cidrs: Vec<IpNet>,
    /// Returns the name of a sandbox's port on the bridge, given its ID.
    pub port_name: fn(&str) -> String,
}

/// Returns the pod network to give to the runtime in place of `network`, and the task that must run beside it.
pub fn new(
    config: Config,
    client: Client,
    host: Kernel,
    network: Arc<dyn PodNetwork>,
    stop: &CancellationToken,
) -> (Gate, Enforcer) {
    let policies = Informer::start(Api::all(&client), ListParams::default(), stop.clone());
    let (sandboxes, sandboxes_receiver) = watch::channel(None);
    let (progress_sender, progress) = watch::channel(gate::Progress::default());
    let gate = Gate { network, client: client.clone(), policies: policies.clone(), sandboxes, progress };
    let enforcer = Enforcer {
        config,
        client,
        host,
        policies,
        sandboxes: sandboxes_receiver,
        progress: progress_sender,
        stop: stop.clone(),
    };
    (gate, enforcer)
}
