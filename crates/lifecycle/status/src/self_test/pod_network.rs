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
use coracle_cri::{PodNetwork, PodNetworkRequest, PortMapping, Protocol};
use coracle_host::netns;
use coracle_instance::dns_probe;
use coracle_instance::nodes::DNS_PORT;
use coracle_problems::{Code, Problem};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

use super::slow::SlowProbe;
use super::{Config, failure, is_stuck, outside};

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
/// A host port on the bridge's address, which stands for a Service. It is above the node ports and the ephemeral ports.
const TRANSLATED_PORT: u16 = 61_808;
/// Of the Service `kubernetes`.
const API_PORT: u16 = 443;
/// One of several API servers may be down.
const API_ATTEMPTS: usize = 8;
const API_CONNECT_TIME_MAX: Duration = Duration::from_millis(500);

pub(super) struct Probe {
    network: Option<Arc<dyn PodNetwork>>,
    mount_point: PathBuf,
    /// Leads to the server through DNAT.
    translated: SocketAddr,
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
    pub fn new(config: &Config<'_>) -> Self {
        Self {
            network: config.pod_network.clone(),
            mount_point: config.names.host.run_dir.join("probe-netns"),
            translated: SocketAddr::new(config.names.gateway, TRANSLATED_PORT),
            name_server: SocketAddr::new(config.name_server, DNS_PORT),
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
        let setup = timeout(SETUP_TIME_MAX, add_pods(network, &self.mount_point, self.translated, &mut pods)).await;
        let mut problems = Vec::from_iter(match setup {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(setup_problem(&error)),
            Err(_) => {
                let cause = format!("the network of pods was not checked: a test pod got none in {SETUP_TIME_MAX:?}");
                Some(Code::PodTrafficFailing.because(cause).undecided())
            }
        });

        if let ([client, server], true) = (&pods[..], problems.is_empty()) {
            let (dns, traffic, api, outside) = tokio::join!(
                self.dns_problem(Some(client)),
                connect(client, server, self.translated),
                self.api_problem(client),
                outside::problem(client.request.netns_path.as_ref(), self.translated.is_ipv6())
            );
            problems.extend(dns);
            problems.extend(api);
            problems.extend(outside);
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

    /// A warning, because most pods do not need the API. If the host does not reach it either, `status` says that.
    async fn api_problem(&self, pod: &TestPod) -> Option<Problem> {
        let ip = timeout(QUICK_QUERY_TIME_MAX, dns_probe::resolve(self.name_server, &self.name)).await.ok()?.ok()?;
        let address = SocketAddr::new(ip, API_PORT);
        let (from_pod, from_host) = tokio::join!(reach_api(Some(pod), address), reach_api(None, address));
        from_host.ok()?;

        let cause =
            format!("a new pod cannot connect to the API at {address}, although the node can: {:#}", from_pod.err()?);
        Some(Code::PodTrafficFailing.because(cause).about(address).warning_unless(false))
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
async fn add_pods(
    network: &dyn PodNetwork,
    mount_point: &Path,
    translated: SocketAddr,
    pods: &mut Vec<TestPod>,
) -> Result<()> {
    let mapping = PortMapping {
        protocol: Protocol::Tcp,
        container_port: PORT,
        host_port: translated.port(),
        host_ip: translated.ip().to_string(),
    };
    for (name, port_mappings) in [("probe-client", Vec::new()), ("probe-server", vec![mapping])] {
        let namespace = coracle_tasks::blocking(|| new_namespace(mount_point))?;
        let id = uuid::Uuid::new_v4().simple().to_string();
        let request = PodNetworkRequest {
            sandbox_id: id.clone(),
            pod_name: name.to_owned(),
            pod_namespace: NAMESPACE.to_owned(),
            pod_uid: id,
            netns_path: format!("/proc/self/fd/{}", namespace.as_raw_fd()),
            port_mappings,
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
async fn connect(client: &TestPod, server: &TestPod, translated: SocketAddr) -> Result<()> {
    let to_address = async |ip: &String| {
        let address = SocketAddr::new(ip.parse::<IpAddr>()?, PORT);
        let socket = tcp_socket(Some(server), address)?;
        socket.bind(address)?;
        let _listener = socket.listen(3)?;

        let from = |pod| connect_from(pod, address, CONNECT_TIME_MAX);
        let (from_pod, from_host) = tokio::join!(from(Some(client)), from(None));
        from_host.context("the node cannot connect to a new pod")?;
        from_pod.context("a new pod cannot connect to another, although the node can")?;
        if translated.is_ipv6() == address.is_ipv6() {
            let connected = connect_from(Some(client), translated, CONNECT_TIME_MAX).await;
            connected.context("a new pod cannot connect to another through DNAT, as a Service needs")?;
        }
        anyhow::Ok(())
    };

    for ip in &server.request.ips {
        to_address(ip).await?;
    }
    Ok(())
}

async fn reach_api(pod: Option<&TestPod>, address: SocketAddr) -> Result<()> {
    for _ in 1..API_ATTEMPTS {
        if connect_from(pod, address, API_CONNECT_TIME_MAX).await.is_ok() {
            return Ok(());
        }
    }
    connect_from(pod, address, API_CONNECT_TIME_MAX).await
}

async fn connect_from(pod: Option<&TestPod>, address: SocketAddr, time_max: Duration) -> Result<()> {
    let connected = timeout(time_max, tcp_socket(pod, address)?.connect(address)).await;
    connected.ok().with_context(|| format!("no response within {time_max:?}"))??;
    Ok(())
}

fn tcp_socket(pod: Option<&TestPod>, address: SocketAddr) -> Result<TcpSocket> {
    Ok(within(pod, || if address.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() })??)
}

/// Creates sockets in the namespace of a pod, or else of the host.
fn within<T: Send>(pod: Option<&TestPod>, create: impl FnOnce() -> T + Send) -> Result<T> {
    match pod {
        Some(pod) => Ok(netns::run_in(pod.request.netns_path.as_ref(), create)?),
        None => Ok(create()),
    }
}
