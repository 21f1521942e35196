//! The state of a cluster as one of its machines sees it. Each part is read separately, because the status matters most
//! when some cannot be.

mod built_ins;
mod checks;
mod etcd;
mod nodes;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::coordination::v1::Lease;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::{DataDir, StackedMember};
use coracle_client::{Api, Client, ClientConfig, Kubeconfig, ListParams};
use coracle_instance::nodes::{AGENT_ANNOTATION, is_ready};
use coracle_join::{Membership, api_servers};
use coracle_storage::etcd::{REMOVED, is_removed};
use coracle_tasks::Task;
use jiff::Timestamp;
use serde::Serialize;

use crate::membership::ROLE_LABEL;

/// Each of three lists may wait five seconds for a slow store.
const READ_TIME_MAX: Duration = Duration::from_secs(20);
const LEASES: [&str; 3] = ["kube-controller-manager", "kube-scheduler", crate::virtual_ip::LEASE];

/// What `coracle status` shows.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// Whether things are tried, and not only read.
    #[serde(skip)]
    runs_checks: bool,
    /// Whether there are no `problems`.
    pub healthy: bool,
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
    /// What is wrong, one sentence each.
    pub problems: Vec<String>,
    /// Risks that do not make the cluster unhealthy, one sentence each.
    pub warnings: Vec<String>,
}

/// The state of a Node.
#[derive(Debug, Serialize)]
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
}

/// The state of an API server.
#[derive(Debug, Serialize)]
pub struct ServerStatus {
    /// Where it is reached directly.
    pub url: String,
    /// Whether its `/readyz` succeeds.
    pub ready: bool,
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

impl Status {
    /// Fails only if the data directory holds no node or control plane.
    pub async fn read(data_dir: &DataDir) -> Result<Self> {
        Self::collect(data_dir, &[], true).await
    }

    /// Like [`Self::read`], but leaves out the `excluded` Nodes. Their members of etcd still count.
    ///
    /// This is for an upgrade, which may be the remedy for DNS or for mixed versions. So it does not try those.
    pub async fn read_without(data_dir: &DataDir, excluded: &[String]) -> Result<Self> {
        Self::collect(data_dir, excluded, false).await
    }

    #[coracle_tasks::boxed]
    async fn collect(data_dir: &DataDir, excluded: &[String], runs_checks: bool) -> Result<Self> {
        let settings = coracle_bootstrap::load_settings(data_dir)?;
        let is_worker = settings.server.is_some();
        let mut status = Self { runs_checks, ..Self::default() };
        if is_worker {
            let socket = coracle_bootstrap::control::socket_path(&settings.instance);
            nodes::ask_local(socket.clone(), &mut status).await;
            if runs_checks {
                checks::test_local_node(socket, &mut status).await;
            }
        }

        let api = async {
            let config = if is_worker { Membership::load(data_dir)?.client_config()? } else { admin_config(data_dir)? };
            status
                .read_api(
                    ClientConfig { fallback_servers: api_servers::fallbacks(data_dir), ..config },
                    is_worker,
                    excluded,
                )
                .await
        };
        let (api, etcd) = tokio::join!(api, etcd::read(data_dir));
        let api = api.map_err(|error| explain_stopped(error, Some(data_dir).filter(|_| !is_worker)));
        let etcd = etcd.map(|members| status.etcd_members = members).context("cannot read etcd's members");
        let certificates = coracle_bootstrap::expiration_times(data_dir)?.into_iter();
        status.certificates = certificates.map(|(name, expires)| Certificate { name, expires }).collect();
        let is_stacked = matches!(StackedMember::load(data_dir), Ok(Some(_)));
        status.problems.extend(status.find_problems(Timestamp::now()));
        status.problems.extend(etcd::problems(&status.etcd_members, &status.nodes, is_stacked));
        status.problems.extend(is_removed(data_dir).then(|| REMOVED.to_owned()));
        status.problems.extend([api, etcd].into_iter().filter_map(Result::err).map(|error| format!("{error:#}")));
        status.warnings.extend(etcd::warnings(&status.etcd_members));
        let backups = coracle_backup::Status::read(data_dir);
        status.warnings.extend(backups.error.map(|error| format!("the latest automatic backup failed: {error}")));
        status.last_backup = backups.last;
        status.healthy = status.problems.is_empty();
        Ok(status)
    }

    /// Reads what the API shows, for a user who cannot read the data directory. That is given if it is on this machine.
    pub async fn read_through_api(config: ClientConfig, data_dir: Option<&DataDir>) -> Self {
        let mut status = Self { runs_checks: true, ..Self::default() };
        let api = status.read_api(config, false, &[]).await.map_err(|error| explain_stopped(error, data_dir));
        status.problems.extend(status.find_problems(Timestamp::now()));
        status.problems.extend(api.err().map(|error| format!("{error:#}")));
        status
            .warnings
            .push("etcd and the certificates were not checked: that takes root on a control plane".to_owned());
        status.healthy = status.problems.is_empty();
        status
    }

