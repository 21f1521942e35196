//! Connects two empty network namespaces as pods, and sends from them what pods send.
//!
//! The packets pass the host's routes and all hooks of its firewall. The namespaces have no name, so nothing of them
//! outlasts the process.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::Addon;
use coracle_cri::{PodNetwork, PodNetworkRequest};
use coracle_host::netns;
use coracle_instance::dns_probe;
use coracle_instance::nodes::DNS_PORT;
use coracle_problems::{Code, Problem};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

use super::slow::SlowProbe;
use super::{failure, is_stuck};
use crate::agent::{AgentConfig, Names, cluster_dns};

/// Each has another source port, so together they find one dead endpoint among a few.
const QUERIES: usize = 16;
const SETUP_TIME_MAX: Duration = Duration::from_secs(5);
/// The kernel alone completes the handshake, and repeats it twice in this time.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);
const QUICK_QUERY_TIME_MAX: Duration = Duration::from_secs(1);
/// No Namespace can have this name, so no tenant's policies apply to the probe.
const NAMESPACE: &str = "coracle-probe.invalid";
/// The port of many applications, which a firewall that passes only some ports is likely to pass.
const PORT: u16 = 8080;

pub(super) struct Probe {
    network: Option<Arc<dyn PodNetwork>>,
    mount_point: PathBuf,
    name_server: SocketAddr,
    name: String,
    /// Otherwise it may not be installed yet, or a NetworkPolicy may close it to the probe.
    is_dns_built_in: bool,
    slow: SlowProbe,
}

struct TestPod {
    request: PodNetworkRequest,
    /// Keeps the namespace alive.
    _namespace: OwnedFd,
}

impl Probe {
    pub fn new(config: &AgentConfig, names: &Names, network: Option<Arc<dyn PodNetwork>>) -> Self {
        Self {
            network,
            mount_point: names.host.run_dir.join("probe-netns"),
            name_server: SocketAddr::new(cluster_dns(config, names)[0], DNS_PORT),
            name: format!("kubernetes.default.svc.{}", config.settings.cluster_domain),
            is_dns_built_in: config.settings.runs(Addon::Dns) && config.settings.runs(Addon::Proxy),
            slow: SlowProbe::default(),
        }
    }

    pub async fn problems(self: &Arc<Self>, result_lifetime: Duration) -> Vec<Problem> {
        let Some(network) = self.network.clone() else { return Vec::from_iter(self.dns_problem(None).await) };

        // A query from the host costs little, and shows most new failures at once.
        let query = timeout(QUICK_QUERY_TIME_MAX, dns_probe::resolve(self.name_server, &self.name)).await;
        let lifetime = if matches!(query, Ok(Ok(_))) { result_lifetime } else { Duration::ZERO };

        let probe = self.clone();
        let run = async move { probe.run(&*network).await };
        Vec::from_iter(self.slow.refresh("the network of pods", lifetime, Box::pin(run)).await)
    }

    async fn run(&self, network: &dyn PodNetwork) -> Vec<Problem> {
        let mut pods = Vec::new();
        let setup = timeout(SETUP_TIME_MAX, add_pods(network, &self.mount_point, &mut pods)).await;
        let mut problems = Vec::from_iter(match setup {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(setup_problem(&error)),
            Err(_) => {
                let cause = format!("the network of pods was not checked: a test pod got none in {SETUP_TIME_MAX:?}");
                Some(Code::PodTrafficFailing.because(cause).undecided())
            }
        });

        if let ([client, server], true) = (&pods[..], problems.is_empty()) {
            let (dns, traffic) = tokio::join!(self.dns_problem(Some(client)), connect(client, server));
            problems.extend(dns);
            problems.extend(traffic.err().map(|error| Code::PodTrafficFailing.because(format!("{error:#}"))));
        } else {
            problems.extend(self.dns_problem(None).await);
        }

        for pod in &pods {
            if let Err(error) = network.teardown(&pod.request).await {
                tracing::warn!(%error, "failed to disconnect a test pod");
            }
        }
        problems
    }

