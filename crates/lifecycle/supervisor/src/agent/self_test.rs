//! Tries what pods need of this node, when its problems are read: a DNS query, a call of the Ingress proxy, and a write.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use coracle_bootstrap::Addon;
use coracle_host_net::{Kernel, PortAccess, PortFinding};
use coracle_instance::Scope;
use coracle_instance::cluster_network::effective_cluster_cidr;
use coracle_instance::nodes::DNS_PORT;
use coracle_problems::{Code, Findings, Part, Problem, Source};
use ipnet::IpNet;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use super::{AgentConfig, Names, cluster_dns};

const CHECK_TIME_MAX: Duration = Duration::from_secs(10);
/// Each has another source port, so together they find one dead endpoint among a few.
const QUERIES: usize = 16;
const PORTS_MAX: usize = 8;
const WEB_PORTS: [u16; 2] = [80, 443];
/// Limits the probes however often the metrics are scraped.
const SCRAPE_PAUSE: Duration = Duration::from_secs(25);
/// No request in any protocol, so the proxy rejects it by itself and no application sees it.
const NOT_A_REQUEST: &[u8] = b"\0coracle status\0\r\n\r\n";

/// The ports of the Ingress proxy, each with its address or the reason why it has none.
pub(crate) type IngressPorts = BTreeMap<u16, Result<SocketAddr, String>>;

/// What the checks need. Nothing runs between two requests or scrapes.
pub(crate) struct SelfTest {
    name_server: SocketAddr,
    name: String,
    /// Otherwise it may not be installed yet, or a NetworkPolicy may close it to the node.
    is_dns_built_in: bool,
    address: IpAddr,
    /// Of all nodes.
    pod_cidrs: Vec<IpNet>,
    dirs: [PathBuf; 3],
    problems: Source,
    /// Held by the thread that writes, so that a disk which hangs costs only one.
    writer: Arc<Semaphore>,
    /// Set once the Ingress proxy is supervised.
    pub ingress_ports: OnceLock<Box<dyn Fn() -> IngressPorts + Send + Sync>>,
}

impl SelfTest {
    pub fn start(config: &AgentConfig, names: &Names, address: IpAddr, pod_logs: &Path, scope: &Scope) -> Arc<Self> {
        let test = Arc::new(Self {
            name_server: SocketAddr::new(cluster_dns(config, names)[0], DNS_PORT),
            name: format!("kubernetes.default.svc.{}", config.settings.cluster_domain),
            is_dns_built_in: config.settings.runs(Addon::Dns) && config.settings.runs(Addon::Proxy),
            address,
            pod_cidrs: names.pod_cidrs().into_iter().chain(effective_cluster_cidr(&config.settings).ok()).collect(),
            dirs: [config.data_dir.node(), config.data_dir.volumes(), pod_logs.to_owned()],
            problems: Source::default(),
            writer: Arc::new(Semaphore::new(1)),
            ingress_ports: OnceLock::new(),
        });

        let for_scrapes = test.clone();
        scope.spawn("node probes", async move {
            loop {
                coracle_problems::next_scrape(Part::Node).await;
                Box::pin(for_scrapes.run()).await;
                tokio::time::sleep(SCRAPE_PAUSE).await;
            }
        });
        test
    }

    /// Runs the probes, and returns all problems of the node.
    pub async fn run(&self) -> Findings {
        let ports = self.ingress_ports.get().map(|ports| ports()).unwrap_or_default();
        // A helper that is known to hang would only make the reader wait.
        let stuck = coracle_tasks::stuck_loops().unwrap_or_default();
        let resolve = async {
            ensure!(!stuck.contains("\"DNS server\""), "its process hangs");
            self.resolve().await
        };
        let call = async {
            ensure!(!stuck.contains("\"Ingress proxy\""), "its process hangs");
            call_ingress(&ports).await
        };
        let (dns, ingress, disk, mut problems) = tokio::join!(
            failure(format!("cluster DNS at {} does not resolve {}", self.name_server.ip(), self.name), resolve),
            failure("the Ingress proxy does not answer".to_owned(), call),
            failure("the disk takes no write".to_owned(), self.write()),
            self.blocked_ports(&ports),
        );

        problems.extend(unavailable_ports(&ports));
        problems.extend(dns.map(|cause| Code::DnsFailing.because(cause).warning_unless(self.is_dns_built_in)));
        problems.extend(ingress.map(|cause| Code::IngressFailing.because(cause)));
        problems.extend(disk.map(|cause| Code::DiskFailing.because(cause)));
        self.problems.set(problems);
        Findings::new(coracle_problems::current(Part::Node))
    }