    /// Returns the output of `-o json`.
    pub fn to_json(&self) -> Result<String> {
        Ok(coracle_json::to_string_pretty(self)?)
    }

    async fn read_api(&mut self, config: ClientConfig, is_worker: bool, excluded: &[String]) -> Result<()> {
        let client = Client::connect(config.clone(), "coracle")?;
        // Without a quorum, a server still lists from memory.
        let cached = |params: ListParams| ListParams { resource_version: "0".to_owned(), ..params };
        let (slices, params) = api_servers::slices(&client);
        let read = async {
            let nodes = Api::<Node>::all(&client).list(&cached(ListParams::default())).await?.items;
            self.nodes = nodes.iter().map(node_status).filter(|node| !excluded.contains(&node.name)).collect();
            if !is_worker {
                let leases = Api::<Lease>::namespaced(&client, "kube-system");
                self.leaders =
                    leases.list(&cached(ListParams::default())).await?.items.iter().filter_map(leader).collect();
                self.warnings.extend(settings_warnings(coracle_addons::agreement::disagreements(&client).await));
            }
            anyhow::Ok(slices.list(&cached(params)).await?.items.iter().flat_map(api_servers::urls).collect::<Vec<_>>())
        };
        let urls = tokio::time::timeout(READ_TIME_MAX, read).await.context("no response").and_then(|urls| urls);
        let mut urls = urls.context("cannot read from an API server")?;
        if let [only] = &mut urls[..]
            && is_forwarded(&config.server)
        {
            only.clone_from(&config.server);
        }
        let mut probes = Vec::new();
        for url in urls {
            let direct = ClientConfig { server: url.clone(), fallback_servers: Default::default(), ..config.clone() };
            let client = Client::connect(direct, "coracle")?;
            probes.push(
                Task::finite("API server probe", async move {
                    ServerStatus { url, ready: api_servers::is_ready(&client).await }
                })
                .spawn(),
            );
        }
        let mut silent = BTreeSet::new();
        // A node's credential has no right to ask a kubelet.
        if !is_worker {
            let agents = self.nodes.iter().filter(|node| node.ready && node.coracle_version.is_some());
            let names = agents.map(|node| node.name.clone()).collect();
            silent = nodes::ask(&client, names, self).await;
        }
        for probe in probes {
            self.api_servers.push(probe.await?);
        }
        if self.runs_checks && !is_worker {
            built_ins::ask(&config, self).await;
        }
        self.mark_lost_control_planes(&silent);

        if self.runs_checks {
            let agents = self.nodes.iter().filter(|node| !is_worker && node.ready && node.coracle_version.is_some());
            let names = agents.map(|node| node.name.clone()).filter(|name| !silent.contains(name)).collect();
            checks::test_nodes(&client, names, self).await;
            checks::test_servers(&config, self).await;
        }
        Ok(())
    }

    /// A control plane leaves the endpoints long before its Node is marked NotReady.
    fn mark_lost_control_planes(&mut self, silent: &BTreeSet<String>) {
        // A server may advertise another address than that of its Node.
        if self.api_servers.len() >= self.nodes.iter().filter(|node| node.control_plane && node.ready).count() {
            return;
        }
        let servers = self.api_servers.iter().filter_map(|server| coracle_instance::Endpoint::parse(&server.url).ok());
        let addresses: Vec<std::net::IpAddr> = servers.filter_map(|server| server.host.parse().ok()).collect();
        for node in self.nodes.iter_mut().filter(|node| node.control_plane && silent.contains(&node.name)) {
            node.ready &= node.address.is_some_and(|address| addresses.contains(&address));
        }
    }

