//! What Services and pods may take of the host: its ports, and the way through its firewall.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_instance::Names;
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_network::{Network, OpenToPods, Proto};
use coracle_well_known::ports;

use crate::AgentOptions;

const ETCD_PORTS: [(Proto, u16); 2] = [(Proto::Tcp, ports::ETCD_CLIENT), (Proto::Tcp, ports::ETCD_PEER)];

/// Returns the ports that the cluster needs on this node, even while nothing listens on them.
pub(crate) fn reserved_ports(settings: &ClusterSettings) -> Result<Vec<(Proto, u16)>> {
    let tunnel = ClusterNetwork::of(settings)?.overlay_config(&settings.node_name)?.backend.port();
    Ok(ETCD_PORTS.into_iter().filter(|_| settings.init.is_some()).chain(tunnel).collect())
}

/// Returns the proxy's configuration, with what Services must not redirect. `etcd_servers` are URLs.
pub(crate) fn proxy_config(
    settings: &ClusterSettings,
    options: &AgentOptions,
    names: &Names,
    etcd_servers: &[String],
) -> Result<coracle_proxy::Config> {
    let endpoint = settings.init.as_ref().and_then(|init| init.endpoint());
    let api_port = settings.listen.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or(ports::API_SERVER);
    let urls = settings.server.iter().chain(etcd_servers).filter_map(|url| host_and_port(url, 443));
    Ok(coracle_proxy::Config {
        reserved_ports: reserved_ports(settings)?,
        servers: urls.chain(endpoint.and_then(|endpoint| host_and_port(&endpoint, api_port))).collect(),
        redirectable_ports: options.node.network.redirectable_ports.clone(),
        ..coracle_instance::configs::proxy_config(&settings.node_name, names)
    })
}

/// Parses a URL, `HOST` or `HOST:PORT`.
pub(crate) fn host_and_port(text: &str, default_port: u16) -> Option<(String, u16)> {
    if text.parse::<std::net::IpAddr>().is_ok() {
        return Some((text.to_owned(), default_port));
    }
    let uri: http::Uri = text.parse().ok()?;
    Some((uri.host()?.to_owned(), uri.port_u16().unwrap_or(default_port)))
}

/// Exists once the node has run with the host's firewall guarding it against pods.
fn firewall_marker(data_dir: &DataDir) -> PathBuf {
    data_dir.node().join("host-firewall-guards")
}

/// Returns what pods reach through the host's firewall. A node that `ran_before` with every port open keeps that until
/// the flag chooses.
pub(crate) fn open_to_pods(chosen: Option<&OpenToPods>, data_dir: &DataDir, ran_before: bool) -> OpenToPods {
    match chosen {
        Some(chosen) => chosen.clone(),
        None if ran_before && !firewall_marker(data_dir).exists() => OpenToPods::All,
        None => OpenToPods::Ports(Vec::new()),
    }
}

/// Like [`open_to_pods`], for a node with the built-in runtime that has not started yet.
pub(crate) fn open_to_pods_of_node(options: &AgentOptions, data_dir: &DataDir) -> OpenToPods {
    open_to_pods(options.node.network.open_to_pods.as_ref(), data_dir, data_dir.node().join("runtime").exists())
}

/// Remembers the outcome of [`open_to_pods`], or warns if it was not chosen and opens the firewall.
pub(crate) fn record_open_to_pods(chosen: Option<&OpenToPods>, data_dir: &DataDir, network: &Network) -> Result<()> {
    let path = firewall_marker(data_dir);
    if network.config().open_to_pods != OpenToPods::All && !path.exists() {
        let written = std::fs::create_dir_all(data_dir.node()).and_then(|()| std::fs::write(&path, ""));
        written.with_context(|| format!("write {}", path.display()))?;
    }
    if network.config().open_to_pods == OpenToPods::All && chosen.is_none() && network.is_host_guarded() {
        tracing::warn!(
            "pods reach every port of this host through its firewall, as in the release that set up this node; \
             start once with --open-to-pods coracle to open only Coracle's ports, or keep it with --open-to-pods all"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_of_an_earlier_release_stays_open() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        let own = OpenToPods::Ports(Vec::new());
        assert_eq!(open_to_pods(None, &data_dir, false), own);
        assert_eq!(open_to_pods(None, &data_dir, true), OpenToPods::All);
        assert_eq!(open_to_pods(Some(&own), &data_dir, true), own);
        std::fs::create_dir_all(data_dir.node())?;
        std::fs::write(firewall_marker(&data_dir), "")?;
        assert_eq!(open_to_pods(None, &data_dir, true), own);
        Ok(())
    }

    #[test]
    fn servers_are_urls_or_hosts() {
        for (text, host, port) in [
            ("https://api.example:8443", "api.example", 8443),
            ("api.example", "api.example", 1),
            ("192.0.2.1:6443", "192.0.2.1", 6443),
            ("fd00::1", "fd00::1", 1),
        ] {
            assert_eq!(host_and_port(text, 1), Some((host.to_owned(), port)));
        }
    }
}