    async fn resolve(&self) -> Result<()> {
        for _ in 0..QUERIES {
            coracle_instance::dns_probe::resolve(self.name_server, &self.name).await.ok().context("no address")?;
        }
        Ok(())
    }

    /// The node's own call comes from loopback, which firewalls accept.
    async fn blocked_ports(&self, ports: &IngressPorts) -> Vec<Problem> {
        let public = Vec::from_iter(ports.values().flatten().filter(|it| !it.ip().is_loopback()).take(PORTS_MAX));
        let Some(first) = public.first() else { return Vec::new() };
        let address = if first.ip().is_unspecified() { self.address } else { first.ip() };
        let numbers = Vec::from_iter(public.iter().map(|address| address.port()));

        let read = async { Kernel::new()?.port_findings(address, &numbers, &self.pod_cidrs).await };
        let reason = match tokio::time::timeout(CHECK_TIME_MAX, read).await {
            Ok(Ok(findings)) => return findings.into_iter().map(firewall_problem).collect(),
            Ok(Err(error)) => error.chain(),
            Err(_) => format!("its rules were not listed within {CHECK_TIME_MAX:?}"),
        };
        let problem = Code::IngressPortBlocked.because(format!("the firewall was not checked: {reason}"));
        vec![problem.with_remedy("run `coracle doctor` on that node").undecided()]
    }

    async fn write(&self) -> Result<()> {
        let permit = self.writer.clone().acquire_owned().await?;
        let dirs = self.dirs.clone();
        let write = move || {
            let _permit = permit;
            // A file without a name leaves nothing behind.
            for dir in dirs.iter().filter(|dir| dir.try_exists().unwrap_or(true)) {
                let written = tempfile::tempfile_in(dir).and_then(|mut file| {
                    file.write_all(&[1; 4096])?;
                    file.sync_data()
                });
                written.with_context(|| dir.display().to_string())?;
            }
            Ok(())
        };
        coracle_tasks::spawn_blocking(write).await?
    }
}

impl std::fmt::Debug for SelfTest {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("SelfTest")
    }
}

#[async_trait]
impl coracle_kubelet::SelfTest for SelfTest {
    async fn findings(&self) -> String {
        coracle_json::to_string(&self.run().await).expect("findings are plain data")
    }
}

async fn failure(summary: String, check: impl Future<Output = Result<()>>) -> Option<String> {
    match tokio::time::timeout(CHECK_TIME_MAX, check).await {
        Ok(result) => result.err().map(|error| format!("{summary}: {error:#}")),
        Err(_) => Some(format!("{summary} within {CHECK_TIME_MAX:?}")),
    }
}

/// A tenant's Gateway can ask for any port, so only those of HTTP and HTTPS count against the cluster.
fn unavailable_ports(ports: &IngressPorts) -> Vec<Problem> {
    let mut failures = Vec::from_iter(ports.iter().filter_map(|(port, it)| Some((port, it.as_ref().err()?))));
    failures.sort_by_key(|(port, _)| !WEB_PORTS.contains(port));

    let problem = |(port, reason): (&u16, &String)| {
        let cause = format!("the Ingress proxy does not serve port {port}: {reason}");
        Code::IngressPortUnavailable.because(cause).about(port).warning_unless(WEB_PORTS.contains(port))
    };
    failures.into_iter().take(PORTS_MAX).map(problem).collect()
}

fn firewall_problem(PortFinding { port, access, firewall }: PortFinding) -> Problem {
    if access != PortAccess::Blocked {
        let cause = format!("port {port} was not checked: the firewall ({firewall}) has rules that may close it");
        let remedy = "connect to the port from another machine, or open it with a rule that comes first";
        return Code::IngressPortBlocked.because(cause).about(port).with_remedy(remedy).undecided();
    }

    let cause = format!("the firewall ({firewall}) drops connections from other machines to port {port}");
    let remedy =
        format!("open the port, for example with `ufw allow {port}/tcp` or `firewall-cmd --add-port={port}/tcp`");
    Code::IngressPortBlocked.because(cause).about(port).with_remedy(remedy)
}

async fn call_ingress(ports: &IngressPorts) -> Result<()> {
    for address in ports.values().flatten().take(PORTS_MAX) {
        let ip = match address.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        let mut stream =
            TcpStream::connect((ip, address.port())).await.with_context(|| format!("port {}", address.port()))?;

        // The kernel accepts connections for a process that hangs too. Only the process responds or closes.
        let exchange = async {
            stream.write_all(NOT_A_REQUEST).await?;
            stream.read_u8().await
        };
        if let Err(error) = exchange.await {
            let is_closed =
                [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset, ErrorKind::BrokenPipe].contains(&error.kind());
            ensure!(is_closed, "port {}: {error}", address.port());
        }
    }
    Ok(())
}
