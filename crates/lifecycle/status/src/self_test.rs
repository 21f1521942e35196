//! Tries what a new pod needs of this node, when the node's problems are read. Each probe takes the way of a pod.

mod files;
mod host_network;
mod ingress;
mod outside;
mod pod_network;
mod pod_start;
mod slow;
mod trial_pod;

use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_cri::PodNetwork;
use coracle_instance::cluster_network::effective_cluster_cidr;
use coracle_instance::{Names, Scope};
use coracle_kubelet::Kubelet;
use coracle_network::Network;
use coracle_problems::{Findings, Part, Source};
use ipnet::IpNet;

use self::ingress::IngressPorts;
pub use self::trial_pod::TrialPod;

const CHECK_TIME_MAX: Duration = Duration::from_secs(10);
/// Limits the probes however often the metrics are scraped.
const SCRAPE_PAUSE: Duration = Duration::from_secs(25);
/// How long a probe that creates pods or links is not repeated after it has passed.
const READER_RESULT_LIFETIME: Duration = Duration::from_secs(5);
/// The same for the metric, because the kernel logs each new link.
const SCRAPE_RESULT_LIFETIME: Duration = Duration::from_secs(300);

/// The node that is probed.
pub struct Config<'a> {
    /// Its disks and files are probed.
    pub data_dir: &'a DataDir,
    /// The cluster's domain and networks, and which parts run.
    pub settings: &'a ClusterSettings,
    /// The node's bridge and run directory.
    pub names: &'a Names,
    /// The node's primary address.
    pub address: IpAddr,
    /// The first name server of pods.
    pub name_server: IpAddr,
    /// The directory of the pods' logs.
    pub pod_logs: &'a Path,
    /// Whether an API server runs in this process.
    pub has_control_plane: bool,
    /// The node's bridge and routes.
    pub host_network: Arc<Network>,
    /// Connects the namespaces of the network's probe. Without it, DNS queries start on the host.
    pub pod_network: Option<Arc<dyn PodNetwork>>,
}

/// What the checks need. Nothing runs between two requests or scrapes.
pub struct SelfTest {
    address: IpAddr,
    /// Of all nodes.
    pod_cidrs: Vec<IpNet>,
    files: files::Probe,
    host_network: host_network::Probe,
    pod_network: Arc<pod_network::Probe>,
    pod_start: OnceLock<Arc<pod_start::Probe>>,
    problems: Source,
    /// Set once the Ingress proxy is supervised.
    ingress_ports: OnceLock<Box<dyn Fn() -> IngressPorts + Send + Sync>>,
}

impl SelfTest {
    /// Runs the probes whenever the node's metrics are scraped, until `scope` stops.
    pub async fn start(config: Config<'_>, scope: &Scope) -> Arc<Self> {
        let test = Arc::new(Self {
            address: config.address,
            pod_cidrs: config
                .names
                .pod_cidrs()
                .into_iter()
                .chain(effective_cluster_cidr(config.settings).ok())
                .collect(),
            files: files::Probe::new(&config),
            host_network: host_network::Probe::new(config.host_network.clone()).await,
            pod_network: Arc::new(pod_network::Probe::new(&config)),
            pod_start: OnceLock::new(),
            problems: Source::default(),
            ingress_ports: OnceLock::new(),
        });

        let for_scrapes = test.clone();
        scope.spawn("node probes", async move {
            loop {
                coracle_problems::next_scrape(Part::Node).await;
                Box::pin(for_scrapes.probe(SCRAPE_RESULT_LIFETIME)).await;
                tokio::time::sleep(SCRAPE_PAUSE).await;
            }
        });
        test
    }

    /// From now on, a pod that does not start is compared with one of the node's own.
    pub fn watch_pods(&self, kubelet: &Kubelet, plain_pod: TrialPod) {
        self.pod_start.get_or_init(|| Arc::new(pod_start::Probe::new(kubelet, plain_pod)));
    }

    /// From now on, the Ingress proxy is called at the addresses that `ports` returns.
    pub fn watch_ingress(&self, ports: Box<dyn Fn() -> IngressPorts + Send + Sync>) {
        self.ingress_ports.get_or_init(|| ports);
    }

    /// Runs the probes, and returns all problems of the node.
    #[coracle_tasks::boxed]
    pub async fn run(&self) -> Findings {
        Box::pin(self.probe(READER_RESULT_LIFETIME)).await;
        Findings::new(coracle_problems::current(Part::Node))
    }

    async fn probe(&self, result_lifetime: Duration) {
        let ports = self.ingress_ports.get().map(|ports| ports()).unwrap_or_default();
        let pod_start = async {
            match self.pod_start.get() {
                Some(probe) => probe.problems(result_lifetime).await,
                None => Vec::new(),
            }
        };

        let problems = tokio::join!(
            self.files.problems(),
            self.host_network.problems(),
            self.pod_network.problems(result_lifetime),
            pod_start,
            ingress::problems(&ports, self.address, &self.pod_cidrs),
        );
        self.problems.set(<[_; 5]>::from(problems).concat());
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

async fn failure(summary: &str, check: impl Future<Output = Result<()>>) -> Option<String> {
    match tokio::time::timeout(CHECK_TIME_MAX, check).await {
        Ok(result) => result.err().map(|error| format!("{summary}: {error:#}")),
        Err(_) => Some(format!("{summary} within {CHECK_TIME_MAX:?}")),
    }
}

/// A helper that is known to hang would only make the reader wait.
fn is_stuck(helper: &str) -> bool {
    coracle_tasks::stuck_loops().is_some_and(|stuck| stuck.contains(&format!("\"{helper}\"")))
}