    /// Asks from the host if there is no `pod`.
    async fn dns_problem(&self, pod: Option<&TestPod>) -> Option<Problem> {
        let any = if self.name_server.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let resolve = async {
            ensure!(!is_stuck("DNS server"), "its process hangs");
            let bind = || Vec::from_iter((0..QUERIES).map(|_| std::net::UdpSocket::bind(SocketAddr::new(any, 0))));
            for socket in within(pod, bind)? {
                let socket = socket?;
                socket.set_nonblocking(true)?;
                let socket = UdpSocket::from_std(socket)?;
                dns_probe::resolve_from(&socket, self.name_server, &self.name).await.ok().context("no address")?;
            }
            Ok(())
        };

        let summary = format!("cluster DNS at {} does not resolve {}", self.name_server.ip(), self.name);
        Some(Code::DnsFailing.because(failure(&summary, resolve).await?).warning_unless(self.is_dns_built_in))
    }
}

/// A pod is in `pods` before its setup begins, so that an interrupted setup is undone too.
async fn add_pods(network: &dyn PodNetwork, mount_point: &Path, pods: &mut Vec<TestPod>) -> Result<()> {
    for name in ["probe-client", "probe-server"] {
        let namespace = coracle_tasks::blocking(|| new_namespace(mount_point))?;
        let id = uuid::Uuid::new_v4().simple().to_string();
        let request = PodNetworkRequest {
            sandbox_id: id.clone(),
            pod_name: name.to_owned(),
            pod_namespace: NAMESPACE.to_owned(),
            pod_uid: id,
            netns_path: format!("/proc/self/fd/{}", namespace.as_raw_fd()),
            ..PodNetworkRequest::default()
        };

        pods.push(TestPod { request, _namespace: namespace });
        if let Some(pod) = pods.last_mut() {
            pod.request.ips = network.setup(&pod.request).await?.ips;
        }
    }
    Ok(())
}

/// `path` is its name for a moment. A crash in that moment leaves the name to the next probe.
fn new_namespace(path: &Path) -> Result<OwnedFd> {
    netns::remove_at(path)?;
    netns::create_at(path)?;
    let namespace = netns::open(path);
    netns::remove_at(path)?;
    Ok(namespace?)
}

/// A node without free addresses is full, like one with its most pods.
fn setup_problem(error: &anyhow::Error) -> Problem {
    let is_full = matches!(error.downcast_ref(), Some(coracle_cri::Error::ResourceExhausted(_)));
    Code::PodTrafficFailing.because(format!("a test pod gets no network: {error:#}")).warning_unless(!is_full)
}

/// Connects to each address of `server` from `client`, and from the host as the kubelet and the Ingress proxy do.
async fn connect(client: &TestPod, server: &TestPod) -> Result<()> {
    let to_address = async |ip: &String| {
        let address = SocketAddr::new(ip.parse::<IpAddr>()?, PORT);
        let new_socket = || if address.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() };
        let socket = within(Some(server), new_socket)??;
        socket.bind(address)?;
        let _listener = socket.listen(2)?;

        let from = async |pod: Option<&TestPod>| {
            let connected = timeout(CONNECT_TIME_MAX, within(pod, new_socket)??.connect(address)).await;
            anyhow::Ok(connected.ok().with_context(|| format!("no response within {CONNECT_TIME_MAX:?}"))??)
        };
        let (from_pod, from_host) = tokio::join!(from(Some(client)), from(None));
        from_host.context("the node cannot connect to a new pod")?;
        from_pod.context("a new pod cannot connect to another, although the node can")?;
        anyhow::Ok(())
    };

    for ip in &server.request.ips {
        to_address(ip).await?;
    }
    Ok(())
}

/// Creates sockets in the namespace of a pod, or else of the host.
fn within<T: Send>(pod: Option<&TestPod>, create: impl FnOnce() -> T + Send) -> Result<T> {
    match pod {
        Some(pod) => Ok(netns::run_in(pod.request.netns_path.as_ref(), create)?),
        None => Ok(create()),
    }
}
