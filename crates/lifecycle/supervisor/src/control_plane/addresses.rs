//! The addresses under which the control plane is reached.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use coracle_instance::Names;
use coracle_instance::host_address::{AddressChooser, detect_ip};
use tokio::time::Instant;

use crate::cluster::Config;

/// How long an address stays published after the host has lost it without getting another, as when a cable is replugged.
const LOSS_GRACE_PERIOD: Duration = Duration::from_secs(20);

/// The addresses under which the cluster is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostAddresses {
    /// The Node's `InternalIP`s, the primary one first. Never empty.
    pub node: Vec<IpAddr>,
    /// Address of the API server for external clients.
    pub api: IpAddr,
}

impl HostAddresses {
    /// Returns a chooser that continues with the choices of the last run.
    pub fn chooser(config: &Config, names: &Names) -> AddressChooser {
        let certificate = std::fs::read_to_string(config.data_dir.pki("kubelet.crt")).ok();
        let info = certificate.and_then(|pem| coracle_pki::certificate_info(&pem).ok());
        let certified = info.map(|info| info.ip_addresses).unwrap_or_default();

        let chooser =
            AddressChooser::new(&config.agent.node.kubelet.node_ips, &names.pod_cidrs(), config.settings.route_target);
        chooser.resume(&config.data_dir, &certified)
    }

    /// Looks at the host.
    pub async fn detect(config: &Config, names: &Names, chooser: &mut AddressChooser) -> Result<Self> {
        // Otherwise nothing depends on the host's address.
        let is_needed = config.node || config.listen.ip().is_unspecified();
        let chosen = if is_needed { chooser.choose().await? } else { None };
        let node = chosen.unwrap_or_else(|| vec![names.gateway]);
        if let Some(api) = config.settings.init.as_ref().and_then(|init| init.advertise_address) {
            return Ok(Self { node, api });
        }
        let api = match config.listen.ip() {
            ip if !ip.is_unspecified() => ip,
            // An IPv4 socket does not serve the node's IPv6 address.
            IpAddr::V4(_) if node[0].is_ipv6() => detect_ip(true).await?.unwrap_or(Ipv4Addr::LOCALHOST.into()),
            _ => node[0],
        };
        Ok(Self { node, api })
    }

    pub fn primary(&self) -> IpAddr {
        self.node[0]
    }

    /// Returns where pods and where external clients reach the API server.
    pub fn api_endpoints(&self, config: &Config, names: &Names, port: u16) -> (SocketAddr, SocketAddr) {
        // Workers must reach the server before their pod network works. A custom certificate is served on all addresses but
        // the bridge's, and pods do not trust it.
        let is_direct = config.settings.init.is_some()
            && !config.api.certificates.has_custom_certificate()
            && !self.api.is_loopback();
        let api = self.translated_api(config).unwrap_or(self.api);
        let advertised = match config.node && !is_direct {
            // Every node has the bridge's address then.
            true if names.cni_cidrs.is_some() && config.settings.local_nodes_cidr.is_some() => self.primary(),
            true => names.gateway,
            false => api,
        };
        let external = if self.api.is_loopback() { advertised } else { api };
        (SocketAddr::new(advertised, port), SocketAddr::new(external, port))
    }

    /// Returns the address of `--node-external-ip`, unless a flag has chosen the API server's. Source: k3s.
    fn translated_api(&self, config: &Config) -> Option<IpAddr> {
        let is_default =
            config.settings.init.as_ref()?.advertise_address.is_none() && config.listen.ip().is_unspecified();
        config
            .agent
            .node
            .kubelet
            .external_ips
            .iter()
            .copied()
            .find(|ip| is_default && ip.is_ipv4() == self.api.is_ipv4())
    }
}

/// Pods trust only the certificate on the bridge's address, which under `--network cni` does not lead to another node.
pub(super) fn warn_of_unreachable_api(config: &Config, names: &Names) {
    if config.settings.init.is_some() && names.cni_cidrs.is_some() && config.api.certificates.has_custom_certificate() {
        tracing::warn!(
            "with --tls-cert-file and --network cni, the pods of workers cannot reach the API server: use --tls-sni-cert-key instead"
        );
    }
}

/// Delays the withdrawal of an address that nothing has replaced.
#[derive(Debug, Default)]
pub(crate) struct AddressLoss {
    /// When the addresses must be detected again, while a lost one is kept.
    pub deadline: Option<Instant>,
    /// Whether the last address stays until the host has another, as on a worker. The gateway lets pods reach the API, but
    /// a control plane on etcd serves none without its address, and would publish the gateway when the network is back.
    pub never_uses_gateway: bool,
}

impl AddressLoss {
    /// Returns the addresses to publish. `gateway` is what is detected on a host without an address.
    pub fn choose(
        &mut self,
        current: &HostAddresses,
        detected: HostAddresses,
        gateway: IpAddr,
        now: Instant,
    ) -> HostAddresses {
        let of_host =
            |addresses: &HostAddresses| Vec::from_iter(addresses.node.iter().copied().filter(|ip| *ip != gateway));
        let had = of_host(current);
        let has = of_host(&detected);
        let is_loss = has.len() < had.len() && has.iter().all(|ip| had.contains(ip));
        self.deadline = is_loss.then(|| self.deadline.unwrap_or(now + LOSS_GRACE_PERIOD)).filter(|at| now < *at);
        let is_kept = self.deadline.is_some() || (self.never_uses_gateway && has.is_empty());
        if is_kept { current.clone() } else { detected }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_address_is_kept_for_a_while_unless_another_comes() {
        let addresses = |text: &str| {
            let node: Vec<IpAddr> = text.split(',').map(|ip| ip.parse().expect("address")).collect();
            HostAddresses { api: node[0], node }
        };
        let start = Instant::now();
        let gateway = "10.244.0.1";
        let mut loss = AddressLoss::default();
        let mut current = addresses("192.0.2.1,fd00::1");
        for (seconds, detected, published) in [
            (0, gateway, "192.0.2.1,fd00::1"),
            (4, "192.0.2.1", "192.0.2.1,fd00::1"),
            (5, "192.0.2.1,fd00::1", "192.0.2.1,fd00::1"),
            (100, gateway, "192.0.2.1,fd00::1"),
            (101, "192.0.2.2", "192.0.2.2"),
            (200, gateway, "192.0.2.2"),
            (219, gateway, "192.0.2.2"),
            (220, gateway, gateway),
            (221, "192.0.2.3", "192.0.2.3"),
        ] {
            let now = start + Duration::from_secs(seconds);
            current = loss.choose(&current, addresses(detected), addresses(gateway).api, now);
            assert_eq!(current, addresses(published), "after {seconds} s");
        }

        loss.never_uses_gateway = true;
        for now in [300, 400].map(|seconds| start + Duration::from_secs(seconds)) {
            assert_eq!(loss.choose(&current, addresses(gateway), addresses(gateway).api, now), current);
        }
    }
}
