//! The load balancer of a cluster whose host may run others. A Service gets no address that leads to one of those.
//!
//! A Service with a published port has the address of that relay. Any other needs the same ports of the host, which a load
//! balancer does not bind. So each cluster lists those that it uses in its run directory, and reads the others' lists.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use async_trait::async_trait;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{LoadBalancerIngress, PortStatus, Service, ServicePort};
use coracle_cloud::{Balancer, Cluster, LoadBalancers, Result, Warning, ownership};
use coracle_rootless::Protocol;
use coracle_tasks::{blocking, warn_limited};

use super::{Mapping, Published};

/// What the cluster has of its host.
#[derive(Clone)]
pub struct Host {
    /// The ports of `--publish`.
    pub published: Published,
    /// `None` for a cluster of `init`, whose controller may run on any machine.
    pub run_dir: Option<PathBuf>,
}

/// Corrects the addresses that another provider has chosen.
pub struct OnSharedHost {
    inner: Box<dyn LoadBalancers>,
    host: Host,
    /// The UID of the Service that has each published port.
    owners: BTreeMap<String, String>,
    /// The ports of the host that each Service uses, by UID.
    used: BTreeMap<String, Vec<String>>,
    used_by_others: BTreeSet<String>,
}

impl Host {
    fn mapping(&self, port: &ServicePort) -> Option<Mapping> {
        let mapping = self.published.find(Protocol::of(port.protocol.as_deref())?, port.port.try_into().ok()?);
        mapping.filter(|mapping| mapping.is_private)
    }

    fn used_by_others(&self) -> BTreeSet<String> {
        let run = self.run_dir.as_ref().and_then(|dir| dir.parent()?.read_dir().ok());
        let entries = run.into_iter().flatten().flatten();
        let dirs = entries.filter(|it| it.file_name().as_encoded_bytes().starts_with(b"coracle")).map(|it| it.path());
        let others = dirs.filter(|dir| Some(dir) != self.run_dir.as_ref());
        let lists: String = others.filter_map(|dir| std::fs::read_to_string(dir.join(list_name())).ok()).collect();
        lists.lines().map(str::to_owned).collect()
    }
}

impl OnSharedHost {
    /// Wraps the provider `inner`.
    #[must_use]
    pub fn new(inner: Box<dyn LoadBalancers>, host: Host) -> Self {
        Self { inner, host, owners: BTreeMap::new(), used: BTreeMap::new(), used_by_others: BTreeSet::new() }
    }

    /// Returns the relay's address, or why the Service cannot have it.
    fn at_relay(&self, service: &Service, first: Mapping) -> std::result::Result<LoadBalancerIngress, String> {
        let mut statuses = Vec::new();
        for port in ports(service) {
            let mapping = self.host.mapping(port);
            let is_routed = |it: Mapping| {
                it.protocol == Protocol::Tcp && self.host.published.ingress_ports.borrow().contains(&it.port)
            };
            if mapping.is_some_and(is_routed) {
                return Err(format!("port {} is used by the Ingress controller", key(port)));
            }
            if mapping.is_some() && self.owners.get(&key(port)).is_some_and(|owner| owner != service.uid()) {
                return Err(format!("port {} is used by an older Service", key(port)));
            }

            statuses.push(PortStatus {
                port: mapping.map_or(port.port, |it| it.host.port().into()),
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
                error: mapping.is_none().then(|| "NotPublished".to_owned()),
            });
        }

        Ok(LoadBalancerIngress {
            ip: Some(first.address().ip().to_string()),
            // Keeps the service proxy from redirecting the address.
            ip_mode: Some("Proxy".to_owned()),
            ports: Some(statuses),
            hostname: None,
        })
    }

    /// Takes the host's ports for the Service. If another cluster has one, removes the host's addresses and says so.
    fn claim(&mut self, service: &Service, ingress: &mut Vec<LoadBalancerIngress>) -> Option<String> {
        let is_of_host =
            |entry: &LoadBalancerIngress| entry.ip.as_ref().and_then(|ip| ip.parse().ok()).is_some_and(crate::is_local);
        let wanted = Vec::from_iter(ports(service).map(key).filter(|_| ingress.iter().any(is_of_host)));
        let taken = wanted.iter().find(|port| self.used_by_others.contains(*port)).cloned();
        if taken.is_some() {
            ingress.retain(|entry| !is_of_host(entry));
        }

        self.set_used(service.uid(), if taken.is_some() { Vec::new() } else { wanted });
        taken.map(|port| format!("port {port} is used by another cluster on this host: start this one with --publish"))
    }

    fn set_used(&mut self, uid: &str, ports: Vec<String>) {
        if self.used.insert(uid.to_owned(), ports.clone()) != Some(ports) {
            self.save();
        }
    }

    fn save(&self) {
        let Some(dir) = &self.host.run_dir else { return };
        let text: String = self.used.values().flatten().flat_map(|port| [port.as_str(), "\n"]).collect();
        if let Err(error) = blocking(|| coracle_host::fs::replace(&dir.join(list_name()), text.as_bytes(), false)) {
            warn_limited!(%error, "failed to list the ports of load balancers for other clusters");
        }
    }
}

#[async_trait]
impl LoadBalancers for OnSharedHost {
    fn class(&self) -> &str {
        self.inner.class()
    }

    fn yields_to_others(&self) -> bool {
        self.inner.yields_to_others()
    }

    fn observe(&mut self, cluster: &Cluster<'_>) {
        self.inner.observe(cluster);
        self.used_by_others = blocking(|| self.host.used_by_others());

        let served: BTreeSet<&str> = cluster.served.iter().map(|service| service.uid()).collect();
        let count = self.used.len();
        self.used.retain(|uid, _| served.contains(uid.as_str()));
        if self.used.len() != count || served.is_empty() {
            self.save();
        }

        self.owners.clear();
        for service in cluster.served {
            for port in ports(service).filter(|port| self.host.mapping(port).is_some()) {
                self.owners.entry(key(port)).or_insert_with(|| service.uid().to_owned());
            }
        }
    }

    async fn ensure(&mut self, service: &Service) -> Result<Balancer> {
        let mut balancer = self.inner.ensure(service).await?;
        let conflict = match ports(service).find_map(|port| self.host.mapping(port)) {
            Some(first) => {
                // The state of the host's own ports does not matter.
                balancer.warnings.retain(|warning| warning.reason != "PortConflict");
                self.set_used(service.uid(), Vec::new());
                let entry = self.at_relay(service, first);
                balancer.ingress = entry.iter().cloned().collect();
                entry.err()
            }
            None => self.claim(service, &mut balancer.ingress),
        };

        let Some(message) = conflict else { return Ok(balancer) };
        // No object changes when the port becomes free, and only an error is retried.
        if balancer.ingress.is_empty() && ownership::ingress(service).is_empty() {
            return Err(coracle_cloud::Error::Provider(message));
        }
        balancer.warnings.insert(0, Warning { reason: "PortConflict", message });
        Ok(balancer)
    }

    async fn delete(&mut self, service: &Service) -> Result<()> {
        self.inner.delete(service).await
    }
}

fn ports(service: &Service) -> impl Iterator<Item = &ServicePort> {
    service.spec.iter().flat_map(|spec| spec.ports.iter().flatten())
}

fn key(port: &ServicePort) -> String {
    format!("{}/{}", port.port, port.protocol.as_deref().unwrap_or("TCP"))
}

/// Ports belong to a network namespace, of which several may share `/run`.
fn list_name() -> String {
    format!("load-balancer-ports-{}", std::fs::metadata("/proc/self/ns/net").map_or(0, |it| it.ino()))
}
