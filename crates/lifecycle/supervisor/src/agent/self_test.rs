//! Tries what pods need of this node, when `coracle status` asks: a DNS query, a call of the Ingress proxy, and a write.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use coracle_bootstrap::Addon;
use coracle_bootstrap::control::Findings;
use coracle_instance::nodes::DNS_PORT;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use super::{AgentConfig, Names, cluster_dns};

const CHECK_TIME_MAX: Duration = Duration::from_secs(10);
/// Each has another source port, so together they find one dead endpoint among a few.
const QUERIES: usize = 16;
const PORTS_MAX: usize = 8;
/// No request in any protocol, so the proxy rejects it by itself and no application sees it.
const NOT_A_REQUEST: &[u8] = b"\0coracle status\0\r\n\r\n";

/// The ports of the Ingress proxy, each with its address or the reason why it has none.
pub(crate) type IngressPorts = BTreeMap<u16, Result<SocketAddr, String>>;

/// What the checks need. Nothing runs between two requests.
pub(crate) struct SelfTest {
    name_server: SocketAddr,
    name: String,
    /// Otherwise it may not be installed yet, or a NetworkPolicy may close it to the node.
    is_dns_built_in: bool,
    dirs: [PathBuf; 2],
    /// Held by the thread that writes, so that a disk which hangs costs only one.
    writer: Arc<Semaphore>,
    /// Set once the Ingress proxy is supervised.
    pub ingress_ports: OnceLock<Box<dyn Fn() -> IngressPorts + Send + Sync>>,
}

impl SelfTest {
    pub fn new(config: &AgentConfig, names: &Names) -> Arc<Self> {
        Arc::new(Self {
            name_server: SocketAddr::new(cluster_dns(config, names)[0], DNS_PORT),
            name: format!("kubernetes.default.svc.{}", config.settings.cluster_domain),
            is_dns_built_in: config.settings.runs(Addon::Dns) && config.settings.runs(Addon::Proxy),
            dirs: [config.data_dir.node(), config.data_dir.volumes()],
            writer: Arc::new(Semaphore::new(1)),
            ingress_ports: OnceLock::new(),
        })
    }

    pub async fn run(&self) -> Findings {
        let ports = self.ingress_ports.get().map(|ports| ports()).unwrap_or_default();
        let (dns, ingress, disk) = tokio::join!(
            failure(format!("cluster DNS at {} does not resolve {}", self.name_server.ip(), self.name), self.resolve()),
            failure("the Ingress proxy does not answer".to_owned(), call_ingress(&ports)),
            failure("the disk takes no write".to_owned(), self.write()),
        );

        let mut findings = unavailable_ports(&ports);
        let of_dns = if self.is_dns_built_in { &mut findings.problems } else { &mut findings.warnings };
        of_dns.extend(dns);
        findings.problems.extend(ingress.into_iter().chain(disk));
        findings
    }

    async fn resolve(&self) -> Result<()> {
        for _ in 0..QUERIES {
            coracle_instance::dns_probe::resolve(self.name_server, &self.name).await.ok().context("no address")?;
        }
        Ok(())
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
fn unavailable_ports(ports: &IngressPorts) -> Findings {
    let mut findings = Findings::default();
    for (port, reason) in ports.iter().filter_map(|(port, it)| Some((port, it.as_ref().err()?))).take(PORTS_MAX) {
        let list = if [80, 443].contains(port) { &mut findings.problems } else { &mut findings.warnings };
        list.push(format!("the Ingress proxy does not serve port {port}: {reason}"));
    }
    findings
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