    fn find_problems(&self, now: Timestamp) -> Vec<String> {
        let nodes = self.nodes.iter().filter(|node| !node.ready).map(|node| format!("node {} is not Ready", node.name));
        let servers = self.api_servers.iter().filter(|server| !server.ready);
        let leases = self.leaders.iter().filter(|leader| leader.holder.is_empty());
        let expired = self.certificates.iter().filter(|certificate| certificate.expires.is_none_or(|at| at <= now));
        nodes
            .chain(servers.map(|server| format!("API server {} is not ready", server.url)))
            .chain(leases.map(|leader| format!("{} has no leader", leader.lease)))
            .chain(expired.map(|certificate| format!("certificate {} has expired or is damaged", certificate.name)))
            .collect()
    }
}

/// Replaces the error of a refused connection with how to start the control plane in `data_dir`.
fn explain_stopped(error: anyhow::Error, data_dir: Option<&DataDir>) -> anyhow::Error {
    let causes = || error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    let is_refused = causes().any(|cause| cause.kind() == std::io::ErrorKind::ConnectionRefused);
    match data_dir.filter(|dir| is_refused && dir.lock_holder().is_none()) {
        Some(dir) => anyhow::Error::msg(coracle_bootstrap::named::how_to_start(dir.root())),
        None => error,
    }
}

/// Returns whether `url` may lead into another network, whose addresses mean nothing here: that of an ordinary user's
/// cluster, or one behind `ssh -L`.
fn is_forwarded(url: &str) -> bool {
    let is_loopback =
        |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
    !coracle_instance::is_root() && coracle_instance::Endpoint::parse(url).is_ok_and(|server| is_loopback(&server.host))
}

/// Returns the configuration of the administrator's kubeconfig in a control plane's data directory.
pub(crate) fn admin_config(data_dir: &DataDir) -> Result<ClientConfig> {
    Ok(Kubeconfig::load(&data_dir.admin_kubeconfig())?.client_config(None, data_dir.root())?)
}

/// Reports a failure to compare the control planes, unless the user only lacks the right to read their records.
fn settings_warnings(compared: Result<Vec<String>>) -> Vec<String> {
    compared.unwrap_or_else(|error| {
        let status = error.downcast_ref::<coracle_client::Error>().and_then(coracle_client::Error::status);
        let is_forbidden = status.is_some_and(|status| status.code == 403);
        Vec::from_iter((!is_forbidden).then(|| format!("cannot compare the settings of the control planes: {error:#}")))
    })
}

fn node_status(node: &Node) -> NodeStatus {
    NodeStatus {
        name: node.name().to_owned(),
        ready: is_ready(node),
        control_plane: node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(ROLE_LABEL)),
        address: coracle_instance::nodes::addresses_of(node).next(),
        coracle_version: node.annotation(AGENT_ANNOTATION).map(str::to_owned),
    }
}

/// An identity is the node's name and a suffix.
fn leader(lease: &Lease) -> Option<Leader> {
    let spec = lease.spec.as_ref().filter(|_| LEASES.contains(&lease.name()))?;
    let holder = spec.holder_identity.as_deref().unwrap_or_default().split('_').next()?.to_owned();
    Some(Leader { lease: lease.name().to_owned(), holder, renewed: spec.renew_time.as_ref().map(|time| time.0) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_each_problem_and_nothing_else() {
        let now = Timestamp::UNIX_EPOCH + Duration::from_secs(60);
        let status = |healthy: bool| Status {
            nodes: vec![NodeStatus {
                name: "a".to_owned(),
                ready: healthy,
                control_plane: true,
                address: None,
                coracle_version: None,
            }],
            api_servers: vec![ServerStatus { url: "https://a".to_owned(), ready: healthy }],
            leaders: vec![Leader {
                lease: "kube-scheduler".to_owned(),
                holder: if healthy { "a" } else { "" }.to_owned(),
                renewed: None,
            }],
            certificates: vec![Certificate {
                name: "ca".to_owned(),
                expires: Some(now + Duration::from_secs(healthy.into())),
            }],
            ..Status::default()
        };
        assert_eq!(status(true).find_problems(now), [""; 0]);
        let expected = [
            "node a is not Ready",
            "API server https://a is not ready",
            "kube-scheduler has no leader",
            "certificate ca has expired or is damaged",
        ];
        assert_eq!(status(false).find_problems(now), expected);
    }

    #[test]
    fn a_leader_is_the_node_in_the_identity() {
        let holder = |name: &str, identity: &str| {
            let lease = coracle_json::json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name}, "spec": {"holderIdentity": identity}});
            leader(&Lease::from_value(&lease).expect("Lease")).map(|leader| leader.holder)
        };
        assert_eq!(holder("kube-scheduler", "a_1234").as_deref(), Some("a"));
        assert_eq!(holder("kube-scheduler", "").as_deref(), Some(""));
        assert_eq!(holder("an-operator", "a_1234"), None);
    }

    #[test]
    fn a_failed_comparison_is_a_warning() {
        let warnings = settings_warnings(Err(anyhow::anyhow!("no response")));
        assert_eq!(warnings, ["cannot compare the settings of the control planes: no response"]);
    }

    #[test]
    fn a_silent_control_plane_without_an_api_server_is_not_ready() {
        let node = |number: u8| NodeStatus {
            name: format!("n{number}"),
            ready: true,
            control_plane: number < 4,
            address: Some([192, 0, 2, number].into()),
            coracle_version: None,
        };
        let api_servers = vec![ServerStatus { url: "https://192.0.2.1:6443".to_owned(), ready: true }];
        let mut status = Status { nodes: (1..=4).map(node).collect(), api_servers, ..Status::default() };
        status.mark_lost_control_planes(&["n1", "n2", "n4"].map(String::from).into());
        assert_eq!(status.find_problems(Timestamp::UNIX_EPOCH), ["node n2 is not Ready"]);
    }
}
