//! The state of a cluster as one of its machines sees it, and the verdict on it.
//!
//! `read` gathers the state, and the problems that each node and control plane has published. Each part is read
//! separately, because the status matters most when some cannot be. `verdict` then judges what was read.
//!
//! [`self_test`] is the half that runs on each node: the probes whose problems the node publishes.

mod etcd;
mod gate;
mod leaders;
mod nodes;
#[cfg(test)]
mod outages;
mod processes;
mod read;
mod restores;
pub mod self_test;
mod verdict;
mod work;

use coracle_problems::Problem;
use jiff::Timestamp;
use serde::Serialize;

pub use gate::Baseline;
pub use verdict::Verdict;
pub use work::Depth;

/// What `coracle status` shows.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// Whether there are no `problems`, and the API could be read.
    pub healthy: bool,
    /// Tells a cluster without problems from one that was not checked in full.
    pub verdict: Verdict,
    /// All Nodes.
    pub nodes: Vec<NodeStatus>,
    /// The endpoints of the `kubernetes` Service.
    pub api_servers: Vec<ServerStatus>,
    /// Empty on a worker, and where a single server needs no election.
    pub leaders: Vec<Leader>,
    /// Empty on a worker, and with the embedded store.
    pub etcd_members: Vec<EtcdMember>,
    /// Those of this machine.
    pub certificates: Vec<Certificate>,
    /// The newest automatic backup of this machine.
    pub last_backup: Option<coracle_backup::LastBackup>,
    /// The checks that were made, one phrase each. The verdict says nothing about anything else.
    pub tried: Vec<String>,
    /// The users' pods, workloads and PVCs that fail, by cause. They do not count for the verdict.
    pub failing_work: Vec<coracle_insight::Failing>,
    /// All that is wrong or was not checked, with codes and remedies.
    pub findings: Vec<Problem>,
    /// The errors among the findings, one sentence each.
    pub problems: Vec<String>,
    /// The other findings, one sentence each.
    pub warnings: Vec<String>,
}

/// The state of a Node.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// The Node's name.
    pub name: String,
    /// Its Ready condition, unless it is a control plane that has neither an API server nor a kubelet that responds.
    pub ready: bool,
    /// Whether it has the role of a control plane.
    pub control_plane: bool,
    /// Its first IP address.
    pub address: Option<std::net::IpAddr>,
    /// `None` for another kubelet.
    pub coracle_version: Option<String>,
    /// Whether it is marked unschedulable, as by `kubectl drain`.
    pub cordoned: bool,
    /// Those of its conditions that are true and keep new pods away, such as `MemoryPressure`.
    pub pressures: Vec<String>,
    /// The keys of its other taints that keep new pods away.
    pub taints: Vec<String>,
}

/// The state of an API server.
#[derive(Debug, Serialize)]
pub struct ServerStatus {
    /// Where it is reached directly.
    pub url: String,
    /// Whether its `/readyz` succeeds.
    pub ready: bool,
    /// The minor version of Kubernetes that it serves, such as `1.36`.
    pub version: Option<String>,
}

/// The holder of an election.
#[derive(Debug, Serialize)]
pub struct Leader {
    /// The Lease's name in `kube-system`.
    pub lease: String,
    /// The node that holds the Lease; empty if none does.
    pub holder: String,
    /// When the holder last renewed it.
    pub renewed: Option<Timestamp>,
}

/// The state of a member of etcd.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EtcdMember {
    /// Empty until it has started.
    pub name: String,
    /// In hexadecimal, as `etcdctl` takes it.
    pub id: String,
    /// Its first client URL.
    pub url: String,
    /// `leader`, `follower`, `learner` or `unreachable`.
    pub role: &'static str,
    /// Whether it counts for the quorum, as all but learners do.
    pub votes: bool,
    /// etcd's version; `None` if it is unreachable.
    pub version: Option<String>,
    /// The size of its database; `None` if it is unreachable.
    pub size_bytes: Option<i64>,
    /// Its alarms, or why it is unreachable.
    pub errors: Vec<String>,
}

/// A certificate in the data directory.
#[derive(Debug, Serialize)]
pub struct Certificate {
    /// Its name in `pki`.
    pub name: String,
    /// `None` if it is damaged.
    pub expires: Option<Timestamp>,
}
