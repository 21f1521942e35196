//! The upstream configuration, reloaded when the host's `resolv.conf` changes.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use coracle_resolve::ResolvConf;

use crate::Upstreams;

/// How long a loaded configuration is used before the file is read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct UpstreamConfig {
    upstreams: Upstreams,
    /// The server's own addresses, which are never queried.
    own: Vec<SocketAddr>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    loaded_at: Option<Instant>,
    unreadable: bool,
    conf: Arc<ResolvConf>,
}

impl UpstreamConfig {
    pub(crate) fn new(upstreams: Upstreams, own: Vec<SocketAddr>) -> UpstreamConfig {
        UpstreamConfig { upstreams, own, state: Mutex::default() }
    }

    /// Returns the configuration with other servers.
    pub(crate) fn with_servers(&self, servers: &[SocketAddr]) -> ResolvConf {
        let others = servers.iter().filter(|server| !self.own.contains(server));
        ResolvConf {
            nameservers: others.map(|server| (*server).into()).collect(),
            ..ResolvConf::clone(&self.current())
        }
    }

    /// Returns the configuration; the same `Arc` until it changes. An empty server list means that there is no upstream.
    pub(crate) fn current(&self) -> Arc<ResolvConf> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.loaded_at.is_none_or(|loaded_at| loaded_at.elapsed() >= RELOAD_INTERVAL) {
            state.loaded_at = Some(Instant::now());
            let mut conf = match &self.upstreams {
                Upstreams::ResolvConf(path) => state.read(path),
                Upstreams::Fixed(servers) => ResolvConf {
                    nameservers: servers.iter().map(|server| (*server).into()).collect(),
                    ..ResolvConf::default()
                },
            };
            conf.nameservers.retain(|server| !self.own.contains(&server.address));
            if conf != *state.conf {
                state.conf = Arc::new(conf);
            }
        }
        state.conf.clone()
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
        let config = UpstreamConfig::new(upstreams, vec!["10.0.0.1:53".parse().unwrap()]);
        config.current().nameservers.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn skips_own_addresses_and_falls_back_to_localhost() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        assert_eq!(servers(Upstreams::ResolvConf(path.clone())), ["127.0.0.1"]);
        std::fs::write(&path, b"# caf\xe9\nnameserver 10.0.0.1\nnameserver fe80::1%eth0\n").unwrap();
        assert_eq!(servers(Upstreams::ResolvConf(path)), ["fe80::1%eth0"]);
    }
}
