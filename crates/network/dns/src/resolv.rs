//! The upstream configuration, reloaded when the host's `resolv.conf` changes.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_resolve::{Nameserver, ResolvConf};
use coracle_tasks::locked;
use coracle_well_known::ports;
use ipnet::IpNet;

use crate::{Config, Upstreams};

/// How long a loaded configuration is used before the file is read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct UpstreamConfig {
    upstreams: Upstreams,
    listen: Vec<SocketAddr>,
    cluster_networks: Vec<IpNet>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    loaded_at: Option<Instant>,
    unreadable: bool,
    conf: Arc<ResolvConf>,
    /// Those of the Service `kube-dns`.
    cluster_ips: Vec<IpAddr>,
    /// The servers of the file that are cluster DNS itself.
    skipped: Vec<Nameserver>,
}

impl UpstreamConfig {
    pub(crate) fn new(config: &Config) -> UpstreamConfig {
        let networks = config.cluster_networks.iter().filter_map(|&(ip, length)| IpNet::new(ip, length).ok());
        UpstreamConfig {
            upstreams: config.upstreams.clone(),
            listen: config.listen.clone(),
            cluster_networks: networks.collect(),
            state: Mutex::default(),
        }
    }

    /// Sets the addresses of the Service that leads to cluster DNS. They are never queried.
    pub(crate) fn set_cluster_ips(&self, addresses: &[IpAddr]) {
        let mut state = locked(&self.state);
        if state.cluster_ips != addresses {
            state.cluster_ips = addresses.to_vec();
            self.load(&mut state);
        }
    }

    /// Returns the configuration with other servers, unless all of them are cluster DNS itself.
    pub(crate) fn with_servers(&self, servers: &[SocketAddr]) -> Option<ResolvConf> {
        let (nameservers, _) = self.usable(&locked(&self.state), servers.iter().map(|&it| it.into()).collect());
        (!nameservers.is_empty()).then(|| ResolvConf { nameservers, ..ResolvConf::clone(&self.current()) })
    }

    /// Returns the configuration; the same `Arc` until it changes. An empty server list means that there is no upstream.
    pub(crate) fn current(&self) -> Arc<ResolvConf> {
        let mut state = locked(&self.state);
        if state.loaded_at.is_none_or(|loaded_at| loaded_at.elapsed() >= RELOAD_INTERVAL) {
            self.load(&mut state);
        }
        state.conf.clone()
    }

    fn load(&self, state: &mut State) {
        state.loaded_at = Some(Instant::now());
        let conf = match &self.upstreams {
            Upstreams::ResolvConf(path) => state.read(path),
            Upstreams::Fixed(servers) => {
                ResolvConf { nameservers: servers.iter().map(|&it| it.into()).collect(), ..ResolvConf::default() }
            }
        };

        let (nameservers, skipped) = self.usable(state, conf.nameservers);
        for server in skipped.iter().filter(|server| !state.skipped.contains(server)) {
            tracing::warn!("the name server {server} of resolv.conf is cluster DNS itself, so it gets no queries");
        }
        state.skipped = skipped;

        let conf = ResolvConf { nameservers, ..conf };
        if conf != *state.conf {
            state.conf = Arc::new(conf);
        }
    }

    /// Returns the servers that can be queried, each with its source address, and those that are cluster DNS itself.
    fn usable(&self, state: &State, mut servers: Vec<Nameserver>) -> (Vec<Nameserver>, Vec<Nameserver>) {
        let is_in_cluster = |ip: &IpAddr| self.cluster_networks.iter().any(|network| network.contains(ip));
        for server in servers.iter_mut().filter(|server| is_in_cluster(&server.address.ip())) {
            let mut own = self.listen.iter().map(SocketAddr::ip);
            server.source = own.find(|ip| is_in_cluster(ip) && ip.is_ipv4() == server.address.is_ipv4());
        }

        servers.into_iter().partition(|Nameserver { address, .. }| {
            let is_service = address.port() == ports::DNS && state.cluster_ips.contains(&address.ip());
            !is_service && !self.listen.contains(address)
        })
    }
}

impl State {
    fn read(&mut self, path: &Path) -> ResolvConf {
        let result = ResolvConf::read(path);
        let was_unreadable = std::mem::replace(&mut self.unreadable, result.is_err());
        let conf = result.unwrap_or_else(|error| {
            if !was_unreadable {
                tracing::warn!(%error, path = %path.display(), "failed to read resolv.conf; forwarding to localhost");
            }
            ResolvConf::default()
        });
        ResolvConf { nameservers: conf.effective_nameservers(), ..conf }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(upstreams: Upstreams) -> Vec<String> {
        let listen = vec!["10.0.0.1:53".parse().unwrap()];
        let config = UpstreamConfig::new(&Config { upstreams, listen, ..Config::default() });
        config.set_cluster_ips(&[[10, 96, 0, 10].into()]);
        config.current().nameservers.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn skips_own_addresses_and_falls_back_to_localhost() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        assert_eq!(servers(Upstreams::ResolvConf(path.clone())), ["127.0.0.1"]);
        std::fs::write(&path, b"# caf\xe9\nnameserver 10.96.0.10\nnameserver 10.0.0.1\nnameserver fe80::1%eth0\n")
            .unwrap();
        assert_eq!(servers(Upstreams::ResolvConf(path)), ["fe80::1%eth0"]);
    }
}
