//! The load balancer of an ordinary user's cluster, whose nodes the host reaches only through relays on localhost.

use async_trait::async_trait;
use coracle_api_types::k8s_openapi::api::core::v1::{LoadBalancerIngress, PortStatus, Service, ServicePort};
use coracle_cloud::{Balancer, Cluster, LoadBalancers, Result};

/// Publishes the relays in place of the addresses that another provider has chosen.
pub struct OnLocalhost(pub Box<dyn LoadBalancers>);

#[async_trait]
impl LoadBalancers for OnLocalhost {
    fn class(&self) -> &str {
        self.0.class()
    }

    fn yields_to_others(&self) -> bool {
        self.0.yields_to_others()
    }

    fn observe(&mut self, cluster: &Cluster<'_>) {
        self.0.observe(cluster);
    }

    async fn ensure(&mut self, service: &Service) -> Result<Balancer> {
        let mut balancer = self.0.ensure(service).await?;
        let spec = service.spec.as_ref().filter(|spec| spec.load_balancer_ip.as_ref().is_none_or(String::is_empty));
        if let Some(spec) = spec.filter(|_| !balancer.ingress.is_empty()) {
            balancer.ingress = vec![LoadBalancerIngress {
                ip: Some(std::net::Ipv4Addr::LOCALHOST.to_string()),
                // Keeps the service proxy from redirecting the address.
                ip_mode: Some("Proxy".to_owned()),
                ports: spec.ports.as_ref().map(|ports| ports.iter().map(relayed).collect()),
                hostname: None,
            }];
        }
        Ok(balancer)
    }

    async fn delete(&mut self, service: &Service) -> Result<()> {
        self.0.delete(service).await
    }
}

fn relayed(port: &ServicePort) -> PortStatus {
    PortStatus {
        port: u16::try_from(port.port).map_or(port.port, |port| crate::localhost_port(port).into()),
        protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
        error: None,
    }
}
