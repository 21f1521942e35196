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
    /// Why the file gives no server, so that localhost stands in.
    fallback: Option<String>,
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

    /// Returns why the queries to `servers` fail, or `None` if they failed for lack of a server and there is one now.
    pub(crate) fn explain_failure(&self, servers: &[Nameserver]) -> Option<String> {
        let is_current = self.current().nameservers == servers;
        let state = locked(&self.state);
        let listed = |servers: &[Nameserver]| Vec::from_iter(servers.iter().map(ToString::to_string)).join(", ");
        match &state.fallback {
            Some(fallback) if is_current => Some(format!("{fallback}, and no server on localhost stands in")),
            _ if !servers.is_empty() => Some(format!("these name servers fail or do not respond: {}", listed(servers))),
            _ if is_current => Some(format!("the host's only name server is cluster DNS: {}", listed(&state.skipped))),
            _ => None,
        }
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
        let fallback = match &result {
            Ok(conf) if conf.nameservers.is_empty() => Some(format!("{} names no server", path.display())),
            Ok(_) => None,
            Err(_) if path.as_os_str().is_empty() => Some("--resolv-conf is empty".to_owned()),
            Err(error) => Some(format!("{} cannot be read ({error})", path.display())),
        };
        let is_new = self.fallback != fallback;
        self.fallback = fallback;

        let conf = result.unwrap_or_else(|error| {
            if is_new {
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
    fn a_failure_is_explained_by_the_file_if_that_gives_no_server() {
        for (text, expected) in [
            (None, "resolv.conf cannot be read"),
            (Some("search test"), "resolv.conf names no server"),
            (Some("nameserver 10.96.0.10"), "only name server is cluster DNS: 10.96.0.10"),
            (Some("nameserver 127.0.0.1"), "fail or do not respond: 127.0.0.1"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("resolv.conf");
            text.into_iter().for_each(|text| std::fs::write(&path, text).unwrap());
            let config = UpstreamConfig::new(&Config { upstreams: Upstreams::ResolvConf(path), ..Config::default() });
            config.set_cluster_ips(&[[10, 96, 0, 10].into()]);

            let reason = config.explain_failure(&config.current().nameservers).unwrap();
            assert!(reason.contains(expected), "{reason}");
        }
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
